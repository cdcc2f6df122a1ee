//! Version gating for rolling upgrades. Servers of two releases apply the same log, so a new command may be
//! proposed only after the cluster's format level is raised. This file knows which levels the members have,
//! and when that may happen.
//!
//! `execute` raises the level for an operator. `leading` raises it in a new cluster: right after the
//! founding, or when a failed founder is back. `service` checks the level here before a command goes to the
//! leader, and the leader checks again.
//! Holds: the level is raised only after every member has said that it knows the new level, and no server can
//! join meanwhile; no command above the level is proposed.
//! Not here: what a level brings (`types/level`), and its record (`namespace`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::execute::{ANSWER_MAX, Membership};
use crate::namespace::Op;
use crate::runtime::{self, Failures, Instant};
use crate::types::{Level, MetaNode, NodeAddress, NodeId};
use crate::wire::members::{MembersOutcome, MembersRequest, Refusal};
use crate::wire::{Program, RpcError};

/// The founder of a cluster tries to raise the level at most this many times, once in each tick. A restore
/// cannot begin while the founder is still trying.
const RAISES_MAX: u32 = 40;
/// Pause between two checks whether all servers of a new cluster answer.
const FOUNDERS_PAUSE: Duration = Duration::from_secs(1);

/// A member with the program that it runs, or with the reason why its program is not known.
struct Told {
    server: MetaNode,
    program: Result<Program, String>,
}

/// The level to raise to; none if the level stays, because no member knows a newer one.
fn next(active: Level, members: &[Told]) -> Result<Option<Level>, Refusal> {
    let mut programs = Vec::with_capacity(members.len());
    for Told { server, program } in members {
        match program {
            Ok(program) => programs.push((server, program)),
            Err(reason) => {
                let node = server.node;
                let address = server.address.clone();
                return Err(Refusal::Unreachable { node, address, reason: reason.clone() });
            }
        }
    }
    let last = |(_, program): &(&MetaNode, &Program)| program.levels.last;
    let newest = programs.iter().map(last).max().unwrap_or(active);
    let common = programs.iter().map(last).min().unwrap_or(active);
    if common > active {
        return Ok(Some(common));
    }
    if newest <= active {
        return Ok(None);
    }
    let older = programs.iter().filter(|told| last(told) <= active);
    let older = older.map(|(server, program)| describe(server, program)).collect();
    Err(Refusal::OlderPrograms { active, older })
}

/// A member and its program, for people.
fn describe(server: &MetaNode, program: &Program) -> String {
    format!("metadata server {} (node {}) is {program}", server.name, server.node)
}

impl Membership {
    /// Raises the level to the newest one that all members know. Runs on the leader, while no other change of
    /// members can run.
    pub(super) async fn raise_level(&self) -> Result<Result<MembersOutcome, Refusal>, RpcError> {
        let active = self.reader.level()?;
        let to = match next(active, &self.told().await) {
            Ok(Some(to)) => to,
            Ok(None) => return Ok(Ok(MembersOutcome::Already)),
            Err(refusal) => return Ok(Err(refusal)),
        };
        if let Err(refused) = self.proposer.submit(Op::RaiseLevel(to)).await? {
            return Err(RpcError::Internal {
                reason: format!("the namespace does not take level {to}: {refused}"),
            });
        }
        logs::info!(from = %active, %to, "the format level is raised");
        Ok(Ok(MembersOutcome::Done))
    }

    /// All members with their programs; each is asked now.
    async fn told(&self) -> Vec<Told> {
        let members = self.consensus.members();
        let map = self.reader.map().unwrap_or_default();
        let asked = members.addresses.iter().map(|(node, address)| {
            let server = self.known_as(map.meta.get(node), *node, address);
            async move {
                let program = if server.node == self.own.node {
                    Ok(self.program.clone())
                } else {
                    self.peers.program(server.node, ANSWER_MAX).await.map_err(|e| e.to_string())
                };
                Told { server, program }
            }
        });
        join_all(asked).await
    }

    fn known_as(&self, in_map: Option<&MetaNode>, node: NodeId, address: &NodeAddress) -> MetaNode {
        let introduced = || self.introduced().remove(&node);
        in_map.cloned().or_else(introduced).unwrap_or_else(|| MetaNode {
            node,
            name: address.0.clone(),
            address: address.clone(),
            http: NodeAddress::default(),
        })
    }

    /// Checks that the cluster's level allows commands of level `needed`. If the level in this server's state
    /// is too low, the server catches up before it decides.
    pub(crate) async fn allow(&self, needed: Level, deadline: Instant) -> Result<(), RpcError> {
        if needed > Level::FIRST && needed > self.reader.level()? {
            self.linearizer.linearize(deadline).await?;
        }
        self.allowed(needed)
    }

    /// Like `allow`, but without catching up: uses the level that this server has applied. On the leader,
    /// that is exact.
    pub(crate) fn allowed(&self, needed: Level) -> Result<(), RpcError> {
        if needed <= Level::FIRST {
            return Ok(());
        }
        let active = self.reader.level()?;
        if needed <= active {
            Ok(())
        } else {
            Err(RpcError::LevelTooLow { active, needed, reason: self.why(needed) })
        }
    }

