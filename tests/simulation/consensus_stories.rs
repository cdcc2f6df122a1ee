//! Stories about the basic promises of the replicated log, in orders of events that few seeds produce.
//! Server 0 leads at first.

use pohmelfs_base::types::{Cred, Epoch, Query, ROOT_INODE};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest, Reading};
use pohmelfs_kit::judges::invariants::true_health::{ask, channel};
use pohmelfs_transport::runtime::disk::Disk;

use super::cluster::{META, address_of, node_of};
use super::delegation_stories::{mkdir, name};
use super::stage::{SHORT, Stage};

/// A path with this limit carries votes and queries, but not the entry of [`commit_large_entry`].
const SMALL_PACKETS: Option<usize> = Some(1400);

fn commit_large_entry(stage: &mut Stage) {
    let client = stage.client(0);
    stage.run(async move { client.symlink_at(ROOT_INODE, name("large"), vec![b'x'; 4000]).await }).unwrap();
}

/// Asks one server for a linearizable read of that entry. `None` if the server gives no answer.
fn shows_large_entry(stage: &mut Stage, server: usize) -> Option<bool> {
    let query = Query::Lookup { parent: ROOT_INODE, name: name("large") };
    let request = MetaRequest::Query { cred: Cred::root(), query, epoch: Epoch(0), reading: Reading::Exact };
    match stage.run(async move { ask(&channel(&address_of(node_of(server))), &request).await })? {
        MetaReply::Answered { result, .. } => Some(result.is_ok()),
        other => panic!("{other:?}"),
    }
}

fn cut_between(stage: &Stage, one: usize, other: usize, is_cut: bool) {
    stage.network.cut(one, other, is_cut);
    stage.network.cut(other, one, is_cut);
}

#[test]
fn an_update_whose_reply_is_lost_takes_effect_once() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    // The first update may have to wait for a connection, so it may not arrive before the reset.
    for dir in ["a", "b", "c"] {
        (0..META).for_each(|server| stage.network.cut(server, META, true));
        let client = client.clone();
        let call = async move { mkdir(&client, ROOT_INODE, dir).await };
        let [call] = stage.run(async move { [tokio::spawn(call)] });
        stage.pass(100);
        stage.network.reset_some(1000);
        (0..META).for_each(|server| stage.network.cut(server, META, false));
        stage.run(call).unwrap().unwrap();
        stage.pass(2000);
    }
}

#[test]
fn a_follower_that_lacks_a_committed_entry_gives_no_old_answer() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.network.set_packet_max(0, 1, SMALL_PACKETS);
    commit_large_entry(&mut stage);
    assert_ne!(shows_large_entry(&mut stage, 1), Some(false));
    stage.network.set_packet_max(0, 1, None);
    stage.pass(10_000);
    assert_eq!(shows_large_entry(&mut stage, 1), Some(true));
}

#[test]
fn a_wiped_voter_elects_no_server_that_lacks_a_committed_entry() {
    let mut stage = Stage::new(1, [SHORT; META]);
    cut_between(&stage, 0, 2, true);
    commit_large_entry(&mut stage);
    stage.hosts[1].kill();
    stage.hosts[1].new_disk();
    stage.network.set_packet_max(0, 1, SMALL_PACKETS);
    stage.hosts[1].start();
    stage.pass(1000);
    // Only server 0 has the entry now.
    stage.hosts[0].kill();
    stage.pass(10_000);
    assert_eq!(shows_large_entry(&mut stage, 2), None);
    cut_between(&stage, 0, 2, false);
    stage.network.set_packet_max(0, 1, None);
    stage.hosts[0].start();
    stage.pass(10_000);
    assert_eq!(shows_large_entry(&mut stage, 2), Some(true));
}

#[test]
fn entries_that_only_snapshots_hold_survive_a_power_cut_of_all_voters() {
    let mut stage = Stage::new(1, [SHORT; META]);
    for server in stage.servers.values() {
        server.lock().edit = |config| (config.limits.snapshot_entries, config.limits.keep_entries) = (25, 0);
    }
    commit_large_entry(&mut stage);
    for round in 0..4 {
        let client = stage.client(0);
        stage.run(async move {
            for number in 0..80 {
                mkdir(&client, ROOT_INODE, &format!("{round}-{number}")).await.unwrap();
            }
        });
        stage.pass(1000);
        for host in &mut stage.hosts[..META] {
            host.power_off(round);
            host.start();
        }
        stage.pass(5000);
        (0..META).for_each(|server| assert_eq!(shows_large_entry(&mut stage, server), Some(true)));
    }
}

