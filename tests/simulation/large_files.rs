//! A client writes blocks that are large enough to be forwarded, and blocks that it codes itself, while data
//! servers lose their power.
//!
//! The rule: a file whose write was acknowledged has all its bytes. `whole_replicas` counts the copies.

use std::time::Duration;

use pohmelfs_base::types::{Erasure, FilesOrder, InodeId, KeyRole, Policy, StorageClass};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_client::{Client, ClientError, ExtentLocation, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{DATA, META, meta_addresses, operator_at};
use super::delegation_stories::name;
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::Feature;
use super::workload::{self, Work, until_done};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x6c61_7267_6566_696c;
/// The writes begin at multiples of this time, so that the plan can aim at them.
const PERIOD: Duration = Duration::from_secs(2);

/// Power cuts of one data server or of all, amid a write or just after it.
pub fn plan(seed: u64, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let cut = |start| {
        let at = start + Duration::from_millis(dice.random_range(0..80));
        let back = at + Duration::from_millis(dice.random_range(10..500));
        let first = dice.random_range(0..DATA);
        let hosts = (first..).take([0, 1, DATA][dice.random_range(0..3)]).map(|host| META + host % DATA);
        let events =
            hosts.flat_map(|host| [(at, Fault::PowerOff(host, dice.random())), (back, Fault::Start(host))]);
        events.map(|(at, fault)| Timed { at, fault }).collect::<Disturbance>()
    };
    starts(to).map(cut).filter(|cut| !cut.is_empty()).collect()
}

fn starts(to: Duration) -> impl Iterator<Item = Duration> {
    (1..).map(|round| PERIOD * round).take_while(move |start| *start < to)
}

/// Asks for the code 2+1 on write below `dir`. False if the cluster cannot do that now.
pub async fn code_on_write(dir: InodeId) -> bool {
    let erasure = StorageClass::coded(2, 1).map(|class| Erasure::On { class, cold_ms: Erasure::ON_WRITE });
    let order =
        FilesOrder::Policy { dir, old: Policy::default(), new: Policy { erasure, ..Policy::default() } };
    matches!(
        operator_at(&meta_addresses()).order(Order::Files(order)).await,
        Ok(Ordered::Done | Ordered::Already)
    )
}

pub async fn is_coded(client: &Client, file: InodeId) -> bool {
    let is_coded = |place: &ExtentLocation| matches!(place, ExtentLocation::Block { block, .. } if block.code().is_some());
    client.locate(file).await.is_ok_and(|(_, parts)| parts.iter().all(|part| is_coded(&part.place)))
}

/// Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let writers = [("forwarded", 1 << 20), ("coded", 64 << 10)];
    futures::future::join_all(writers.map(|(label, len)| Box::pin(writer(&work, label, len, until))))
        .await
        .concat()
}

async fn writer(work: &Work, label: &str, len_min: usize, until: Duration) -> Vec<String> {
    let client =
        workload::connect_as(keys::of(KeyRole::Client), workload::options(label), &meta_addresses()).await;
    let dir = work.make_aside(&client, label).await;
    let mut files = Vec::new();
    let left = |until: Duration| until.saturating_sub(Duration::from_nanos(work.clock.now()));
    let mut lacks_policy = label == "coded";
    for start in starts(until) {
        lacks_policy = lacks_policy && !runtime::timeout(PERIOD, code_on_write(dir)).await.unwrap_or(false);
        runtime::sleep(left(start)).await;
        let text = start.as_secs().to_string();
        let bytes = content_of(&text, len_min + usize::try_from(runtime::random_below(300_000)).unwrap());
        let write = async {
            let file = client.create_open_at(dir, name(&text), OpenOptions::writing()).await?.file;
            file.write_at(0, bytes.clone().into()).await?;
            file.sync().await.map(|()| file.inode())
        };
        files.extend(Box::pin(write).await.ok().map(|inode| (inode, bytes)));
    }
    runtime::sleep(left(until)).await;
    let mut broken = Vec::new();
    let mut coded_count = 0;
    for (inode, bytes) in &files {
        let read = || async {
            let file = client.open_inode(*inode, OpenOptions::reading()).await?;
            Ok::<_, ClientError>(file.read_at(0, 2 * bytes.len()).await? == *bytes)
        };
        broken.extend((!until_done(read).await).then(|| format!("the {label} file {inode} has other bytes")));
        coded_count += usize::from(is_coded(&client, *inode).await);
    }
    effects::note_if(label == "coded" && coded_count > 0, Feature::LargeFiles);
    println!("LARGE {label}: {} files, {coded_count} of them in shards", files.len());
    client.close().await;
    broken
}
