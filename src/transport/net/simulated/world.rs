//! Hosts, links and connections, and how they change with time.
//!
//! Holds: each step handles the connections in the order in which they were made, so that the same seed gives
//! the same run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::Waker;
use std::time::Duration;

use super::HostId;
use super::connection::{End, Segment, SimulatedConnection, Stage, WINDOW, What};
use crate::runtime::random_below;
use crate::types::NodeAddress;

/// Shortest time after which a lost packet is sent again, in nanoseconds: the minimum of Linux.
const RESEND_AFTER: u64 = 200_000_000;
/// How long an end sends keepalive probes without an answer before it breaks the connection, in nanoseconds.
/// The probes begin when the other end has been silent for longer than `silence`.
const PROBES: u64 = 3_000_000_000;
/// The payload of a packet on Ethernet.
const PACKET_LEN: usize = 1448;
/// How long a new connection allows its peer to be silent, in nanoseconds, until its owner sets that time.
const SILENCE: u64 = 2_000_000_000;
/// First port number for outgoing connections.
const FIRST_PORT: u16 = 40_000;

/// Quality of the links.
#[derive(Clone, Copy, Debug)]
pub struct LinkQuality {
    /// Shortest time from host to host.
    pub latency_min: Duration,
    /// Longest time from host to host, except for lost packets.
    pub latency_max: Duration,
    /// This many packets of a thousand are lost and sent again.
    pub lost_of_1000: u32,
}

/// The line between a host and all others. Its connections take turns at it, in each direction.
#[derive(Clone, Copy, Debug)]
pub struct Line {
    /// The rate of each direction; above zero.
    pub bits_per_second: u64,
    /// Added to the time from host to host.
    pub latency: Duration,
    /// The length of a turn: each connection with a backlog delays the packets of the others by this time.
    pub queue: Duration,
}

impl Line {
    /// The bytes of one turn; at least a packet.
    fn turn_len(&self) -> usize {
        let len = u128::from(self.bits_per_second) * self.queue.as_micros() / 8_000_000;
        usize::try_from(len).unwrap_or(usize::MAX).max(PACKET_LEN)
    }
}

/// Counts of what has happened in a network.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkCounts {
    /// Connections that were begun.
    pub connections: u64,
    /// Segments that were delivered.
    pub delivered: u64,
    /// Segments that were lost and sent again.
    pub lost: u64,
    /// Connections that ended in another way than by a close.
    pub broken: u64,
}

#[derive(Debug)]
pub(super) struct Host {
    name: String,
    pub(super) is_up: bool,
    pub(super) ports: BTreeMap<u16, Port>,
    next_port: u16,
    pub(super) line: Option<Line>,
    /// When the line has carried all that it was given: from the host, and to it.
    pub(super) free_at: [u64; 2],
    /// The bytes that were delivered to each host.
    pub(super) sent_lens: BTreeMap<HostId, u64>,
}

/// A port with a listener.
#[derive(Debug, Default)]
pub(super) struct Port {
    pub(super) waiting: VecDeque<u64>,
    pub(super) waker: Option<Waker>,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) now: u64,
    pub(super) current: HostId,
    pub(super) quality: LinkQuality,
    pub(super) hosts: Vec<Host>,
    pub(super) connections: BTreeMap<u64, SimulatedConnection>,
    pub(super) counts: NetworkCounts,
    cuts: BTreeSet<(HostId, HostId)>,
    pub(super) packet_max: BTreeMap<(HostId, HostId), usize>,
    next: u64,
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn ip(host: HostId) -> IpAddr {
    let [.., high, low] = u32::try_from(host + 1).unwrap_or(u32::MAX).to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(10, 0, high, low))
}

impl World {
    pub(super) fn new() -> Self {
        Self {
            now: 0,
            current: 0,
            quality: LinkQuality {
                latency_min: Duration::from_micros(200),
                latency_max: Duration::from_millis(2),
                lost_of_1000: 0,
            },
            hosts: Vec::new(),
            connections: BTreeMap::new(),
            counts: NetworkCounts::default(),
            cuts: BTreeSet::new(),
            packet_max: BTreeMap::new(),
            next: 0,
        }
    }

    pub(super) fn add_host(&mut self, name: &str) -> HostId {
        self.hosts.push(Host {
            name: name.to_owned(),
            is_up: true,
            ports: BTreeMap::new(),
            next_port: FIRST_PORT,
            line: None,
            free_at: [0; 2],
            sent_lens: BTreeMap::new(),
        });
        self.hosts.len() - 1
    }

