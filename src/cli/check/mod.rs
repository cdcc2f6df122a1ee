//! `pohmelfs check`: checks the invariants of the namespace, and asks the data servers of each block's group
//! whether they have the block.
//!
//! Holds: a block that is overwritten while the check runs is not reported; a bad replica is reported only if
//! an extent still refers to its block; a block is lost only if no replica can be read. Memory does not grow
//! with the number of blocks, because they come in pages.

pub(super) mod affected;
mod files;
mod shards;
pub(super) mod write_off;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::stream;
use indicatif::ProgressBar;
use serde_json::json;

use self::files::{FileKeeper, Harm, Holders};
use super::connect::connect;
use super::long_request::{self, Checked};
use super::status::channels_to;
use super::text::{self, Out};
use super::{Failure, Global};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::{BlockId, BlockRef, ClusterMap, NodeId};
use crate::wire::message::{BlockFate, DataReply, DataRequest, MetaReply, MetaRequest, ReplicaState};
use crate::wire::status::Disks;

/// Longest wait for a page of blocks from the metadata servers. `VERIFY_TIMEOUT` is the longest wait for a
/// data server to read blocks.
const PAGE_TIMEOUT: Duration = Duration::from_mins(10);
const VERIFY_TIMEOUT: Duration = Duration::from_mins(2);
/// The check lists the blocks page by page. `PAGE` is the number of blocks in a page, and in one request to a
/// data server. With `--deep` a request has only `VERIFY_DEEP` blocks, because the server reads up to 4 MiB
/// for each block.
const PAGE: u32 = 2048;
const VERIFY_DEEP: usize = 16;
/// Requests to data servers at the same time.
const VERIFY_IN_FLIGHT: usize = 8;
/// The check works through the blocks page by page. If a page has problems and groups have changed meanwhile,
/// that page is checked again, at most this many times.
const REPEATS_MAX: u32 = 3;
/// Maximum number of problems that the report lists. Further problems are only counted.
const LISTED_MAX: usize = 1000;
/// The check remembers at most this many harmed blocks, to look up later which files use them. A list of that
/// size takes tens of MiB of memory. Once the list is half full, only unreadable blocks are added.
const HARMED_MAX: usize = 1 << 20;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs check            asks the data servers whether they have every block
  pohmelfs check --deep     reads every byte of every replica

Exit codes: 0 no problems, 1 a problem was found or a replica could not be tested, 2 wrong arguments.")]
pub(super) struct CheckArgs {
    /// Read every byte of every replica, instead of comparing only lengths and recorded checksums
    #[arg(long)]
    deep: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// What the check found.
#[derive(Debug, Default)]
struct Report {
    snapshot_count: usize,
    /// What the snapshots keep.
    kept_records: u64,
    kept_bytes: u64,
    inode_count: u64,
    block_count: u64,
    replicas_good: u64,
    replicas_missing: u64,
    replicas_corrupt: u64,
    replicas_untested: u64,
    /// Blocks that cannot be read from any replica.
    blocks_lost: u64,
    /// Replicas that lack a local copy inside their server.
    replicas_lacking_copies: u64,
    /// The data servers that have answered for their replicas.
    servers: BTreeSet<NodeId>,
    problem_count: u64,
    problems: Vec<String>,
    harmed: BTreeMap<BlockId, Harm>,
    /// What refers to the blocks in `harmed`.
    holders: Holders,
}

impl Report {
    fn problem(&mut self, text: String) {
        self.problem_count += 1;
        if self.problems.len() < LISTED_MAX {
            self.problems.push(text);
        }
    }

    /// Adds what was found in one page of blocks.
    fn add(&mut self, page: Self) {
        self.block_count += page.block_count;
        self.replicas_good += page.replicas_good;
        self.replicas_missing += page.replicas_missing;
        self.replicas_corrupt += page.replicas_corrupt;
        self.replicas_untested += page.replicas_untested;
        self.servers.extend(page.servers);
        self.blocks_lost += page.blocks_lost;
        self.problem_count += page.problem_count;
        self.problems.extend(page.problems);
        self.problems.truncate(LISTED_MAX);
        page.harmed.into_iter().for_each(|(block, harm)| self.harm(block, harm));
    }

