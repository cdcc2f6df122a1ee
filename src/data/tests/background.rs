//! Long work uses all disks, keeps its place, and says when it is late.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use crate::config::{DataConfig, DirectoryMode};
use crate::store::{BlockStore, ScrubCursor};
use crate::testing::{Caller, Fake, block, config, damage};
use crate::types::{Job, NodeId, Timestamp};
use crate::wire::health::HealthCode;
use crate::{DataServer, catch_up, health_checks, runner, runtime, scrub};

async fn with_blocks(config: DataConfig, count: u64) -> DataServer {
    let server = DataServer::start_plain(config).await.unwrap();
    for (block, bytes) in (0..count).map(|index| block(index, 100)) {
        Caller::new(&server).put(block, &bytes).await.unwrap();
    }
    server
}

#[tokio::test]
async fn all_disks_work_at_the_same_time() {
    static BEGUN: AtomicUsize = AtomicUsize::new(0);
    let place = tempfile::tempdir().unwrap();
    let directories = (0..4).map(|number| place.path().join(format!("disk{number}"))).collect();
    let server =
        with_blocks(DataConfig { directories, ..config(101, place.path(), &["127.0.0.1:1"]) }, 16).await;
    let meet = |_: &BlockStore, id| {
        let began = runtime::now();
        BEGUN.fetch_add(1, SeqCst);
        while BEGUN.load(SeqCst) < 4 {
            assert!(began.elapsed() < Duration::from_secs(30), "the other disks wait for this one");
            std::thread::sleep(Duration::from_millis(1));
        }
        id
    };
    let ids = server.stored();
    assert_eq!(runner::on_each_disk(server.core(), ("test", 2), &ids, |id| *id, meet).await, ids);
    server.stop().await;
}

#[tokio::test]
async fn a_scrub_goes_on_after_a_restart_and_is_overdue_until_it_has_caught_up() {
    let place = tempfile::tempdir().unwrap();
    let mut config = config(101, place.path(), &["127.0.0.1:1"]);
    let server = with_blocks(config.clone(), 10).await;
    let ids = server.stored();
    let long_ago = ScrubCursor { began: Timestamp(0), after: Some(ids[5]), done_count: 6 };
    server.core().store.keep_scrub_cursor(0, long_ago).unwrap();
    server.stop().await;
    damage(&config);

    config.timers.scrub_ms = 7 * 24 * 3_600_000;
    let server = DataServer::start_plain(config).await.unwrap();
    server.core().scrub.obey(&[Job::Scrub].into());
    let finding = server.wait_for("the warning", scrub::check).await;
    assert_eq!((finding.code(), finding.nodes), (HealthCode::ScrubOverdue, vec![NodeId(101)]));
    server.core().scrub.obey(&[].into());
    server
        .wait_for("a new round", |core| core.store.scrub_cursor(0).filter(|cursor| cursor.done_count == 0))
        .await;
    assert_eq!(server.core().store.corrupt(99), ids[6..], "only the rest of the round was read");
    assert_eq!(scrub::check(server.core()), None);
    server.stop().await;
}

#[tokio::test]
async fn a_catch_up_counts_and_fetches_more_blocks_than_its_queue_holds() {
    let place = tempfile::tempdir().unwrap();
    let fake = Fake::start(0xc1).await;
    (0..30).for_each(|index| fake.refer(block(index, 100).0));
    let first = with_blocks(config(101, place.path(), &[&fake.address]), 29).await;
    first.registered().await;
    fake.namespace.lock().paused.insert(Job::CatchUp);
    let second = DataServer::start_plain(config(102, place.path(), &[&fake.address])).await.unwrap();
    let core = second.core();
    core.catch_up.obey(&[Job::CatchUp].into());
    second.caught_up().await;
    assert_eq!((core.load().lacking, core.catch_up.progress().left_count), (30, 30));
    assert_eq!(core.whole.lock().comparison, None);
    fake.namespace.lock().paused.clear();
    second.wait_for("the end of the pause", |core| (!core.catch_up.is_paused()).then_some(())).await;
    second.caught_up().await;
    assert_eq!(second.stored().len(), 29);
    assert_eq!(catch_up::pass(core).await.unwrap().failed, 1);
    assert_eq!(core.whole.lock().comparison.as_ref().unwrap().incomplete.len(), 1);
    first.stop().await;
    second.stop().await;
    fake.tasks.stop().await;
}

#[tokio::test]
async fn missing_local_copies_fail_a_health_check_until_the_job_has_restored_them() {
    let place = tempfile::tempdir().unwrap();
    let directories = ["a", "b"].map(|name| place.path().join(name)).to_vec();
    let spread = DataConfig { directories, ..config(101, place.path(), &["127.0.0.1:1"]) };
    with_blocks(spread.clone(), 5).await.stop().await;
    let server = with_blocks(DataConfig { mode: DirectoryMode::Mirror, mirror_count: 2, ..spread }, 0).await;
    let core = server.core();
    core.disk_balancer.obey(&[Job::Shift].into());
    let findings = health_checks::failing(core, &[]);
    assert!(findings.iter().any(|finding| finding.code() == HealthCode::LocalCopiesMissing), "{findings:?}");
    assert_eq!(core.store.disks().lacking_copies_count, 5);
    core.disk_balancer.obey(&[].into());
    server
        .wait_for("the local copies", |core| health_checks::failing(core, &[]).is_empty().then_some(()))
        .await;
    assert_eq!([0, 1].map(|index| core.store.held_in(index).0), [5, 5]);
    server.stop().await;
}
