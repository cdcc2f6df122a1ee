//! The table of background work: how much is left, how fast it goes, and what it waits for.

use std::collections::{BTreeMap, BTreeSet};

use super::table::{MoveWait, RecoveryTable};
use crate::placement::{Facts, Plan, newcomers};
use crate::types::{ClusterMap, Group, GroupId, Job, NodeId};
use crate::wire::recovery::Progress;
use crate::wire::status::WorkStatus;
use crate::wire::status::states::WorkState;

/// The jobs that move groups.
const MOVING: [Job; 3] = [Job::Repair, Job::Drain, Job::Rebalance];
/// The workers of each data server.
const WORKERS: [Job; 5] = [Job::CatchUp, Job::HandOver, Job::Reclaim, Job::Scrub, Job::Shift];

fn line(name: &str, state: WorkState) -> WorkStatus {
    WorkStatus { name: name.into(), state, ..WorkStatus::default() }
}

/// The status lines of the jobs that move groups.
pub(super) fn of_moves(
    map: &ClusterMap,
    facts: &Facts,
    plan: &Plan,
    table: &RecoveryTable,
) -> Vec<WorkStatus> {
    let sites = table.sites.as_deref();
    // A group that moves without a leaver is getting one more replica.
    let moving = table.moving(map).into_iter();
    let jobs = moving.map(|group| (group, Job::Repair)).chain(facts.jobs(map, sites));
    let jobs: BTreeMap<GroupId, (&Group, Job)> =
        jobs.map(|(group, job)| (group.group, (group, job))).collect();
    let mut planned =
        plan.moves.iter().map(|moved| &moved.group).chain(plan.splits.iter().map(|split| &split.0));
    let begins_rebalance = planned.any(|group| !jobs.contains_key(group));
    let of_job = |job: Job| {
        let groups = jobs.values().filter(|(_, of)| *of == job).map(|(group, _)| *group);
        let drains = if job == Job::Drain { facts.orders.drains.keys() } else { Default::default() };
        let waits = groups.clone().filter_map(|group| table.wait_of(map, group));
        let wait =
            waits.chain(drains.clone().filter_map(|node| table.wait_of_drain(map, facts, *node))).max();
        let waits_for = if groups.clone().any(|group| plan.homeless.contains(&group.group)) {
            let place = if job == Job::Rebalance { " in another failure domain" } else { "" };
            let site = if sites.is_some() { ", in the site that lacks one" } else { "" };
            format!("another data server with room{place}{site}: add one")
        } else {
            wait.map_or_else(String::new, |wait| describe(map, wait))
        };
        let copying = groups.clone().filter(|group| facts.copying.contains(&group.group));
        let fetchers: BTreeSet<&NodeId> = copying.flat_map(|group| newcomers(map, group)).collect();
        let is_idle =
            groups.clone().count() + drains.count() == 0 && !(job == Job::Rebalance && begins_rebalance);
        if is_idle {
            return line(job.name(), WorkState::Idle);
        }
        let fetches = fetchers.iter().filter_map(|node| worker(table, **node, Job::CatchUp.name()));
        let fetches = fetches.filter(|fetch| fetch.left_count > 0);
        let sizes = groups.map(|group| facts.size(group.group));
        let uneven_len = if job == Job::Rebalance && facts.is_uneven(sites) { plan.uneven_len } else { 0 };
        let (len, count) =
            sizes.fold((uneven_len, 0), |sum, size| (sum.0 + size.len, sum.1 + size.block_count));
        let bytes_left = len.saturating_sub(sum(fetches.clone().map(|fetch| fetch.done_len)));
        let rate = sum(fetches.clone().map(rate));
        let state = if fetchers.is_empty() && !waits_for.is_empty() {
            WorkState::Waiting
        } else {
            WorkState::Running
        };
        WorkStatus {
            blocks_left: count.saturating_sub(sum(fetches.map(|fetch| fetch.done_count))),
            bytes_left,
            rate,
            seconds_left: bytes_left.checked_div(rate),
            waits_for,
            ..line(job.name(), state)
        }
    };
    MOVING.map(of_job).into()
}

