//! Notes about disks that are far slower than their peers, and about links that lose packets.
//!
//! `reports` calls [`SlowParts::step`] with each survey of the history. Holds: neither a hard disk beside
//! SSDs, nor a long round trip, nor the loss at a queue that the cluster has filled gives a note.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::history::STEP;
use super::outliers::{FACTOR, Floor, Outliers};
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::measures::{LinkLoss, Sum};
use crate::wire::status::ServerStatus;

/// 100 ms for a call. A hard disk needs about 10 ms for a read, and some tens for a sync.
const DISK_FLOOR: Floor = Floor { per_1000: 100_000_000, amount: 0 };
/// One segment in a hundred, and more than a single one.
const LINK_FLOOR: Floor = Floor { per_1000: 10, amount: 2 };
/// More bytes than this, into or out of a machine in one step, may have filled a queue: 1 Mbit a second.
const BUSY_LEN: u64 = 125_000 * STEP.as_secs();
/// The most links that a note lists.
const LISTED_MAX: usize = 6;

/// A server's id and name, and one of its directories.
type Disk = (NodeId, String, String);
/// The addresses of a server and of a machine to which it sends.
type Link = (IpAddr, IpAddr);

/// The two queues of a machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Out(IpAddr),
    In(IpAddr),
}

/// What has passed a port in one step. Bytes between two servers count at both.
#[derive(Default)]
struct PortLoad {
    len: u64,
    segments: Sum,
}

impl PortLoad {
    const fn add(&mut self, len: u64, segments: Sum) {
        self.len = self.len.saturating_add(len);
        self.segments.add(segments);
    }

    /// True if a full queue at this port can have caused the loss of `link`. It hits all that passes alike.
    fn explains(&self, link: Sum) -> bool {
        let of_port = u128::from(self.segments.amount) * u128::from(link.count);
        let of_link = u128::from(link.amount) * u128::from(self.segments.count);
        self.len > BUSY_LEN && of_port >= of_link / u128::from(FACTOR)
    }
}

/// The segments of a link in one step.
#[derive(Default)]
struct LinkStep {
    sent: Sum,
    unqueued_count: u64,
}