    fn harm(&mut self, block: BlockId, harm: Harm) {
        if self.harmed.len() < if harm == Harm::Unreadable { HARMED_MAX } else { HARMED_MAX / 2 } {
            self.harmed.insert(block, harm);
        }
    }

    fn files(&self) -> impl Iterator<Item = (Harm, &[u8])> {
        self.holders.files.iter().flat_map(|(harm, paths)| paths.iter().map(|path| (*harm, &path[..])))
    }
}

pub(super) async fn run(global: &Global, args: &CheckArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let report = Box::pin(check_all(global, &client, args.deep)).await;
    client.close().await;
    let report = report?;
    let code = if report.problem_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    text::end(show(&report, args), code)
}

fn show(report: &Report, args: &CheckArgs) -> Result<(), Failure> {
    let mut out = Out::new();
    if args.json {
        let file = |(harm, path)| {
            let mut file = json!({ "readable": harm != Harm::Unreadable });
            text::put_path(&mut file, path);
            file
        };
        out.json(&json!({
            "inodes": report.inode_count,
            "blocks": report.block_count,
            "replicas": {
                "good": report.replicas_good,
                "missing": report.replicas_missing,
                "corrupt": report.replicas_corrupt,
                "untested": report.replicas_untested,
            },
            "unmirrored": report.replicas_lacking_copies,
            "blocks_lost": report.blocks_lost,
            "snapshots": {
                "count": report.snapshot_count,
                "kept_records": report.kept_records,
                "kept_bytes": report.kept_bytes,
            },
            "deep": args.deep,
            "problem_count": report.problem_count,
            "problems": report.problems,
            "files": report.files().map(file).collect::<Vec<_>>(),
            "kept_files": kept_json(&report.holders),
        }))?;
        return out.end();
    }
    for problem in &report.problems {
        writeln!(out, "{problem}")?;
    }
    if report.problem_count > report.problems.len() as u64 {
        writeln!(out, "... and {} more", report.problem_count - report.problems.len() as u64)?;
    }
    for (harm, path) in report.files() {
        let what = if harm == Harm::Unreadable { "some bytes cannot be read" } else { "a replica is bad" };
        writeln!(out, "file {}: {what}", text::shown(path))?;
    }
    show_kept(&report.holders, &mut out)?;
    if let Report { snapshot_count: count @ 1.., kept_records, kept_bytes, .. } = *report {
        let snapshots = text::counted(count as u64, "snapshot");
        let verb = if count == 1 { "keeps" } else { "keep" };
        let records = text::counted(kept_records, "record");
        writeln!(out, "{snapshots} {verb} {records} and {}", text::size(kept_bytes, false))?;
    }
    writeln!(
        out,
        "{} inodes, {} blocks; replicas: {} good, {} missing, {} corrupt, {} not tested; {} blocks lost; {}",
        report.inode_count,
        report.block_count,
        report.replicas_good,
        report.replicas_missing,
        report.replicas_corrupt,
        report.replicas_untested,
        report.blocks_lost,
        text::counted(report.problem_count, "problem")
    )?;
    if !args.deep {
        writeln!(
            out,
            "only lengths and recorded checksums were compared: `pohmelfs check --deep` reads every byte"
        )?;
    }
    out.end()
}

fn kept_json(holders: &Holders) -> Vec<serde_json::Value> {
    let kept = |(keeper, path): &(FileKeeper, Vec<u8>)| {
        let mut file = match keeper {
            FileKeeper::Trash => json!({ "in": "trash", "snapshot": null }),
            FileKeeper::Snapshot(name) => json!({ "in": "snapshot", "snapshot": name }),
            FileKeeper::History(id) => {
                json!({ "in": "version", "snapshot": null, "version_id": id.to_string() })
            }
        };
        text::put_path(&mut file, path);
        file
    };
    holders.kept.iter().map(kept).collect()
}

/// Says what else keeps blocks that cannot be read. The cluster is degraded for as long as anything does.
fn show_kept(holders: &Holders, out: &mut Out) -> Result<(), Failure> {
    for (keeper, path) in &holders.kept {
        let place = match keeper {
            FileKeeper::Trash => "the trash".into(),
            FileKeeper::Snapshot(name) => format!("the snapshot {name}"),
            FileKeeper::History(id) => format!("the version {id}"),
        };
        writeln!(
            out,
            "{} in {}: some bytes cannot be read",
            text::shown(path),
            text::shown(place.as_bytes())
        )?;
    }
    if !holders.kept.is_empty() {
        writeln!(
            out,
            "if no server brings these bytes back, give them up: remove or replace the files named above, \
             and run `pohmelfs trash empty PATH` and `pohmelfs snapshot rm DIR@NAME`"
        )?;
    }
    if holders.has_versions {
        writeln!(
            out,
            "to give up a version, delete it by its id through S3, or if a retention forbids that, run \
             `pohmelfs versioning write-off BUCKET`"
        )?;
    }
    if holders.untraced_count > 0 {
        writeln!(
            out,
            "{} unreadable blocks are in no file that this user may list. If that is root, they belong to removed files \
             that are still open, or are retained for dumps until two more runs of `pohmelfs dump FILE`. A dead \
             client keeps its files open for a day, or until `pohmelfs clients evict ID`",
            holders.untraced_count
        )?;
    }
    Ok(())
}

async fn count_snapshots(client: &Client, report: &mut Report) -> Result<(), ClientError> {
    let snapshots = client.with_cred(crate::types::Cred::root()).all_snapshots().await?;
    report.snapshot_count = snapshots.len();
    report.kept_records = snapshots.iter().map(|snapshot| snapshot.kept_records).sum();
    report.kept_bytes = snapshots.iter().fold(0, |sum, snapshot| snapshot.kept_bytes.saturating_add(sum));
    Ok(())
}

async fn check_all(global: &Global, client: &Client, deep: bool) -> Result<Report, Failure> {
    let channels = channels_to(Some(client.map().cluster), &global.servers()?, global.key()?.as_ref());
    let mut report = check(client, long_request::check(&channels).await?, deep).await?;
    // This comes last, because the check of a replica may find or restore a missing local copy.
    for node in std::mem::take(&mut report.servers) {
        match lacking_copies_count(client, node).await {
            Ok(0) => {}
            Ok(count) => {
                report.replicas_lacking_copies += count;
                report
                    .problem(format!("node {node}: {count} blocks lack a local copy; see `pohmelfs status`"));
            }
            Err(reason) => report.problem(format!("node {node}: local copies not tested: {reason}")),
        }
    }
    Ok(report)
}

async fn lacking_copies_count(client: &Client, node: NodeId) -> Result<u64, String> {
    match client.ask_data(node, &DataRequest::Status, VERIFY_TIMEOUT).await.map_err(|e| e.to_string())? {
        DataReply::Status(json) => {
            Ok(serde_json::from_str::<Disks>(&json).map_err(|e| e.to_string())?.lacking_copies_count)
        }
        other => Err(format!("unexpected answer {other:?}")),
    }
}

/// Checks the blocks, after the namespace.
async fn check(client: &Client, namespace: Checked, deep: bool) -> Result<Report, ClientError> {
    let Checked { violations, inode_count, block_count: total } = namespace;
    let mut report = Report { inode_count, ..Report::default() };
    violations.into_iter().for_each(|v| report.problem(format!("namespace: {v}")));
    count_snapshots(client, &mut report).await?;
    let bar = super::progress::things(Some(total), "blocks");
    let mut after = None;
    let mut repeats = 0;
    loop {
        let map = client.refresh_map().await?;
        let (blocks, next) = block_page(client, after).await?;
        let mut page = Report::default();
        let (coded, blocks): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|block| block.code().is_some());
        check_page(client, &map, &blocks, deep, &bar, &mut page).await?;
        check_coded(client, &map, &coded, deep, &mut page).await?;
        bar.inc(coded.len() as u64);
        // If groups have changed meanwhile, the wrong servers may have been asked.
        if page.problem_count > 0 && repeats < REPEATS_MAX && client.refresh_map().await?.groups != map.groups
        {
            repeats += 1;
            bar.set_position(report.block_count);
            continue;
        }
        repeats = 0;
        report.add(page);
        match next {
            Some(next) => after = Some(next),
            None => break,
        }
    }
    bar.finish_and_clear();
    if !report.harmed.is_empty() {
        match Box::pin(files::find(client, &report.harmed, LISTED_MAX)).await {
            Ok(holders) => report.holders = holders,
            Err(error) => report.problem(format!("the files of these blocks cannot be listed: {error}")),
        }
    }
    Ok(report)
}

