//! `pohmelfs versioning write-off`: deletes the versions that have lost bytes, in spite of their retentions.
//!
//! Holds: a version goes only if a read of it has failed, and all data servers together lack the block. A
//! server or a disk that does not answer proves nothing. The metadata servers check only the key, because a
//! server's key defeats a lock anyway (decision 0095).

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use futures::{StreamExt, stream};
use serde_json::{Value, json};

use super::affected::is_readable;
use super::{PAGE, VERIFY_TIMEOUT, verify};
use crate::cli::{Failure, progress, text};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::object_versions::{
    Delete, FindKey, ObjectKey, ObjectVersion, SeenPath, VersionListing, VersionedBucket, VersionsUpdate,
};
use crate::types::objects::Expect;
use crate::types::{BlockRef, Extent, ExtentSource, FsError, InodeId, Name, NodeId, NodeState, ROOT_INODE};
use crate::wire::message::{DataReply, DataRequest, ReplicaState};
use crate::wire::status::{DirectoryStatus, ServerStatus};

/// Versions that are examined at a time. The read of a lost block may wait for its whole timeout.
const AT_ONCE: usize = 32;

#[derive(Clone, Debug, Args)]
pub(in crate::cli) struct WriteOffArgs {
    /// The directory of a bucket with object lock
    bucket: PathBuf,
    /// The ids of the data servers that are down, and whose disks will never return
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    gone: Vec<u64>,
    /// Delete the versions for good, with their readable parts; needs a server's key
    #[arg(long)]
    yes: bool,
}

/// A version, and a block of it that could not be read.
struct Lost {
    key: ObjectKey,
    version: ObjectVersion,
    block: BlockRef,
}

impl Lost {
    const fn is_held(&self) -> bool {
        matches!(self.version.lock.hold, Some(true))
    }
}

/// Returns the result for people, and as JSON.
pub(in crate::cli) async fn run(client: &Client, args: &WriteOffArgs) -> Result<(String, Value), Failure> {
    let dir = client.stat(&args.bucket).await?.inode;
    let buckets = client.versioned_buckets(ROOT_INODE).await?.buckets;
    let Some(bucket) = buckets.iter().find(|bucket| bucket.dir == dir && bucket.versioning.has_lock) else {
        return Err(Failure::new("name a bucket with object lock: `pohmelfs versioning list` shows them"));
    };
    let servers = witnesses(client, &args.gone).await?;
    let mut lines = Vec::new();
    let mut values = Vec::new();
    let mut found = Box::pin(search(client, &servers, dir)).await?;
    // Versions with a legal hold come first, so that a hold stops the command before it deletes anything.
    found.sort_by_key(|lost| !lost.is_held());
    for lost in found {
        let path = [&b"/"[..], &bucket.path[..], &b"/"[..], &lost.key.key[..]].concat();
        let id = lost.version.id;
        let line = format!("{} in the version {id}", text::shown(&path));
        if args.yes {
            let stopped = |why: Failure| {
                Failure::new(format!("{line}: {why} ({} versions were written off before)", values.len()))
            };
            let servers = witnesses(client, &args.gone).await.map_err(stopped)?;
            Box::pin(delete(client, &servers, bucket, &lost)).await.map_err(stopped)?;
        }
        let mut value = json!({ "version_id": id.to_string() });
        text::put_path(&mut value, &path);
        values.push(value);
        lines.push(if lost.is_held() { format!("{line} (legal hold)") } else { line });
    }
    lines.push(match (values.len(), args.yes) {
        (0, _) => "No version is known to have lost bytes. `pohmelfs check --deep` finds new damage.".into(),
        (count, true) => format!("{count} versions are written off."),
        (count, false) => format!("{count} versions have lost bytes. To delete them for good, add --yes."),
    });
    Ok((lines.join("\n"), json!({ "versions": values, "written_off": args.yes })))
}

/// The data servers that may have a block. Fails unless each of them answers for all its disks.
async fn witnesses(client: &Client, gone: &[u64]) -> Result<Vec<NodeId>, Failure> {
    let map = client.refresh_map().await?;
    let mut servers = Vec::new();
    for server in map.data.values() {
        let node = server.node;
        let refusal = |why: String| Failure::new(format!("data server {node} may have the bytes: {why}"));
        if must_answer(server.state, gone.contains(&node.0)).map_err(|why| refusal(why.into()))? {
            require_disks(&disks(client, node).await.map_err(refusal)?).map_err(refusal)?;
            servers.push(node);
        }
    }
    Ok(servers)
}

/// A drain does not count as the operator's word, because an admin's key can order it.
const fn must_answer(state: NodeState, is_called_gone: bool) -> Result<bool, &'static str> {
    match (state, is_called_gone) {
        (NodeState::Removed, _) | (NodeState::Down, true) => Ok(false),
        (NodeState::Down, false) => Err("start it, or name it with --gone if its disks will never return"),
        (_, true) => Err("it is not down, so leave it out of --gone"),
        (_, false) => Ok(true),
    }
}

