//! Names what bounds a load, by the utilization of each resource and by the waits that no call avoids.
//!
//! Holds: each verdict comes with its figures, and without enough of them it is `unclear`.
//! Not here: measuring. All functions are pure.

use std::collections::BTreeMap;

use serde::Serialize;

use super::hardware::{Counters, HERE, Hardware, host};
use crate::wire::probe::Member;
use crate::wire::status::{ClusterStatus, MetaNodeStatus};

/// A resource is saturated from this share on. Loads start and end, so none reaches 1.
const SATURATED: f64 = 0.85;
/// Waits bound a call if they make up this share of its time.
const MOST: f64 = 0.6;
/// A load that beats a probe by this factor shows that the probe has not found the limit.
const REFUTED: f64 = 1.25;
/// The kernel counts in ticks of 10 ms, which say little about a shorter load.
const SECONDS_MIN: f64 = 0.3;

/// The utilization of one resource during a load.
#[derive(Debug, Serialize)]
pub(super) struct Utilization {
    kind: &'static str,
    what: String,
    share: f64,
}

/// The microseconds that a call must wait at least.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Waits {
    network: u64,
    flush: u64,
}

impl Waits {
    /// A round trip to the nearest of these servers.
    pub(super) fn nearest<'a>(hardware: &Hardware, addresses: impl Iterator<Item = &'a str>) -> Option<Self> {
        // `None` is the least, so one unknown link makes the result unknown.
        let network = addresses.map(|address| round_trip(hardware, HERE, host(address))).min()??;
        Some(Self { network, flush: 0 })
    }

    /// Each commit takes a round trip to the leader, and waits for the last voter of the fastest majority.
    pub(super) fn commits(hardware: &Hardware, status: &ClusterStatus, count: u64) -> Option<Self> {
        let leader = host(&status.meta.iter().find(|server| Some(server.node) == status.leader)?.address);
        let through = |voter: &MetaNodeStatus| {
            let disk = hardware.disks.iter().find(|disk| disk.member == Member::Meta(voter.node))?;
            let network =
                round_trip(hardware, HERE, leader)? + round_trip(hardware, leader, host(&voter.address))?;
            Some(Self { network: count * network, flush: count * disk.flushes.median_micros })
        };
        let voters = status.meta.iter().filter(|server| server.is_voter());
        let mut waits =
            voters.clone().filter(|voter| voter.reachable).map(through).collect::<Option<Vec<_>>>()?;
        waits.sort_by_key(|waits| waits.network + waits.flush);
        waits.get(voters.count() / 2).copied()
    }
}

fn round_trip(hardware: &Hardware, a: &str, b: &str) -> Option<u64> {
    let link = hardware.links.iter().find(|link| [(a, b), (b, a)].contains(&(&*link.from, &*link.to)));
    link.map(|link| link.speed.round_trip_micros).or((a == b).then_some(0))
}

/// What was used between two readings of the counters, the busiest first. `own` is the number of bytes that
/// this client has sent and received.
pub(super) fn usage(
    hardware: &Hardware,
    [before, after]: [&BTreeMap<String, Counters>; 2],
    own: [u64; 2],
    seconds: f64,
) -> Vec<Utilization> {
    if seconds < SECONDS_MIN {
        return Vec::new();
    }
    let shares = |old: &BTreeMap<u64, u64>, new: &BTreeMap<u64, u64>| -> BTreeMap<u64, f64> {
        let worked = new.iter().filter_map(|(id, ms)| Some((*id, ms.checked_sub(*old.get(id)?)?)));
        worked.map(|(id, ms)| (id, (ms as f64 / 1000.0 / seconds).min(1.0))).collect()
    };
    let mut found = BTreeMap::new();
    let mut moved = BTreeMap::from([(HERE, own)]);
    for (name, new) in after {
        let Some(old) = before.get(name) else { continue };
        let all = shares(&old.busy.processors, &new.busy.processors);
        let mean = (!all.is_empty()).then(|| all.values().sum::<f64>() / all.len() as f64);
        found.insert(("cpu", format!("the processors of {}", new.host)), mean);
        let busiest = shares(&old.busy.threads, &new.busy.threads).into_values().reduce(f64::max);
        found.insert(("cpu", format!("one thread of {name}")), busiest);
        let disks = shares(&old.busy.disks, &new.busy.disks);
        for disk in hardware.disks.iter().filter(|disk| disk.server == *name) {
            let share = disks.get(&disk.flushes.device).copied();
            found.insert(("disk", format!("the disk of {} on {}", disk.path, new.host)), share);
        }
        let [sent, received] = moved.entry(new.host.as_str()).or_default();
        *sent += new.data.read_bytes.saturating_sub(old.data.read_bytes);
        *received += new.data.write_bytes.saturating_sub(old.data.write_bytes);
    }
    for (machine, [sent, received]) in moved {
        for (word, is_out, bytes) in [("from", true, sent), ("to", false, received)] {
            let links = hardware.links.iter().filter(|link| link.from == machine || link.to == machine);
            let rates = links.map(|link| {
                if (link.from == machine) == is_out { link.speed.send_rate } else { link.speed.receive_rate }
            });
            let share = rates.max().map(|rate| bytes as f64 / seconds / rate as f64);
            found.insert(
                ("link", format!("the link {word} {machine}")),
                share.filter(|share| *share < REFUTED),
            );
        }
    }
    let mut usage: Vec<_> = found
        .into_iter()
        .filter_map(|((kind, what), share)| Some(Utilization { kind, what, share: share? }))
        .collect();
    usage.sort_by(|a, b| b.share.total_cmp(&a.share));
    usage
}

