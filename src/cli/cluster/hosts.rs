//! `pohmelfs cluster retire` and `maintenance`: commands for all servers of one machine.
//!
//! Holds: a retirement is checked in full before its first change, and can be repeated.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::data_servers::{Waiting, await_removal};
use super::operator::Operator;
use super::workers::{refuse, tell};
use crate::cli::{Failure, text};
use crate::config::{Host, units};
use crate::runtime;
use crate::types::machines::MachineRequest;
use crate::types::sites::{Site, Sites};
use crate::types::{Drain, NodeAddress, NodeId};
use crate::wire::message::MetaRequest;
use crate::wire::recovery::Ordered;
use crate::wire::status::{ClusterStatus, DataNodeStatus, Health, MetaNodeStatus};

/// Fewer voters than this survive no failure.
const VOTERS_MIN: usize = 3;

/// The members on one host.
pub(in crate::cli) struct Servers<'s> {
    pub(in crate::cli) meta: Vec<&'s MetaNodeStatus>,
    pub(in crate::cli) data: Vec<&'s DataNodeStatus>,
}

impl<'s> Servers<'s> {
    /// `word` is a host, or HOST:PORT as it was given to `init`. A retired host has no members.
    pub(in crate::cli) fn on(status: &'s ClusterStatus, word: &str) -> Result<Self, Failure> {
        let host: Host = word.parse().map_err(|_| unknown(status, word))?;
        let is_there = |address: &str| {
            host.has(address)
                || NodeAddress(address.into()).host().eq_ignore_ascii_case(word.trim_matches(['[', ']']))
        };
        let mut meta = Vec::from_iter(status.meta.iter().filter(|m| is_there(&m.address)));
        let mut data = Vec::from_iter(status.data.iter().filter(|d| is_there(&d.address)));
        if meta.is_empty() && data.is_empty() {
            return Err(unknown(status, word));
        }
        meta.retain(|m| !m.is_removed());
        data.retain(|d| !d.is_removed());
        Ok(Self { meta, data })
    }

    pub(in crate::cli) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.meta.iter().map(|m| &*m.address).chain(self.data.iter().map(|d| &*d.address))
    }

    pub(in crate::cli) fn nodes(&self) -> Vec<NodeId> {
        self.meta.iter().map(|m| m.node).chain(self.data.iter().map(|d| d.node)).collect()
    }

    fn names(&self) -> String {
        Vec::from_iter(self.meta.iter().map(|m| &*m.name).chain(self.data.iter().map(|d| &*d.name)))
            .join(", ")
    }
}

fn unknown(status: &ClusterStatus, word: &str) -> Failure {
    let data = status.data.iter().filter(|d| !d.is_removed()).map(|d| (&d.name, &d.address));
    let mut all = status.meta.iter().map(|m| (&m.name, &m.address)).chain(data);
    Failure::usage(match all.find(|(name, _)| *name == word) {
        Some((_, address)) => {
            format!("{word} is a server: give its host, {}", NodeAddress(address.clone()).host())
        }
        None => format!("no server has the host {word:?}: `pohmelfs cluster members` lists the addresses"),
    })
}

#[derive(Clone, Debug, Args)]
pub(in crate::cli) struct RetireArgs {
    /// The machine, as in the addresses of its servers
    #[arg(value_name = "HOST")]
    host: String,
    /// The machine that gets the blocks, as far as room and failure domains allow
    #[arg(long, value_name = "HOST")]
    successor: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
    /// True if the same command has added the successor.
    #[arg(skip)]
    follows_join: bool,
}

impl RetireArgs {
    pub(in crate::cli) fn for_successor(host: &str, successor: &Host) -> Self {
        let waiting = Waiting { no_wait: false, timeout: None };
        Self { host: host.to_owned(), successor: Some(successor.address(0)), waiting, follows_join: true }
    }

