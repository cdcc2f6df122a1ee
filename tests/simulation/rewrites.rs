//! Files are rewritten while the other faults strike: the leader compacts them without delay, and an operator
//! keeps changing their policy. The judges must find that the rewrites did not change the contents.

use std::time::Duration;

use pohmelfs_base::types::{Erasure, FilesOrder, Policy, ROOT_INODE, StorageClass};
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_transport::runtime;

use super::cluster::{meta_addresses, operator_at};
use super::workload;

/// Changes the policy of all files about once a second, for the time `span`.
pub async fn change_policies(span: Duration) {
    let began = runtime::now();
    let client = workload::connect("operator", &meta_addresses()).await;
    let mut operator = operator_at(&meta_addresses());
    while began.elapsed() < span {
        if let Ok(old) = client.policy(ROOT_INODE).await {
            let code = if runtime::random_below(2) == 0 { StorageClass::coded(2, 1) } else { None };
            let new = Policy {
                block_len: Some(Policy::BLOCK_LEN_MIN << runtime::random_below(4)),
                erasure: code.map(|class| Erasure::On { class, cold_ms: 0 }),
                ..Policy::default()
            };
            // Ignore the result: the files must stay intact whether or not the order is accepted.
            drop(
                operator.order(Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old: old.own, new })).await,
            );
        }
        runtime::sleep(Duration::from_millis(500 + runtime::random_below(2000))).await;
    }
    client.close().await;
}
