//! What a leader has seen of its links to the followers, so that the status can name a bad one.
//!
//! `network` notes how appends and heartbeats end, and `commit_stall` looks at the backlogs. Holds: a
//! follower that does not answer heartbeats is no trouble of its link; the status reports it as silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};

/// A link is named when entries have broken its connection again and again for this long.
const BREAKS_FOR: Duration = Duration::from_secs(4);
/// A broken connection is forgotten after this time. By then, another server may lead.
const TOLD_FOR: Duration = Duration::from_secs(30);
/// A link is named when it has had a backlog for this long, at less than [`RATE_MIN`].
const BACKLOG_FOR: Duration = Duration::from_secs(10);
/// Bits per second. Above this rate, the disk or the processor of the follower may be the limit.
const RATE_MIN: u128 = 20_000_000;

/// The links by follower. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Links(Arc<Mutex<BTreeMap<u64, Link>>>);

#[derive(Debug, Default)]
struct Link {
    /// The first and the last time that the connection broke under entries, since entries last arrived.
    breaks: Option<(Instant, Instant)>,
    /// Since when the connection has a backlog that moves, and the bytes that it had delivered by then and
    /// now.
    backlog: Option<(Instant, u64, u64)>,
}

impl Link {
    fn drops_entries(&self) -> bool {
        self.breaks.is_some_and(|(first, last)| last - first >= BREAKS_FOR && last.elapsed() < TOLD_FOR)
    }
}

impl Links {
    /// True if some link carries heartbeats, but no entries.
    pub(super) fn any_drops_entries(&self) -> bool {
        self.0.lock().values().any(Link::drops_entries)
    }

    /// Entries did not reach `node`, because the connection broke or could not be made.
    pub(super) fn broke(&self, node: u64) {
        let mut links = self.0.lock();
        let now = runtime::now();
        let breaks = &mut links.entry(node).or_default().breaks;
        let first = breaks.filter(|(_, last)| last.elapsed() < TOLD_FOR).map_or(now, |(first, _)| first);
        *breaks = Some((first, now));
    }

    /// Entries have reached `node`, or not even a heartbeat has.
    pub(super) fn acquit(&self, node: u64) {
        if let Some(link) = self.0.lock().get_mut(&node) {
            link.breaks = None;
        }
    }

    /// Notes the followers whose connections have a backlog that moves, with the bytes delivered to each.
    pub(super) fn look(&self, backlogs: &BTreeMap<u64, u64>) {
        let mut links = self.0.lock();
        for (_, link) in links.iter_mut().filter(|(node, _)| !backlogs.contains_key(node)) {
            link.backlog = None;
        }
        for (node, delivered) in backlogs {
            let backlog = &mut links.entry(*node).or_default().backlog;
            backlog.get_or_insert((runtime::now(), *delivered, 0)).2 = *delivered;
        }
    }

    pub(super) fn troubles(&self, own: NodeId) -> Vec<Finding> {
        let mut troubles = Vec::new();
        for (node, link) in self.0.lock().iter() {
            let name = format!("the link from metadata server {own} to {}", NodeId(*node));
            if link.drops_entries() {
                troubles.push(
                    Finding::new(
                        HealthCode::MetaLinkDropsEntries,
                        format!("{name} carries heartbeats, but no entries"),
                        "it probably drops large packets: compare the MTUs along the path, and let ICMP \
                         pass",
                    )
                    .on([own, NodeId(*node)]),
                );
            }
            let Some((since, before, now)) = link.backlog else { continue };
            let rate = u128::from(now.saturating_sub(before)) * 8000 / since.elapsed().as_millis().max(1);
            if since.elapsed() >= BACKLOG_FOR && rate < RATE_MIN {
                troubles.push(
                    Finding::new(
                        HealthCode::MetaLinkSlow,
                        format!("{name} is slow: entries wait for it, and it carries {} kbit/s", rate / 1000),
                        "the server catches up when there are fewer updates; if this lasts, it needs a \
                         faster link",
                    )
                    .on([own, NodeId(*node)]),
                );
            }
        }
        troubles
    }
}
