//! Scatter-gather for the status: asks every server of the cluster what it does, and adds up the answers.
//!
//! Holds: a silent server delays a survey by a bounded time, and adds no figures. Surveys are made at most
//! twice a second, no matter how many people are watching.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::sync::Mutex;

use crate::namespace::SessionInfo;
use crate::net::{Channel, ChannelOptions, Key};
use crate::peers::Peers;
use crate::runtime::{self, Instant};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState, codec};
use crate::wire::message::{DataReply, DataRequest, kind};
use crate::wire::status::states::DiskCondition;
use crate::wire::status::{
    Activity, DirectoryStatus, ServerActivity, ServerLatency, ServerRole, ServerStatus,
};
use crate::wire::traffic::{ClientStatus, Tallies};
use crate::wire::{Class, Hello, Role};

/// Longest wait for one server.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long the result of a survey is reused.
const FRESH: Duration = Duration::from_millis(500);

/// What one server said, or why it said nothing.
pub(super) struct SurveyAnswer {
    pub(super) name: String,
    pub(super) role: ServerRole,
    pub(super) status: Result<ServerStatus, String>,
}

impl SurveyAnswer {
    /// The status of the server, if it has answered.
    pub(super) fn told(&self) -> Option<&ServerStatus> {
        self.status.as_ref().ok()
    }
}

/// Makes surveys, one at a time.
#[derive(Default)]
pub(super) struct Surveyor(Mutex<State>);

#[derive(Default)]
struct State {
    /// Channels to the data servers that are not down.
    channels: BTreeMap<NodeId, Channel>,
    last: Option<(Instant, Arc<[SurveyAnswer]>)>,
}

impl Surveyor {
    /// The answers of all metadata servers and then of all data servers, in order of their ids.
    pub(super) async fn ask(
        &self,
        own: ServerStatus,
        peers: &Peers,
        map: &ClusterMap,
    ) -> Arc<[SurveyAnswer]> {
        let mut state = self.0.lock().await;
        if let Some((_, answers)) = state.last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
            return answers.clone();
        }
        state.follow(map, &own.name, peers.key());
        let channels = &state.channels;
        let data = map.data.values().filter(|server| server.state != NodeState::Removed);
        let data = data.map(|server| async move {
            let status = match channels.get(&server.node) {
                Some(channel) => ask_data_server(channel).await,
                None => Err("it is down".to_owned()),
            };
            SurveyAnswer { name: server.name.clone(), role: ServerRole::Data, status }
        });
        let (others, data) = join(peers.statuses(PATIENCE), join_all(data)).await;
        let mut meta = BTreeMap::from([(own.node, Ok(own))]);
        for (node, told) in others {
            meta.insert(node, told.map_err(|e| e.to_string()).and_then(|json| parse(&json)));
        }
        let meta = meta.into_iter().map(|(node, status)| {
            let name = status.as_ref().ok().map(|s| &s.name).or(map.meta.get(&node).map(|m| &m.name));
            SurveyAnswer {
                name: name.cloned().unwrap_or_else(|| node.to_string()),
                role: ServerRole::Meta,
                status,
            }
        });
        let answers: Arc<[SurveyAnswer]> = meta.chain(data).collect();
        state.last = Some((runtime::now(), answers.clone()));
        answers
    }

    /// The data servers that `map` shows as up, but that do not answer now. No earlier answer counts.
    pub(super) async fn find_silent(&self, name: &str, key: Option<&Key>, map: &ClusterMap) -> Vec<NodeId> {
        let mut state = self.0.lock().await;
        state.follow(map, name, key);
        let mut channels = state.channels.clone();
        drop(state);
        channels.retain(|node, _| map.data.get(node).is_some_and(|server| server.state == NodeState::Up));
        let answers = join_all(channels.values().map(ask_data_server)).await;
        channels
            .into_keys()
            .zip(answers)
            .filter(|(_, answer)| answer.is_err())
            .map(|(node, _)| node)
            .collect()
    }
}

impl State {
    fn follow(&mut self, map: &ClusterMap, name: &str, key: Option<&Key>) {
        let mut before = std::mem::take(&mut self.channels);
        let asked = map.data.values().filter(|s| !matches!(s.state, NodeState::Down | NodeState::Removed));
        for DataNode { node, address, .. } in asked {
            let channel = before.remove(node).filter(|channel| channel.address() == address);
            let channel = channel.unwrap_or_else(|| {
                let hello = Hello { cluster: Some(map.cluster), ..Hello::new(Role::Tool, name) };
                let options = ChannelOptions { node: Some(*node), ..ChannelOptions::with_key(key) };
                Channel::new(address.clone(), hello, Class::Bulk, options)
            });
            self.channels.insert(*node, channel);
        }
    }
}