    /// Explains why the level is below `needed`, and says what to do. The text names the servers whose
    /// programs are too old, as far as they are known: this function asks no server.
    fn why(&self, needed: Level) -> String {
        let map = self.reader.map().unwrap_or_default();
        let own = (self.own.node, Some(self.program.clone()));
        let known = self.peers.programs().into_iter().chain([own]);
        let older: Vec<String> = known
            .filter_map(|(node, program)| Some((map.meta.get(&node)?, program?)))
            .filter(|(_, program)| program.levels.last < needed)
            .map(|(server, program)| describe(server, &program))
            .collect();
        if older.is_empty() {
            return "`pohmelfs cluster upgrade` raises it once every metadata server runs a program that knows it".into();
        }
        format!(
            "{}; install a newer program there, then `pohmelfs cluster upgrade` raises the level",
            older.join("; ")
        )
    }

    /// Call this on the leader of a new cluster that has no clients yet. The leader then tries to raise the
    /// level during the next ticks. That is safe, because the cluster holds nothing yet that an older program
    /// would have to read.
    pub(crate) fn begin_to_raise(&self) {
        self.raises.store(RAISES_MAX, Ordering::Relaxed);
    }

    /// True while a new cluster may still get a newer level by itself.
    pub(crate) fn is_raising(&self) -> bool {
        self.raises.load(Ordering::Relaxed) > 0
    }

    /// Tries once to raise a new cluster to the newest level that its servers know. Does nothing if `raises`
    /// has no attempts left.
    pub(crate) async fn raise_after_founding(&self) -> Result<(), RpcError> {
        let left = self.raises.load(Ordering::Relaxed);
        if left == 0 {
            return Ok(());
        }
        let tried = self.change_members(&MembersRequest::RaiseLevel).await?;
        let left = match tried {
            Err(Refusal::Unreachable { .. } | Refusal::Changing { .. }) => left - 1,
            Err(refusal) => {
                logs::warn!(%refusal, "the new cluster works at an older format level");
                0
            }
            Ok(_) => 0,
        };
        self.raises.store(left, Ordering::Relaxed);
        Ok(())
    }

    /// Raises a new cluster from the first level as soon as all members answer, however long that takes.
    /// Clients may use the cluster meanwhile. Returns when the level has risen, or when a member knows only
    /// the first level.
    pub(crate) async fn raise_when_all_answer(&self) {
        let failures = Failures::new();
        loop {
            runtime::sleep(FOUNDERS_PAUSE).await;
            match self.reader.level() {
                Ok(Level::FIRST) => {}
                Ok(_) => return,
                // The level cannot be read. It may be above the first, and then only an operator may raise
                // it.
                Err(_) => continue,
            }
            // Start the raise only when all members answer. A raise is a membership change, and only one
            // change runs at a time. So a raise that waits for a silent founder would keep an operator from
            // removing that founder.
            if self.is_raising() || self.told().await.iter().any(|told| told.program.is_err()) {
                continue;
            }
            match self.change_members(&MembersRequest::RaiseLevel).await {
                Ok(Ok(_) | Err(Refusal::OlderPrograms { .. })) => return,
                Ok(Err(refusal)) => logs::debug!(%refusal, "the format level is not raised yet"),
                Err(error) => {
                    if let Some(failures) = failures.failed(&error) {
                        logs::warn!(%error, failures, "the format level is not raised yet");
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LevelRange;

    fn told(node: u64, last: Option<u16>) -> Told {
        let address = NodeAddress(format!("meta-{node}:1"));
        let server = MetaNode {
            node: NodeId(node),
            name: format!("meta-{node}"),
            address: address.clone(),
            http: address,
        };
        let program = |last| Program {
            version: format!("0.{last}"),
            levels: LevelRange { first: Level(1), last: Level(last) },
        };
        Told { server, program: last.map(program).ok_or_else(|| "it is silent".into()) }
    }

    #[test]
    fn the_level_is_one_that_every_member_knows() {
        let at = |active, members: &[(u64, Option<u16>)]| {
            let members: Vec<Told> = members.iter().map(|(node, last)| told(*node, *last)).collect();
            next(Level(active), &members)
        };
        assert_eq!(at(1, &[(1, Some(2)), (2, Some(2)), (3, Some(2))]), Ok(Some(Level(2))));
        assert_eq!(at(2, &[(1, Some(2)), (2, Some(2)), (3, Some(2))]), Ok(None));
        assert_eq!(
            at(1, &[(1, Some(4)), (2, Some(3)), (3, Some(4))]),
            Ok(Some(Level(3))),
            "as far as all go"
        );
        let Err(refusal) = at(1, &[(1, Some(2)), (2, Some(1)), (3, Some(2))]) else { panic!("2 is older") };
        let said = refusal.to_string();
        assert!(
            said.contains("stays at format level 1") && said.contains("meta-2 (node 2) is program 0.1"),
            "{said}"
        );
        assert!(!said.contains("meta-1") && said.contains("install a newer program"), "{said}");
        let silent = at(1, &[(1, Some(2)), (2, None), (3, Some(2))]);
        std::assert_matches!(silent, Err(Refusal::Unreachable { node: NodeId(2), .. }), "it may be older");
    }

    #[test]
    fn the_error_for_an_unknown_level_says_what_to_do() {
        let said = LevelRange { first: Level(1), last: Level(2) }.unknown(Level(3));
        assert!(
            said.contains("level 3") && said.contains("1 to 2") && said.contains("start the program"),
            "{said}"
        );
    }
}
