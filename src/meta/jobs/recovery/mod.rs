//! Repair, draining and rebalancing, as a reconciliation loop on the leader.
//!
//! Each round compares the cluster map with the reports of the data servers and the orders of operators. It
//! ends the moves of groups that are complete, begins the next ones, and removes drained servers. A round
//! starts from what is there, not from a stored plan, so a new leader simply goes on.
//!
//! `leading` runs [`Recovery::job`] while this server leads; `service` passes on reports and orders. `table`
//! holds what data servers reported, `orders` judges what operators ask for, `progress` makes the status,
//! `census` counts the blocks, `settled` says when a round would only repeat the last one. With sites,
//! `site_orders` judges their sizes, and `site_progress` says when each has all blocks.
//! Holds: everything that must outlive this leader is in the map and in the orders; no decision here deletes
//! a replica (decision 0027).
//! Not here: the choice of moves (`placement`), and copying (`data`).

mod census;
mod locked_data;
mod maintenance;
mod orders;
mod policies;
mod progress;
mod repair_delay;
mod settled;
mod site_orders;
mod site_progress;
mod table;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use self::census::Census;
use self::maintenance::Absences;
pub(crate) use self::repair_delay::Patience;
use self::settled::{Inputs, Settled};
use self::site_progress::{Awaited, SiteProgress};
use self::table::RecoveryTable;
use super::runner::{NextStep, Worker};
use super::status_board::{Board, JobLine};
use crate::namespace::{self, Op};
use crate::placement::{self, Facts, Plan, Shortage};
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::sites::{SiteState, Sites};
use crate::types::{
    ClusterMap, Drain, Epoch, FsError, Group, GroupId, Job, NodeId, NodeState, Orders, RecoveryStep,
    StorageClass,
};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::recovery::{Duties, Order, Ordered, Report};
use crate::wire::status::{RecoveryStatus, WorkStatus};

type PlanningInput = (Arc<ClusterMap>, Option<Arc<Sites>>, Facts);

/// Pause between two rounds: about as long as between two reports of a server.
const ROUND_PAUSE: Duration = Duration::from_millis(300);
/// After each round comes an extra pause: the duration of the round, multiplied by this factor. The pause
/// matters in large clusters, where a round takes long.
const ROUND_REST: u32 = 10;
/// Maximum number of groups in one command. Such a command takes a few tens of KiB.
const GROUPS_MAX: usize = 1024;

/// Recovery during one term of a leader.
pub(crate) struct Recovery {
    reader: Arc<StateReader>,
    proposer: Proposer,
    table: Mutex<RecoveryTable>,
    absences: Mutex<Absences>,
    awaited: Mutex<Awaited>,
    census: Mutex<Option<Arc<Census>>>,
    /// True if an operator's order waits for a census.
    wants_census: AtomicBool,
    /// Held from reading the map until the steps that follow from it are committed.
    deciding: tokio::sync::Mutex<()>,
    /// The status of the moves, as of the last round.
    moves: Mutex<Vec<WorkStatus>>,
    /// The storage classes that the last round found to be used by no file.
    unused: Mutex<Vec<StorageClass>>,
    /// The status of the rewriter.
    rewrite: Mutex<Option<WorkStatus>>,
}

impl Recovery {
    pub(crate) fn new(reader: Arc<StateReader>, proposer: Proposer, patience: Patience) -> Self {
        Self {
            reader,
            proposer,
            table: Mutex::new(RecoveryTable::begin(runtime::now(), patience)),
            absences: Mutex::default(),
            awaited: Mutex::default(),
            census: Mutex::default(),
            wants_census: AtomicBool::new(false),
            deciding: tokio::sync::Mutex::default(),
            moves: Mutex::default(),
            unused: Mutex::default(),
            rewrite: Mutex::default(),
        }
    }

    /// Notes which servers are lost. A new leader does so before any of them can register again.
    pub(crate) fn take_over(&self) {
        if let Err(error) = self.facts() {
            logs::debug!(%error, "recovery begins without a map");
        }
    }

