//! One client writes and never flushes, and another one takes and removes snapshots, while faults strike.
//!
//! The rules: a snapshot has every change that had returned, unless it names the writer or the writer's
//! session has ended. And a snapshot never changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::snapshots::Snapshot;
use pohmelfs_base::types::{Cookie, FileKind, MakeNode, Name, NodeAddress};
use pohmelfs_client::{Client, ClientError, File};
use pohmelfs_transport::runtime;

use super::workload;
use crate::content_of;

const WRITER: &str = "snapshotted";
const PAUSE: Duration = Duration::from_millis(200);
const FILE_LEN: u32 = 6_000;

type Files = BTreeMap<Name, Vec<u8>>;

struct Story {
    writer: Client,
    taker: Client,
    top: String,
    open: BTreeMap<Name, File>,
    kept: Vec<(Snapshot, Files)>,
    broken: Vec<String>,
    judged: u32,
}

/// Works in a new directory `top` for about `span`, and returns the rules that were broken.
pub async fn run(addresses: Vec<NodeAddress>, top: String, span: Duration) -> Vec<String> {
    let writer = workload::connect(WRITER, &addresses).await;
    let taker = workload::connect("taker", &addresses).await;
    if runtime::random_below(2) == 0 {
        writer.start_write_back();
    }
    let (open, kept, broken) = Default::default();
    let mut story = Story { writer, taker, top, open, kept, broken, judged: 0 };
    let began = runtime::now();
    while began.elapsed() < span || story.judged == 0 {
        if Box::pin(story.round()).await.is_err() {
            // The outcome of a failed call is unknown.
            story.open.clear();
        }
        runtime::sleep(PAUSE).await;
    }
    while Box::pin(story.end()).await.is_err() {
        runtime::sleep(PAUSE).await;
    }
    story.writer.close().await;
    story.taker.close().await;
    story.broken
}

impl Story {
    async fn round(&mut self) -> Result<(), ClientError> {
        let session = self.writer.session_id();
        let word = runtime::random_u64().to_string();
        let parent = self.writer.mkdir_all(&self.top, 0o755).await?.inode;
        let name = Name::new(&word)?;
        if self.open.len() > 2
            && let Some((old, _)) = self.open.pop_first()
        {
            self.writer.unlink(format!("{}/{old}", self.top)).await?;
        }
        let make = MakeNode {
            parent,
            name: name.clone(),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: Bytes::new(),
            exclusive: true,
        };
        let (_, file) = self.writer.make_claimed(make).await?;
        self.open.extend(file.map(|file| (name, file)));
        let bytes = content_of(&word, FILE_LEN as usize);
        for file in self.open.values() {
            file.write_coherently(self.writer.cred(), 0, bytes.clone().into()).await?;
        }
        let snapshot = self.taker.create_snapshot(&self.top, &word).await?;
        let files = self.read(&snapshot).await?;
        // Only an answer tells the writer that its session has ended.
        self.writer.mkdir(format!("{}-{word}", self.top), 0o755).await?;
        self.writer.store_changes().await;
        if self.writer.session_id() == session && !snapshot.silent.iter().any(|mount| mount.contains(WRITER))
        {
            let lacking = self.open.keys().filter(|name| files.get(*name) != Some(&bytes));
            self.broken.extend(
                lacking.map(|name| format!("{snapshot:?} lacks a write to {name} that had returned")),
            );
            self.judged += 1;
        } else {
            self.open.clear();
        }
        self.kept.push((snapshot, files));
        if self.kept.len() > 4 {
            self.remove_one().await?;
        }
        Ok(())
    }

    async fn read(&self, snapshot: &Snapshot) -> Result<Files, ClientError> {
        let view = self.taker.view_of(snapshot.number);
        let mut files = Files::new();
        for entry in view.list(snapshot.dir, Cookie(0), 4096).await?.0 {
            files.insert(entry.name, view.read(entry.seen.attr.inode, 0, FILE_LEN).await?.concat());
        }
        Ok(files)
    }

    async fn remove_one(&mut self) -> Result<(), ClientError> {
        let at = usize::try_from(runtime::random_below(self.kept.len() as u64)).unwrap_or(0);
        let now = self.read(&self.kept[at].0).await?;
        let (snapshot, then) = self.kept.swap_remove(at);
        self.broken.extend((now != then).then(|| format!("{snapshot:?} has changed")));
        self.taker.remove_snapshot(&snapshot).await
    }

    async fn end(&mut self) -> Result<(), ClientError> {
        while !self.kept.is_empty() {
            self.remove_one().await?;
        }
        for snapshot in self.taker.snapshots(&self.top).await? {
            self.taker.remove_snapshot(&snapshot).await?;
        }
        Ok(())
    }
}
