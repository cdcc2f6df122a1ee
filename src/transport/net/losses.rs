//! Counts the TCP segments that a server sends to each other machine, and how many of them are lost.
//!
//! `serve` and `connector` look at each connection every few seconds, so both directions between two servers
//! are seen. Holds: the table is bounded; a retransmission that the peer reports as needless is no loss.
//! Not here: how much loss is too much (`meta/status`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;

use crate::runtime::Instant;
use crate::wire::measures::{LinkLoss, Sum};

/// The most links in the table, which every status carries. Further ones wait for a free line.
const LINKS_MAX: usize = 64;
/// A link keeps its line this long without traffic.
const LINGER: Duration = Duration::from_mins(1);
/// A round trip shows a long queue if it exceeds the shortest one by this many microseconds. Busy connections
/// keep a shorter queue on any link, also on one that loses packets at random, and few buffers overflow at
/// it.
const QUEUE_MICROS_MIN: u32 = 10_000;

/// The links of this process, which is one server. Its channels know nothing else of that server.
pub(super) static LOSSES: Losses = Losses(Mutex::new(BTreeMap::new()));

/// What the kernel has counted for one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TcpCounts {
    sent_bytes: u64,
    received_bytes: u64,
    sent: u32,
    resent: u32,
    needless: u32,
    round_trip_micros: u32,
    round_trip_micros_min: u32,
}

/// A table of links.
#[derive(Debug, Default)]
pub(super) struct Losses(Mutex<BTreeMap<(IpAddr, IpAddr), WatchedLink>>);

#[derive(Debug)]
struct WatchedLink {
    used_at: Instant,
    /// The shortest of all its connections, because one that began behind a queue knows no empty link.
    round_trip_micros_min: u32,
    loss: LinkLoss,
}

impl Losses {
    /// Adds what `stream` has sent since it had the counts `last`, and updates these.
    pub(super) fn look(&self, stream: &TcpStream, last: &mut TcpCounts, now: Instant) {
        let Some(counts) = counts_of(stream) else { return };
        if counts.sent_bytes == last.sent_bytes && counts.received_bytes == last.received_bytes {
            return;
        }
        // A connection that has just broken has no addresses.
        let Some((from, to)) = stream.local_addr().ok().zip(stream.peer_addr().ok()) else { return };
        let before = std::mem::replace(last, counts);
        if from.ip() != to.ip() {
            self.add(from.ip().to_canonical(), to.ip().to_canonical(), before, counts, now);
        }
    }

    fn add(&self, from: IpAddr, to: IpAddr, before: TcpCounts, counts: TcpCounts, now: Instant) {
        let resent = counts.resent.wrapping_sub(before.resent);
        let lost = resent.saturating_sub(counts.needless.wrapping_sub(before.needless));
        let sent = Sum { count: counts.sent.wrapping_sub(before.sent).into(), amount: lost.into() };
        let mut links = self.0.lock();
        if !links.contains_key(&(from, to)) {
            links.retain(|_, link| now < link.used_at + LINGER);
            if links.len() >= LINKS_MAX {
                return;
            }
        }
        let link = links.entry((from, to)).or_insert_with(|| {
            let none = Sum::default();
            let loss = LinkLoss { from, to, sent_bytes: 0, received_bytes: 0, sent: none, unqueued: none };
            WatchedLink { used_at: now, round_trip_micros_min: u32::MAX, loss }
        });
        link.used_at = now;
        link.round_trip_micros_min = link.round_trip_micros_min.min(counts.round_trip_micros_min);
        let queue_micros = counts.round_trip_micros.saturating_sub(link.round_trip_micros_min);
        let loss = &mut link.loss;
        let sent_bytes = counts.sent_bytes.saturating_sub(before.sent_bytes);
        let received_bytes = counts.received_bytes.saturating_sub(before.received_bytes);
        loss.sent_bytes = loss.sent_bytes.saturating_add(sent_bytes);
        loss.received_bytes = loss.received_bytes.saturating_add(received_bytes);
        loss.sent.add(sent);
        if queue_micros < QUEUE_MICROS_MIN {
            loss.unqueued.add(sent);
        }
    }

    pub(super) fn links(&self) -> Vec<LinkLoss> {
        self.0.lock().values().map(|link| link.loss).collect()
    }
}

/// Reads `struct tcp_info` of tcp(7), whose fields never move. `None` if the kernel lacks some of them.
#[cfg(feature = "server")]
#[allow(unsafe_code, reason = "neither rustix nor socket2 offers TCP_INFO")]
fn counts_of(stream: &TcpStream) -> Option<TcpCounts> {
    use std::os::fd::AsRawFd;

    let mut info = [0_u8; 224];
    let mut len = libc::socklen_t::try_from(info.len()).ok()?;
    let room = info.as_mut_ptr().cast();
    // SAFETY: the call writes at most `len` bytes to `info`, and their number to `len`.
    let result = unsafe {
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, room, &raw mut len)
    };
    if result != 0 {
        return None;
    }
    let info = info.get(..len as usize)?;
    let u32_at = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let u64_at = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    Some(TcpCounts {
        // The fields are `bytes_acked`, `bytes_received`, `data_segs_out`, `total_retrans`, `dsack_dups`,
        // `rtt` and `min_rtt`.
        sent_bytes: u64_at(120)?,
        received_bytes: u64_at(128)?,
        sent: u32_at(156)?,
        resent: u32_at(100)?,
        needless: u32_at(216)?,
        round_trip_micros: u32_at(68)?,
        round_trip_micros_min: u32_at(148)?,
    })
}

/// Only servers report their links.
#[cfg(not(feature = "server"))]
const fn counts_of(_stream: &TcpStream) -> Option<TcpCounts> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needless_retransmissions_and_queues_are_told_apart_and_the_table_is_bounded() {
        let now = crate::runtime::now();
        let ip = |last| IpAddr::from([192, 0, 2, last]);
        let none = TcpCounts::default();
        let first = TcpCounts { sent: 100, resent: 5, needless: 2, round_trip_micros: 5000, ..none };
        let second = TcpCounts { sent: 300, resent: 15, round_trip_micros: 20_000, ..first };
        // This connection has begun behind the queue.
        let late = TcpCounts { round_trip_micros: 20_000, round_trip_micros_min: 19_000, ..first };
        let losses = Losses::default();
        losses.add(ip(0), ip(1), none, first, now);
        losses.add(ip(0), ip(1), first, second, now);
        assert_eq!(losses.links()[0].sent, Sum { count: 300, amount: 13 });
        losses.add(ip(0), ip(1), none, late, now);
        assert_eq!(losses.links()[0].unqueued, Sum { count: 100, amount: 3 });
        (2..200).for_each(|last| losses.add(ip(0), ip(last), none, first, now));
        assert_eq!(losses.links().len(), LINKS_MAX);
        losses.add(ip(0), ip(200), none, first, now + LINGER);
        assert_eq!(losses.links().len(), 1);
    }
}