    /// The job that runs the rounds.
    pub(crate) const fn job(&self) -> RecoveryRounds<'_> {
        RecoveryRounds { recovery: self, settled: None }
    }

    /// Notes the report of a data server, and tells it what to do.
    pub(crate) fn report(&self, report: Report) -> Result<Duties, RpcError> {
        let (map, orders) = self.state()?;
        let for_sites = self.awaited.lock().compare_at(report.node);
        let mut table = self.table.lock();
        let compare_at = table.compare_at(report.node).max(for_sites);
        if map.data.contains_key(&report.node) {
            table.heard(report, runtime::now());
        }
        Ok(Duties { compare_at, rate_max: orders.rate_max, paused: orders.paused.clone() })
    }

    /// How far each site is from having all blocks. `map` and `sites` must be of one state.
    pub(crate) fn site_progress(&self, map: &ClusterMap, sites: &Sites) -> SiteProgress {
        let census = self.census.lock().clone().filter(|census| census.epoch >= sites.compare_from);
        let sizes = census.as_ref().map(|census| &census.sizes);
        self.awaited.lock().progress(map, sites, &self.table.lock(), sizes)
    }

    /// Notes a call of a data server. One that calls, but sends no heartbeats, is starting.
    pub(crate) fn heard_from(&self, node: NodeId) -> Result<(), RpcError> {
        if self.reader.map()?.data.get(&node).is_some_and(|server| !server.state.answers()) {
            self.table.lock().heard_starting(node, runtime::now());
        }
        Ok(())
    }

    /// A line for each starting data server, and one about dumps; none while the state cannot be read.
    pub(crate) fn notes(&self) -> Vec<Finding> {
        let map = self.reader.map().unwrap_or_default();
        let now = runtime::now();
        let starting = map.data.values().filter(|server| self.table.lock().is_starting(server, now));
        starting
            .map(|server| {
                let what = format!("data server {} is starting, and the repair waits for it", server.name);
                Finding::new(HealthCode::RepairDeferred, what, "let it read its directories")
                    .on([server.node])
            })
            .chain(self.retained_note())
            .collect()
    }

    /// Commits the order of an operator, or says why not.
    pub(crate) async fn order(&self, order: Order) -> Result<Ordered, RpcError> {
        if let Order::Limit(rate @ Orders::RATE_MIN..) = order {
            return self.limit_rate(Some(rate)).await;
        }
        self.order_with(order, &[]).await
    }

    /// Drains all these servers, or none.
    pub(crate) async fn retire(&self, drains: &[(NodeId, Drain)]) -> Result<Ordered, RpcError> {
        let (map, orders) = self.state()?;
        let is_new = |(node, drain): &(NodeId, Drain)| {
            orders.drains.get(node) != Some(drain)
                && map.data.get(node).is_none_or(|server| server.state != NodeState::Removed)
        };
        let mut drains: BTreeMap<_, _> = drains.iter().copied().filter(is_new).collect();
        let Some((node, drain)) = drains.pop_last() else { return Ok(Ordered::Already) };
        self.order_with(Order::Drain(node, drain), &Vec::from_iter(drains)).await
    }

    /// Judges `order` as if the drains `beside` were ordered, and commits it together with them.
    async fn order_with(&self, mut order: Order, beside: &[(NodeId, Drain)]) -> Result<Ordered, RpcError> {
        let _deciding = self.deciding.lock().await;
        let (map, sites, mut facts) = self.facts()?;
        let sites = sites.as_deref();
        let census = if self.table.lock().knows_all(&map, runtime::now()) { self.census() } else { None };
        if let Some(census) = &census {
            facts.sizes = census.sizes.clone();
        } else if matches!(order, Order::Drain(..) | Order::Policy { .. } | Order::Class(_)) {
            self.wants_census.store(true, Relaxed);
            return Ok(Ordered::Later);
        }
        if let Order::Drain(node, _) = order {
            facts.takers.retain(|taker, _| *taker != node && beside.iter().all(|(other, _)| other != taker));
        }
        for &(node, drain) in beside {
            match orders::judge(Order::Drain(node, drain), &map, sites, facts.clone()) {
                Ok(Some((_, RecoveryStep::Order(orders)))) => facts.orders = orders,
                Ok(_) => {}
                Err(_) => {
                    // The refusal is explained below.
                    order = Order::Drain(node, drain);
                    break;
                }
            }
        }
        let (groups, step) = match orders::judge(order, &map, sites, facts.clone()) {
            Ok(Some(steps)) => steps,
            Ok(None) => return Ok(Ordered::Already),
            Err(_) if self.table.lock().awaits_servers(&map, runtime::now()) => return Ok(Ordered::Later),
            Err(mut reason) => {
                let without_blocks =
                    orders::judge(order, &map, sites, Facts { sizes: Default::default(), ..facts.clone() });
                if without_blocks.err().as_ref() != Some(&reason) {
                    reason += &self.reader.read(|view, _| {
                        let trash = namespace::space::outlook(view)?.trash.bytes;
                        let has_locks = namespace::has_locked_versions(view)?;
                        Ok(orders::keepers(namespace::snapshots::all(view)?, trash, has_locks))
                    })?;
                }
                return Ok(Ordered::Refused(match census {
                    Some(census) => orders::explain(reason, order, &map, sites, facts, &census),
                    None => reason,
                }));
            }
        };
        if let Some(reason) = locked_data::objection(order, &map, &facts)
            && self.reader.read(|view, _| namespace::has_locked_versions(view))?
        {
            return Ok(Ordered::Refused(reason));
        }
        if !(self.regroup(map.epoch, &groups).await? && self.commit(step).await?) {
            return Ok(Ordered::Later);
        }
        logs::info!(?order, "an operator's order is committed");
        Ok(Ordered::Done)
    }

    /// Commits an operator's limit of the rate. Without a limit, the rate of each server follows its disks.
    pub(crate) async fn limit_rate(&self, limit: Option<u64>) -> Result<Ordered, RpcError> {
        let _deciding = self.deciding.lock().await;
        let is_auto = self.reader.read(|view, _| namespace::is_rate_auto(view))?;
        if limit == (!is_auto).then_some(self.state()?.1.rate_max) {
            return Ok(Ordered::Already);
        }
        self.proposer.commit(Op::LimitRate(limit)).await?;
        logs::info!(?limit, "an operator's order is committed");
        Ok(Ordered::Done)
    }

    /// The sizes of the groups that have blocks.
    pub(crate) async fn group_sizes(&self) -> Result<BTreeMap<GroupId, placement::Size>, RpcError> {
        Ok(self.count().await?.sizes.clone())
    }

    /// Sets the line of the rewriter in the status.
    pub(crate) fn show_rewrite(&self, line: WorkStatus) {
        *self.rewrite.lock() = Some(line);
    }

    /// The status of the cluster's policy and of all background work. `None` while the state cannot be read.
    pub(crate) fn status(&self, board: &Board) -> Option<RecoveryStatus> {
        let (map, orders) = self.state().ok()?;
        let mut work = self.moves.lock().clone();
        work.extend(self.rewrite.lock().clone());
        work.extend(progress::of_workers(&map, &self.table.lock()));
        // The line of the rewriter comes from the server that has that job.
        work.extend(board.work().into_iter().filter(|line| line.name != Job::Rewrite.name()));
        progress::mark_paused(&mut work, &orders.paused);
        Some(RecoveryStatus {
            replicas: map.layout.replica_count,
            write_rule: map.layout.durable_min,
            rate_max: orders.rate_max,
            rate_is_auto: self.reader.read(|view, _| namespace::is_rate_auto(view)).ok()?,
            unused_classes: self.unused.lock().iter().map(ToString::to_string).collect(),
            draining: orders.drains.keys().map(|node| node.0).collect(),
            work,
        })
    }

    /// Says how much is retained for dumps; `None` if nothing is, or while the state cannot be read.
    fn retained_note(&self) -> Option<Finding> {
        let census = self.census.lock().clone()?;
        let map = self.reader.map().ok()?;
        if self.retains().unwrap_or(false) { census.retained_note(&map) } else { None }
    }

    /// The silent data servers that this leader has never heard, with the number of blocks in their groups.
    pub(crate) fn blocks_of_unheard(&self) -> Vec<(NodeId, u64)> {
        let census = self.census.lock().clone();
        let (Some(census), Ok(map)) = (census, self.reader.map()) else { return Vec::new() };
        self.unheard(&map).into_iter().map(|node| (node, census.block_count(&map, node))).collect()
    }

    /// The data servers whose last comparison has failed to fetch blocks, with the groups of these blocks.
    pub(crate) fn unfetched(&self) -> Vec<(NodeId, Vec<GroupId>)> {
        let table = self.table.lock();
        let compared = table.reports().values().filter_map(|r| Some((r.node, r.compared.as_ref()?)));
        let failed = compared.filter(|(_, compared)| !compared.incomplete.is_empty());
        failed.map(|(node, compared)| (node, compared.incomplete.clone())).collect()
    }

    /// The stayers that moving groups had before this leader began their moves.
    pub(crate) fn origins(&self) -> Vec<(GroupId, Vec<NodeId>)> {
        self.table.lock().origins()
    }

    fn unheard(&self, map: &ClusterMap) -> Vec<NodeId> {
        let table = self.table.lock();
        let silent = map.data.values().filter(|s| matches!(s.state, NodeState::Suspect | NodeState::Down));
        silent.map(|server| server.node).filter(|node| !table.reports().contains_key(node)).collect()
    }

    fn retains(&self) -> Result<bool, RpcError> {
        self.reader.read(|view, _| namespace::rewrite::retains_blocks(view))
    }

    /// Ends the moves that are complete, and begins the next ones. Returns the time that it took to decide.
    async fn round(&self, settled: &mut Option<Settled>) -> Result<Duration, RpcError> {
        let (map, sites, facts) = self.facts()?;
        let inputs = self.inputs(&map, &facts)?;
        let is_same =
            settled.as_ref().is_some_and(|last| last.holds(&inputs, self.census().map(|c| c.index)));
        if is_same && !self.wants_census.load(Relaxed) {
            return Ok(Duration::ZERO);
        }
        *settled = None;
        let has_work = self.has_work(&map, sites.as_deref(), &facts);
        let counts = has_work || inputs.retains || self.needs_census(&map, sites.as_deref());
        let is_wanted = self.wants_census.swap(false, Relaxed);
        let census = match self.census() {
            None if is_wanted || counts => Some(self.count().await?),
            census => census,
        };
        let _deciding = self.deciding.lock().await;
        let began = runtime::now();
        let (map, sites, mut facts) = self.facts()?;
        let sites = sites.as_deref();
        let used = self.inputs(&map, &facts)?;
        let knows_all = used.knows_all;
        let may_plan = has_work && knows_all;
        let counted = map.classes().into_iter().filter(|class| counts && *class != StorageClass::DEFAULT);
        facts.sizes = census.as_ref().map(|census| census.sizes.clone()).unwrap_or_default();
        *self.unused.lock() =
            counted.filter(|class| census.as_ref().is_some_and(|c| !c.is_used(*class))).collect();
        let mut plan = if may_plan { self.plan(&map, sites, &facts) } else { Plan::default() };
        let shortage = Shortage::of(&map, sites, &facts);
        let may_supply = may_plan || (knows_all && !shortage.needs_sizes());
        let formed = if may_supply { self.supply(&shortage, &mut plan) } else { Vec::new() };
        let (ended, drained) = {
            let mut table = self.table.lock();
            *self.moves.lock() = progress::of_moves(&map, &facts, &plan, &table);
            table.expect(&map, &plan.moves);
            (table.ended(&map), table.drained(&map, &facts))
        };
        let took = began.elapsed();
        if let Some(node) = drained {
            if self.commit(RecoveryStep::Remove { epoch: map.epoch, node }).await? {
                logs::info!(%node, "a drained data server is removed");
            }
            return Ok(took);
        }
        let step_count = ended.len() + plan.moves.len() + plan.splits.len() + formed.len();
        if used == inputs && step_count == 0 {
            let counted = if counts { census } else { None };
            *settled = Some(Settled { inputs, has_work, census: counted.map(|c| c.index) });
        }
        // Only an empty group may lose members. The last count of blocks may be minutes old, so count again.
        let shrinks = |new: &Group| new.members.len() < map.members(new.group).count();
        if plan.moves.iter().any(shrinks) {
            let census = self.count().await?;
            plan.moves.retain(|moved| !(shrinks(moved) && census.sizes.contains_key(&moved.group)));
        }
        plan.moves.retain(|moved| !ended.iter().any(|group| group.group == moved.group));
        self.regroup(map.epoch, &[ended, plan.moves, formed].concat()).await?;
        for (group, part_count) in plan.splits {
            *self.census.lock() = None;
            self.commit(RecoveryStep::Split { group, part_count }).await?;
            logs::info!(%group, part_count, "a group is split");
        }
        Ok(took)
    }

    /// The status needs a census for the blocks of unheard servers, and to know whether files use a class
    /// that is at risk. Sites that catch up need one to know the empty groups.
    fn needs_census(&self, map: &ClusterMap, sites: Option<&Sites>) -> bool {
        map.classes().into_iter().any(|class| is_exposed(map, class))
            || !self.unheard(map).is_empty()
            || sites.is_some_and(|sites| matches!(sites.state, SiteState::CatchingUp { .. }))
    }

    /// The next moves. Repairs that have lost their reason end first.
    fn plan(&self, map: &ClusterMap, sites: Option<&Sites>, facts: &Facts) -> Plan {
        let moves = placement::reinstate(map, facts, sites, &self.absences.lock().places);
        if moves.is_empty() { placement::plan(map, facts, sites) } else { Plan { moves, ..Plan::default() } }
    }

    /// Adds the moves of reused groups to `plan`, and returns the new groups.
    fn supply(&self, shortage: &Shortage<'_>, plan: &mut Plan) -> Vec<Group> {
        let (mut reused, formed) = shortage.supply(&self.absences.lock().places);
        // A repair goes first. If the group is still lacking then, the next round supplies it.
        reused.retain(|group| plan.moves.iter().all(|moved| moved.group != group.group));
        plan.moves.extend(reused);
        formed
    }

    fn has_work(&self, map: &ClusterMap, sites: Option<&Sites>, facts: &Facts) -> bool {
        // A group with too few running members is a problem only if it has blocks. A census is needed to find
        // out whether it has any.
        let is_short = |group: &GroupId| {
            let running = || map.members(*group).filter(|member| member.state.answers()).count();
            group.class().width().is_some_and(|width| running() < width.into())
        };
        facts.is_uneven(sites)
            || map.groups.keys().any(is_short)
            || self.table.lock().has_moves()
            || !facts.jobs(map, sites).is_empty()
            || Shortage::of(map, sites, facts).needs_sizes()
    }

    fn inputs(&self, map: &ClusterMap, facts: &Facts) -> Result<Inputs, RpcError> {
        let retains = self.retains()?;
        Ok(Inputs::of(map, facts, &self.table.lock(), retains, runtime::now()))
    }

    fn state(&self) -> Result<(Arc<ClusterMap>, Orders), RpcError> {
        self.reader.read(|view, epoch| Ok((self.reader.map_of(view, epoch)?, namespace::orders(view)?)))
    }

    /// The cluster map, its sites, and the [`Facts`] for planning. The sizes of the groups are not filled in.
    fn facts(&self) -> Result<PlanningInput, RpcError> {
        let reader = &self.reader;
        let (map, sites, orders) = reader.read(|view, epoch| {
            Ok((reader.map_with_space(view, epoch)?, reader.sites_of(view, epoch)?, namespace::orders(view)?))
        })?;
        let clock = runtime::wall_clock();
        let maintained = self.reader.read(|view, _| namespace::machines::maintenance(view, clock))?;
        let mut facts = {
            let mut table = self.table.lock();
            table.sites.clone_from(&sites);
            table.observe(&map, orders, runtime::now(), clock)
        };
        self.absences.lock().observe(&map, &mut facts, &maintained.into_keys().collect());
        // A later change of a tier raises the epoch, which voids the steps that rest on these facts.
        let fast = self.reader.read(|view, _| namespace::tiers::fast_servers(view))?;
        Ok((map, sites, Facts { fast, ..facts }))
    }

    /// The last census, if it is still good.
    fn census(&self) -> Option<Arc<Census>> {
        let census = self.census.lock().clone();
        census.filter(|census| census.is_good(&self.reader))
    }

    /// Takes a new census.
    async fn count(&self) -> Result<Arc<Census>, RpcError> {
        let census = Arc::new(Census::take(&self.reader).await?);
        *self.census.lock() = Some(census.clone());
        Ok(census)
    }

    /// Commits new members of groups. False if something else has changed the map since `epoch`.
    async fn regroup(&self, mut epoch: Epoch, groups: &[Group]) -> Result<bool, RpcError> {
        for groups in groups.chunks(GROUPS_MAX) {
            if !self.commit(RecoveryStep::Regroup { epoch, groups: groups.to_vec() }).await? {
                return Ok(false);
            }
            for Group { group, members } in groups {
                logs::info!(%group, ?members, "the members of a group changed");
            }
            epoch = epoch.next();
        }
        Ok(true)
    }

    /// Commits a step. Returns false if the step was decided on an older map.
    async fn commit(&self, step: RecoveryStep) -> Result<bool, RpcError> {
        match self.proposer.submit(Op::Recovery(step)).await? {
            Ok(_) => Ok(true),
            Err(FsError::Busy) => Ok(false),
            Err(error) => {
                Err(RpcError::Internal { reason: format!("the namespace refuses the step: {error}") })
            }
        }
    }
}

/// True if `class` may be unused, and has a group that does not survive the loss of a failure domain.
fn is_exposed(map: &ClusterMap, class: StorageClass) -> bool {
    class != StorageClass::DEFAULT
        && map.groups_of(class).any(|group| !placement::survives_a_domain(map, class, map.stayers(group)))
}

pub(crate) struct RecoveryRounds<'a> {
    recovery: &'a Recovery,
    settled: Option<Settled>,
}

impl Worker for RecoveryRounds<'_> {
    const NAME: &'static str = "upkeep";
    const PAUSE: Duration = ROUND_PAUSE;
    const DELAY: Duration = ROUND_PAUSE;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let took = self.recovery.round(&mut self.settled).await?;
        Ok(NextStep::IDLE.after(took * ROUND_REST))
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a recovery step failed: the leader will plan again");
    }
}
