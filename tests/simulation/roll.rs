//! Tracks the orders that operators have given, and the role that each metadata server has according to these
//! orders and their answers.
//!
//! A fault consults this module before it takes away a disk or a member. Some orders have an unknown outcome,
//! so the module keeps three rules for every possible outcome:
//! - Fewer than half of the voters lose their disks at the same time.
//! - There are at least three voters.
//! - At least one founder stays, because all other servers and clients know the founders' addresses.
//!
//! So the faults never exceed what raft tolerates, and every order can be carried out in the end.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs::cli::{Failure, Operator, Outcome};
use pohmelfs_base::types::{NodeAddress, NodeId};
use pohmelfs_base::wire::members::Refusal;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_transport::net::simulated::HostId;

use super::cluster::{Look, META, address_of, operator_at};
use super::host::Program;

/// How long an operator waits before it repeats an order.
const TRY_AGAIN: Duration = Duration::from_millis(500);
/// How long a command may wait for a server to catch up.
const CATCH_UP: Duration = Duration::from_secs(20);
/// There are always at least this many voters.
const VOTERS_MIN: usize = META;

/// The role of a metadata server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// No order has added the server yet.
    New,
    /// An order to add or promote the server has an unknown outcome: the server may be a learner, a voter, or
    /// not a member.
    Coming,
    Learner,
    Voter,
    /// An order to remove the server has an unknown outcome: the server may still be a member.
    Going,
    Removed,
}

/// How a server has lost its disk. The loss counts until the server has caught up again or was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// The server comes back under its id with an empty disk.
    Wiped,
    /// The server is lost for good; `by` takes its place.
    ForGood { by: NodeId },
}

#[derive(Debug)]
struct Server {
    host: HostId,
    standing: Standing,
    loss: Option<Loss>,
}

/// A membership command that an operator gives, as with `pohmelfs cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Add {
        node: NodeId,
        promote: bool,
    },
    Promote {
        node: NodeId,
    },
    Remove {
        node: NodeId,
    },
    Replace {
        old: NodeId,
        new: NodeId,
    },
    /// An operator's mistake, which the cluster must refuse: a removed server is added again, with an empty
    /// disk.
    AddAgain {
        node: NodeId,
    },
    TransferLeader {
        to: Option<NodeId>,
    },
}

impl Order {
    async fn give(self, operator: &mut Operator) -> Result<Outcome, Failure> {
        match self {
            Self::Add { node, promote } => {
                operator.add(node, address_of(node), promote.then_some(CATCH_UP)).await
            }
            Self::AddAgain { node } => operator.add(node, address_of(node), Some(CATCH_UP)).await,
            Self::Promote { node } => operator.promote(node, Some(CATCH_UP)).await,
            Self::Remove { node } => operator.remove(node).await,
            Self::Replace { old, new } => operator.replace(old, new, address_of(new), CATCH_UP).await,
            Self::TransferLeader { to } => operator.transfer_leader(to).await.map(|(_, outcome)| outcome),
        }
    }
}

/// An order and its outcome.
struct Given {
    order: Order,
    operator: Option<HostId>,
    tries: u32,
    /// The last answer.
    answer: String,
    is_over: bool,
}

impl fmt::Display for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: after {} tries: {}", self.order, self.tries, self.answer)
    }
}

/// The list of metadata servers with their roles, and of all orders. All clones share the same data.
#[derive(Clone)]
pub struct Roll(Arc<Mutex<Book>>);

struct Book {
    servers: BTreeMap<NodeId, Server>,
    /// At least this many voters exist, whatever the outcome of unfinished orders.
    voters_min: usize,
    orders: Vec<Given>,
    broken: Vec<String>,
    /// True once a leader was seen. Before that, no founder may leave for good, because all of them are
    /// needed to form the cluster.
    is_founded: bool,
}

impl Roll {
    /// Starts the list of servers with the founders of the cluster, all as voters.
    pub fn new(founders: impl Iterator<Item = (NodeId, HostId)>) -> Self {
        let server = |host| Server { host, standing: Standing::Voter, loss: None };
        let servers: BTreeMap<_, _> = founders.map(|(node, host)| (node, server(host))).collect();
        let voters_min = servers.len();
        let orders = Vec::new();
        let broken = Vec::new();
        Self(Arc::new(Mutex::new(Book { servers, voters_min, orders, broken, is_founded: false })))
    }

    /// Adds a server that may join.
    pub fn newcomer(&self, node: NodeId, host: HostId) {
        self.0.lock().servers.insert(node, Server { host, standing: Standing::New, loss: None });
    }

