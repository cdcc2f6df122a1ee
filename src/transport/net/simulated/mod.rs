//! A network in memory and in virtual time. The simulation can make it delay packets, limit rates, cut links,
//! reset connections and kill hosts.
//!
//! Only with the feature `simulation`: `tests/simulation` makes a [`Network`] for its thread; `socket` finds
//! the network there and returns simulated streams instead of TCP streams. Holds: the bytes of a connection
//! arrive in order or not at all, as with TCP; a lost packet arrives later; a silent peer is given up after
//! the time that the socket options allow; when a process is killed its kernel closes its connections, while
//! a machine without power answers nothing. All random numbers come from `runtime`.
//!
//! Files in reading order: this one (the handle), `world` (hosts, links, the passing of time), `connection`
//! (both ends of a connection), `stream` (the streams that the rest of `net` uses).

mod connection;
mod stream;
mod world;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::types::NodeAddress;

pub use stream::Listener;
pub(super) use stream::{ReadHalf, Stream, WriteHalf};
pub use world::{Line, LinkQuality, NetworkCounts};

use world::World;

thread_local! {
    static NETWORK: RefCell<Option<Network>> = const { RefCell::new(None) };
}

/// A host of a network. Hosts are numbered from 0 in the order in which they were added.
pub type HostId = usize;

/// The network of this thread's simulation. Clones share it.
#[derive(Clone, Debug)]
pub struct Network {
    world: Arc<Mutex<World>>,
}

impl Network {
    /// Makes a network without hosts and installs it for this thread.
    #[must_use]
    pub fn install() -> Self {
        let network = Self { world: Arc::new(Mutex::new(World::new())) };
        NETWORK.set(Some(network.clone()));
        network
    }

    /// Adds a host, which others reach under `name`.
    pub fn add_host(&self, name: &str) -> HostId {
        self.world.lock().add_host(name)
    }

    /// Sets the host whose code runs in this thread from now on.
    pub fn run_as(&self, host: HostId) {
        self.world.lock().current = host;
    }

    /// Moves the time forward to `at`, counted from the beginning, and delivers everything that arrives by
    /// then.
    pub fn advance(&self, at: Duration) {
        let woken = self.world.lock().advance(u64::try_from(at.as_nanos()).unwrap_or(u64::MAX));
        for waker in woken {
            waker.wake();
        }
    }

    /// Cuts the link from one host to another (not the way back), or repairs it.
    pub fn cut(&self, from: HostId, to: HostId, is_cut: bool) {
        self.world.lock().cut(from, to, is_cut);
    }

    /// Sets the quality of all links.
    pub fn set_quality(&self, quality: LinkQuality) {
        self.world.lock().quality = quality;
    }

    /// Puts a host behind a slow line, or with `None` takes the line away.
    pub fn set_line(&self, host: HostId, line: Option<Line>) {
        let mut world = self.world.lock();
        world.hosts[host].line = line;
        world.hosts[host].free_at = [0; 2];
    }

    /// Makes segments of more than `len` bytes vanish on their way from one host to another, as on a path
    /// with a small MTU that drops ICMP. `None` repairs the path.
    pub fn set_packet_max(&self, from: HostId, to: HostId, len: Option<usize>) {
        self.world.lock().packet_max.insert((from, to), len.unwrap_or(usize::MAX));
    }

    /// Breaks `count` random connections: both ends see a reset.
    pub fn reset_some(&self, count: usize) {
        let woken = self.world.lock().reset_some(count);
        for waker in woken {
            waker.wake();
        }
    }

    /// The process of a host has died: its kernel sends what was written, and closes the connections. Call
    /// this before dropping the tasks of the host.
    pub fn kill(&self, host: HostId) {
        self.world.lock().kill(host);
    }

    /// The machine has lost power: it sends and receives nothing more. Call this before dropping the tasks of
    /// the host.
    pub fn power_off(&self, host: HostId) {
        self.world.lock().power_off(host);
    }

    /// The machine has power again, and does not know its former connections.
    pub fn power_on(&self, host: HostId) {
        self.world.lock().hosts[host].is_up = true;
    }

    /// Suspends or wakes a machine. It keeps its connections, but sends and receives nothing meanwhile.
    pub fn set_asleep(&self, host: HostId, is_asleep: bool) {
        self.world.lock().hosts[host].is_up = !is_asleep;
    }

    /// The mean time from one host to another, without queues and losses. `None` unless packets of all sizes
    /// arrive.
    #[must_use]
    pub fn latency(&self, from: HostId, to: HostId) -> Option<Duration> {
        self.world.lock().latency(from, to)
    }

    /// Counts of what has happened so far.
    #[must_use]
    pub fn counts(&self) -> NetworkCounts {
        self.world.lock().counts
    }

    /// The bytes from a host that were delivered.
    #[must_use]
    pub fn sent_len(&self, host: HostId) -> u64 {
        self.world.lock().hosts[host].sent_lens.values().sum()
    }

    /// The bytes from one host that were delivered to another.
    #[must_use]
    pub fn sent_len_to(&self, from: HostId, to: HostId) -> u64 {
        self.world.lock().hosts[from].sent_lens.get(&to).copied().unwrap_or(0)
    }
}

fn current() -> Option<Network> {
    NETWORK.with_borrow(Clone::clone)
}

/// True if this thread runs a simulation.
pub(super) fn is_installed() -> bool {
    NETWORK.with_borrow(Option::is_some)
}

/// Connects within the simulation of this thread; `None` if there is none.
pub(super) fn connect(address: &NodeAddress) -> Option<impl Future<Output = io::Result<Stream>> + Send> {
    let network = current()?;
    let begun = network.world.lock().begin(address);
    Some(async move { stream::connect(&network.world, begun?).await })
}

/// Listens within the simulation of this thread; `None` if there is none.
pub(super) fn listen(address: &NodeAddress) -> Option<io::Result<Listener>> {
    let network = current()?;
    let bound = network.world.lock().bind(address);
    Some(bound.map(|(host, port)| Listener::new(network.world.clone(), host, port)))
}