impl LinkStep {
    /// A look at the round trip may hit a moment in which a full queue has drained, so a quarter suffices.
    const fn has_met_queue(&self) -> bool {
        self.unqueued_count < self.sent.count - self.sent.count / 4
    }
}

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
    pub(super) fn step(&mut self, reports: &[&ServerStatus]) {
        self.judge_disks(reports);
        self.judge_links(reports);
    }

    fn judge_disks(&mut self, reports: &[&ServerStatus]) {
        let before = std::mem::take(&mut self.disks);
        for status in reports {
            for disk in &status.disk_latency {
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

    fn judge_links(&mut self, reports: &[&ServerStatus]) {
        let before = std::mem::take(&mut self.links);
        for status in reports {
            self.links.extend(status.links.iter().map(|link| ((status.node, (link.from, link.to)), *link)));
        }
        let mut ports = BTreeMap::<Port, PortLoad>::new();
        let mut steps = BTreeMap::<Link, LinkStep>::new();
        for (key, link) in &self.links {
            let Some(old) = before.get(key) else { continue };
            let sent = link.sent.since(old.sent);
            for port in [Port::Out(link.from), Port::In(link.to)] {
                ports.entry(port).or_default().add(link.sent_bytes.saturating_sub(old.sent_bytes), sent);
            }
            let received_len = link.received_bytes.saturating_sub(old.received_bytes);
            for port in [Port::Out(link.to), Port::In(link.from)] {
                ports.entry(port).or_default().add(received_len, Sum::default());
            }
            let step = steps.entry((link.from, link.to)).or_default();
            step.sent.add(sent);
            step.unqueued_count = step.unqueued_count.saturating_add(link.unqueued.since(old.unqueued).count);
        }
        let mut segments = BTreeMap::<Link, Sum>::new();
        for ((from, to), step) in steps {
            // A round trip alone proves nothing: it also shows a queue of the other direction, and delayed
            // acknowledgements.
            let is_full = step.sent.amount > 0
                && step.has_met_queue()
                && [Port::Out(from), Port::In(to)].iter().any(|port| ports[port].explains(step.sent));
            segments.insert((from, to), if is_full { Sum::default() } else { step.sent });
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
        let parts = parts.join(", ");
        let Some(machine) = common_machine(&lossy) else {
            let what = format!("packets are lost: {parts}");
            let hint = "check the cable, the port and `ip -s link` at both ends";
            let senders = self.links.keys().filter(|(_, link)| lossy.contains(link)).map(|(node, _)| *node);
            return Some(Finding::new(HealthCode::LinkLossy, what, hint).on(senders));
        };
        let what = format!("the links of {machine} lose packets: {parts}");
        let hint = "check the cable, the port and `ip -s link` of that machine";
        let servers = self.links.keys().filter(|(_, (from, _))| *from == machine).map(|(node, _)| *node);
        Some(Finding::new(HealthCode::LinkLossy, what, hint).on(servers).about(machine.to_string()))
    }
}

/// The machine that is an end of more of these links than any other, and of most of them.
fn common_machine(links: &BTreeSet<Link>) -> Option<IpAddr> {
    let mut counts = BTreeMap::<IpAddr, usize>::new();
    for (from, to) in links {
        *counts.entry(*from).or_default() += 1;
        *counts.entry(*to).or_default() += 1;
    }
    let (machine, most) = counts.iter().max_by_key(|(_, count)| **count)?;
    let is_alone = counts.values().filter(|count| *count == most).count() == 1;
    (is_alone && most * 2 > links.len()).then_some(*machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The machine of a client. The machines 1 to 3 have a server each.
    const CLIENT: u8 = 9;
    const QUIET: u64 = 300;
    const BUSY: u64 = 100_000;

    fn ip(machine: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, machine])
    }

    /// The subject and the servers of the note after a minute. For the link from one machine to another,
    /// `count` gives the segments of a step, and `is_lossy` says whether 3 % of them are lost.
    fn note(
        count: fn(u8, u8) -> u64,
        is_lossy: fn(u8, u8) -> bool,
        is_queued: bool,
    ) -> Option<(String, Vec<NodeId>)> {
        let mut parts = SlowParts::default();
        for step in 0..6 {
            let reports = [1_u8, 2, 3].map(|from| {
                let mut report = ServerStatus { node: NodeId(from.into()), ..ServerStatus::default() };
                for to in [1, 2, 3, CLIENT].into_iter().filter(|to| *to != from) {
                    let total = count(from, to) * step;
                    let sent =
                        Sum { count: total, amount: if is_lossy(from, to) { total * 3 / 100 } else { 0 } };
                    report.links.push(LinkLoss {
                        from: ip(from),
                        to: ip(to),
                        sent_bytes: total * 100,
                        received_bytes: count(to, from) * step * 100,
                        sent,
                        unqueued: if is_queued { Sum::default() } else { sent },
                    });
                }
                report
            });
            parts.step(&reports.each_ref());
        }
        parts.notes().pop().map(|note| (note.subject, note.nodes))
    }

    #[test]
    fn the_machine_is_named_whose_links_lose_packets_in_either_direction() {
        let faults: [fn(u8, u8) -> bool; 3] =
            [|from, _| from == 2, |_, to| to == 2, |from, to| from == 2 || to == 2];
        for is_lossy in faults {
            let second = Some((ip(2).to_string(), vec![NodeId(2)]));
            assert_eq!(note(|_, _| QUIET, is_lossy, true), second);
            assert_eq!(note(|_, _| BUSY, is_lossy, false), second);
        }
        let one_link = note(|_, _| QUIET, |from, to| (from, to) == (1, 3), false);
        assert_eq!(one_link, Some((String::new(), vec![NodeId(1)])));
    }

    #[test]
    fn loss_behind_the_long_queue_of_a_busy_port_is_no_fault() {
        assert_eq!(note(|_, _| BUSY, |from, _| from == 2, true), None);
        assert_eq!(note(|_, _| BUSY, |_, to| to == CLIENT, true), None);
        assert_eq!(note(|_, _| BUSY, |_, _| false, false), None);
    }

    #[test]
    fn a_queue_excuses_no_loss_in_the_other_direction() {
        // The client writes, and the servers pass its chunks on to each other.
        let count: fn(u8, u8) -> u64 = |_, to| if to == CLIENT { QUIET } else { BUSY };
        assert_eq!(note(count, |_, to| to == CLIENT, true), Some((ip(CLIENT).to_string(), Vec::new())));
    }
}
