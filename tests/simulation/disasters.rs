//! Faults that last, or that no cluster can hide: old images of any servers, a lost majority, failing dumps.
//!
//! One of them strikes after the history of a run was judged. The cluster may refuse to work then, but it
//! must delete nothing that an operator needs, and its health must tell the truth.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::types::{
    Erasure, FilesOrder, Policy, ROOT_INODE, SetAttr, SetTime, StorageClass, Timestamp,
};
use pohmelfs_base::wire::dump::{BackupRequest, DumpReply, DumpRequest};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_base::wire::status::Health;
use pohmelfs_client::{Client, ExtentLocation};
use pohmelfs_kit::judges::invariants::true_health::{ask, channel, status, watch};
use pohmelfs_transport::runtime::disk::{Disk, MemoryDisk};
use pohmelfs_transport::runtime::{self, random_below};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, META, meta_addresses, operator_at};
use super::workload;

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x6469_7361_7374_6572;
const SECOND: Duration = Duration::from_secs(1);
const FILES: u8 = 3;
/// In the file of a block, the bytes begin before this offset.
const HEAD_LEN_MAX: usize = 1024;

/// Strikes a healthy cluster of its six first servers. The error is the rule that was broken.
pub fn strike(cluster: &mut Cluster, seed: u64, has_rewrites: bool) -> Result<(), String> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    // A disk error of the run may still wait for its call.
    cluster.hosts.iter().for_each(|host| host.disk.fail_call(u64::MAX / 2, rustix::io::Errno::IO));
    with_client(cluster, |client| async move { set_erasure(&client, None).await })?;
    match dice.random_range(0..5) {
        0 => lose_majority(cluster, &mut dice),
        1 if has_rewrites => fail_dumps(cluster),
        _ => put_images_back(cluster, &mut dice),
    }
}

fn lose_majority(cluster: &mut Cluster, dice: &mut StdRng) -> Result<(), String> {
    let left = dice.random_range(0..META);
    println!("disaster: only metadata host {left} is left");
    for host in (0..META).filter(|host| *host != left) {
        match dice.random_range(0..3) {
            0 => cluster.kill(host),
            1 => cluster.hosts[host].is_paused = true,
            _ => cluster.cut_off(host, true, true, true),
        }
    }
    if dice.random() {
        cluster.kill(left);
        cluster.start(left);
    }
    wait(cluster, SECOND);
    match healths(cluster)? {
        told if !told.is_empty() && told.iter().all(|health| *health == Health::Down) => Ok(()),
        told => Err(format!("without a majority, the health is {told:?}")),
    }
}

/// One dump is complete. Then a file is rewritten, and three dumps fail.
fn fail_dumps(cluster: &mut Cluster) -> Result<(), String> {
    println!("disaster: dumps fail");
    write(cluster, 0)?;
    with_client(cluster, |client| async move {
        dump(true).await?;
        set_erasure(&client, StorageClass::coded(2, 1)).await?;
        let inode = client.stat(path(0)).await.map_err(|e| e.to_string())?.inode;
        // Only cold files are coded. After a leader's clock was ahead, new files have times in the future.
        let long_ago = SetAttr { mtime: Some(SetTime::At(Timestamp(0))), ..SetAttr::default() };
        client.setattr_at(inode, long_ago, false).await.map_err(|e| e.to_string())?;
        let is_coded = |place: &ExtentLocation| matches!(place, ExtentLocation::Block { block, .. } if block.group.class().code().is_some());
        while !client
            .locate(inode)
            .await
            .is_ok_and(|(_, parts)| parts.iter().all(|part| is_coded(&part.place)))
        {
            runtime::sleep(SECOND / 5).await;
        }
        for _ in 0..3 {
            dump(false).await?;
        }
        Ok(())
    })?;
    wait(cluster, 8 * SECOND);
    (META..META + DATA).try_for_each(|host| keeps(cluster, host, 0))
}

async fn dump(is_complete: bool) -> Result<(), String> {
    let server = channel(&meta_addresses()[usize::try_from(random_below(META as u64)).unwrap()]);
    let begun = ask(&server, &MetaRequest::Dump(DumpRequest::Begin)).await;
    let Some(MetaReply::Dump(DumpReply::Begun { dump, .. })) = begun else {
        return Err(format!("a dump does not begin: {begun:?}"));
    };
    if is_complete {
        let written = MetaRequest::Backup(BackupRequest::Written { dump, is_durable: true });
        ask(&server, &written).await.ok_or("a complete dump is not protected")?;
    }
    ask(&server, &MetaRequest::Dump(DumpRequest::End { dump })).await.ok_or("a dump does not end")?;
    Ok(())
}