/// The lines of the workers of the data servers.
pub(super) fn of_workers(map: &ClusterMap, table: &RecoveryTable) -> [WorkStatus; 5] {
    WORKERS.map(Job::name).map(|name| {
        let all = map.data.values().filter_map(|server| Some((server, worker(table, server.node, name)?)));
        let busy = all.clone().map(|(_, progress)| progress).filter(|progress| progress.left_count > 0);
        // Estimates the bytes or the time that remain. Assumes that a remaining block has the same size, and
        // takes the same time, as the average finished block.
        let scaled = |progress: &Progress, of_done: u64| {
            of_done.saturating_mul(progress.left_count).checked_div(progress.done_count)
        };
        let worst = all.clone().filter(|(_, p)| p.error_count > 0).max_by_key(|(_, p)| p.error_count);
        let blocks_left = sum(busy.clone().map(|progress| progress.left_count));
        WorkStatus {
            blocks_left,
            bytes_left: sum(busy.clone().filter_map(|progress| scaled(progress, progress.done_len))),
            rate: sum(busy.clone().map(rate)),
            seconds_left: busy
                .filter_map(|progress| scaled(progress, progress.elapsed_ms))
                .max()
                .map(|ms| ms / 1000),
            error_count: sum(all.map(|(_, progress)| progress.error_count)),
            last_error: worst
                .map_or_else(String::new, |(server, p)| format!("{}: {}", server.name, p.last_error)),
            ..line(name, if blocks_left > 0 { WorkState::Running } else { WorkState::Idle })
        }
    })
}

/// Sets the status line of each job in `paused` to "paused". If a running move cannot end without a paused
/// job, sets the line of that move to "waiting".
pub(super) fn mark_paused(work: &mut [WorkStatus], paused: &BTreeSet<Job>) {
    for line in work {
        let Some(job) = Job::ALL.into_iter().find(|job| job.name() == line.name) else { continue };
        let needs: &[Job] = match job {
            // A drain ends only when the server is empty.
            Job::Drain if line.blocks_left == 0 => &[Job::HandOver, Job::Reclaim],
            Job::Repair | Job::Drain | Job::Rebalance => &[Job::CatchUp],
            _ => &[],
        };
        let is_running = line.state == WorkState::Running;
        let needed = if is_running { needs.iter().find(|job| paused.contains(job)) } else { None };
        if paused.contains(&job) {
            line.state = WorkState::Paused;
            line.seconds_left = None;
        } else if let Some(needed) = needed {
            line.state = WorkState::Waiting;
            line.seconds_left = None;
            line.waits_for = format!("`pohmelfs workers resume {}`", needed.name());
        }
    }
}

pub(super) fn worker<'t>(table: &'t RecoveryTable, node: NodeId, name: &str) -> Option<&'t Progress> {
    table.reports().get(&node)?.workers.iter().find(|progress| progress.name == name)
}

pub(super) fn rate(progress: &Progress) -> u64 {
    progress.done_len.saturating_mul(1000) / progress.elapsed_ms.max(1)
}

pub(super) fn sum(reported: impl Iterator<Item = u64>) -> u64 {
    reported.fold(0, u64::saturating_add)
}

fn describe(map: &ClusterMap, wait: MoveWait) -> String {
    let (node, why) = match wait {
        MoveWait::Working => return String::new(),
        MoveWait::Unreported(node) => (node, "has sent no report yet".into()),
        MoveWait::Away(node) => {
            (node, format!("does not answer: start it, or give it up with `pohmelfs cluster remove {node}`"))
        }
        MoveWait::Lacks(node) => (node, "cannot fetch some blocks: see `pohmelfs check`".into()),
    };
    let name = map.data.get(&node).map_or_else(|| node.to_string(), |server| server.name.clone());
    format!("data server {name}, which {why}")
}
