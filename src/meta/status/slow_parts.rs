//! Notes about disks that are far slower than their peers, and about links that lose packets.
//!
//! `reports` calls [`SlowParts::step`] with each survey of the history. Holds: neither a hard disk beside
//! SSDs, nor a long round trip, nor the loss at a queue that the cluster has filled gives a note.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::history::STEP;
use super::outliers::{Floor, Outliers};
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::measures::{LinkLoss, Sum};
use crate::wire::status::ServerReport;

/// 100 ms for a call. A hard disk needs about 10 ms for a read, and some tens for a sync.
const DISK_FLOOR: Floor = Floor { per_1000: 100_000_000, amount: 0 };
/// One segment in a hundred, and more than a single one.
const LINK_FLOOR: Floor = Floor { per_1000: 10, amount: 2 };
/// A machine that moves more bytes than this in a step may have filled a queue: 1 Mbit a second.
const BUSY_LEN: u64 = 125_000 * STEP.as_secs();
/// The most links that a note lists.
const LISTED_MAX: usize = 6;

/// A server's id and name, and one of its directories.
type Disk = (NodeId, String, String);
/// The addresses of a server and of its callers.
type Link = (IpAddr, IpAddr);

/// The counters of the last step, and the verdicts so far.
#[derive(Default)]
pub(super) struct SlowParts {
    disks: BTreeMap<Disk, [Sum; 2]>,
    links: BTreeMap<(NodeId, Link), LinkLoss>,
    /// Reads are compared with reads, and writes with writes.
    slow: [Outliers<Disk>; 2],
    lossy: Outliers<Link>,
}

impl SlowParts {
    /// Judges what the servers have counted since the last call.
    pub(super) fn step(&mut self, reports: &[&ServerReport]) {
        self.judge_disks(reports);
        self.judge_links(reports);
    }

    fn judge_disks(&mut self, reports: &[&ServerReport]) {
        let before = std::mem::take(&mut self.disks);
        for ServerReport { status, disk_latency, .. } in reports {
            for disk in disk_latency {
                self.disks
                    .insert((status.node, status.name.clone(), disk.path.clone()), [disk.reads, disk.writes]);
            }
        }
        for (kind, slow) in self.slow.iter_mut().enumerate() {
            let calls = self
                .disks
                .iter()
                .filter_map(|(disk, sums)| Some((disk.clone(), sums[kind].since(before.get(disk)?[kind]))));
            slow.step(&BTreeMap::from_iter(calls), DISK_FLOOR);
        }
    }

    fn judge_links(&mut self, reports: &[&ServerReport]) {
        let before = std::mem::take(&mut self.links);
        for ServerReport { status, links, .. } in reports {
            self.links.extend(links.iter().map(|link| ((status.node, (link.from, link.to)), *link)));
        }
        let both = || self.links.iter().filter_map(|(key, link)| Some((link, before.get(key)?)));
        let mut moved = BTreeMap::<IpAddr, u64>::new();
        for (link, old) in both() {
            for end in [link.from, link.to] {
                let len = moved.entry(end).or_default();
                *len = len.saturating_add(link.bytes.saturating_sub(old.bytes));
            }
        }
        let mut segments = BTreeMap::<Link, Sum>::new();
        for (link, old) in both() {
            // Between quiet machines all segments count, because delayed acknowledgements look like a queue.
            let is_busy = moved[&link.from].max(moved[&link.to]) > BUSY_LEN;
            let new = if is_busy { link.unqueued.since(old.unqueued) } else { link.sent.since(old.sent) };
            segments.entry((link.from, link.to)).or_default().add(new);
        }
        self.lossy.step(&segments, LINK_FLOOR);
    }

    /// A note for each slow disk, and one for all lossy links: these often have one cause.
    pub(super) fn notes(&self) -> Vec<Finding> {
        let mut by_disk = BTreeMap::new();
        for (slow, call) in self.slow.iter().zip(["read", "write"]) {
            by_disk.extend(slow.named().map(|(disk, suspect)| (disk, (call, suspect))));
        }
        let of_disks = by_disk.into_iter().map(|((node, name, path), (call, suspect))| {
            let own = suspect.per_1000 / 1_000_000;
            let peers = suspect.peers_per_1000.div_ceil(1_000_000).max(1);
            let what = format!("{name}: {path} needs {own} ms for a short {call}, and good disks {peers} ms");
            let hint =
                "check the disk with `smartctl` and `iostat -x`, and replace it if no other program loads it";
            Finding::new(HealthCode::DiskSlow, what, hint).on([*node]).about(path.as_str())
        });
        of_disks.chain(self.link_note()).collect()
    }

    fn link_note(&self) -> Option<Finding> {
        let lossy = BTreeSet::from_iter(self.lossy.named().map(|(link, _)| *link));
        if lossy.is_empty() {
            return None;
        }
        let listed = self.lossy.named().take(LISTED_MAX);
        let mut parts = Vec::from_iter(
            listed.map(|((from, to), suspect)| format!("{} % from {from} to {to}", suspect.per_1000 / 10)),
        );
        if lossy.len() > LISTED_MAX {
            parts.push(format!("and on {} more links", lossy.len() - LISTED_MAX));
        }
        let what = format!("packets are lost: {}", parts.join(", "));
        let hint = "check the cable, the port and `ip -s link` at both ends, first on a machine that several \
                    of these links have in common";
        let senders = self.links.keys().filter(|(_, link)| lossy.contains(link)).map(|(node, _)| *node);
        Some(Finding::new(HealthCode::LinkLossy, what, hint).on(senders))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The notes after a minute in which the first of three servers loses 2 % of its segments.
    fn notes(bytes: u64, is_queued: bool) -> Vec<(HealthCode, Vec<NodeId>)> {
        let mut parts = SlowParts::default();
        for step in 0..6 {
            let reports = [1, 2, 3].map(|number: u8| {
                let sent = Sum { count: 1000 * step, amount: if number == 1 { 20 * step } else { 0 } };
                let mut report = ServerReport::default();
                report.status.node = NodeId(number.into());
                report.links.push(LinkLoss {
                    from: IpAddr::from([192, 0, 2, number]),
                    to: IpAddr::from([192, 0, 2, 9]),
                    bytes: bytes * step,
                    sent,
                    unqueued: if is_queued && number == 1 { Sum::default() } else { sent },
                });
                report
            });
            parts.step(&reports.each_ref());
        }
        parts.notes().into_iter().map(|note| (note.code(), note.nodes)).collect()
    }

    #[test]
    fn loss_is_a_fault_unless_a_busy_machine_has_a_queue() {
        let lossy = [(HealthCode::LinkLossy, vec![NodeId(1)])];
        assert_eq!(notes(1000, true), lossy);
        assert_eq!(notes(BUSY_LEN, false), lossy);
        assert!(notes(BUSY_LEN, true).is_empty());
    }
}