    pub(in crate::cli) async fn run(&self, operator: &mut Operator, json: bool) -> Result<ExitCode, Failure> {
        let status = operator.look().await?;
        let host = &self.host;
        let old = Servers::on(&status, host)?;
        let heirs = self.successor.as_ref().map(|word| Servers::on(&status, word)).transpose()?;
        let state = if self.follows_join {
            "This machine has joined, and both are members now: repeat the command to finish the replacement. If \
             further machines are replaced, do so as soon as they have joined, because their commands may wait \
             for this one"
        } else {
            "Nothing was changed"
        };
        let refused = |why: &str| refuse(&format!("{host} cannot be retired: {why}. {state}"), json);
        if !old.data.is_empty() && heirs.as_ref().is_some_and(|heirs| heirs.data.is_empty()) {
            return refused("its successor has no data server");
        }
        if let Some(why) = keeps_voters(&status, &old) {
            return refused(&why);
        }
        if let Some(why) = operator.sites().await?.and_then(|sites| keeps_balance(&status, &sites, &old)) {
            return refused(&why);
        }
        let mut heirs = heirs.map(|heirs| heirs.data).unwrap_or_default();
        let drains = old.data.iter().map(|data| {
            let heir = heirs.iter().position(|heir| heir.tier == data.tier);
            (data.node, Drain { successor: heir.map(|index| heirs.remove(index).node), gives_up: true })
        });
        match operator.until_judged(&MetaRequest::Machines(MachineRequest::Retire(drains.collect()))).await? {
            Ordered::Refused(why) => return refused(&why),
            Ordered::Later => return refused("the leader is still counting blocks: repeat the command"),
            Ordered::Done | Ordered::Already => {}
        }
        for meta in &old.meta {
            operator.remove(meta.node).await?.map_err(|refusal| {
                Failure::new(format!(
                    "the drain has begun, but {} stays: {refusal}. Then repeat this command",
                    meta.name
                ))
            })?;
        }
        if let Some(left) = staying_voters(&status, &old).find(|m| m.reachable && !old.meta.is_empty()) {
            note_new_voters(host, &left.address);
        }
        let outcome = if old.nodes().is_empty() { Ordered::Already } else { Ordered::Done };
        if self.waiting.no_wait && !old.data.is_empty() {
            return tell(
                &outcome,
                &format!("wipe {host} only after `pohmelfs cluster retire {host}` has ended"),
                json,
            );
        }
        let deadline = self.waiting.timeout.and_then(|timeout| runtime::now().checked_add(timeout));
        for data in &old.data {
            await_removal(operator, data.node, deadline).await?;
        }
        tell(&outcome, &retired_text(host), json)
    }
}

pub(in crate::cli) fn retired_text(host: &str) -> String {
    format!("{host} is retired: stop its service, and wipe the machine")
}

/// Says what to update after `host` has lost its metadata server. `voter` is the address of one that stays.
pub(in crate::cli) fn note_new_voters(host: &str, voter: &str) {
    text::note(&format!(
        "running programs know the remaining metadata servers. For later starts, take {host} out of --cluster and \
         fstab; on the other machines, `pohmelfs init --join {voter} --start` updates the configuration\n"
    ));
}

fn staying_voters<'s>(
    status: &'s ClusterStatus,
    old: &Servers<'_>,
) -> impl Iterator<Item = &'s MetaNodeStatus> {
    let going = old.nodes();
    status.meta.iter().filter(move |m| m.is_voter() && !going.contains(&m.node))
}

/// Why the cluster cannot do without the voters among `old`.
fn keeps_voters(status: &ClusterStatus, old: &Servers<'_>) -> Option<String> {
    let going = old.meta.iter().find(|m| m.is_voter())?;
    let before = status.meta.iter().filter(|m| m.is_voter()).count();
    let left = staying_voters(status, old).count();
    let running = Vec::from_iter(staying_voters(status, old).filter(|m| m.may_vote()));
    let seed = &running.first().unwrap_or(going).address;
    let add =
        format!("Give another member one first, with `pohmelfs init --join {seed} --meta --start` there");
    if left == 0 {
        Some(format!("no metadata server would be left. {add}"))
    } else if 2 * running.len() <= left {
        Some(format!(
            "only {} of the {left} remaining metadata servers can vote: start the others",
            running.len()
        ))
    } else {
        (left < VOTERS_MIN && before >= VOTERS_MIN && !is_given_up(status, going)).then(|| {
            format!(
                "{left} metadata servers would be left, which survive no failure. {add}; or accept that with `pohmelfs \
                 cluster remove {}`",
                going.node
            )
        })
    }
}

