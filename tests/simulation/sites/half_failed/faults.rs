//! Faults that last, and the losses that may come on top of them.

use std::time::Duration;

use pohmelfs_base::types::NodeId;
use pohmelfs_base::types::sites::Site;
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime::disk::{Disk, MemoryDisk};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::io::Errno;

use crate::cluster::node_of;
use crate::host::DISK_LATENCY;
use crate::sites::machines::{ServerParts, Shape, TIE_BREAKER};
use crate::sites::run::any_site;
use crate::sites::world::World;

/// The free bytes of a nearly full disk: less than the reserve of its server.
const LAST_DATA_BYTES: u64 = 512 << 10;
const LAST_META_BYTES: u64 = 6 << 20;
/// A tiny disk would get a smaller reserve from a metadata server, and count as none for a data server.
const BALLAST_LEN: u64 = 96 << 20;
/// A real data server gives up on a hung disk after this time. It needs threads for that, so here the disk
/// itself times out.
const HANG_MS: u64 = 3000;
/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    Full,
    NearlyFull,
    Failed,
    Hung,
}

/// A part that stops for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    Server(NodeId),
    Machine(HostId),
    /// The machines of a site, with its clients.
    Room(Site),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    MetaDisk(HostId, DiskFault),
    DataDisk(NodeId, DiskFault),
    /// All data disks of a site.
    RoomDisks(Site, DiskFault),
    Dead(Loss),
    /// Two machines do not reach each other. Clients reach both.
    NoRoute(HostId, HostId),
    NoRouteToTieBreaker(Site),
    /// The link between the sites is broken.
    Cut,
}

impl Loss {
    pub fn all(shape: Shape) -> Vec<Self> {
        let mut all = Vec::from_iter(shape.founders().map(Self::Machine));
        all.extend(shape.founders().flat_map(|host| shape.servers(host)).map(Self::Server));
        if shape.has_sites {
            all.extend(Site::BOTH.map(Self::Room));
        }
        all
    }

    pub fn servers(self, shape: Shape) -> Vec<NodeId> {
        match self {
            Self::Server(node) => vec![node],
            Self::Machine(host) => shape.servers(host),
            Self::Room(site) => {
                shape.machines(site).into_iter().flat_map(|host| shape.servers(host)).collect()
            }
        }
    }

    pub fn cause(self, world: &mut World) {
        match self {
            Self::Server(node) => world.inventory.lock()[&node].stop.notify_one(),
            Self::Machine(host) => world.power_off(&[host]),
            Self::Room(site) => world.power_off(&world.shape.room(site)),
        }
    }
}

/// Leaves `free` bytes on a disk, unless an earlier fault refuses that.
fn fill(disk: &MemoryDisk, free: u64) {
    let ballast = disk.create("/ballast".as_ref()).and_then(|file| file.set_len(BALLAST_LEN));
    if let Ok(space) = ballast.and_then(|()| disk.space("/".as_ref())) {
        disk.set_total(space.total - space.free + free);
    }
}

impl DiskFault {
    fn strike_meta(self, parts: &mut ServerParts) {
        let disk = &parts.disk;
        parts.may_give_up |= matches!(self, Self::Full | Self::Failed);
        match self {
            Self::Full => fill(disk, 0),
            Self::NearlyFull => fill(disk, LAST_META_BYTES),
            Self::Failed => disk.fail_below("/".as_ref(), Some(Errno::IO)),
            Self::Hung => disk.set_latency(FOREVER..=FOREVER, 0),
        }
    }

    fn strike_data(self, world: &mut World, nodes: &[NodeId]) {
        let disks = Vec::from_iter(nodes.iter().map(|node| world.inventory.lock()[node].disk.clone()));
        let hang = Duration::from_millis(HANG_MS);
        for disk in &disks {
            match self {
                Self::Full => fill(disk, 0),
                Self::NearlyFull => fill(disk, LAST_DATA_BYTES),
                Self::Failed => disk.fail_below("/".as_ref(), Some(Errno::IO)),
                Self::Hung => disk.set_latency(hang..=hang, 0),
            }
        }
        if self == Self::Hung {
            world.pass(HANG_MS);
            for disk in &disks {
                disk.set_latency(DISK_LATENCY, 0);
                disk.fail_below("/".as_ref(), Some(Errno::TIMEDOUT));
            }
        }
    }
}

