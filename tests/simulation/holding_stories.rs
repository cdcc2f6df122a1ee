//! Stories about what a mount holds, and so about what others wait for when it dies (decision 0031).

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use pohmelfs_base::types::space::{Account, Limit};
use pohmelfs_base::types::{InodeId, ROOT_INODE};
use pohmelfs_client::{Client, ClientOptions, OpenOptions};
use pohmelfs_transport::runtime;

use super::cluster::{META, meta_addresses};
use super::delegation_stories::{mkdir, name};
use super::host::Host;
use super::stage::{SHORT, Stage};
use super::walk_stories::{chmod, fill, find, mount, write};

const HALF_SECOND: Duration = Duration::from_millis(500);

/// A cluster with the directory `team`, which has 40 files and the directory `data`.
fn with_old_files(round_trip_ms: u64) -> (Stage, InodeId) {
    let mut stage = Stage::new(1, [SHORT; META]);
    let maker = stage.client(0);
    let team = stage.run(async move {
        let team = fill(&maker, ROOT_INODE, "team", 40).await;
        fill(&maker, team, "data", 1).await;
        maker.close().await;
        team
    });
    stage.set_round_trip(round_trip_ms);
    (stage, team)
}

#[test]
fn a_mount_that_changes_a_directory_now_and_then_holds_nothing_old_there() {
    let (mut stage, team) = with_old_files(2);
    let saver = mount(&mut stage);
    stage.run(async move {
        let untouched = find(&saver, team, name("39")).await.inode;
        for n in 0..12 {
            write(&saver, team, &format!("result-{n}"), b"done").await;
            chmod(&saver, find(&saver, team, name(&format!("{n}"))).await.inode, 0o600).await;
            assert!(!saver.is_delegated(team) && !saver.is_delegated(untouched), "after {n} files");
            runtime::sleep(HALF_SECOND).await;
        }
    });
}

#[test]
fn a_mount_that_slows_down_releases_what_is_old_and_keeps_what_it_has_made() {
    let (mut stage, team) = with_old_files(2);
    let mount = mount(&mut stage);
    stage.run(async move {
        let own = fill(&mount, team, "own", 1).await;
        let untouched = find(&mount, team, name("39")).await.inode;
        for n in 0..20 {
            chmod(&mount, find(&mount, team, name(&format!("{n}"))).await.inode, 0o600).await;
        }
        for n in 0..20 {
            write(&mount, team, &format!("quick-{n}"), b"new").await;
        }
        assert_eq!([team, untouched, own].map(|inode| mount.is_delegated(inode)), [true; 3]);
        for n in 0..8 {
            write(&mount, team, &format!("slow-{n}"), b"new").await;
            runtime::sleep(HALF_SECOND).await;
        }
        assert_eq!([team, untouched, own].map(|inode| mount.is_delegated(inode)), [false, false, true]);
    });
}

#[test]
fn short_bursts_take_a_directory_only_once() {
    let (mut stage, team) = with_old_files(2);
    let editor = mount(&mut stage);
    stage.run(async move {
        for burst in 0..4 {
            for n in 0..6 {
                write(&editor, team, &format!("{burst}-{n}"), b"new").await;
            }
            assert_eq!(editor.is_delegated(team), burst == 0, "burst {burst}");
            runtime::sleep(HALF_SECOND * 4).await;
        }
    });
}