/// A page of all blocks, and where the next page begins.
async fn block_page(
    client: &Client,
    after: Option<BlockId>,
) -> Result<(Vec<BlockRef>, Option<BlockId>), ClientError> {
    match client.request(&MetaRequest::Blocks { node: None, after, limit: PAGE }, PAGE_TIMEOUT).await? {
        MetaReply::Blocks { blocks, next } => Ok((blocks, next)),
        other => Err(ClientError::Protocol(format!("{other:?} in answer to Blocks"))),
    }
}

/// Checks one page of blocks: asks each data server about the blocks that it should hold.
async fn check_page(
    client: &Client,
    map: &ClusterMap,
    blocks: &[BlockRef],
    deep: bool,
    bar: &ProgressBar,
    report: &mut Report,
) -> Result<(), ClientError> {
    report.block_count += blocks.len() as u64;
    let mut by_node: BTreeMap<NodeId, Vec<BlockRef>> = BTreeMap::new();
    for block in blocks {
        match map.groups.get(&block.group) {
            Some(group) => group.members.iter().for_each(|m| by_node.entry(*m).or_default().push(*block)),
            None => report
                .problem(format!("block {}: its group {} is not in the cluster map", block.id, block.group)),
        }
    }
    let chunk = if deep { VERIFY_DEEP } else { PAGE as usize };
    let questions = by_node.iter().flat_map(|(node, blocks)| blocks.chunks(chunk).map(|c| (*node, c)));
    let mut answers = stream::iter(questions)
        .map(|(node, blocks)| async move { (node, blocks, ask(client, node, blocks, deep).await) })
        .buffer_unordered(VERIFY_IN_FLIGHT);
    let mut good: BTreeMap<BlockId, u32> = BTreeMap::new();
    let mut readable: BTreeSet<BlockId> = BTreeSet::new();
    let mut bad: Vec<(NodeId, BlockRef, ReplicaState)> = Vec::new();
    // Checking a page of blocks takes long. So advance the bar after each answer, by that answer's share of
    // the page.
    let start = bar.position();
    let page_len = blocks.len();
    let mut answered = 0;
    let asked: usize = by_node.values().map(Vec::len).sum();
    while let Some((node, blocks, answer)) = answers.next().await {
        answered += blocks.len();
        bar.set_position(start + (page_len * answered / asked) as u64);
        match answer {
            Ok(replicas) => {
                report.servers.insert(node);
                for (block, (state, is_readable)) in blocks.iter().zip(replicas) {
                    if is_readable {
                        readable.insert(block.id);
                    }
                    if state == ReplicaState::Good {
                        report.replicas_good += 1;
                        *good.entry(block.id).or_default() += 1;
                    } else {
                        bad.push((node, *block, state));
                    }
                }
            }
            Err(reason) => {
                report.replicas_untested += blocks.len() as u64;
                report.problem(format!("node {node}: {} replicas not tested: {reason}", blocks.len()));
            }
        }
    }
    drop(answers);
    // If a file was overwritten during the check, its old blocks may be deleted already. That is no problem,
    // so report only blocks that a file still refers to.
    let unread = || blocks.iter().map(|block| block.id).filter(|id| !good.contains_key(id));
    let referenced =
        still_referenced(client, bad.iter().map(|(_, block, _)| block.id).chain(unread()).collect()).await?;
    bad.retain(|(_, block, state)| {
        let good_count = good.get(&block.id).copied().unwrap_or(0);
        referenced.contains(&block.id)
            && !(*state == ReplicaState::Missing && is_moving(map, block, good_count))
    });
    if !deep {
        // A replica that counts as corrupt may still be readable. Without `--deep`, its bytes have not been
        // read yet. So read them now, but skip blocks that are already known to be readable.
        let doubtful = bad
            .iter()
            .filter(|(_, block, state)| *state == ReplicaState::Corrupt && !readable.contains(&block.id));
        let read: Vec<Option<BlockId>> = stream::iter(doubtful)
            .map(|(node, block, _)| async move {
                let replicas = ask(client, *node, std::slice::from_ref(block), true).await;
                let is_readable = replicas.is_ok_and(|r| r.iter().any(|(_, is_readable)| *is_readable));
                is_readable.then_some(block.id)
            })
            .buffer_unordered(VERIFY_IN_FLIGHT)
            .collect()
            .await;
        readable.extend(read.into_iter().flatten());
    }
    let mut lost: BTreeSet<BlockId> = BTreeSet::new();
    for (node, BlockRef { id, .. }, state) in bad {
        let what = match state {
            ReplicaState::Missing => {
                report.replicas_missing += 1;
                "missing"
            }
            _ => {
                report.replicas_corrupt += 1;
                "corrupt"
            }
        };
        let left = match good.get(&id).copied().unwrap_or(0) {
            0 if readable.contains(&id) => {
                "no good replica is left, but the block can still be read".to_owned()
            }
            left => format!("{left} good replicas are left"),
        };
        if !readable.contains(&id) {
            lost.insert(id);
        }
        report.harm(id, Harm::Endangered);
        report.problem(format!("block {id}: replica on node {node} is {what}; {left}"));
    }
    for id in unread().filter(|id| !readable.contains(id) && referenced.contains(id)) {
        report.harm(id, Harm::Unreadable);
    }
    report.blocks_lost += lost.len() as u64;
    Ok(())
}