/// True if the newest segment of a server's log has the file of a purged one.
fn writes_reused_segment(stage: &Stage, server: usize) -> bool {
    const VERSION_AT: u64 = 8;
    let disk = &stage.hosts[server].disk;
    let files = disk.files_below("/meta/log".as_ref()).into_iter();
    let newest = files.filter(|path| path.extension().is_some_and(|suffix| suffix == "raftlog")).max();
    disk.open(&newest.unwrap()).unwrap().read_at(VERSION_AT, 1).unwrap() == [3]
}

#[test]
fn reused_log_segments_yield_no_old_entry_after_a_power_cut() {
    let mut stage = Stage::new(1, [SHORT; META]);
    // A server that starts on a small disk has short segments.
    for server in 0..META {
        stage.servers[&server].lock().edit =
            |config| (config.limits.snapshot_entries, config.limits.keep_entries) = (25, 0);
        stage.hosts[server].kill();
        stage.hosts[server].disk.set_total(16 << 20);
        stage.hosts[server].start();
    }
    stage.pass(1000);
    stage.hosts[..META].iter().for_each(|host| host.disk.set_total(1 << 40));
    stage.pass(3000);
    let client = stage.client(0);
    let value = |number: u8| vec![number; 12_000];
    let last = (1..=u8::MAX).find(|number| {
        let client = client.clone();
        let value = value(*number);
        stage.run(async move { client.setxattr("/", "user.long", value).await }).unwrap();
        writes_reused_segment(&stage, 0)
    });
    let last = last.expect("a segment is reused");
    for host in &mut stage.hosts[..META] {
        host.power_off(1);
        host.start();
    }
    stage.pass(5000);
    assert!(stage.hosts[..META].iter().all(|host| !host.has_ended()), "each server opens its log");
    let client = stage.client(0);
    assert!(stage.run(async move { client.getxattr("/", "user.long").await }).unwrap() == value(last));
}

/// Servers that make a checkpoint after 25 entries, and keep 10 of those.
fn with_short_logs() -> Stage {
    let mut stage = Stage::new(1, [SHORT; META]);
    for server in 0..META {
        stage.servers[&server].lock().edit =
            |config| (config.limits.snapshot_entries, config.limits.keep_entries) = (25, 10);
        stage.hosts[server].kill();
        stage.hosts[server].start();
    }
    stage.pass(3000);
    fill_logs(&mut stage, "first");
    stage
}

fn fill_logs(stage: &mut Stage, prefix: &'static str) {
    let client = stage.client(0);
    stage.run(async move {
        for number in 0..80 {
            mkdir(&client, ROOT_INODE, &format!("{prefix}-{number}")).await.unwrap();
        }
    });
    stage.pass(1000);
}

/// If the third voter lags, only the damaged one has the last entry, and only the third has a state.
#[test]
fn a_leader_that_loses_a_table_keeps_its_log_and_its_vote_while_another_voter_is_down() {
    for (third_lags, lost) in [(false, 1), (true, usize::MAX)] {
        let mut stage = with_short_logs();
        let leader = stage.leader();
        let down = (leader + 1) % META;
        let third = (leader + 2) % META;
        if third_lags {
            stage.hosts[third].kill();
        }
        commit_large_entry(&mut stage);
        stage.hosts[down].kill();
        let disk = stage.hosts[leader].disk.clone();
        for table in disk.files_below("/meta/state/tables".as_ref()).iter().rev().take(lost) {
            disk.flip(table, 9, 1);
        }
        stage.hosts[leader].power_off(1);
        stage.hosts[leader].start();
        stage.hosts[third].start();
        stage.pass(5000);
        let answers = [leader, third].map(|server| shows_large_entry(&mut stage, server));
        assert_eq!(answers, [Some(true); 2], "the third lags: {third_lags}");
        let snapshots = disk.files_below("/meta/state/snapshots".as_ref());
        assert!(snapshots.iter().any(|path| path.extension().unwrap() == "damaged"), "{snapshots:?}");
    }
}

#[test]
fn a_follower_says_that_it_cannot_store_a_checkpoint_until_it_has_room() {
    let mut stage = with_short_logs();
    let follower = (stage.leader() + 1) % META;
    stage.hosts[follower].kill();
    commit_large_entry(&mut stage);
    fill_logs(&mut stage, "later");
    let leader = stage.leader();
    cut_between(&stage, leader, follower, true);
    stage.hosts[follower].start();
    // A simulated view does not survive a full disk, so it first gets the replayed entries.
    stage.pass(5000);
    cut_between(&stage, leader, follower, false);
    stage.hosts[follower].set_full(true);
    let tells = |stage: &Stage| stage.finding(follower, HealthCode::MetaSnapshotFailed).is_some();
    stage.until(|stage| tells(stage).then_some(()));
    stage.hosts[follower].set_full(false);
    stage.pass(5000);
    assert!(!tells(&stage) && shows_large_entry(&mut stage, follower) == Some(true));
}
