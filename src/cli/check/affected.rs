//! `pohmelfs cluster sites affected`: finds the files that one site cannot read by itself.
//!
//! Holds: only the data servers of that site are asked, so the other one may be gone. A list that may be too
//! long or too short says so.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use futures::{StreamExt, stream};
use serde_json::json;

use super::files::{self, Harm, Holders};
use super::{
    HARMED_MAX, PAGE, VERIFY_IN_FLIGHT, block_page, kept_json, shards, show_kept, still_referenced, verify,
};
use crate::cli::connect::connect;
use crate::cli::text::{self, Out};
use crate::cli::{Failure, Global, progress};
use crate::client::{Client, ClientOptions};
use crate::types::sites::{Site, Sites};
use crate::types::{BlockId, BlockRef, NodeId};
use crate::wire::message::ReplicaState;
use crate::wire::status::ClusterStatus;

/// Prints the files with blocks that the running data servers of `site` lack.
pub(in crate::cli) async fn list(
    global: &Global,
    status: &ClusterStatus,
    sites: &Sites,
    site: Site,
    json: bool,
) -> Result<(), Failure> {
    let name = sites.name(site);
    let mut servers = BTreeSet::new();
    for server in status.data.iter().filter(|d| sites.site_of(d.node) == Some(site) && !d.is_removed()) {
        if server.answers() {
            servers.insert(server.node);
        } else {
            text::complain(&format!("{} does not answer, so its blocks count as missing", server.name));
        }
    }
    if servers.is_empty() {
        return Err(Failure::new(format!(
            "no data server of site {name} answers: name the site that is left"
        )));
    }
    let client = connect(global, ClientOptions::default()).await?;
    let found = Box::pin(search(&client, &servers)).await;
    client.close().await;
    let (block_count, holders) = found?;
    show(name, block_count, &holders, json)
}

/// The number of blocks that `servers` cannot read, and what refers to them.
async fn search(client: &Client, servers: &BTreeSet<NodeId>) -> Result<(usize, Holders), Failure> {
    let mut harmed = BTreeMap::new();
    let mut count = 0;
    let mut after = None;
    let bar = progress::things(None, "blocks");
    loop {
        let (blocks, next) = block_page(client, after).await?;
        let missing = still_referenced(client, lacking(client, servers, &blocks).await?).await?;
        count += missing.len();
        let room = HARMED_MAX - harmed.len();
        harmed.extend(missing.into_iter().take(room).map(|id| (id, Harm::Unreadable)));
        bar.inc(blocks.len() as u64);
        after = next;
        if after.is_none() {
            break;
        }
    }
    bar.finish_and_clear();
    if harmed.is_empty() {
        return Ok((0, Holders::default()));
    }
    Ok((count, Box::pin(files::find(client, &harmed, HARMED_MAX)).await?))
}

/// Those of `blocks` of which `servers` have no replica, or too few shards.
async fn lacking(
    client: &Client,
    servers: &BTreeSet<NodeId>,
    blocks: &[BlockRef],
) -> Result<Vec<BlockId>, Failure> {
    let map = client.refresh_map().await?;
    let mut by_node: BTreeMap<NodeId, Vec<BlockRef>> = BTreeMap::new();
    for block in blocks {
        let questions = match block.code() {
            Some(_) => shards::questions(&map, *block),
            None => map.members(block.group).map(|member| (member.node, *block)).collect(),
        };
        for (node, part) in questions.into_iter().filter(|(node, _)| servers.contains(node)) {
            by_node.entry(node).or_default().push(part);
        }
    }
    let questions = by_node.iter().flat_map(|(node, asked)| asked.chunks(PAGE as usize).map(|c| (*node, c)));
    let mut answers = stream::iter(questions)
        .map(|(node, asked)| async move { (node, asked, verify(client, node, asked, false).await) })
        .buffer_unordered(VERIFY_IN_FLIGHT);
    let mut good = BTreeSet::new();
    while let Some((node, asked, answer)) = answers.next().await {
        let states =
            answer.map_err(|why| Failure::new(format!("data server {node}: {why}; repeat the command")))?;
        let there = asked.iter().zip(states).filter(|(_, state)| *state == ReplicaState::Good);
        good.extend(there.map(|(part, _)| part.id));
    }
    Ok(blocks.iter().filter(|block| !is_readable(**block, &good)).map(|block| block.id).collect())
}

pub(super) fn is_readable(block: BlockRef, good: &BTreeSet<BlockId>) -> bool {
    match block.code() {
        Some(_) => {
            block.shards().filter(|shard| good.contains(&shard.id)).count() >= block.group.class().needed()
        }
        None => good.contains(&block.id),
    }
}

fn show(site: &str, block_count: usize, holders: &Holders, json: bool) -> Result<(), Failure> {
    let mut out = Out::new();
    let paths = Vec::from_iter(holders.files.values().flatten());
    let is_complete = block_count.max(paths.len()) < HARMED_MAX;
    if json {
        let files = Vec::from_iter(paths.iter().map(|path| {
            let mut file = json!({});
            text::put_path(&mut file, path);
            file
        }));
        out.json(&json!({
            "site": site,
            "blocks": block_count,
            "untraced_blocks": holders.untraced_count,
            "complete": is_complete,
            "files": files,
            "kept_files": kept_json(holders),
        }))?;
        return out.end();
    }
    for path in &paths {
        writeln!(out, "{}", text::shown(path))?;
    }
    show_kept(holders, &mut out)?;
    if !is_complete {
        writeln!(out, "the list is cut short: restore or remove these files, and repeat the command")?;
    }
    writeln!(out, "site {site} lacks {block_count} blocks; {} files are affected", paths.len())?;
    out.end()
}