/// True for a dead voter on a host whose data servers an operator has taken out, as `sites give-up` does. It
/// will not return, so the other voters survive no more with it than without it.
fn is_given_up(status: &ClusterStatus, voter: &MetaNodeStatus) -> bool {
    let address = NodeAddress(voter.address.clone());
    let is_beside = |data: &&DataNodeStatus| NodeAddress(data.address.clone()).host() == address.host();
    let is_taken_out = |data: &&DataNodeStatus| {
        data.is_removed() || status.recovery.iter().any(|recovery| recovery.draining.contains(&data.node.0))
    };
    let beside = Vec::from_iter(status.data.iter().filter(is_beside));
    !voter.reachable && !beside.is_empty() && beside.iter().all(is_taken_out)
}

/// Why two sites cannot do without the voters among `old`. A dead voter protects nothing, and may go.
fn keeps_balance(status: &ClusterStatus, sites: &Sites, old: &Servers<'_>) -> Option<String> {
    let going = old.meta.iter().find(|m| m.may_vote())?;
    let left = Vec::from_iter(staying_voters(status, old).map(|m| sites.site_of(m.node)));
    let has_half = |site: &Site| 2 * left.iter().filter(|at| **at == Some(*site)).count() >= left.len();
    let needed = sites.name(Site::BOTH.into_iter().find(has_half)?);
    let other_way = if sites.is_tie_breaker(going.node) {
        "run `pohmelfs cluster sites off` first".to_owned()
    } else {
        format!("take one voter out of each site, beginning with `pohmelfs cluster remove {}`", going.node)
    };
    Some(format!(
        "the remaining voters would have no majority without site {needed}. Run `pohmelfs init --join HOST \
         --replace OLD` on a new machine, or {other_way}"
    ))
}

#[derive(Clone, Debug, Args)]
pub(super) struct MaintenanceArgs {
    /// The machine, as in the addresses of its servers
    #[arg(value_name = "HOST")]
    host: String,
    /// How long from now, such as 2h; at most 30d
    #[arg(long = "for", value_name = "TIME", value_parser = text::period, required_unless_present = "cancel")]
    length: Option<Duration>,
    /// End the maintenance now
    #[arg(long, conflicts_with = "length")]
    cancel: bool,
}