    pub fn host(&self, node: NodeId) -> HostId {
        self.0.lock().servers[&node].host
    }

    pub fn standing(&self, node: NodeId) -> Standing {
        self.0.lock().servers[&node].standing
    }

    /// All metadata servers, in the order of their ids.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.lock().servers.keys().copied().collect()
    }

    /// All servers with this role.
    pub fn all(&self, standing: Standing) -> Vec<NodeId> {
        let book = self.0.lock();
        book.servers.iter().filter(|(_, server)| server.standing == standing).map(|(node, _)| *node).collect()
    }

    pub fn is_founded(&self) -> bool {
        self.0.lock().is_founded
    }

    /// True until the server on this host has caught up after the loss of its disk.
    pub fn has_lost_disk(&self, host: HostId) -> bool {
        self.0.lock().servers.values().any(|server| server.host == host && server.loss.is_some())
    }

    /// Whether this server may lose its disk now and come back under its id.
    pub fn may_wipe(&self, host: HostId) -> bool {
        let book = self.0.lock();
        let of_host = book.servers.iter().find(|(_, server)| server.host == host);
        of_host.is_some_and(|(node, server)| {
            server.standing == Standing::Removed
                || (!matches!(server.loss, Some(Loss::ForGood { .. })) && book.may_lose(*node))
        })
    }

    /// Notes that the server on this host has lost its disk.
    pub fn wiped(&self, host: HostId) {
        let mut book = self.0.lock();
        for server in book.servers.values_mut() {
            if server.host == host && server.standing != Standing::Removed {
                server.loss = Some(Loss::Wiped);
            }
        }
    }

    /// Picks a voter that may be lost for good now, using the random number `draw`, and notes the loss. The
    /// server `by` will take its place. Returns the voter, or `None` if no voter may be lost.
    pub fn lose(&self, draw: u64, by: NodeId) -> Option<NodeId> {
        let mut book = self.0.lock();
        let may = |node: &NodeId| book.may_go(*node) && book.may_lose(*node);
        let candidates: Vec<NodeId> = book.servers.keys().copied().filter(|node| may(node)).collect();
        let node = drawn(draw, &candidates)?;
        book.servers.get_mut(&node)?.loss = Some(Loss::ForGood { by });
        Some(node)
    }

    /// The voter that was lost for good and that `new` will replace.
    pub fn lost_for(&self, new: NodeId) -> Option<NodeId> {
        let book = self.0.lock();
        let lost = |server: &Server| server.loss == Some(Loss::ForGood { by: new });
        book.servers.iter().find(|(_, server)| lost(server)).map(|(node, _)| *node)
    }

    /// Picks one of the voters that may be replaced, using the random number `draw`.
    pub fn replaceable(&self, draw: u64) -> Option<NodeId> {
        let book = self.0.lock();
        let candidates: Vec<NodeId> =
            book.servers.keys().copied().filter(|node| book.may_go(*node)).collect();
        drawn(draw, &candidates)
    }

    /// Picks a voter, using the random number `draw`.
    pub fn voter(&self, draw: u64) -> Option<NodeId> {
        drawn(draw, &self.all(Standing::Voter))
    }

    /// Picks a removed server, using the random number `draw`.
    pub fn removed(&self, draw: u64) -> Option<NodeId> {
        drawn(draw, &self.all(Standing::Removed))
    }

    /// Picks a member that the cluster can spare, using the random number `draw`: a learner, or a voter if
    /// there are more than `VOTERS_MIN`.
    pub fn superfluous(&self, draw: u64) -> Option<NodeId> {
        let book = self.0.lock();
        let is_learner = |node: &NodeId| book.servers[node].standing == Standing::Learner;
        let may = |node: &NodeId| is_learner(node) || (book.voters_min > VOTERS_MIN && book.may_go(*node));
        let candidates: Vec<NodeId> = book.servers.keys().copied().filter(may).collect();
        drawn(draw, &candidates)
    }

    /// Notes an order, and returns its number.
    pub fn order(&self, order: Order) -> usize {
        let mut book = self.0.lock();
        match order {
            Order::Add { node, .. } | Order::Promote { node } => book.set(node, Standing::Coming),
            Order::Remove { node } => {
                let was_voter = book.servers[&node].standing == Standing::Voter;
                book.voters_min -= usize::from(was_voter);
                book.set(node, Standing::Going);
            }
            Order::Replace { old, new } => {
                book.set(old, Standing::Going);
                book.set(new, Standing::Coming);
            }
            Order::AddAgain { .. } | Order::TransferLeader { .. } => {}
        }
        let given = Given { order, operator: None, tries: 0, answer: "none".into(), is_over: false };
        book.orders.push(given);
        book.orders.len() - 1
    }

    /// Notes the host on which an operator carries out an order.
    pub fn carried_out_on(&self, number: usize, operator: HostId) {
        self.0.lock().orders[number].operator = Some(operator);
    }

    /// The program of an operator that carries out an order.
    pub fn operator(&self, number: usize, addresses: Vec<NodeAddress>) -> Program {
        let roll = self.clone();
        Box::new(move |_disk| {
            let roll = roll.clone();
            let addresses = addresses.clone();
            Box::pin(async move {
                let mut operator = operator_at(&addresses);
                let order = roll.0.lock().orders[number].order;
                while !roll.answered(number, &order.give(&mut operator).await.map_err(|e| e.to_string())) {
                    pohmelfs_transport::runtime::sleep(TRY_AGAIN).await;
                }
            })
        })
    }

    /// Notes the answer to an order, or why there is no answer. Returns true if the order is finished.
    fn answered(&self, number: usize, answer: &Result<Outcome, String>) -> bool {
        let mut book = self.0.lock();
        let given = &mut book.orders[number];
        given.tries += 1;
        given.answer = match answer {
            Ok(Ok(outcome)) => format!("{outcome:?}"),
            Ok(Err(refusal)) => format!("refused: {refusal}"),
            Err(failure) => format!("unknown: {failure}"),
        };
        let order = given.order;
        let was_done = matches!(answer, Ok(Ok(_)));
        let is_over = was_done
            || matches!(order, Order::TransferLeader { .. })
            || (matches!(order, Order::AddAgain { .. })
                && matches!(answer, Ok(Err(Refusal::Removed { .. }))));
        given.is_over = is_over;
        if was_done {
            book.done(order);
        }
        is_over
    }

    /// Updates the list of servers from the status that they report. A disk stops counting as lost once its
    /// server has caught up or was removed.
    pub fn look(&self, looks: &[Look]) {
        let mut book = self.0.lock();
        book.is_founded |= looks.iter().any(|look| look.meta.raft_state == RaftState::Leader);
        for (node, server) in book.servers.iter_mut().filter(|(_, server)| server.loss.is_some()) {
            let is_removed = looks.iter().any(|look| look.meta.removed.contains(node));
            let own = looks.iter().find(|look| look.host == server.host);
            if is_removed || (server.loss == Some(Loss::Wiped) && own.is_some_and(remembers)) {
                server.loss = None;
            }
        }
    }

    /// Hosts of operators with unfinished orders.
    pub fn operators(&self) -> Vec<HostId> {
        let book = self.0.lock();
        book.orders.iter().filter(|given| !given.is_over).filter_map(|given| given.operator).collect()
    }

    /// True if all orders are finished.
    pub fn is_settled(&self) -> bool {
        self.0.lock().orders.iter().all(|given| given.is_over)
    }

    /// Unfinished orders, as text.
    pub fn open(&self) -> Vec<String> {
        let book = self.0.lock();
        book.orders.iter().filter(|given| !given.is_over).map(ToString::to_string).collect()
    }

    /// All orders, as text.
    pub fn orders(&self) -> Vec<String> {
        self.0.lock().orders.iter().map(ToString::to_string).collect()
    }

    /// Orders that were carried out and should not have been.
    pub fn broken(&self) -> Vec<String> {
        self.0.lock().broken.clone()
    }
}

