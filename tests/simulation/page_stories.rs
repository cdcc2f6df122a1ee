//! Stories about the claims of mapped pages (decision 0118).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pohmelfs_base::types::{ROOT_INODE, SetAttr};
use pohmelfs_client::{Client, Pages};

use super::cluster::META;
use super::delegation_stories::name;
use super::kernel_pages::{Kernel, PAGE};
use super::sharing_stories::data_server;
use super::stage::{SHORT, Stage};

const SIZE: u64 = 16 * PAGE + 100;

/// Two clients that have mapped one file of zeros.
fn mappers(seed: u64) -> (Stage, [(Client, Arc<Kernel>); 2]) {
    let mut stage = Stage::new(seed, [SHORT; META]);
    stage.set_round_trip(2);
    (1..=3).for_each(|number| stage.hosts.push(data_server(&stage, number)));
    stage.pass(3000);
    let mappers = [(); 2].map(|()| {
        let client = stage.client(0);
        stage.run(async move {
            let inode = client.create_at(ROOT_INODE, name("f"), 0o644, false).await.unwrap().0.inode;
            let size = SetAttr { size: Some(SIZE), ..SetAttr::default() };
            client.setattr_at(inode, size, false).await.unwrap();
            let kernel = Kernel::of(client.share(inode).await.unwrap());
            (client, kernel)
        })
    });
    (stage, mappers)
}

/// Leaves each kernel with a dirty page under a claim on its range.
async fn part(a: &Arc<Kernel>, b: &Arc<Kernel>) {
    for _ in 0..2 {
        a.store(0, 0, 1).await;
        b.store(8, 0, 2).await;
    }
    assert!(a.file.has_partial_page_claim() && b.file.has_partial_page_claim());
}

#[test]
fn stores_into_one_page_are_seen_and_undo_nothing() {
    let (mut stage, [(_a, a), (_b, b)]) = mappers(1);
    stage.run(async move {
        for (at, kernel) in [&a, &b].into_iter().cycle().take(8).enumerate() {
            assert_eq!(kernel.store(3, at, 7).await[..at], vec![7; at]);
        }
        assert_eq!(a.file.read_at(3 * PAGE, 8).await.unwrap(), vec![7; 8]);
    });
}

#[test]
fn mappers_of_different_pages_recall_nothing() {
    let (mut stage, [(client_a, a), (client_b, b)]) = mappers(2);
    stage.run(async move {
        part(&a, &b).await;
        let recalled = || [&client_a, &client_b].map(|client| client.claim_use().recalled);
        let before = recalled();
        for index in 1..8 {
            a.store(index, 0, 1).await;
            b.store(8 + index, 0, 2).await;
            a.clone().write_back().await;
            a.file.flush().await.unwrap();
        }
        assert_eq!(recalled(), before);
        assert_eq!((a.store(9, 0, 3).await[0], b.store(7, 0, 3).await[0]), (2, 1));
    });
}

#[test]
fn the_last_page_goes_before_the_file_grows() {
    let (mut stage, [(_a, a), (_b, b)]) = mappers(3);
    stage.run(async move {
        part(&a, &b).await;
        assert_eq!(b.store(16, 0, 2).await.len(), 100);
        a.write(1000, 0, 1).await;
        assert_eq!(b.store(16, 0, 2).await.len() as u64, PAGE);
    });
}

#[test]
fn truncations_that_wait_for_each_other_end_and_lose_no_store() {
    let (mut stage, [(_a, a), (_b, b)]) = mappers(4);
    stage.run(async move {
        part(&a, &b).await;
        assert!(a.truncate(SIZE + 1).await, "a single truncation succeeds");
        part(&a, &b).await;
        assert_ne!(futures::join!(a.truncate(SIZE), b.truncate(SIZE)), (true, true));
        assert!(a.truncate(SIZE).await && b.truncate(SIZE).await);
        assert_eq!((a.store(8, 0, 0).await[0], b.store(0, 0, 0).await[0]), (2, 1));
        assert_eq!([a, b].map(|kernel| kernel.refused.load(Ordering::Relaxed)), [0, 0]);
    });
}