    /// A random number below `bound`, which must be above zero.
    pub(super) fn draw(bound: usize) -> usize {
        usize::try_from(random_below(bound as u64)).unwrap_or(0)
    }

    /// The arrival time of a packet that is sent now.
    pub(super) fn arrival(&mut self, from: HostId, to: HostId) -> u64 {
        if from == to {
            return self.now;
        }
        let least = nanos(self.quality.latency_min);
        let most = nanos(self.quality.latency_max);
        let latency = least + random_below(most.saturating_sub(least) + 1);
        let is_lost = u64::from(self.quality.lost_of_1000) > random_below(1000);
        self.counts.lost += u64::from(is_lost);
        let again = if is_lost { RESEND_AFTER + random_below(RESEND_AFTER * 2) } else { 0 };
        self.now + latency + again + self.lines(from, to).map(|line| nanos(line.latency)).sum::<u64>()
    }

    pub(super) fn latency(&self, from: HostId, to: HostId) -> Option<Duration> {
        let is_whole = self.packet_max.get(&(from, to)).is_none_or(|max| *max == usize::MAX);
        let lines: Duration = self.lines(from, to).map(|line| line.latency).sum();
        let latency = (self.quality.latency_min + self.quality.latency_max) / 2 + lines;
        (is_whole && self.is_open(from, to)).then_some(latency)
    }

    fn lines(&self, from: HostId, to: HostId) -> impl Iterator<Item = Line> {
        let lines = if from == to { [None, None] } else { [self.hosts[from].line, self.hosts[to].line] };
        lines.into_iter().flatten()
    }

    /// The longest segment that the lines between two hosts carry in one turn.
    pub(super) fn turn_len(&self, from: HostId, to: HostId) -> usize {
        self.lines(from, to).map(|line| line.turn_len()).min().unwrap_or(usize::MAX)
    }

    /// Gives `len` bytes to the lines between two hosts, and returns when they have carried them.
    fn carry(&mut self, from: HostId, to: HostId, len: usize) -> u64 {
        let mut done = self.now;
        for (host, direction) in [(from, 0), (to, 1)] {
            let host = &mut self.hosts[host];
            let Some(line) = host.line else { continue };
            if from == to {
                continue;
            }
            let free_at = &mut host.free_at[direction];
            *free_at = self.now.max(*free_at) + len as u64 * 8_000_000_000 / line.bits_per_second.max(1);
            done = done.max(*free_at);
        }
        done
    }

    fn vanishes(&self, from: HostId, to: HostId, segment: &Segment) -> bool {
        self.packet_max.get(&(from, to)).is_some_and(|max| segment.len() > *max)
    }

    fn is_open(&self, from: HostId, to: HostId) -> bool {
        self.hosts[from].is_up && self.hosts[to].is_up && !self.cuts.contains(&(from, to))
    }

    pub(super) fn cut(&mut self, from: HostId, to: HostId, is_cut: bool) {
        if is_cut {
            self.cuts.insert((from, to));
        } else {
            self.cuts.remove(&(from, to));
        }
    }