impl Fault {
    pub fn draw(shape: Shape, dice: &mut StdRng) -> Self {
        use DiskFault::{Failed, Full, Hung, NearlyFull};
        let how = *[Full, NearlyFull, Failed, Hung].choose(dice).unwrap();
        let count = shape.founders().len();
        let host = dice.random_range(0..count);
        let data = Vec::from_iter(shape.founders().flat_map(|host| shape.data_servers(host)));
        match dice.random_range(0..if shape.has_sites { 12 } else { 10 }) {
            0..2 => Self::MetaDisk(host, how),
            2..5 => Self::DataDisk(*data.choose(dice).unwrap(), how),
            5..7 => Self::Dead(Loss::Server(*shape.servers(host).choose(dice).unwrap())),
            7 => Self::Dead(Loss::Machine(host)),
            8..10 => Self::NoRoute(host, (host + dice.random_range(1..count)) % count),
            10 => Self::RoomDisks(any_site(dice), how),
            _ => Self::NoRouteToTieBreaker(any_site(dice)),
        }
    }

    /// The servers that are broken themselves.
    pub fn servers(self, shape: Shape) -> Vec<NodeId> {
        match self {
            Self::MetaDisk(host, _) => vec![node_of(host)],
            Self::DataDisk(node, _) => vec![node],
            Self::RoomDisks(site, _) => {
                shape.machines(site).into_iter().flat_map(|host| shape.data_servers(host)).collect()
            }
            Self::Dead(loss) => loss.servers(shape),
            Self::NoRoute(..) | Self::NoRouteToTieBreaker(_) | Self::Cut => Vec::new(),
        }
    }

    /// True if the fault lies in `site`, on the tie-breaker, or between the two.
    pub fn touches(self, shape: Shape, site: Site) -> bool {
        let hosts = [shape.machines(site), vec![TIE_BREAKER]].concat();
        match self {
            Self::NoRoute(one, other) => hosts.contains(&one) && hosts.contains(&other),
            Self::NoRouteToTieBreaker(of) => of == site,
            _ => {
                let broken = self.servers(shape);
                hosts.into_iter().flat_map(|host| shape.servers(host)).any(|node| broken.contains(&node))
            }
        }
    }

    pub const fn fills_data_disk(self) -> bool {
        let (Self::DataDisk(_, how) | Self::RoomDisks(_, how)) = self else { return false };
        matches!(how, DiskFault::Full | DiskFault::NearlyFull)
    }

    /// The time that the cluster gets to notice the fault, before its word counts.
    pub const fn notice_ms(self) -> u64 {
        match self {
            // For some seconds, a log that takes no entries looks like a slow one.
            Self::MetaDisk(_, DiskFault::Hung | DiskFault::Full) => 12_000,
            Self::NoRoute(..) | Self::NoRouteToTieBreaker(_) | Self::Cut => 10_000,
            _ => 6000,
        }
    }

    pub fn strike(self, world: &mut World) {
        world.ledger.tell(&format!("{self:?}"));
        match self {
            Self::MetaDisk(host, how) => {
                how.strike_meta(world.inventory.lock().get_mut(&node_of(host)).unwrap())
            }
            Self::DataDisk(_, how) | Self::RoomDisks(_, how) => {
                let nodes = self.servers(world.shape);
                how.strike_data(world, &nodes);
            }
            Self::Dead(loss) => loss.cause(world),
            Self::NoRoute(one, other) => {
                world.network.cut(one, other, true);
                world.network.cut(other, one, true);
            }
            Self::NoRouteToTieBreaker(site) => world.cut_from_tie_breaker(site, true),
            Self::Cut => world.cut(&Site::BOTH),
        }
    }
}