/// Some servers go back to images that were taken at different moments.
fn put_images_back(cluster: &mut Cluster, dice: &mut StdRng) -> Result<(), String> {
    let mut hosts: Vec<usize> = (0..META + DATA).collect();
    hosts.shuffle(dice);
    let count = dice.random_range(1..=hosts.len());
    let moments: Vec<(usize, u8)> =
        hosts[..count].iter().map(|host| (*host, dice.random_range(0..FILES))).collect();
    let all_stop: bool = dice.random();
    println!("disaster: hosts go back to before a file: {moments:?}; all servers stop: {all_stop}");
    let mut images = BTreeMap::new();
    for file in 0..FILES {
        for (host, _) in moments.iter().filter(|(_, moment)| *moment == file) {
            images.insert(*host, image(&cluster.hosts[*host].disk, Path::new("/")));
        }
        write(cluster, file)?;
    }
    // Data servers need a moment to note the state that they have seen.
    wait(cluster, 3 * SECOND);
    hosts
        .iter()
        .filter(|host| all_stop || images.contains_key(host))
        .for_each(|host| cluster.power_off(*host, 0));
    hosts.shuffle(dice);
    for host in hosts {
        if let Some(image) = images.get(&host) {
            cluster.hosts[host].new_disk();
            put_back(&cluster.hosts[host].disk, image);
        }
        cluster.start(host);
        wait(cluster, dice.random_range(Duration::ZERO..SECOND));
    }
    wait(cluster, 10 * SECOND);

    let witnesses: Vec<usize> = (META..META + DATA).filter(|host| !images.contains_key(host)).collect();
    witnesses.iter().try_for_each(|host| (0..FILES).try_for_each(|file| keeps(cluster, *host, file)))?;
    let told = healths(cluster)?;
    println!("health afterwards: {told:?}");
    if !told.contains(&Health::Ok) {
        return Ok(());
    }
    states_agree(cluster)?;
    if let Some(untruth) = run(cluster, async { watch(&meta_addresses(), || true).await })?.pop() {
        return Err(untruth);
    }
    // If all data servers went back, it may be that no server knows of the newer files.
    if witnesses.is_empty() {
        return Ok(());
    }
    with_client(cluster, |client| async move {
        for file in 0..FILES {
            if !client.read(path(file)).await.is_ok_and(|bytes| bytes == contents(file)) {
                return Err(format!("health is `ok`, but {} is lost", path(file)));
            }
        }
        Ok(())
    })
}

fn states_agree(cluster: &mut Cluster) -> Result<(), String> {
    for _ in 0..100 {
        let looks = cluster.looks();
        if looks.len() == META && looks.iter().all(|look| look.meta.state_hash == looks[0].meta.state_hash) {
            return Ok(());
        }
        wait(cluster, SECOND / 30);
    }
    Err("health is `ok`, but the states differ".into())
}

/// Directories, and files with their bytes.
type Image = Vec<(PathBuf, Option<Vec<u8>>)>;

fn image(disk: &MemoryDisk, dir: &Path) -> Image {
    let mut all = Image::new();
    for entry in disk.list(dir).unwrap() {
        let path = dir.join(entry.name);
        all.push((path.clone(), (!entry.is_dir).then(|| disk.read(&path).unwrap())));
        if entry.is_dir {
            all.extend(image(disk, &path));
        }
    }
    all
}

fn put_back(disk: &MemoryDisk, image: &Image) {
    for (path, bytes) in image {
        match bytes {
            None => disk.make_dirs(path).unwrap(),
            Some(bytes) => disk.replace(path, &path.with_extension("image"), bytes).unwrap(),
        }
    }
}

fn path(file: u8) -> String {
    format!("/before-disaster-{file}")
}

/// Long enough to be worth coding.
fn contents(file: u8) -> Vec<u8> {
    path(file).repeat(8_000).into_bytes()
}

fn write(cluster: &mut Cluster, file: u8) -> Result<(), String> {
    with_client(cluster, move |client| async move {
        client.write(path(file), contents(file)).await.map(drop).map_err(|e| format!("{}: {e}", path(file)))
    })
}

/// Checks that the whole contents of a file are somewhere on the disk of a data server.
fn keeps(cluster: &Cluster, host: usize, file: u8) -> Result<(), String> {
    let host = &cluster.hosts[host];
    let wanted = contents(file);
    let mut stored = image(&host.disk, Path::new("/")).into_iter().filter_map(|(_, bytes)| bytes);
    let is_kept =
        stored.any(|bytes| bytes.windows(wanted.len()).take(HEAD_LEN_MAX).any(|part| part == wanted));
    if is_kept { Ok(()) } else { Err(format!("{} has deleted the block of {}", host.name, path(file))) }
}

async fn set_erasure(client: &Client, code: Option<StorageClass>) -> Result<(), String> {
    let old = client.policy(ROOT_INODE).await.map_err(|e| e.to_string())?.own;
    let new = Policy { erasure: code.map(|class| Erasure::On { class, cold_ms: 0 }), ..Policy::default() };
    let order = Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old, new });
    operator_at(&meta_addresses()).order(order).await.map(drop).map_err(|e| e.to_string())
}

/// The health that each metadata server reports, if it answers.
fn healths(cluster: &mut Cluster) -> Result<Vec<Health>, String> {
    run(cluster, async {
        let mut told = Vec::new();
        for address in meta_addresses() {
            told.extend(status(&channel(&address)).await.map(|report| report.health));
        }
        told
    })
}

fn with_client<F>(
    cluster: &mut Cluster,
    program: impl FnOnce(Client) -> F + Send + 'static,
) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + Send,
{
    run(cluster, async {
        let client = workload::connect("operator", &meta_addresses()).await;
        let outcome = Box::pin(program(client.clone())).await;
        client.close().await;
        outcome
    })?
}

/// Runs `program` on a host of its own, and returns its result.
fn run<T: Send + 'static>(
    cluster: &mut Cluster,
    program: impl Future<Output = T> + Send + 'static,
) -> Result<T, String> {
    let result = Arc::new(Mutex::new(None));
    let told = result.clone();
    let program = Mutex::new(Some(async move {
        let outcome = program.await;
        *told.lock() = Some(outcome);
    }));
    let host = cluster.add("operator", Box::new(move |_disk| Box::pin(program.lock().take().unwrap())));
    let until = cluster.at + 60 * SECOND;
    while !cluster.hosts[host].has_ended() && cluster.at < until {
        cluster.tick();
    }
    cluster.hosts[host].kill();
    result.lock().take().ok_or_else(|| "a step of the disaster does not end".into())
}

fn wait(cluster: &mut Cluster, span: Duration) {
    let until = cluster.at + span;
    while cluster.at < until {
        cluster.tick();
    }
}