    fn resolve(&self, address: &NodeAddress) -> io::Result<(HostId, u16)> {
        let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("cannot resolve {address}"));
        let (name, port) = address.0.rsplit_once(':').ok_or_else(unknown)?;
        let port = port.parse().map_err(|_| unknown())?;
        let is_it = |(host, known): (usize, &Host)| known.name == name || ip(host).to_string() == name;
        let host = self.hosts.iter().enumerate().position(is_it).ok_or_else(unknown)?;
        Ok((host, port))
    }

    /// Listens at the host whose code is running.
    pub(super) fn bind(&mut self, address: &NodeAddress) -> io::Result<(HostId, SocketAddr)> {
        let (host, port) = self.resolve(address)?;
        if host != self.current {
            return Err(io::Error::new(
                io::ErrorKind::AddrNotAvailable,
                format!("{address} does not belong to this host"),
            ));
        }
        if self.hosts[host].ports.contains_key(&port) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{address} is in use")));
        }
        self.hosts[host].ports.insert(port, Port::default());
        Ok((host, SocketAddr::new(ip(host), port)))
    }

    /// Begins a connection from the host whose code is running.
    pub(super) fn begin(&mut self, address: &NodeAddress) -> io::Result<u64> {
        let (to, port) = self.resolve(address)?;
        let from = self.current;
        let host = &mut self.hosts[from];
        let own = host.next_port;
        host.next_port = own.checked_add(1).unwrap_or(FIRST_PORT);
        let ends = [
            End::new(from, SocketAddr::new(ip(from), own), SILENCE, self.now),
            End::new(to, SocketAddr::new(ip(to), port), SILENCE, self.now),
        ];
        let stage = Stage::Asking(self.arrival(from, to));
        self.next += 1;
        self.counts.connections += 1;
        self.connections.insert(self.next, SimulatedConnection { stage, ends });
        Ok(self.next)
    }

    /// Moves the time forward. Returns the wakers of the tasks that can continue.
    pub(super) fn advance(&mut self, to: u64) -> Vec<Waker> {
        self.now = self.now.max(to);
        let mut woken = Vec::new();
        // The connections are taken out, because a step also needs the rest of the world.
        let mut connections = std::mem::take(&mut self.connections);
        connections.retain(|id, connection| {
            if !connection.is_at_rest(self.now) {
                self.step(*id, connection, &mut woken);
            }
            let [caller, called] = &connection.ends;
            !(caller.is_over() && called.is_over())
        });
        self.connections = connections;
        woken
    }

    fn step(&mut self, id: u64, connection: &mut SimulatedConnection, woken: &mut Vec<Waker>) {
        let caller = connection.ends[0].host;
        let called = connection.ends[1].host;
        match connection.stage {
            Stage::Asking(at) => {
                if connection.ends[0].is_gone {
                    connection.ends[0].outbox.clear();
                    connection.ends[1].forget();
                } else if at <= self.now {
                    if !self.is_open(caller, called) {
                        connection.stage = Stage::Asking(self.now + RESEND_AFTER);
                        return;
                    }
                    let port = connection.ends[1].address.port();
                    let answers = self.arrival(called, caller);
                    let listening = self.hosts[called].ports.get_mut(&port);
                    connection.stage = Stage::Answering { at: answers, refused: listening.is_none() };
                    if let Some(listening) = listening {
                        listening.waiting.push_back(id);
                        woken.extend(listening.waker.take());
                    }
                }
                return;
            }
            Stage::Answering { at, refused } if at <= self.now => {
                if !self.is_open(called, caller) {
                    connection.stage = Stage::Answering { at: self.now + RESEND_AFTER, refused };
                    return;
                }
                connection.stage = Stage::Open;
                let end = &mut connection.ends[0];
                end.heard = self.now;
                if refused {
                    end.break_off(io::ErrorKind::ConnectionRefused, woken);
                    connection.ends[1].forget();
                } else {
                    woken.extend(end.writer.take());
                }
            }
            Stage::Answering { .. } | Stage::Open => {}
        }
        for from in [0, 1] {
            self.deliver(connection, from, woken);
        }
        for end in [0, 1] {
            self.give_up(connection, end, woken);
        }
    }

    /// Delivers the segments of end `from` that have arrived by now.
    fn deliver(&mut self, connection: &mut SimulatedConnection, from: usize, woken: &mut Vec<Waker>) {
        let to = 1 - from;
        let here = connection.ends[from].host;
        let there = connection.ends[to].host;
        loop {
            let [first, second] = &mut connection.ends;
            let (sender, receiver) = if from == 0 { (first, second) } else { (second, first) };
            let Some(front) = sender.outbox.front_mut() else { return };
            if front.arrives > self.now {
                return;
            }
            if !self.is_open(here, there) || self.vanishes(here, there, front) {
                // A host that has forgotten the connection does not retransmit. Other hosts retransmit until
                // they give up.
                if sender.is_gone {
                    sender.outbox.clear();
                    sender.outbox_len = 0;
                } else {
                    front.arrives = self.now + RESEND_AFTER;
                }
                return;
            }
            if matches!(front.what, What::Data(_)) && receiver.inbox_len >= WINDOW {
                return;
            }
            if !std::mem::replace(&mut front.is_carried, true) {
                front.arrives = self.carry(here, there, front.len());
                continue;
            }
            let Some(segment) = sender.take_sent() else { return };
            self.counts.delivered += 1;
            *self.hosts[here].sent_lens.entry(there).or_default() += segment.len() as u64;
            woken.extend(sender.writer.take());
            if self.is_open(there, here) {
                sender.heard = self.now;
                sender.acknowledged = self.now;
            } else {
                sender.unacknowledged.get_or_insert(segment.sent);
            }
            if receiver.is_gone {
                if !matches!(segment.what, What::Reset) && self.hosts[there].is_up {
                    let arrives = self.arrival(there, here);
                    connection.ends[to].send(What::Reset, self.now, arrives);
                }
                continue;
            }
            receiver.heard = self.now;
            match segment.what {
                What::Data(bytes) => {
                    receiver.inbox_len += bytes.len();
                    receiver.inbox.push_back(bytes);
                    woken.extend(receiver.reader.take());
                }
                What::Close => {
                    receiver.is_closed = true;
                    woken.extend(receiver.reader.take());
                }
                What::Reset => {
                    self.counts.broken += 1;
                    receiver.break_off(io::ErrorKind::ConnectionReset, woken);
                }
            }
        }
    }

    /// Simulates the keepalive probes and timeouts of the kernel at one end while the other end is silent.
    fn give_up(&mut self, connection: &mut SimulatedConnection, this: usize, woken: &mut Vec<Waker>) {
        if connection.stage != Stage::Open {
            return;
        }
        let other_is_gone = connection.ends[1 - this].is_gone;
        let here = connection.ends[this].host;
        let there = connection.ends[1 - this].host;
        let both_ways = self.is_open(here, there) && self.is_open(there, here);
        let end = &mut connection.ends[this];
        if end.is_gone || end.broken.is_some() {
            return;
        }
        // The timers of a suspended kernel do not run out.
        if !self.hosts[here].is_up {
            end.heard = self.now;
            end.acknowledged = self.now;
            return;
        }
        if both_ways {
            end.unacknowledged = None;
        }
        let oldest =
            end.outbox.front().map(|segment| segment.sent).into_iter().chain(end.unacknowledged).min();
        let is_stuck =
            !both_ways || end.outbox.front().is_some_and(|front| self.vanishes(here, there, front));
        let takes_nothing =
            is_stuck && oldest.is_some_and(|sent| self.now - sent.max(end.acknowledged) > end.silence);
        let quiet = self.now - end.heard;
        if takes_nothing || (!both_ways && quiet > end.silence + PROBES) {
            self.counts.broken += 1;
            end.break_off(io::ErrorKind::TimedOut, woken);
        } else if both_ways && quiet > end.silence {
            // The other end answers a keepalive probe.
            end.heard = self.now;
            if other_is_gone {
                self.counts.broken += 1;
                end.break_off(io::ErrorKind::ConnectionReset, woken);
            }
        }
    }

    pub(super) fn reset_some(&mut self, count: usize) -> Vec<Waker> {
        let mut woken = Vec::new();
        for _ in 0..count.min(self.connections.len()) {
            let nth = Self::draw(self.connections.len());
            if let Some(connection) = self.connections.values_mut().nth(nth)
                && connection.stage == Stage::Open
            {
                self.counts.broken += 1;
                for end in &mut connection.ends {
                    end.break_off(io::ErrorKind::ConnectionReset, &mut woken);
                }
            }
        }
        woken
    }

    pub(super) fn kill(&mut self, host: HostId) {
        let waiting: Vec<u64> =
            self.hosts[host].ports.values().flat_map(|port| port.waiting.clone()).collect();
        self.hosts[host].ports.clear();
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            let resets = waiting.contains(&id) || Self::draw(2) == 0;
            for this in [0, 1] {
                let Some(end) = self.connections.get(&id).map(|c| (c.ends[this].host, c.ends[1 - this].host))
                else {
                    continue;
                };
                if end.0 != host {
                    continue;
                }
                let arrives = self.arrival(end.0, end.1);
                let now = self.now;
                let Some(connection) = self.connections.get_mut(&id) else { continue };
                let end = &mut connection.ends[this];
                if end.is_gone || (connection.stage != Stage::Open && this == 1 && !waiting.contains(&id)) {
                    continue;
                }
                let what = if resets || !end.inbox.is_empty() { What::Reset } else { What::Close };
                end.send(what, now, arrives);
                end.forget();
            }
        }
    }

    pub(super) fn power_off(&mut self, host: HostId) {
        self.hosts[host].is_up = false;
        self.hosts[host].ports.clear();
        for connection in self.connections.values_mut() {
            for end in connection.ends.iter_mut().filter(|end| end.host == host) {
                end.outbox.clear();
                end.outbox_len = 0;
                end.forget();
            }
        }
    }
}
