//! Disks and links are slow for a while, anywhere within the range that `docs/internals/limits.md` supports,
//! or a link drops large packets. The other faults strike meanwhile.
//!
//! Not here: that work ends while they are slow (`progress`, `slow_stories`).

use std::time::Duration;

use pohmelfs_transport::net::simulated::{HostId, Line};
use pohmelfs_transport::runtime::disk::DiskSpeed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, META};
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::{Feature, Features};
use super::host::DISK_LATENCY;

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x736c_6f77_6e65_7373;

/// `None` ends the slowness.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// Syncs of the host take up to this long.
    Syncs(HostId, Option<Duration>),
    /// The blocks of the host move at this speed.
    Speed(HostId, Option<DiskSpeed>),
    Line(HostId, Option<Line>),
    /// Longer packets from one host to another vanish.
    PacketMax(HostId, HostId, Option<usize>),
}

/// In a quarter of the runs, all disks or lines are at the edge of the range, which single draws never reach.
pub fn plan(
    seed: u64,
    features: &Features,
    clients: &[HostId],
    from: Duration,
    to: Duration,
) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let mut pairs = Vec::new();
    let servers = META + DATA;
    let is_edge = dice.random_bool(0.25);
    let mut ease = |most: u64| if is_edge { 0 } else { dice.random_range(0..=most) };
    for host in (0..servers).chain(clients.iter().copied()) {
        if features.has(Feature::SlowDisks) && host < servers && ease(1) == 0 {
            let longest = Duration::from_millis(2000 >> ease(5));
            pairs.push([Some(longest), None].map(|syncs| Event::Syncs(host, syncs)));
        }
        if features.has(Feature::BusyDisks) && (META..servers).contains(&host) {
            let speed =
                DiskSpeed { bytes_per_second: (256_u32 << 10) << ease(3), seek: Duration::from_millis(4) };
            pairs.push([Some(speed), None].map(|speed| Event::Speed(host, speed)));
        }
        if features.has(Feature::SlowLinks) && ease(2) == 0 {
            // The delay is that of one direction. Both ends of a link add theirs, and the network 2 ms.
            let (mbit_min, delay_ms_max) = if host < servers { (5, 36) } else { (1, 262) };
            let line = Line {
                bits_per_second: (mbit_min * 1_000_000) << ease(4),
                latency: Duration::from_millis(delay_ms_max - ease(delay_ms_max)),
                queue: Duration::from_millis(20 - ease(19)),
            };
            pairs.push([Some(line), None].map(|line| Event::Line(host, line)));
        }
    }
    if features.has(Feature::SmallPackets) {
        let host = dice.random_range(0..servers);
        for other in (0..servers).filter(|other| *other != host) {
            pairs.push([Some(1400), None].map(|max| Event::PacketMax(host, other, max)));
        }
    }
    let times = [dice.random_range(from..(from + to) / 2), to];
    let timed = |(at, event)| Timed { at, fault: Fault::Slowness(event) };
    pairs.into_iter().map(|pair| times.into_iter().zip(pair).map(timed).collect()).collect()
}

pub fn strike(cluster: &mut Cluster, event: Event) {
    note_effect(cluster, event);
    match event {
        Event::Syncs(host, longest) => {
            let range = longest.map_or(DISK_LATENCY, |longest| longest / 2..=longest);
            cluster.hosts[host].disk.set_latency(range, host as u64);
        }
        Event::Speed(host, speed) => cluster.hosts[host].disk.set_speed(speed),
        Event::Line(host, line) => cluster.network.set_line(host, line),
        Event::PacketMax(from, to, max) => cluster.network.set_packet_max(from, to, max),
    }
}

/// A slowness takes effect if the host syncs, moves blocks or sends while it lasts.
fn note_effect(cluster: &mut Cluster, event: Event) {
    let (key, work) = match event {
        Event::Syncs(host, _) => ((Feature::SlowDisks, host), cluster.hosts[host].disk.syncs()),
        Event::Speed(host, _) => ((Feature::BusyDisks, host), cluster.hosts[host].disk.booked_len()),
        Event::Line(host, _) => ((Feature::SlowLinks, host), cluster.network.sent_len(host)),
        Event::PacketMax(from, to, _) => ((Feature::SmallPackets, to), cluster.network.sent_len_to(from, to)),
    };
    if let Some(before) = cluster.work_before_slowness.insert(key, work) {
        effects::note_if(work > before, key.0);
    }
}