async fn ask_data_server(channel: &Channel) -> Result<ServerStatus, String> {
    let request = codec::encode(&DataRequest::Status).map_err(|e| e.to_string())?;
    let reply = channel.call_patiently(kind::DATA, request, Bytes::new(), None, PATIENCE).await;
    let reply = reply.map_err(|e| e.to_string())?;
    match codec::decode(&reply.meta).map_err(|e| e.to_string())? {
        DataReply::Status(json) => parse(&json),
        other => Err(format!("unexpected answer {other:?}")),
    }
}

fn parse(json: &str) -> Result<ServerStatus, String> {
    serde_json::from_str(json).map_err(|e| format!("its status cannot be read: {e}"))
}

/// Adds up the answers of the servers. `at` is the current time, in seconds.
pub(super) fn activity(answers: &[SurveyAnswer], sessions: &[SessionInfo], at: i64) -> Activity {
    let mut all = Activity { at, servers: answers.iter().map(server_line).collect(), ..Activity::default() };
    let mut recent = Tallies::default();
    let mut clients = BTreeMap::<&str, ClientStatus>::new();
    for traffic in answers.iter().filter_map(|answer| answer.told()?.traffic.as_ref()) {
        all.rates.add(traffic.rates);
        recent.add(&traffic.recent);
        let listed = traffic.clients.iter().filter(|client| client.connection_count > 0).count();
        all.more |= traffic.client_count > listed as u64;
        for client in &traffic.clients {
            clients
                .entry(&client.name)
                .and_modify(|sum| merge(sum, client))
                .or_insert_with(|| client.clone());
        }
    }
    // Count a client's age from its session: a session outlives restarts of the servers, but a connection
    // does not.
    for session in sessions {
        if let Some(client) = clients.get_mut(session.label.as_str()) {
            client.since = client.since.min(session.opened.secs());
        }
    }
    all.latencies = answers.iter().filter_map(SurveyAnswer::told).map(ServerLatency::from).collect();
    all.latency = recent.latency();
    all.clients = clients.into_values().collect();
    ClientStatus::rank(&mut all.clients);
    all
}

fn merge(sum: &mut ClientStatus, other: &ClientStatus) {
    sum.since = sum.since.min(other.since);
    sum.connection_count = sum.connection_count.saturating_add(other.connection_count);
    sum.rates.add(other.rates);
    sum.total.add(other.total);
    // A server on the client's own machine sees only a loopback address for the client. In that case, take
    // the address that another server sees.
    if sum.address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) {
        sum.address.clone_from(&other.address);
    }
}

fn server_line(SurveyAnswer { name, role, status }: &SurveyAnswer) -> ServerActivity {
    let status = status.as_ref();
    let (rates, reason) = match status.map(|status| &status.traffic) {
        Ok(Some(traffic)) => (Some(traffic.rates), String::new()),
        Ok(None) => (None, "it is starting".to_owned()),
        Err(reason) => (None, reason.clone()),
    };
    let workers = status.map(|status| status.workers.clone()).unwrap_or_default();
    let node = status.ok().map(|status| status.node);
    let disks = status.map(disks_of).unwrap_or_default();
    ServerActivity { name: name.clone(), role: *role, rates, reason, workers, node, disks }
}

fn disks_of(server: &ServerStatus) -> Vec<DirectoryStatus> {
    let of_meta = server.meta.iter().filter(|meta| meta.disk_total > 0).map(|meta| DirectoryStatus {
        state: if meta.disk_free < meta.disk_reserve { DiskCondition::Full } else { DiskCondition::Ok }
            .into(),
        total: meta.disk_total,
        free: meta.disk_free,
        ..DirectoryStatus::default()
    });
    of_meta.chain(server.data.iter().flat_map(|data| data.directories.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{SessionId, Timestamp};
    use crate::wire::traffic::{Rates, Traffic};

    #[test]
    fn a_client_of_several_servers_is_one_line_and_silent_servers_say_why() {
        let rates = Rates { updates: 2.0, ..Rates::default() };
        let seen_from = |address: &str| {
            let name = "a".into();
            let address = address.into();
            let clients = vec![ClientStatus { name, address, since: 50, rates, ..Default::default() }];
            let traffic = Some(Traffic { rates, clients, ..Default::default() });
            Ok(ServerStatus { traffic, ..Default::default() })
        };
        let said =
            [seen_from("::1"), seen_from("192.0.2.7"), Ok(ServerStatus::default()), Err("down".into())];
        let answers = said.map(|status| SurveyAnswer { name: String::new(), role: ServerRole::Meta, status });
        let opened = Timestamp::from_parts(40, 0);
        let session = SessionInfo { session: SessionId(1), ttl_ms: 0, label: "a".into(), opened };
        let Activity { clients, servers, rates, .. } = activity(&answers, &[session], 60);
        let [client] = &clients[..] else { panic!("{clients:?}") };
        assert_eq!((&*client.address, client.since, client.rates.updates), ("192.0.2.7", 40, 4.0));
        assert_eq!(rates, client.rates);
        assert!(servers[2].reason.contains("starting") && servers[2].rates.is_none());
        assert_eq!((servers[3].rates, &*servers[3].reason), (None, "down"));
    }
}