/// True if the server has forgotten none of its raft promises (votes and acknowledged entries). This includes
/// a server that has not promised anything yet.
fn remembers(look: &Look) -> bool {
    matches!(
        look.meta.raft_state,
        RaftState::Leader
            | RaftState::Follower
            | RaftState::Candidate
            | RaftState::Learner
            | RaftState::Stranger
    )
}

fn drawn(draw: u64, candidates: &[NodeId]) -> Option<NodeId> {
    let nth = draw.checked_rem(candidates.len() as u64)?;
    candidates.get(usize::try_from(nth).ok()?).copied()
}

impl Book {
    fn set(&mut self, node: NodeId, standing: Standing) {
        self.servers.get_mut(&node).unwrap().standing = standing;
    }

    /// Whether `node` may lose its disk, in addition to the disks that are already lost.
    fn may_lose(&self, node: NodeId) -> bool {
        let lost = |(other, server): &(&NodeId, &Server)| {
            **other != node && server.loss.is_some() && server.standing != Standing::Removed
        };
        let lost = self.servers.iter().filter(lost).count() + 1;
        lost <= (self.voters_min - 1) / 2
    }

    /// Whether this voter may leave for good. It may if the cluster has formed, no unfinished order concerns
    /// the voter, it has not lost its disk, and another founder stays.
    fn may_go(&self, node: NodeId) -> bool {
        let stays = |node: &NodeId| {
            let server = &self.servers[node];
            server.standing == Standing::Voter && server.loss.is_none()
        };
        let founders = || self.servers.iter().filter(|(_, server)| server.host < META).map(|(node, _)| node);
        self.is_founded && stays(&node) && founders().any(|founder| *founder != node && stays(founder))
    }