/// Asks for the shards of coded blocks. In the report, a shard counts as a replica.
async fn check_coded(
    client: &Client,
    map: &ClusterMap,
    blocks: &[BlockRef],
    deep: bool,
    report: &mut Report,
) -> Result<(), ClientError> {
    report.block_count += blocks.len() as u64;
    let mut by_node: BTreeMap<NodeId, Vec<BlockRef>> = BTreeMap::new();
    for (node, shard) in blocks.iter().flat_map(|block| shards::questions(map, *block)) {
        by_node.entry(node).or_default().push(shard);
    }
    let chunk = if deep { VERIFY_DEEP } else { PAGE as usize };
    let questions = by_node.iter().flat_map(|(node, asked)| asked.chunks(chunk).map(|c| (*node, c)));
    let mut answers = stream::iter(questions)
        .map(|(node, asked)| async move { (node, asked, ask(client, node, asked, deep).await) })
        .buffer_unordered(VERIFY_IN_FLIGHT);
    let mut found: BTreeMap<BlockId, Vec<shards::ShardFinding>> = BTreeMap::new();
    while let Some((node, asked, answer)) = answers.next().await {
        report.servers.extend(answer.is_ok().then_some(node));
        if let Err(reason) = &answer {
            let count = BTreeSet::from_iter(asked.iter().map(|shard| shard.id.whole())).len();
            report.replicas_untested += count as u64;
            report.problem(format!("node {node}: {count} shards not tested: {reason}"));
        }
        for (shard, (state, is_readable)) in asked.iter().zip(answer.unwrap_or_default()) {
            let one = shards::ShardFinding { node, shard: shard.id, state, is_readable };
            found.entry(shard.id.whole()).or_default().push(one);
        }
    }
    let mut harmed = BTreeMap::new();
    for block in blocks {
        let verdict = shards::judge(map, *block, &found.remove(&block.id).unwrap_or_default());
        report.replicas_good += verdict.good_count;
        if !verdict.bad.is_empty() || !verdict.is_readable {
            harmed.insert(block.id, verdict);
        }
    }
    let referenced = still_referenced(client, harmed.keys().copied().collect()).await?;
    for (id, verdict) in harmed.into_iter().filter(|(id, _)| referenced.contains(id)) {
        report.blocks_lost += u64::from(!verdict.is_readable && !verdict.bad.is_empty());
        report.harm(id, if verdict.is_readable { Harm::Endangered } else { Harm::Unreadable });
        for (state, text) in verdict.bad {
            report.replicas_missing += u64::from(state == ReplicaState::Missing);
            report.replicas_corrupt += u64::from(state == ReplicaState::Corrupt);
            report.problem(text);
        }
    }
    Ok(())
}