/// The program needs 4 ms for each file. It fills the old directory, and new ones below it.
#[test]
fn unpacking_into_an_old_directory_is_written_back_on_near_and_far_links() {
    const FILE_COUNT: u64 = 600;
    for round_trip_ms in [2, 100] {
        let (mut stage, team) = with_old_files(round_trip_ms);
        let tar = mount(&mut stage);
        let applied = |stage: &Stage| stage.status(0).unwrap().meta.unwrap().applied;
        let before = applied(&stage);
        let usage = stage.run(async move {
            for part in 0..3 {
                let below = mkdir(&tar, team, &format!("part-{part}")).await.unwrap();
                for n in 0..FILE_COUNT / 3 {
                    write(&tar, if n < 50 { team } else { below }, &format!("{part}-{n}"), b"new").await;
                    runtime::sleep(Duration::from_millis(4)).await;
                }
            }
            tar.store_changes().await;
            tar.write_back_use()
        });
        let entries = applied(&stage) - before;
        println!("round trip {round_trip_ms} ms: {entries} log entries for {FILE_COUNT} files, {usage:?}");
        assert!(entries < FILE_COUNT / 8, "{entries} log entries, {usage:?}");
    }
}

/// Starts a mount on a host of its own, and stops that host after `work`.
fn stop_after(stage: &mut Stage, work: impl FnOnce(Client) -> BoxFuture<'static, ()> + Send + 'static) {
    let mut host = Host::new(&stage.network, "mount", Box::new(|_disk| Box::pin(std::future::pending())));
    host.start();
    let runtime = host.ask(async { tokio::runtime::Handle::current() }).unwrap();
    stage.hosts.push(host);
    let (done, is_done) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        let mount =
            Client::connect_with_key(&meta_addresses(), ClientOptions::default(), None).await.unwrap();
        work(mount.clone()).await;
        done.send(()).unwrap();
        std::future::pending::<()>().await;
    });
    stage.until(|_| is_done.try_recv().ok());
    stage.hosts.last_mut().unwrap().is_paused = true;
}

/// One mount has written and holds nothing, one has a delegation, and one a claim on a file with two names.
/// They die together with the leader, so the next one knows only what the namespace says.
#[test]
fn snapshots_and_quotas_wait_only_for_dead_mounts_that_hold_something_there() {
    let (mut stage, team) = with_old_files(2);
    let admin = stage.client(1);
    let maker = admin.clone();
    let mut limit = Limit::default();
    limit.bytes = Some(1 << 30);
    stage.run(async move {
        for dir in ["/held/below", "/claimed", "/linked"] {
            maker.mkdir_all(dir, 0o755).await.unwrap();
        }
        maker.write("/claimed/file", "old").await.unwrap();
        maker.link("/claimed/file", "/linked/file").await.unwrap();
        maker.set_quota(Account::Dir(ROOT_INODE), Limit::default(), false).await.unwrap();
    });
    let write_to = |path: &'static str, closes: bool| {
        move |mount: Client| -> BoxFuture<'static, ()> {
            Box::pin(async move {
                let file = mount.open(path, OpenOptions::writing()).await.unwrap();
                file.write_coherently(mount.cred(), 0, "new".into()).await.unwrap();
                if closes {
                    file.close().await.map(drop).unwrap()
                } else {
                    std::mem::forget(file)
                }
                runtime::sleep(HALF_SECOND / 2).await;
            })
        }
    };
    stop_after(&mut stage, write_to("/team/0", true));
    stop_after(&mut stage, write_to("/claimed/file", false));
    stop_after(&mut stage, |mount| {
        Box::pin(async move {
            mount.start_write_back();
            fill(&mount, mount.stat("/held/below").await.unwrap().inode, "new", 9).await;
        })
    });
    stage.hosts[0].kill();
    stage.leader();
    stage.run(async move {
        let began = runtime::now();
        assert_eq!(admin.create_snapshot("/team", "s").await.unwrap().silent.len(), 0);
        assert_eq!(admin.set_quota(Account::Dir(team), limit, false).await.unwrap().len(), 0);
        assert!(began.elapsed() < HALF_SECOND * 2, "three flushes took {:?}", began.elapsed());
        let snapshots = ["/held", "/claimed", "/linked", "/"].map(|dir| admin.create_snapshot(dir, "s"));
        let named = join_all(snapshots).await.into_iter().map(|snapshot| snapshot.unwrap().silent.len());
        assert_eq!(Vec::from_iter(named), [1, 1, 1, 2]);
    });
}
