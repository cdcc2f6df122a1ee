//! The cluster of the tests gives leases, claims and delegations and recalls them, as a user's cluster does.
//!
//! Each of them may also end by itself on a slow machine, so a test goes on until it has seen a recall.

use super::*;
use crate::types::Cred;

/// Rounds after which a test gives up waiting for a recall.
const ROUNDS_MAX: u8 = 200;

#[tokio::test]
async fn leases_are_given_and_recalled() {
    let fake = Fake::start(3, 0).await;
    let reader = fake.client().await;
    let writer = fake.client().await;
    assert_eq!(crate::namespace::level(&fake.world.view()).unwrap().0, crate::types::Level::NEWEST);
    for round in 0..ROUNDS_MAX {
        writer.write("/f", vec![round; round.into()]).await.unwrap();
        for _ in 0..2 {
            assert_eq!(reader.stat("/f").await.unwrap().size, u64::from(round));
        }
        let usage = reader.record_use();
        if usage.answered > 0 && usage.recalled > 0 {
            return;
        }
        // Records that have just changed get no lease.
        runtime::sleep(Duration::from_millis(100)).await;
        reader.stat("/f").await.unwrap();
    }
    panic!("{:?}", reader.record_use());
}

#[tokio::test]
async fn claims_are_taken_and_recalled() {
    let fake = Fake::start(1, 0).await;
    let reader = fake.client().await;
    let writer = fake.client().await;
    for round in 0..ROUNDS_MAX {
        let path = format!("/{round}");
        let file = writer.open(&path, OpenOptions::writing()).await.unwrap();
        file.write_coherently(&Cred::root(), 0, "unflushed".into()).await.unwrap();
        assert_eq!(contents(&reader, &path).await, "unflushed");
        if writer.claim_use().recalled > 0 {
            return;
        }
    }
    panic!("{:?}", writer.claim_use());
}

#[tokio::test]
async fn delegations_are_taken_and_recalled_if_a_client_writes_back() {
    let fake = Fake::start(1, 0).await;
    let reader = fake.client().await;
    let writer = fake.client().await;
    assert!(writer.start_write_back());
    for round in 0..ROUNDS_MAX {
        for number in 0..20 {
            writer.mkdir_all(format!("/{round}/{number}"), 0o755).await.unwrap();
        }
        assert_eq!(reader.stat(format!("/{round}")).await.unwrap().nlink, 22);
        let usage = writer.write_back_use();
        if usage.changes > 0 && usage.recalled > 0 {
            return;
        }
    }
    panic!("{:?}", writer.write_back_use());
}
