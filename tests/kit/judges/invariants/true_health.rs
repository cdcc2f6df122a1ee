//! Health tells the truth: it is `ok` only if every block has its replicas, and `down` if no update succeeds.
//! Unless a note names a chosen risk, each block must also survive the loss of any one failure domain.
//!
//! Health may lag behind the facts, so only an untruth that lasts counts. The judge lists blocks instead of
//! verifying them, because a data server learns from a verification what it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use pohmelfs_base::types::{
    BlockId, BlockRef, Cred, KeyRole, NodeAddress, NodeId, NodeState, RequestId, SessionId, Update, codec,
};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest, UpdateRequest, kind};
use pohmelfs_base::wire::status::{ClusterStatus, Health};
use pohmelfs_base::wire::{Class, Hello, Role};
use pohmelfs_client::Client;
use pohmelfs_transport::net::{Channel, ChannelOptions};
use pohmelfs_transport::runtime::{self, Instant};

use super::super::{keys, workload};

/// The delays that `docs/reference/monitoring.md` states.
const DEGRADED_WITHIN: Duration = Duration::from_secs(10);
const DOWN_WITHIN: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(3);
/// An update may wait for several syncs of slow disks.
const UPDATE_PATIENCE: Duration = Duration::from_secs(10);
const PAGE: u32 = 1024;

/// Judges the health that each of these servers reports, until `is_over` says so and no untruth is pending.
pub async fn watch(addresses: &[NodeAddress], is_over: impl Fn() -> bool) -> Vec<String> {
    let client = workload::connect("judge of health", addresses).await;
    let servers: Vec<Channel> = addresses.iter().map(channel).collect();
    let mut deadlines = BTreeMap::<String, Instant>::new();
    let has_updated = Arc::default();
    loop {
        let began = runtime::now();
        let is_last = is_over();
        let before = std::mem::take(&mut deadlines);
        for (untruth, delay) in untruths(&client, &servers, &has_updated).await {
            let deadline = before.get(&untruth).copied().unwrap_or(runtime::now() + delay);
            if began > deadline {
                return vec![format!("for more than {delay:?}, {untruth}")];
            }
            deadlines.insert(untruth, deadline);
        }
        if is_last && deadlines.is_empty() {
            return Vec::new();
        }
        runtime::sleep(PAUSE).await;
    }
}

/// Sends an update, and sets `has_updated` when it succeeds. A slow one goes on after this call has returned.
async fn update(client: &Client, has_updated: &Arc<AtomicBool>) {
    // The end of a session that never existed goes through the log, and changes no file.
    let probe = MetaRequest::Update(UpdateRequest {
        session: SessionId(u64::MAX),
        request: RequestId(1),
        lowest_unanswered: RequestId(1),
        cred: Cred::root(),
        update: Update::CloseSession,
    });
    let client = client.clone();
    let has_updated = has_updated.clone();
    let mut task = runtime::spawn("update of the judge", async move {
        has_updated.fetch_or(client.request(&probe, UPDATE_PATIENCE).await.is_ok(), Ordering::Relaxed);
    });
    if runtime::timeout(PATIENCE, &mut task).await.is_err() {
        task.detach();
    }
}

/// What the servers claim against the facts now, each with the time for which they may do so.
async fn untruths(
    client: &Client,
    servers: &[Channel],
    has_updated: &Arc<AtomicBool>,
) -> Vec<(String, Duration)> {
    let ((), told) = join(update(client, has_updated), join_all(servers.iter().map(status))).await;
    // The metadata as a whole never goes back while this judge runs.
    let alarms = [HealthCode::MetadataWentBack, HealthCode::StatesDiffer, HealthCode::HistoriesDiffer];
    let mut findings = told.iter().flatten().flat_map(|report| &report.findings);
    if let Some(alarm) = findings.find(|finding| alarms.contains(&finding.code())) {
        return vec![(format!("the status says {} of {:?}", alarm.code_word(), alarm.nodes), Duration::ZERO)];
    }
    let told = told.into_iter().flatten();
    if !has_updated.swap(false, Ordering::Relaxed) {
        let up = told.filter(|status| status.health != Health::Down);
        return up
            .map(|up| {
                (format!("no update succeeds, but {} does not say `down`", up.answered_by), DOWN_WITHIN)
            })
            .collect();
    }
    let has_risk = |report: ClusterStatus| report.finding(HealthCode::ChosenRisk).is_some();
    let Some(has_risk) = told.filter(|report| report.health == Health::Ok).map(has_risk).min() else {
        return Vec::new();
    };
    let short = runtime::timeout(PATIENCE * 2, short_blocks(client, has_risk))
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    short
        .iter()
        .map(|block| {
            (format!("health is `ok`, but block {block} lacks a replica or a domain"), DEGRADED_WITHIN)
        })
        .collect()
}

/// The blocks that too few data servers list, or too few domains unless the operator `has_risk` by choice.
/// `None` if the metadata servers do not answer.
async fn short_blocks(client: &Client, has_risk: bool) -> Option<Vec<BlockId>> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let request = MetaRequest::Blocks { node: None, after, limit: PAGE };
        let Ok(MetaReply::Blocks { blocks, next }) = client.request(&request, PATIENCE).await else {
            return None;
        };
        all.extend(blocks);
        after = next;
        if after.is_none() {
            break;
        }
    }
    let map = client.refresh_map().await.ok()?;
    let servers = Vec::from_iter(map.data.values().filter(|server| server.state != NodeState::Removed));
    let lists = join_all(servers.iter().map(|server| stored(client, server.node))).await;
    let is_short = |block: &&BlockRef| {
        let holders = servers.iter().zip(&lists).filter(|(_, list)| list.contains(&block.id));
        let domains = Vec::from_iter(holders.map(|(server, _)| &server.domain));
        let class = block.group.class();
        let fewest_left =
            domains.iter().map(|lost| domains.iter().filter(|other| *other != lost).count()).min();
        domains.len() < map.width(class) || (!has_risk && fewest_left < Some(class.needed()))
    };
    Some(all.iter().filter(is_short).map(|block| block.id).collect())
}

/// The blocks of which a data server has a replica or a shard, as far as it answers.
async fn stored(client: &Client, node: NodeId) -> BTreeSet<BlockId> {
    let mut all = BTreeSet::new();
    let mut after = None;
    loop {
        let request = DataRequest::List { after, limit: PAGE };
        match client.ask_data(node, &request, PATIENCE).await {
            Ok(DataReply::List { blocks, .. }) if !blocks.is_empty() => {
                after = blocks.last().map(|block| block.0);
                all.extend(blocks.iter().map(|block| block.0.whole()))
            }
            _ => return all,
        }
    }
}

/// An operator's connection to one metadata server.
pub fn channel(address: &NodeAddress) -> Channel {
    let options = ChannelOptions { key: keys::of(KeyRole::Admin), ..ChannelOptions::default() };
    Channel::new(address.clone(), Hello::new(Role::Tool, "judge"), Class::Metadata, options)
}

/// The answer of one server, unless it is silent or refuses.
pub async fn ask(server: &Channel, request: &MetaRequest) -> Option<MetaReply> {
    let reply =
        server.call(kind::META, codec::encode(request).unwrap(), Bytes::new(), PATIENCE).await.ok()?;
    Some(codec::decode(&reply.meta).unwrap())
}

/// The cluster as one server sees it.
pub async fn status(server: &Channel) -> Option<ClusterStatus> {
    match ask(server, &MetaRequest::Status).await? {
        MetaReply::Status(json) => Some(serde_json::from_str(&json).unwrap()),
        other => panic!("{other:?} is no status"),
    }
}