/// True if the block's group is in a move (it has leavers), and the block already has as many good replicas
/// as its storage class asks for.
fn is_moving(map: &ClusterMap, block: &BlockRef, good_count: u32) -> bool {
    let wanted = map.width(block.group.class());
    map.members(block.group).count() > wanted && good_count as usize >= wanted
}

/// The state of each replica of `blocks` on one server, and whether its bytes can be read. A replica on a
/// failed disk is never good, but its bytes may still be readable.
async fn ask(
    client: &Client,
    node: NodeId,
    blocks: &[BlockRef],
    deep: bool,
) -> Result<Vec<(ReplicaState, bool)>, String> {
    if !deep {
        let states = verify(client, node, blocks, false).await?;
        return Ok(states.into_iter().map(|state| (state, state == ReplicaState::Good)).collect());
    }
    let read = verify(client, node, blocks, true).await?;
    // The deep request above shows which replicas are readable. But a replica on a failed disk may be
    // readable without being good. So a second request asks for the states that the server has recorded. This
    // request comes second, because a read may repair a replica. If it fails, use the results of the deep
    // request.
    let known = verify(client, node, blocks, false).await.unwrap_or_else(|_| read.clone());
    let replica = |(read, known)| match read {
        ReplicaState::Good => (known, true),
        _ => (read, false),
    };
    Ok(read.into_iter().zip(known).map(replica).collect())
}