impl MaintenanceArgs {
    pub(super) async fn run(&self, operator: &mut Operator, json: bool) -> Result<ExitCode, Failure> {
        let status = operator.look().await?;
        let host = &self.host;
        let servers = Servers::on(&status, host)?;
        if servers.nodes().is_empty() {
            return refuse(&format!("{host} is retired"), json);
        }
        let for_ms = self.length.map(|length| u64::try_from(length.as_millis()).unwrap_or(u64::MAX));
        let request = MachineRequest::Maintain { nodes: servers.nodes(), for_ms };
        let ordered = operator.until_judged(&MetaRequest::Machines(request)).await?;
        let Some(length) = self.length else {
            return tell(&ordered, &format!("{host} is not in maintenance"), json);
        };
        let names = servers.names();
        let length = units::period_text(length);
        let effect = format!("for {length}, no other server takes the place of {names}");
        if ordered != Ordered::Done {
            return tell(&ordered, &effect, json);
        }
        if status.health != Health::Ok {
            text::complain(&format!(
                "the cluster is {}: read `pohmelfs status` before you stop {host}",
                status.health
            ));
        }
        let breaks = operator.effects_of_stop(servers.nodes()).await;
        if let Err(error) = &breaks {
            text::complain(&format!("cannot tell what stopping {host} would break: {error}"));
        }
        if json {
            let told = serde_json::json!({ "outcome": "done", "breaks": breaks.ok() });
            return text::end(text::print(&format!("{told}\n")), ExitCode::SUCCESS);
        }
        let stop = format!("stopping {host} now (and other machines in maintenance, if there are any)");
        for harm in breaks.iter().flatten() {
            text::complain(&format!("warning: {stop} {harm}"));
        }
        if breaks.is_ok_and(|harms| harms.is_empty()) {
            return tell(
                &ordered,
                &format!("{effect}; all files stay readable without {host}, and writes go on"),
                json,
            );
        }
        tell(&ordered, &effect, json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::sites::{ServerPlace, SitePlan};
    use crate::types::{DomainLabel, NodeState};
    use crate::wire::status::states::MemberRole;

    #[test]
    fn a_running_voter_retires_only_if_a_majority_survives_either_site() {
        let a = ServerPlace::In(Site::First);
        let b = ServerPlace::In(Site::Second);
        let outside = ServerPlace::TieBreaker;
        let why = |places: &[ServerPlace], reachable: bool| {
            let sites = Sites::new(SitePlan {
                names: ["a", "b"].map(|name| DomainLabel(name.into())),
                places: (1..).map(NodeId).zip(places.iter().copied()).collect(),
                preferred: None,
            });
            let meta = sites.places.keys().map(|node| MetaNodeStatus {
                node: *node,
                address: format!("host{}:7000", node.0),
                role: MemberRole::Voter,
                reachable,
                ..Default::default()
            });
            let status = ClusterStatus { meta: meta.collect(), ..Default::default() };
            keeps_balance(&status, &sites, &Servers::on(&status, "host1").unwrap()).unwrap_or_default()
        };
        assert!(why(&[a, a, b, b, outside], true).contains("without site b"));
        assert!(why(&[outside, a, a, b, b], true).contains("sites off"));
        assert_eq!([why(&[a, a, b, b, outside], false), why(&[a, a, a, b, b, outside], true)], ["", ""]);
    }

    #[test]
    fn one_of_three_voters_retires_if_its_dead_machine_was_given_up() {
        let may_retire = |runs: bool, state| {
            let meta = (1..=3).map(|id| MetaNodeStatus {
                node: NodeId(id),
                address: format!("host{id}:7000"),
                role: MemberRole::Voter,
                reachable: runs || id > 1,
                ..Default::default()
            });
            let data = DataNodeStatus { address: "host1:7020".into(), state, ..Default::default() };
            let status = ClusterStatus { meta: meta.collect(), data: vec![data], ..Default::default() };
            keeps_voters(&status, &Servers::on(&status, "host1").unwrap()).is_none()
        };
        assert!(may_retire(false, NodeState::Removed));
        assert!(!may_retire(false, NodeState::Down) && !may_retire(true, NodeState::Removed));
    }

    #[test]
    fn a_voter_goes_only_if_the_rest_can_go_on() {
        let why = |runs: &[bool]| {
            let meta = (1..).zip(runs).map(|(id, runs)| MetaNodeStatus {
                node: NodeId(id),
                address: format!("host{id}:7001"),
                role: MemberRole::Voter,
                reachable: *runs,
                ..Default::default()
            });
            let status = ClusterStatus { meta: meta.collect(), ..Default::default() };
            keeps_voters(&status, &Servers::on(&status, "HOST1").unwrap()).unwrap_or_default()
        };
        assert!(why(&[true]).contains("no metadata server would be left"));
        assert!(why(&[false, true, true]).contains("--join host2:7001 --meta"));
        assert!(why(&[true, true, true, false, false]).contains("only 2 of the 4"));
        assert_eq!([why(&[false, true, true, true]), why(&[true, true])], ["", ""]);
    }
}