    fn done(&mut self, order: Order) {
        match order {
            Order::Add { node, promote: false } => self.set(node, Standing::Learner),
            Order::Add { node, promote: true } | Order::Promote { node } => {
                self.set(node, Standing::Voter);
                self.voters_min += 1;
            }
            Order::Remove { node } => self.set(node, Standing::Removed),
            Order::Replace { old, new } => {
                self.set(old, Standing::Removed);
                self.set(new, Standing::Voter);
            }
            Order::AddAgain { node } => {
                self.broken.push(format!("server {node} was removed, and is a member again under its id"));
            }
            Order::TransferLeader { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pohmelfs_base::wire::members::MembersOutcome;

    /// Three voters and three servers that may join, with a leader.
    fn roll() -> Roll {
        let roll = Roll::new((1..=3).zip(0..).map(|(node, host)| (NodeId(node), host)));
        for (node, host) in (4..=6).zip(10..) {
            roll.newcomer(NodeId(node), host);
        }
        roll.0.lock().is_founded = true;
        roll
    }

    fn done(roll: &Roll, order: Order) {
        let number = roll.order(order);
        assert!(roll.answered(number, &Ok(Ok(MembersOutcome::Done))));
    }

    #[test]
    fn fewer_than_half_of_the_voters_lose_their_disks() {
        let roll = roll();
        assert_eq!(roll.lose(2, NodeId(4)), Some(NodeId(3)));
        assert_eq!(roll.lose(0, NodeId(5)), None, "two of three");
        assert!(!roll.may_wipe(0));
        let number = roll.order(Order::Replace { old: NodeId(3), new: NodeId(4) });
        assert!(!roll.may_wipe(0), "it is unknown whether the change is done");
        assert!(!roll.answered(number, &Err("cut off".into())));
        assert!(!roll.may_wipe(0));
        assert!(roll.answered(number, &Ok(Ok(MembersOutcome::Already))));
        assert!(roll.may_wipe(0));
        roll.wiped(0);
        assert_eq!((roll.may_wipe(1), roll.lose(0, NodeId(5))), (false, None));
        done(&roll, Order::Add { node: NodeId(5), promote: true });
        done(&roll, Order::Add { node: NodeId(6), promote: true });
        assert!(roll.may_wipe(1), "two of five");
    }

    #[test]
    fn three_voters_and_one_founder_always_remain() {
        let roll = roll();
        assert_eq!(roll.superfluous(0), None);
        let number = roll.order(Order::Add { node: NodeId(4), promote: true });
        assert_eq!(roll.superfluous(0), None, "it may not have come");
        assert!(roll.answered(number, &Ok(Ok(MembersOutcome::Done))));
        let number = roll.order(Order::Remove { node: roll.superfluous(0).unwrap() });
        assert_eq!(roll.superfluous(0), None, "it may be gone");
        assert!(roll.answered(number, &Ok(Ok(MembersOutcome::Done))));
        done(&roll, Order::Replace { old: roll.replaceable(0).unwrap(), new: NodeId(5) });
        assert_eq!(roll.all(Standing::Removed), [1, 2].map(NodeId));
        for draw in 0..3 {
            assert_ne!(roll.replaceable(draw), Some(NodeId(3)));
        }
    }

    #[test]
    fn a_removed_server_must_be_refused() {
        let roll = roll();
        done(&roll, Order::Replace { old: NodeId(1), new: NodeId(4) });
        let again = Order::AddAgain { node: NodeId(1) };
        let number = roll.order(again);
        assert!(!roll.answered(number, &Ok(Err(Refusal::TooMany))));
        assert!(roll.answered(number, &Ok(Err(Refusal::Removed { node: NodeId(1) }))));
        assert_eq!(roll.broken(), Vec::<String>::new());
        done(&roll, again);
        assert_eq!(roll.broken().len(), 1);
    }
}