async fn disks(client: &Client, node: NodeId) -> Result<Vec<DirectoryStatus>, String> {
    match client.ask_data(node, &DataRequest::Status, VERIFY_TIMEOUT).await.map_err(|e| e.to_string())? {
        DataReply::Status(json) => {
            let status: ServerStatus = serde_json::from_str(&json).map_err(|e| e.to_string())?;
            status.data.map(|data| data.directories).ok_or_else(|| "its status lists no disks".to_owned())
        }
        other => Err(format!("unexpected answer {other:?}")),
    }
}

fn require_disks(disks: &[DirectoryStatus]) -> Result<(), String> {
    for DirectoryStatus { path, state, .. } in disks {
        if !state.condition.is_readable() {
            return Err(format!("bring its disk {path} back ({state}), or run `pohmelfs disk replace`"));
        }
    }
    Ok(())
}

async fn search(client: &Client, servers: &[NodeId], bucket: InodeId) -> Result<Vec<Lost>, Failure> {
    let mut found = Vec::new();
    let mut next = Some(VersionListing::all());
    let bar = progress::things(None, "versions searched");
    while let Some(listing) = next {
        let page = client.list_versions(bucket, listing).await?;
        next = VersionListing::behind(&page);
        let versions = page.entries.into_iter().filter_map(|entry| Some((entry.key, entry.version?)));
        let mut verdicts = stream::iter(versions)
            .map(|(key, version)| examine(client, servers, ObjectKey { bucket, key }, version))
            .buffer_unordered(AT_ONCE);
        while let Some(verdict) = verdicts.next().await {
            found.extend(verdict?);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    found.sort_by(|a: &Lost, b: &Lost| a.key.key.cmp(&b.key.key));
    Ok(found)
}

/// Only a read decides, because it combines the intact parts of damaged replicas.
async fn examine(
    client: &Client,
    servers: &[NodeId],
    key: ObjectKey,
    version: ObjectVersion,
) -> Result<Option<Lost>, Failure> {
    if version.is_marker || key.is_dir() {
        return Ok(None);
    }
    let parts = parts_of(client, version.attr.inode).await?;
    let blocks = Vec::from_iter(parts.iter().map(|(_, block)| *block));
    let doubtful = lacking(client, servers, &blocks, false).await?;
    for (extent, block) in parts.into_iter().filter(|(_, block)| doubtful.contains(block)) {
        let survey = client.survey_object(version.attr.inode).await?;
        match Box::pin(survey.get(extent.offset..extent.end(), tokio::io::sink())).await {
            Err(ClientError::BlockLost { .. }) => return Ok(Some(Lost { key, version, block })),
            read => read?,
        }
    }
    Ok(None)
}

/// The extents of a version that lie in blocks. A version that was deleted meanwhile has none.
async fn parts_of(client: &Client, inode: InodeId) -> Result<Vec<(Extent, BlockRef)>, ClientError> {
    let mut parts = Vec::new();
    let mut next = Some(0);
    while let Some(offset) = next {
        let page = match client.extents_page(inode, offset, u64::MAX - offset).await {
            Err(ClientError::Fs(FsError::NotFound | FsError::Stale)) => return Ok(Vec::new()),
            page => page?,
        };
        next = if page.end { None } else { page.extents.last().map(Extent::end) };
        for extent in page.extents {
            if let ExtentSource::Block { block, .. } = extent.source {
                parts.push((extent, block));
            }
        }
    }
    Ok(parts)
}

/// Those of `blocks` of which `servers` have no good replica, or too few shards. Servers outside a block's
/// group are asked too, because they may not have handed it over yet.
async fn lacking(
    client: &Client,
    servers: &[NodeId],
    blocks: &[BlockRef],
    deep: bool,
) -> Result<Vec<BlockRef>, Failure> {
    let mut left = blocks.to_vec();
    let mut good = BTreeSet::new();
    for &node in servers {
        let whole = left.iter().copied().filter(|block| block.code().is_none());
        let parts = Vec::from_iter(whole.chain(left.iter().flat_map(|block| block.shards())));
        for asked in parts.chunks(PAGE as usize) {
            let answer = verify(client, node, asked, deep).await;
            let states = answer.map_err(|why| Failure::new(format!("data server {node}: {why}")))?;
            let there = asked.iter().zip(states).filter(|(_, state)| *state == ReplicaState::Good);
            good.extend(there.map(|(part, _)| part.id));
        }
        left.retain(|block| !is_readable(*block, &good));
    }
    Ok(left)
}

/// Asks for the block once more, because the search may have taken long.
async fn delete(
    client: &Client,
    servers: &[NodeId],
    bucket: &VersionedBucket,
    lost: &Lost,
) -> Result<(), Failure> {
    if lost.is_held() {
        return Err(Failure::new("lift its legal hold through S3 first"));
    }
    if lacking(client, servers, &[lost.block], true).await?.is_empty()
        || !parts_of(client, lost.version.attr.inode)
            .await?
            .iter()
            .any(|(_, block)| block.id == lost.block.id)
    {
        return Err(Failure::new("its block is back or has been replaced, so repeat the command"));
    }
    let path = bucket.path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    let path = path.map(Name::new).collect::<Result<Vec<_>, _>>().map_err(Failure::new)?;
    let depth = path.len();
    let names = lost.key.names().map_err(Failure::new)?;
    let version = Some(lost.version.id);
    let find = FindKey { bucket: path, names: names.clone(), version, ..FindKey::default() };
    let found = client.find_key(find).await?;
    let seen = SeenPath::new(found.trail.steps.get(depth..).unwrap_or_default(), &names, found.heir, false);
    let key = lost.key.clone();
    let now = runtime::wall_clock();
    let order = Delete { key, version, expect: Expect::Any, bypass: None, now, seen };
    client.change_versions(VersionsUpdate::WriteOff(order)).await?.map(drop).map_err(Failure::new)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pohmelfs_meta::testing::{Fake, Fault};

    use super::*;
    use crate::types::Cred;
    use crate::types::object_versions::{LockChange, LockMode, Retention};

    /// The bucket `/b`. Its objects are in compliance mode, and only `large` has a block.
    async fn vault(client: &Client) -> VersionedBucket {
        let dir = client.mkdir("/b", 0o777).await.unwrap().inode;
        client.put(&[7u8; 10_000][..], "/b/large", Default::default()).await.unwrap();
        client.put(&b"1"[..], "/b/small", Default::default()).await.unwrap();
        client.allow_versioning(ROOT_INODE, true).await.unwrap().unwrap();
        client.seal_bucket(dir, true).await.unwrap().unwrap();
        for name in ["large", "small"] {
            let key = ObjectKey { bucket: dir, key: name.into() };
            let now = runtime::wall_clock();
            let retention = Some(Retention { mode: LockMode::Compliance, until: now.plus_millis(3_600_000) });
            let change = LockChange::Retention { retention, bypass: None };
            let lock = VersionsUpdate::Lock { key, version: None, change, now };
            client.change_versions(lock).await.unwrap().unwrap();
        }
        client.versioned_buckets(ROOT_INODE).await.unwrap().buckets.remove(0)
    }

    #[tokio::test]
    async fn a_locked_version_goes_only_if_every_server_says_that_it_lacks_a_block() {
        let fake = Fake::start(1, 2).await;
        let servers = [NodeId(101), NodeId(102)];
        let client = fake.client().await.with_cred(Cred::root());
        let bucket = Box::pin(vault(&client)).await;
        let reader = fake.client_within(Duration::from_secs(2)).await.with_cred(Cred::root());
        let last = &fake.data[&servers[1]];
        fake.data[&servers[0]].set(Fault::Loses);
        assert!(search(&reader, &servers, bucket.dir).await.unwrap().is_empty());
        assert!(search(&client, &[], bucket.dir).await.unwrap().is_empty(), "a read succeeds");
        last.set(Fault::Refuses);
        assert!(search(&reader, &servers, bucket.dir).await.is_err());
        last.set(Fault::Loses);
        let lost = search(&reader, &servers, bucket.dir).await.unwrap();
        assert_eq!(lost.len(), 1);
        for (fault, goes) in [(Fault::Refuses, false), (Fault::Late(1), false), (Fault::Loses, true)] {
            last.set(fault);
            let deleted = Box::pin(delete(&client, &servers, &bucket, &lost[0])).await;
            assert_eq!(deleted.is_ok(), goes, "{deleted:?}");
            assert_eq!(client.stat("/b/large").await.is_err(), goes);
        }
        client.stat("/b/small").await.unwrap();
        assert_eq!(fake.violations(), Vec::<String>::new());
    }

    #[test]
    fn an_absent_server_or_disk_proves_nothing() {
        assert!(must_answer(NodeState::Down, false).is_err());
        assert_eq!(must_answer(NodeState::Down, true), Ok(false));
        for state in [NodeState::Up, NodeState::Suspect, NodeState::Draining] {
            assert_eq!([false, true].map(|is_gone| must_answer(state, is_gone).ok()), [Some(true), None]);
        }
        for (state, answers) in
            [("ok, draining", true), ("failed: EIO", false), ("missing", false), ("silent", false)]
        {
            let disk = DirectoryStatus { state: state.to_owned().into(), ..DirectoryStatus::default() };
            assert_eq!(require_disks(&[disk]).is_ok(), answers);
        }
    }
}