/// The bound in a word, and the evidence.
pub(super) fn judge(usage: &[Utilization], waits: Option<Waits>, median_ms: f64) -> (&'static str, String) {
    let told = |used: &Utilization| format!("{} at {:.0} %", used.what, used.share * 100.0);
    let mut saturated = usage.iter().filter(|used| used.share >= SATURATED);
    if let Some(used) = saturated.clone().find(|used| used.kind != "disk") {
        return (used.kind, told(used));
    }
    let mut evidence = match usage.first() {
        Some(used) => format!("the busiest that was measured: {}", told(used)),
        None => "no utilization is known: try a larger --seconds or --size".to_owned(),
    };
    if let Some(waits) = waits
        && median_ms > 0.0
    {
        let network = waits.network as f64 / 1000.0;
        let flush = waits.flush as f64 / 1000.0;
        let parts = format!("of {median_ms:.2} ms, round trips explain {network:.2} and flushes {flush:.2}");
        if (MOST..REFUTED).contains(&((network + flush) / median_ms)) {
            return (if flush > network { "flush" } else { "round trip" }, parts);
        }
        evidence = format!("{parts}; {evidence}");
    }
    match saturated.next() {
        Some(disk) => ("probably disk", format!("{}, but a busy SSD or array may take more", told(disk))),
        None => ("unclear", evidence),
    }
}

#[cfg(test)]
mod tests {
    use super::super::hardware::{Disk, MeasuredLink};
    use super::*;
    use crate::types::NodeId;
    use crate::wire::probe::{Flushes, LinkSpeed};
    use crate::wire::status::states::MemberRole;

    /// The leader `a` has a fast disk, `b` has a slow one, and `c` is far away.
    fn cluster() -> (Hardware, ClusterStatus) {
        let mut hardware = Hardware::default();
        let mut meta = Vec::new();
        for (id, from, to, round_trip_micros, median_micros) in
            [(1, HERE, "a", 100, 50), (2, "a", "b", 200, 4000), (3, "a", "c", 9000, 50)]
        {
            let node = NodeId(id);
            let flushes = Flushes { median_micros, ..Flushes::default() };
            let speed = LinkSpeed { round_trip_micros, send_rate: 1000, receive_rate: 5000 };
            hardware.links.push(MeasuredLink { from: from.into(), to: to.into(), speed });
            hardware.disks.push(Disk {
                member: Member::Meta(node),
                server: to.into(),
                path: "/d".into(),
                flushes,
            });
            meta.push(MetaNodeStatus {
                node,
                address: format!("{to}:1"),
                role: MemberRole::Voter,
                reachable: true,
                ..Default::default()
            });
        }
        (hardware, ClusterStatus { leader: Some(NodeId(1)), meta, ..Default::default() })
    }

    #[test]
    fn a_commit_waits_for_the_fastest_majority() {
        let (mut hardware, mut status) = cluster();
        let waits = Waits::commits(&hardware, &status, 1);
        assert_eq!(waits, Some(Waits { network: 300, flush: 4000 }));
        assert_eq!([1.0, 5.0, 50.0].map(|ms| judge(&[], waits, ms).0), ["unclear", "flush", "unclear"]);
        status.meta[1].reachable = false;
        assert_eq!(judge(&[], Waits::commits(&hardware, &status, 1), 10.0).0, "round trip");
        hardware.disks.pop();
        assert_eq!(Waits::commits(&hardware, &status, 1), None);
    }

    #[test]
    fn only_a_saturated_resource_is_named() {
        let reading = |thread_ms: u64, disk_ms: u64| {
            let mut counters = Counters::default();
            counters.busy.threads.insert(7, thread_ms);
            counters.busy.disks.insert(0, disk_ms);
            BTreeMap::from([("a".to_owned(), counters)])
        };
        let bound = |thread_ms, disk_ms, own| {
            judge(&usage(&cluster().0, [&reading(0, 0), &reading(thread_ms, disk_ms)], own, 1.0), None, 1.0).0
        };
        assert_eq!(bound(900, 990, [0, 0]), "cpu");
        assert_eq!(bound(500, 990, [0, 0]), "probably disk");
        assert_eq!(bound(500, 500, [950, 0]), "link");
        assert_eq!(bound(500, 500, [0, 950]), "unclear");
        assert_eq!(bound(500, 500, [3000, 0]), "unclear");
    }
}
