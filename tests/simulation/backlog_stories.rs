//! Stories about a holder whose log is always full: a sync waits little for it, the program that fills it
//! keeps its rate, and nothing is lost (decision 0106).

use std::time::Duration;

use futures::future::join_all;
use pohmelfs_base::types::{Cred, InodeId, ROOT_INODE};
use pohmelfs_client::{Client, File, OpenOptions};
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::delegation_stories::{mkdir, name};
use super::stage::{SHORT, Stage};
use super::walk_stories::chmod;

/// The line carries 37 such files a second, or 12 if each replica crosses it.
const FILE_LEN: usize = 100_000;
const BITS_PER_SECOND: u64 = 30_000_000;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A holder with the table of a database. Its line turns slow after it has measured a fast one.
fn holder_behind(round_trip: Duration) -> (Stage, Client, File) {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let holder = stage.client(0);
    holder.start_write_back();
    let opener = holder.clone();
    let table = stage.run(async move {
        let table = opener.open("/table", OpenOptions::writing()).await.unwrap();
        table.write_at(0, vec![0; 256 << 10].into()).await.unwrap();
        table.sync().await.unwrap();
        table
    });
    let line = Line { bits_per_second: BITS_PER_SECOND, latency: round_trip / 2, queue: ms(10) };
    stage.network.set_line(stage.hosts[META].id, Some(line));
    (stage, holder, table)
}

fn contents(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(FILE_LEN / 4)
}

async fn new_dir(holder: &Client, text: &str) -> InodeId {
    mkdir(holder, ROOT_INODE, text).await.unwrap()
}

/// Writes and closes files for `span`. Returns their number.
async fn unpack(holder: &Client, dir: InodeId, span: Duration) -> u32 {
    let began = runtime::now();
    let mut count = 0;
    while began.elapsed() < span {
        let made = holder.create_open_at(dir, name(&count.to_string()), OpenOptions::writing()).await;
        let file = made.unwrap().file;
        file.write_at(0, contents(count).into()).await.unwrap();
        file.close().await.unwrap();
        count += 1;
    }
    count
}

/// The files that an unpacking into a new directory makes durable in a second.
async fn unpacking_rate(holder: &Client, text: &str, span: Duration) -> f64 {
    let dir = new_dir(holder, text).await;
    let began = runtime::now();
    let count = unpack(holder, dir, span).await;
    holder.store_changes().await;
    f64::from(count) / began.elapsed().as_secs_f64()
}

/// The times of `count` commits, sorted.
async fn commits(table: &File, count: u8) -> Vec<Duration> {
    let mut times = Vec::new();
    for number in 0..count {
        let began = runtime::now();
        table.write_at(8192, vec![number; 4096].into()).await.unwrap();
        table.sync().await.unwrap();
        times.push(began.elapsed());
        runtime::sleep(ms(100)).await;
    }
    times.sort();
    times
}

/// The median time of five saves into the root, which is never delegated.
async fn save_time(holder: &Client, text: &str) -> Duration {
    let mut times = Vec::new();
    for number in 0..5 {
        let began = runtime::now();
        let own = name(&format!("{text}-{number}"));
        let file = holder.create_open_at(ROOT_INODE, own, OpenOptions::writing()).await.unwrap().file;
        file.write_at(0, vec![7; 64 << 10].into()).await.unwrap();
        file.sync().await.unwrap();
        times.push(began.elapsed());
        runtime::sleep(ms(400)).await;
    }
    times.sort();
    times[2]
}

/// Reads the last files of an unpacking through a new client.
fn assert_unpacked(stage: &mut Stage, count: u32) {
    stage.network.set_line(stage.hosts[META].id, None);
    let reader = stage.client(0);
    stage.run(async move {
        for number in count.saturating_sub(20)..count {
            assert!(
                reader.read(format!("/tree/{number}")).await.unwrap() == contents(number),
                "file {number}"
            );
        }
    });
}