pub(super) async fn verify(
    client: &Client,
    node: NodeId,
    blocks: &[BlockRef],
    deep: bool,
) -> Result<Vec<ReplicaState>, String> {
    let request = DataRequest::Verify { blocks: blocks.to_vec(), deep };
    match client.ask_data(node, &request, VERIFY_TIMEOUT).await {
        Ok(DataReply::Verified(states)) if states.len() == blocks.len() => Ok(states),
        Ok(other) => Err(format!("unexpected answer {other:?}")),
        Err(error) => Err(error.to_string()),
    }
}

/// The blocks in `blocks` that an extent still refers to.
async fn still_referenced(client: &Client, mut blocks: Vec<BlockId>) -> Result<Vec<BlockId>, ClientError> {
    blocks.sort_unstable();
    blocks.dedup();
    let mut referenced = Vec::new();
    for part in blocks.chunks(crate::wire::message::BLOCKS_MAX) {
        let request = MetaRequest::Fates { blocks: part.to_vec() };
        match client.request(&request, PAGE_TIMEOUT).await? {
            MetaReply::Fates(fates) if fates.len() == part.len() => {
                let kept = part.iter().zip(fates).filter(|(_, f)| *f == BlockFate::Referenced);
                referenced.extend(kept.map(|(id, _)| *id));
            }
            other => return Err(ClientError::Protocol(format!("{other:?} in answer to Fates"))),
        }
    }
    Ok(referenced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::PutOptions;
    use pohmelfs_meta::testing::{Fake, Fault};

    #[tokio::test]
    async fn every_bad_replica_is_found_and_a_good_cluster_is_clean() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client().await;
        client.put(&[7u8; 200_000][..], "/f", PutOptions::default()).await.unwrap();
        let clean = check(&client, Checked::default(), true).await.unwrap();
        assert_eq!((clean.problem_count, clean.block_count, clean.replicas_good), (0, 4, 12));
        fake.data[&NodeId(101)].set(Fault::Corrupts);
        fake.data[&NodeId(102)].set(Fault::Loses);
        let report = check(&client, Checked::default(), false).await.unwrap();
        assert_eq!((report.replicas_corrupt, report.replicas_missing, report.blocks_lost), (4, 4, 0));
        fake.data[&NodeId(103)].die().await;
        let report = check(&client, Checked::default(), false).await.unwrap();
        assert_eq!((report.replicas_untested, report.blocks_lost), (4, 4));
        assert_eq!(report.problem_count, 9, "{:?}", report.problems);
    }
}
