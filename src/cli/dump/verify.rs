//! `pohmelfs dump --verify`: checks the file, and asks the data servers whether they still have its blocks.
//!
//! Holds: a block counts as lost only if every data server has denied it, in the dump's own cluster or in one
//! that was restored from that cluster. A cluster that awaits a restore gets no session, which would stand in
//! the way of the restore.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use futures::future::join_all;
use serde_json::json;

use super::contents::{self, DumpContents};
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, check, status, text};
use crate::client::{Client, ClientOptions};
use crate::namespace::{dumped_block, dumped_retention};
use crate::types::{BlockId, BlockRef, NodeId, NodeState};
use crate::wire::PageTopic;
use crate::wire::message::{BLOCKS_MAX, MetaRequest, ReplicaState};

/// What the data servers have said about the blocks of a dump's files.
#[derive(Debug, Default)]
struct Census {
    found: u64,
    absent: u64,
    silent: BTreeSet<NodeId>,
    /// Why this cluster cannot speak for the dumped one.
    unrelated: Option<String>,
}

pub(super) async fn run(global: &Global, file: &Path, as_json: bool) -> Result<(), Failure> {
    let contents = DumpContents::verify(file)?;
    let census = Box::pin(ask_cluster(global, file, &contents)).await;
    let mut out = text::Out::new();
    if as_json {
        let mut value = contents.json();
        match census {
            Ok(census) => {
                let lost = if census.doubt().is_none() { census.absent } else { 0 };
                value["blocks_found"] = json!(census.found);
                value["blocks_lost"] = json!(lost);
                value["blocks_unknown"] = json!(census.absent - lost);
            }
            Err(why) => value["blocks_not_checked"] = json!(why.message),
        }
        out.json(&value)?;
    } else {
        let verdict = match census {
            Ok(census) => census.words(),
            Err(why) => format!("the file is whole; its blocks were not checked: {}", why.message),
        };
        writeln!(out, "{}{verdict}", contents.words())?;
    }
    out.end()
}

async fn ask_cluster(global: &Global, file: &Path, contents: &DumpContents) -> Result<Census, Failure> {
    let channels = status::channels(&global.servers()?, global.key()?.as_ref());
    let cluster = status::ask(&channels).await?;
    if cluster.leader.is_none() {
        return Err(Failure::new("the cluster has no leader"));
    }
    if cluster.data.is_empty() {
        return Err(Failure::new("the cluster has no data servers"));
    }
    let retained = retained_in(file)?;
    let client = connect(global, ClientOptions::default()).await?;
    let map = client.map();
    let dumped = contents.header.stamp.cluster;
    let mut census = Census::default();
    if map.cluster != dumped {
        let lineage = status::report::<Vec<String>>(&channels, MetaRequest::Page(PageTopic::Lineage)).await;
        census.unrelated = match lineage {
            Ok(lineage) if lineage.contains(&dumped.to_string()) => None,
            Ok(_) => Some("was not restored from it".into()),
            Err(why) => Some(format!("cannot tell whether it was restored from it: {}", why.message)),
        };
        // The restored dump may be older than some data servers of this one.
        census
            .silent
            .extend(contents.members().map(|one| one.node).filter(|node| !map.data.contains_key(node)));
    }
    let counted = census.count_file(&client, file, &retained).await;
    client.close().await;
    counted.map(|()| census)
}

/// The blocks that the dumped cluster retained for earlier dumps.
fn retained_in(file: &Path) -> Result<BTreeSet<BlockId>, Failure> {
    let (mut reader, bar) = contents::open(file)?;
    let mut retained = BTreeSet::new();
    while let Some(part) = reader.block().map_err(Failure::new)? {
        for (key, value) in &part.records {
            retained.extend(dumped_retention(key, value).map_err(Failure::new)?.map(|block| block.id));
        }
    }
    bar.finish_and_clear();
    Ok(retained)
}

/// What data servers store of a block: the block itself, or its shards.
fn pieces(block: BlockRef) -> impl Iterator<Item = BlockRef> {
    block.shards().chain(block.code().is_none().then_some(block))
}

impl Census {
    async fn count_file(
        &mut self,
        client: &Client,
        file: &Path,
        retained: &BTreeSet<BlockId>,
    ) -> Result<(), Failure> {
        let (mut reader, bar) = contents::open(file)?;
        while let Some(part) = reader.block().map_err(Failure::new)? {
            let mut blocks = Vec::new();
            for (key, value) in &part.records {
                if let Some((block, refs)) = dumped_block(key, value).map_err(Failure::new)?
                    && refs > u64::from(retained.contains(&block.id))
                {
                    blocks.push(block);
                }
            }
            self.count(client, blocks).await;
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Asks the members of each block's group, and then all servers: the block may have moved since the dump.
    async fn count(&mut self, client: &Client, mut blocks: Vec<BlockRef>) {
        let map = client.map();
        let total = blocks.len();
        let mut good = BTreeSet::new();
        let servers = || map.data.values().filter(|server| server.state != NodeState::Removed);
        self.silent.extend(servers().filter(|one| one.state == NodeState::Down).map(|one| one.node));
        for asks_all in [false, true] {
            let questions =
                servers().map(|one| one.node).filter(|node| !self.silent.contains(node)).map(|node| {
                    let is_member = |block: &&BlockRef| map.members(block.group).any(|one| one.node == node);
                    let asked = if asks_all {
                        Vec::from_iter(blocks.iter().copied().flat_map(pieces))
                    } else {
                        Vec::from_iter(
                            blocks.iter().filter(is_member).filter_map(|block| map.share(*block, node)),
                        )
                    };
                    async move { (node, good_on(client, node, &asked).await) }
                });
            let answers = join_all(questions).await;
            for (node, answer) in answers {
                match answer {
                    Ok(ids) => good.extend(ids),
                    Err(reason) => {
                        text::complain(&format!("node {node} cannot be asked for blocks: {reason}"));
                        self.silent.insert(node);
                    }
                }
            }
            blocks.retain(|block| {
                pieces(*block).filter(|piece| good.contains(&piece.id)).count() < block.group.class().needed()
            });
        }
        self.found += (total - blocks.len()) as u64;
        self.absent += blocks.len() as u64;
    }

    /// Why the absent blocks may still exist.
    fn doubt(&self) -> Option<String> {
        if let Some(why) = &self.unrelated {
            return Some(format!("this cluster is not the one that was dumped, and {why}"));
        }
        let silent = Vec::from_iter(self.silent.iter().map(|node| format!("node {node}")));
        (!silent.is_empty()).then(|| format!("no answer from {}", silent.join(", ")))
    }

    fn words(&self) -> String {
        let absent = self.absent;
        let total = self.found + self.absent;
        match self.doubt() {
            _ if absent == 0 => format!("all {total} blocks of its files still exist"),
            Some(doubt) => format!("warning: {absent} of {total} blocks were not found: {doubt}"),
            None => format!(
                "warning: {absent} of {total} blocks are lost, and their files would be unreadable after a restore. \
                 Blocks go when files are removed, overwritten or rewritten: use the newest dump, or make one now"
            ),
        }
    }
}

/// Those of `pieces` that a server has.
async fn good_on(client: &Client, node: NodeId, pieces: &[BlockRef]) -> Result<Vec<BlockId>, String> {
    let mut good = Vec::new();
    for part in pieces.chunks(BLOCKS_MAX) {
        let states = part.iter().zip(check::verify(client, node, part, false).await?);
        good.extend(states.filter(|(_, state)| *state == ReplicaState::Good).map(|(piece, _)| piece.id));
    }
    Ok(good)
}