#[test]
fn commits_wait_little_for_an_unpacking_which_keeps_its_rate() {
    let (mut stage, holder, table) = holder_behind(Duration::ZERO);
    stage.run(async move {
        let alone = commits(&table, 5).await[2];
        let late_commits = async {
            runtime::sleep(ms(1200)).await;
            commits(&table, 1).await[0]
        };
        let (rate_alone, first) = futures::join!(unpacking_rate(&holder, "first", ms(1500)), late_commits);
        assert!(first < 2 * alone + ms(700), "the first sync took {first:?}");
        assert!(rate_alone > 18.0, "{rate_alone} files a second");
        let (rate, beside) = futures::join!(unpacking_rate(&holder, "second", ms(2000)), commits(&table, 11));
        println!(
            "a commit takes {alone:?}, {first:?} and {beside:?}; {rate_alone} and {rate} files a second"
        );
        assert!(beside[5] < 2 * alone + ms(200), "{beside:?} instead of {alone:?}");
        assert!(rate > 0.6 * rate_alone, "{rate} instead of {rate_alone} files a second");
    });
}

#[test]
fn a_save_waits_little_for_an_unpacking() {
    let (mut stage, holder, _table) = holder_behind(Duration::ZERO);
    stage.run(async move {
        let alone = save_time(&holder, "alone").await;
        let late_saves = async {
            runtime::sleep(ms(800)).await;
            save_time(&holder, "beside").await
        };
        let (rate, beside) = futures::join!(unpacking_rate(&holder, "tree", ms(3800)), late_saves);
        println!("a save takes {alone:?} and {beside:?}; {rate} files a second");
        assert!(beside < 2 * alone + ms(250), "{beside:?} instead of {alone:?}");
        assert!(rate > 15.0, "{rate} files a second");
    });
}

/// A log of 80 ms would hold three files, and store fewer than twelve a second. The unpacking is long,
/// because on the far line the window needs two to four seconds to open, depending on the schedule.
#[test]
fn an_unpacking_keeps_its_rate_beside_commits_on_a_far_line_and_on_disks_that_flush_slowly() {
    for (round_trip, flush) in [(ms(80), ms(1)), (Duration::ZERO, ms(80))] {
        let (mut stage, holder, table) = holder_behind(round_trip);
        stage.hosts.iter().for_each(|host| host.disk.set_latency(flush..=flush, 1));
        let rate = stage.run(async move {
            futures::join!(unpacking_rate(&holder, "tree", ms(10_000)), commits(&table, 16)).0
        });
        assert!(rate > 16.0, "{rate} files a second at {round_trip:?} and {flush:?}");
    }
}

#[test]
fn a_user_with_one_unpacking_gets_as_much_room_as_one_with_six() {
    let (mut stage, holder, _table) = holder_behind(Duration::ZERO);
    let counts = stage.run(async move {
        let unpack_as = async |number: u32| {
            let dir = new_dir(&holder, &number.to_string()).await;
            chmod(&holder, dir, 0o777).await;
            let uid = 1000 + number.min(1);
            unpack(&holder.with_cred(Cred::vouched(uid, uid, Vec::new())), dir, ms(3000)).await
        };
        join_all((0..7).map(unpack_as)).await
    });
    assert!(counts[0] * 4 > counts.iter().sum::<u32>() && !counts.contains(&0), "{counts:?}");
}

#[test]
fn a_commit_covers_the_closed_files_of_all_packs_that_are_under_way() {
    let (mut stage, holder, table) = holder_behind(Duration::ZERO);
    let (count, _holder) = stage.run(async move {
        let count = unpack(&holder, new_dir(&holder, "tree").await, ms(1200)).await;
        assert!(holder.unstored().len > FILE_LEN as u64);
        table.write_at(0, "commit".into()).await.unwrap();
        table.sync().await.unwrap();
        assert_eq!(holder.unstored().changes, 0);
        (count, holder)
    });
    assert_unpacked(&mut stage, count);
}

#[test]
fn packs_that_are_under_way_go_into_the_metadata_if_the_data_servers_die() {
    let (mut stage, holder, _table) = holder_behind(Duration::ZERO);
    let writer = holder.clone();
    let count = stage.run(async move { unpack(&writer, new_dir(&writer, "tree").await, ms(1200)).await });
    assert!(holder.unstored().len > FILE_LEN as u64);
    stage.hosts[META + 1..].iter_mut().for_each(|host| host.kill());
    let writer = holder.clone();
    stage.run(async move { writer.store_changes().await });
    assert_eq!(holder.write_back_use().lost, 0);
    stage.hosts[META + 1..].iter_mut().for_each(|host| host.start());
    stage.pass(2000);
    assert_unpacked(&mut stage, count);
}
