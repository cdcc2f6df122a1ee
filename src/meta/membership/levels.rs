//! The cluster's format level: the first one, its raises, and the check before a request. Servers of two
//! releases apply the same log, so a new command may be proposed only after the level is raised.
//!
//! `leading` founds a cluster, and `execute` raises the level for an operator. `service` checks the level
//! here before a request goes to the leader, and the leader checks again.
//! Holds: the level rises above [`Level::SERVED`] only after every member has said that it knows the new
//! level, and no server can join meanwhile; no command above the level is proposed.
//! Not here: what a level brings (`types/level`), and its record (`namespace`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::execute::{ANSWER_MAX, Membership};
use crate::namespace::{self, Command, Op};
use crate::runtime::{self, Instant};
use crate::types::{ClusterId, Layout, Level, MetaNode, NodeAddress, NodeId, codec};
use crate::wire::members::{MembersOutcome, Refusal};
use crate::wire::{Program, RpcError};

/// Pause between two looks whether the cluster serves. The jobs begin at most this long after the founding.
const SERVED_LOOK: Duration = Duration::from_millis(100);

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
            // A member that does not know this level is refused at its hello, so it never sees the raise.
            Err(_) if active < Level::SERVED => return Ok(Some(Level::SERVED)),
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
    /// Founds the cluster at the newest level of this program. Both commands are one log entry, so no server
    /// ever sees the new cluster at a lower level.
    pub(crate) async fn found(&self, layout: Layout) -> Result<(), RpcError> {
        // The raise would take effect even if the founding is refused.
        if self.reader.read(|view, _| namespace::superblock(view))?.is_some() {
            return Ok(());
        }
        let cluster = ClusterId(runtime::random_u128());
        let level = self.program.levels.last;
        logs::info!(%cluster, %level, "this server founds the cluster");
        let at = runtime::wall_clock();
        let ops = [Op::Found { cluster, hash_seed: runtime::random_u64(), layout }, Op::RaiseLevel(level)];
        let commands = Vec::from_iter(ops.map(|op| Command { at, op }));
        let entry = codec::encode(&commands).map_err(|e| RpcError::Internal { reason: e.to_string() })?;
        let replies = self.consensus.propose(entry.into()).await?;
        match replies.into_iter().find_map(Result::err) {
            Some(refused) => {
                Err(RpcError::Internal { reason: format!("the founding is refused: {refused}") })
            }
            None => Ok(()),
        }
    }

    /// False while the cluster only migrates or is not founded, as far as this server has applied the log.
    pub(crate) fn serves(&self) -> Result<bool, RpcError> {
        if self.has_served_level.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let serves = self.reader.level()? >= Level::SERVED;
        self.has_served_level.fetch_or(serves, Ordering::Relaxed);
        Ok(serves)
    }

    /// Returns once the cluster serves. A state that cannot be read stops the server elsewhere.
    pub(crate) async fn until_serving(&self) {
        while self.serves() != Ok(true) {
            runtime::sleep(SERVED_LOOK).await;
        }
    }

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
        if needed > self.reader.level()? {
            self.linearizer.linearize(deadline).await?;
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
        assert_eq!(at(8, &[(1, Some(9)), (2, Some(9)), (3, Some(9))]), Ok(Some(Level(9))));
        assert_eq!(at(9, &[(1, Some(9)), (2, Some(9)), (3, Some(9))]), Ok(None));
        assert_eq!(at(2, &[(1, Some(10)), (2, Some(9))]), Ok(Some(Level(9))), "as far as all go");
        let Err(refusal) = at(8, &[(1, Some(9)), (2, Some(8)), (3, Some(9))]) else { panic!("2 is older") };
        let said = refusal.to_string();
        assert!(
            said.contains("stays at format level 8") && said.contains("meta-2 (node 2) is program 0.8"),
            "{said}"
        );
        assert!(!said.contains("meta-1") && said.contains("install a newer program"), "{said}");
        let one_silent = [(1, Some(9)), (2, None), (3, Some(9))];
        std::assert_matches!(at(8, &one_silent), Err(Refusal::Unreachable { node: NodeId(2), .. }));
        assert_eq!(at(2, &one_silent), Ok(Some(Level::SERVED)), "a migration needs only a majority");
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
