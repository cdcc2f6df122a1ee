//! The bytes of a synced write reach the disks once in each Raft log, and once in each replica of a block.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::wire::status::StatusSource;
use pohmelfs_client::{File, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_transport::runtime;

use super::direct_writes::write_directly;
use super::stage::Stage;

const LEN: usize = 20 << 10;
/// The first syncs of a file write blocks.
const WARM_UP: u64 = 16;
/// The commits last longer than ten seconds, and include one checkpoint.
const COMMITS: u64 = 1000;
const PAUSE: Duration = Duration::from_millis(6);
const CHECKPOINT_ENTRIES: u64 = 800;

async fn append(file: File, numbers: Range<u64>) {
    for number in numbers {
        write_directly(&file, number * LEN as u64, &content_of(&number.to_string(), LEN)).await.unwrap();
        runtime::sleep(PAUSE).await;
    }
}

/// The bytes that all servers have written, by part.
fn written(servers: &[Arc<dyn StatusSource>]) -> BTreeMap<&'static str, u64> {
    let mut sums = BTreeMap::new();
    for (part, len) in servers.iter().flat_map(|server| server.written()) {
        *sums.entry(part).or_default() += len;
    }
    sums
}

#[test]
fn a_synced_append_costs_its_logs_and_its_replicas_and_little_else() {
    let mut stage = Stage::with_config(1, |config| config.limits.snapshot_entries = CHECKPOINT_ENTRIES);
    let metas = stage.servers.values().map(|server| server.lock().source.clone().unwrap());
    let servers = Arc::new(Mutex::new(Vec::from_iter(metas)));
    for number in 1..=3 {
        let servers = servers.clone();
        stage.start_watched_data(number, |_| (), move |server| servers.lock().push(server.status_source()));
    }
    stage.pass(3000);
    // The sources end before the stage does.
    let servers = std::mem::take(&mut *servers.lock());
    assert_eq!(servers.len(), 6);
    let client = stage.client(0);
    let opener = client.clone();
    let file = stage.run(async move { opener.open("/wal", OpenOptions::writing()).await }).unwrap();
    stage.run(append(file.clone(), 0..WARM_UP));
    let before = written(&servers);
    stage.run(append(file.clone(), WARM_UP..WARM_UP + COMMITS));
    let costs = written(&servers).into_iter().map(|(part, len)| (part, (len - before[part]) / COMMITS));
    let costs = BTreeMap::from_iter(costs);

    let payload = 3 * LEN as u64;
    assert!(costs["log"] >= payload * 9 / 10, "the bytes have not travelled in the log: {costs:?}");
    assert!((payload / 2..payload * 21 / 20).contains(&costs["blocks"]), "{costs:?}");
    assert!((1..2 << 10).contains(&costs["view"]), "{costs:?}");
    assert!((1..2 << 10).contains(&costs["checkpoints"]), "{costs:?}");
    assert!(costs["journal"] < 6 << 10, "{costs:?}");
    assert!(costs.values().sum::<u64>() < 5 * payload, "{costs:?}");
}
