//! Asks the servers about their disks and links, and how busy they are.
//!
//! Holds: one disk or link is measured at a time; whatever cannot be measured leaves a note.
//! Not here: what follows from the figures (`bounds`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;

use crate::client::Client;
use crate::net::Key;
use crate::net::probe::{self, Target};
use crate::types::{ClusterMap, NodeState};
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::probe::{Busy, Flushes, LinkSpeed, Member, Probe, Probed};
use crate::wire::status::{DataCounters, ServerStatus};

/// Stands for the command's own process and machine. No host has such a name.
pub(super) const HERE: &str = "this client";
/// All links among this many machines are measured, which covers the metadata servers. Each further machine
/// adds two links, so that the time grows only in proportion.
const MESH_MAX: usize = 7;
/// Counters that come later would not describe the load.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default, Serialize)]
pub(super) struct Hardware {
    pub(super) disks: Vec<Disk>,
    pub(super) links: Vec<MeasuredLink>,
    /// What was not measured, and why.
    pub(super) notes: BTreeSet<String>,
    /// The servers that answer probes.
    #[serde(skip)]
    servers: Vec<(String, Target)>,
}

#[derive(Serialize)]
pub(super) struct Disk {
    #[serde(skip)]
    pub(super) member: Member,
    pub(super) server: String,
    pub(super) path: String,
    #[serde(flatten)]
    pub(super) flushes: Flushes,
}

#[derive(Serialize)]
pub(super) struct MeasuredLink {
    pub(super) from: String,
    pub(super) to: String,
    #[serde(flatten)]
    pub(super) speed: LinkSpeed,
}

/// The counters of one process.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) host: String,
    pub(super) busy: Busy,
    pub(super) data: DataCounters,
}

/// Servers whose addresses have the same host count as one machine.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn host_of(target: &Target) -> &str {
    host(&target.channel.address().0)
}

impl Hardware {
    pub(super) async fn measure(map: &ClusterMap, key: Option<&Key>) -> Self {
        let mut found = Self::default();
        let meta = map.meta.values().map(|s| (format!("metadata server {}", s.name), Member::Meta(s.node)));
        let data = map.data.values().filter(|s| s.state != NodeState::Removed);
        let data = data.map(|s| (format!("data server {}", s.name), Member::Data(s.node)));
        for (name, member) in meta.chain(data) {
            let added = match Target::new(map, member, key) {
                Ok(target) => found.add_server(&name, target).await,
                Err(error) => Err(error.to_string()),
            };
            found.notes.extend(added.err().map(|why| format!("disks, links and load of {name}: {why}")));
        }
        found.add_links().await;
        found
    }

    async fn add_server(&mut self, name: &str, target: Target) -> Result<(), String> {
        target.channel.settle().await;
        let Probed::Disks(disks) = target.ask(Probe::Disks).await.map_err(|e| e.to_string())? else {
            return Err("unexpected answer".into());
        };
        for (path, flushes) in disks {
            match flushes {
                Ok(flushes) => {
                    self.disks.push(Disk { member: target.member, server: name.into(), path, flushes })
                }
                Err(why) => self.notes.extend([format!("{path} of {name}: {why}")]),
            }
        }
        self.servers.push((name.into(), target));
        Ok(())
    }

    async fn add_links(&mut self) {
        let mut seen = BTreeSet::new();
        let mut machines: Vec<&Target> = self.servers.iter().map(|(_, target)| target).collect();
        machines.retain(|target| seen.insert(host_of(target).to_owned()));
        for (index, to) in machines.iter().enumerate() {
            let mut answers = vec![(HERE, to.link().await.map(Probed::Link))];
            let first = if index < MESH_MAX { 0 } else { index - 2 };
            for from in &machines[first..index] {
                answers.push((host_of(from), from.ask(Probe::Link(to.member)).await));
            }
            for (from, answer) in answers {
                let from = from.to_owned();
                let to = host_of(to).to_owned();
                match answer {
                    Ok(Probed::Link(speed)) => self.links.push(MeasuredLink { from, to, speed }),
                    Ok(_) => self.notes.extend([format!("the link from {from} to {to}: unexpected answer")]),
                    Err(why) => self.notes.extend([format!("the link from {from} to {to}: {why}")]),
                }
            }
        }
    }

    /// The counters of this process and of the servers, by name.
    pub(super) async fn counters(&mut self, client: &Client) -> BTreeMap<String, Counters> {
        let own = Counters { host: HERE.into(), busy: probe::busy(), data: DataCounters::default() };
        let mut all = BTreeMap::from([(HERE.to_owned(), own)]);
        let asked = self
            .servers
            .iter()
            .map(|(_, target)| crate::runtime::timeout(COUNTERS_TIMEOUT, counters_of(client, target)));
        for (answer, (name, _)) in join_all(asked).await.into_iter().zip(&self.servers) {
            match answer {
                Ok(Some(counters)) => all.extend([(name.clone(), counters)]),
                _ => self.notes.extend([format!("the load of {name} in some rows: it gave no counters")]),
            }
        }
        all
    }
}

async fn counters_of(client: &Client, target: &Target) -> Option<Counters> {
    let Probed::Busy(busy) = target.ask(Probe::Busy).await.ok()? else { return None };
    let mut data = DataCounters::default();
    if let Member::Data(node) = target.member {
        let reply = client.ask_data(node, &DataRequest::Status, COUNTERS_TIMEOUT).await.ok()?;
        let DataReply::Status(json) = reply else { return None };
        data = serde_json::from_str::<ServerStatus>(&json).ok()?.data?.counters;
    }
    Some(Counters { host: host_of(target).into(), busy, data })
}
