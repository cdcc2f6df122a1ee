//! The faults of a run. They are chosen at random from the seed before the run starts, so that a failing run
//! can be repeated with fewer of them.
//!
//! Holds: every fault ends before the run does; metadata servers never lose more disks at the same time than
//! raft tolerates (`roll`); and bits flip on at most one data server.
//! Not here: which members come and go (`members`).

use std::fmt;
use std::path::Path;
use std::time::Duration;

use pohmelfs_base::wire::members::MembersRequest;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_transport::net::simulated::{HostId, LinkQuality};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::io::Errno;

use super::cluster::{Cluster, DATA, META, meta_addresses, node_of};
use super::effects;
use super::host::Program;
use super::members::{self, Event};
use super::roll::Standing;
use super::sublessees::Silence;
use super::{moves, new_disks, slowness, workload};

/// One event of a run: the start or the end of a fault.
#[derive(Clone, Debug)]
pub enum Fault {
    Kill(HostId),
    PowerOff(HostId, u64),
    Start(HostId),
    /// The server shuts down cleanly, as on SIGTERM.
    Stop(HostId),
    /// The leader is asked to let another server lead.
    Transfer,
    /// Waits for the next leader: see [`Cluster::begin_ambush`].
    BeginAmbush,
    EndAmbush,
    /// Waits for a follower that gives a lease, or with `None` no longer: see `sublessees`.
    AwaitSublessee(Option<Silence>),
    Pause(HostId),
    Resume(HostId),
    /// The whole machine is suspended: see `sleepers`.
    Sleep(HostId),
    Wake(HostId),
    /// The plan stands still until an update completes: see `progress`.
    AwaitProgress,
    Cut(HostId, HostId),
    Mend(HostId, HostId),
    Reset(usize),
    Slow,
    Lossy,
    Clean,
    /// The wall clock of a host jumps by this many milliseconds.
    ClockJump(HostId, i64),
    /// From now on, the clocks of a host run 1 % fast.
    FastClock(HostId),
    /// The disk serves this many more calls, and fails the next one.
    DiskError(HostId, u64, Errno),
    DiskFull(HostId),
    DiskRoom(HostId),
    /// The disk of a metadata server is replaced by an empty one.
    Wipe(HostId),
    /// The same for a data server, which keeps running.
    SwapDisk(HostId),
    /// A bit flips in a random block that this host stores.
    Rot(HostId, u64),
    /// A client dies during its calls, and never comes back.
    KillClient(u32),
    /// A membership change of the metadata servers, or a fault during one.
    Members(Event),
    /// An event that makes blocks move between data servers.
    Moves(moves::Event),
    /// A disk or a link becomes slow, or quick again.
    Slowness(slowness::Event),
}

/// An event and its time.
#[derive(Clone, Debug)]
pub struct Timed {
    pub at: Duration,
    pub fault: Fault,
}

impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9.3} s  {:?}", self.at.as_secs_f64(), self.fault)
    }
}

/// All events of one disturbance, from its start to its end.
pub type Disturbance = Vec<Timed>;

/// Chooses random disturbances between `from` and `to`. Each of them includes the events that end it.
pub fn plan(dice: &mut StdRng, clients: u32, from: Duration, to: Duration) -> Vec<Disturbance> {
    let count = dice.random_range(0..=6);
    let mut wiped = false;
    // The only data server on which bits may flip: the other servers keep good replicas of its blocks.
    let rotten = dice.random_range(META..META + DATA);
    let mut plan: Vec<Disturbance> =
        (0..count).map(|_| disturbance(dice, from, to, &mut wiped, rotten)).collect();
    // The first client creates the files that all clients use, so it is never killed.
    for client in 1..clients {
        if dice.random_range(0..8) == 0 {
            plan.push(vec![Timed { at: dice.random_range(from..to), fault: Fault::KillClient(client) }]);
        }
    }
    plan
}

fn disturbance(
    dice: &mut StdRng,
    from: Duration,
    to: Duration,
    wiped: &mut bool,
    rotten: HostId,
) -> Disturbance {
    let at = dice.random_range(from..to);
    let end = (at + Duration::from_millis(dice.random_range(20..4_000))).min(to);
    let meta = dice.random_range(0..META);
    let host = dice.random_range(0..META + DATA);
    let timed = |at, fault| Timed { at, fault };
    match dice.random_range(0..116) {
        0..18 => vec![timed(at, Fault::Kill(host)), timed(end, Fault::Start(host))],
        18..34 => vec![timed(at, Fault::PowerOff(host, dice.random())), timed(end, Fault::Start(host))],
        34..46 => vec![timed(at, Fault::Pause(host)), timed(end, Fault::Resume(host))],
        46..58 => {
            // Cut the link between two metadata servers, or the links between one metadata server and all
            // other servers. The cut goes in one direction or in both.
            let others = (0..META + DATA).filter(|h| *h != meta);
            let others: Vec<HostId> = if dice.random() { others.collect() } else { vec![(meta + 1) % META] };
            let out = dice.random::<bool>();
            let back = dice.random::<bool>();
            let mut faults = Vec::new();
            for other in others {
                if out || !back {
                    faults.push(timed(at, Fault::Cut(meta, other)));
                    faults.push(timed(end, Fault::Mend(meta, other)));
                }
                if back {
                    faults.push(timed(at, Fault::Cut(other, meta)));
                    faults.push(timed(end, Fault::Mend(other, meta)));
                }
            }
            faults
        }
        58..68 => vec![timed(at, Fault::Reset(dice.random_range(1..8)))],
        68..74 => vec![timed(at, Fault::Slow), timed(end, Fault::Clean)],
        74..80 => vec![timed(at, Fault::Lossy), timed(end, Fault::Clean)],
        80..86 => vec![timed(at, Fault::ClockJump(host, dice.random_range(-600_000..600_000)))],
        86..92 => {
            let error = if dice.random() { Errno::IO } else { Errno::NOSPC };
            vec![timed(at, Fault::DiskError(host, dice.random_range(0..20), error))]
        }
        92..95 => vec![timed(at, Fault::DiskFull(host)), timed(end, Fault::DiskRoom(host))],
        95..98 if !*wiped => {
            *wiped = true;
            vec![timed(at, Fault::Wipe(meta)), timed(end, Fault::Start(meta))]
        }
        100..106 => vec![timed(at, Fault::Stop(host))],
        106..112 => vec![timed(at, Fault::Transfer)],
        112..116 => vec![timed(at, Fault::Rot(rotten, dice.random()))],
        // All servers lose power at once.
        _ => {
            let mut faults = Vec::new();
            for host in 0..META + DATA {
                faults.push(timed(at, Fault::PowerOff(host, dice.random())));
                faults.push(timed(end, Fault::Start(host)));
            }
            faults
        }
    }
}

/// Mixed into the seed, so that `cut_clients` has its own stream of random numbers.
const CLIENT_STREAM: u64 = 0x636c_6965_6e74_7300;

/// In about half of the runs, some clients cannot reach some servers for a while, or get no answers from
/// them. This tests two cases: a request arrives but its answer does not, so the client sends the request
/// again to another server; and a session expires although its client is alive.
pub fn cut_clients(seed: u64, clients: u32, from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ CLIENT_STREAM);
    let count = if dice.random() { dice.random_range(1..=3) } else { 0 };
    let mut cut = |_| {
        let client = META + DATA + dice.random_range(0..clients) as usize;
        let at = dice.random_range(from..to);
        let end = at + Duration::from_millis(dice.random_range(50..15_000));
        // The client is cut off from one server, from all but one, or from all.
        let one = dice.random_range(0..META + DATA);
        let which = dice.random_range(0..3);
        let servers = (0..META + DATA).filter(|server| which == 2 || (*server == one) == (which == 0));
        let out = dice.random::<bool>();
        let back = dice.random::<bool>();
        let mut faults = Vec::new();
        for server in servers {
            if out || !back {
                faults.push(Timed { at, fault: Fault::Cut(client, server) });
                faults.push(Timed { at: end, fault: Fault::Mend(client, server) });
            }
            if back {
                faults.push(Timed { at, fault: Fault::Cut(server, client) });
                faults.push(Timed { at: end, fault: Fault::Mend(server, client) });
            }
        }
        faults
    };
    (0..count).map(&mut cut).collect()
}

/// Mixed into the seed, so that `stop_clients` and `fast_clocks` have their own streams of random numbers.
const TIME_STREAM: u64 = 0x7469_6d65_0000_0000;

/// In about half of the runs, one or two clients are paused: mostly for longer than their leases last, and
/// sometimes for longer than the ttl of their sessions.
pub fn stop_clients(seed: u64, clients: u32, from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ TIME_STREAM);
    let count = if dice.random() { dice.random_range(1..=2) } else { 0 };
    let mut stop = |_| {
        let client = META + DATA + dice.random_range(0..clients) as usize;
        let at = dice.random_range(from..to);
        let longest = if dice.random_range(0..4) == 0 { 15_000 } else { 2_000 };
        let end = at + Duration::from_millis(dice.random_range(20..longest));
        vec![Timed { at, fault: Fault::Pause(client) }, Timed { at: end, fault: Fault::Resume(client) }]
    };
    (0..count).map(&mut stop).collect()
}

/// Silences a follower that gives leases, for longer than the leader waits for them.
pub fn silent_sublessee(seed: u64, from: Duration, to: Duration) -> Disturbance {
    let mut dice = StdRng::seed_from_u64(seed.rotate_left(16) ^ TIME_STREAM);
    let silence =
        Silence { is_stopped: dice.random(), span: Duration::from_millis(dice.random_range(200..1_500)) };
    vec![
        Timed { at: dice.random_range(from..(from + to) / 2), fault: Fault::AwaitSublessee(Some(silence)) },
        Timed { at: to - silence.span, fault: Fault::AwaitSublessee(None) },
    ]
}

/// Picks about half of the hosts `0..hosts`, and makes their clocks run 1 % fast from the start.
pub fn fast_clocks(seed: u64, hosts: usize) -> Disturbance {
    let mut dice = StdRng::seed_from_u64(!seed ^ TIME_STREAM);
    let fast = (0..hosts).filter(|_| dice.random());
    fast.map(|host| Timed { at: Duration::ZERO, fault: Fault::FastClock(host) }).collect()
}

/// Mixed into the seed, so that `forgetful_voter` has its own stream of random numbers.
const TOGETHER_STREAM: u64 = 0x746f_6765_7468_6572;

/// In about a third of the runs, a combination of faults tests what a voter remembers; each fault alone would
/// be harmless. Two metadata servers cannot reach each other, so one of them falls behind and still
/// campaigns. The vote of the third server decides the election, and that server loses its disk or its power.
/// The network is slow, so that many messages are in flight.
pub fn forgetful_voter(seed: u64, from: Duration, to: Duration) -> Option<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ TOGETHER_STREAM);
    let millis = Duration::from_millis;
    let is_wiped = match dice.random_range(0..6) {
        0 => true,
        1 => false,
        _ => return None,
    };
    let voter = dice.random_range(0..META);
    let [one, other] = [1, 2].map(|step| (voter + step) % META);
    let mut at = dice.random_range(from..(from + to) / 2);
    let mut faults = vec![Timed { at, fault: Fault::Slow }];
    let mut both_ways = |at, fault: fn(HostId, HostId) -> Fault| {
        faults.extend([(one, other), (other, one)].map(|(a, b)| Timed { at, fault: fault(a, b) }));
    };
    both_ways(at, Fault::Cut);
    both_ways(to, Fault::Mend);
    at += millis(dice.random_range(300..2_000));
    if is_wiped {
        // The voter comes back with an empty disk. Soon after it has contacted the other two servers, one of
        // those is killed: often the one with the longer log.
        let gone = if dice.random() { one } else { other };
        faults.push(Timed { at, fault: Fault::Wipe(voter) });
        at += millis(20);
        faults.push(Timed { at, fault: Fault::Start(voter) });
        at += millis(dice.random_range(100..1_200));
        faults.push(Timed { at, fault: Fault::Kill(gone) });
        faults.push(Timed { at: to, fault: Fault::Start(gone) });
    } else {
        // The voter's power fails again and again, sometimes just after it has voted.
        while at < to {
            faults.push(Timed { at, fault: Fault::PowerOff(voter, dice.random()) });
            faults.push(Timed { at: at + millis(5), fault: Fault::Start(voter) });
            at += millis(dice.random_range(200..1_500));
        }
    }
    faults.push(Timed { at: to, fault: Fault::Clean });
    Some(faults)
}

/// Mixed into the seed, so that `ambushes` and `much_rot` do not share random numbers with other faults.
const AIMED_STREAM: u64 = 0x6169_6d65_6400_0000;

/// Three ambushes: faults that strike just as a server wins an election (see
/// [`Cluster::begin_ambush`]). Faults at random times would hardly ever hit the short gap between a vote and
/// the first entry of the new term.
pub fn ambushes(seed: u64, from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ AIMED_STREAM);
    let third = (to - from) / 3;
    let ambush = |round: u32| {
        let end = from + third * (round + 1);
        let at = end - dice.random_range(third / 2..third * 3 / 4);
        let events = [(at, Fault::BeginAmbush), (at, Fault::Transfer), (end, Fault::EndAmbush)];
        events.map(|(at, fault)| Timed { at, fault }).into()
    };
    (0..3).map(ambush).collect()
}

/// Bits flip in many blocks, because a single damaged replica is seldom read. If the
/// plan already flips bits on a data server, `rotten` names that server, and the new flips hit it too.
pub fn much_rot(seed: u64, rotten: Option<HostId>, from: Duration, to: Duration) -> Disturbance {
    let mut dice = StdRng::seed_from_u64(seed ^ AIMED_STREAM);
    let host = rotten.unwrap_or_else(|| dice.random_range(META..META + DATA));
    let flip = |_| Timed { at: dice.random_range(from..to), fault: Fault::Rot(host, dice.random()) };
    (0..12).map(flip).collect()
}

/// A data server gets a new disk, and may lose power while it fills it.
pub fn new_disk(seed: u64, rotten: Option<HostId>, from: Duration, to: Duration) -> Disturbance {
    let (host, at, cut) = new_disks::plan(seed, rotten, from, to);
    let cut = cut
        .map(|at| [(at, Fault::PowerOff(host, seed)), (at + Duration::from_millis(100), Fault::Start(host))]);
    let events = [(at, Fault::SwapDisk(host))].into_iter().chain(cut.into_iter().flatten());
    events.map(|(at, fault)| Timed { at, fault }).collect()
}

/// The data server on which bits flip, if any.
pub fn rotten(plan: &[Disturbance]) -> Option<HostId> {
    plan.iter().flatten().find_map(|timed| match timed.fault {
        Fault::Rot(host, _) => Some(host),
        _ => None,
    })
}

/// Carries out a fault.
pub fn strike(cluster: &mut Cluster, fault: &Fault) {
    match *fault {
        Fault::Kill(host) => cluster.kill(host),
        Fault::PowerOff(host, seed) => cluster.power_off(host, seed),
        Fault::Start(host) => cluster.start(host),
        Fault::Stop(host) => cluster.stop(host),
        Fault::Transfer => transfer(cluster),
        Fault::BeginAmbush => cluster.begin_ambush(),
        Fault::EndAmbush => cluster.end_ambush(),
        Fault::AwaitSublessee(silence) => cluster.sublessees.planned = silence,
        Fault::Rot(host, draw) => rot(cluster, host, draw),
        Fault::Pause(host) => cluster.hosts[host].is_paused = true,
        Fault::Resume(host) => cluster.hosts[host].is_paused = false,
        Fault::Sleep(host) => cluster.hosts[host].set_asleep(true),
        Fault::Wake(host) => cluster.hosts[host].set_asleep(false),
        Fault::AwaitProgress => {}
        Fault::Cut(from, to) => cluster.network.cut(from, to, true),
        Fault::Mend(from, to) => cluster.network.cut(from, to, false),
        Fault::Reset(count) => cluster.network.reset_some(count),
        Fault::Slow => cluster.network.set_quality(quality(20, 120, 0)),
        Fault::Lossy => cluster.network.set_quality(quality(0, 3, 100)),
        Fault::Clean => cluster.network.set_quality(quality(0, 2, 0)),
        Fault::ClockJump(host, millis) => cluster.hosts[host].skew += millis * 1_000_000,
        Fault::FastClock(host) => cluster.hosts[host].is_fast = true,
        Fault::DiskError(host, calls, error) => cluster.hosts[host].disk.fail_call(calls, error),
        Fault::DiskFull(host) => cluster.hosts[host].set_full(true),
        Fault::DiskRoom(host) => cluster.hosts[host].set_full(false),
        Fault::Wipe(host) => {
            // A wiped server must ask a voter for the current members, but its configuration names only the
            // founders. So a server is wiped only if one of the other founders is still a voter.
            let voters = cluster.roll.all(Standing::Voter);
            let named = (0..META).filter(|peer| *peer != host).map(node_of);
            if cluster.roll.may_wipe(host) && named.into_iter().any(|peer| voters.contains(&peer)) {
                cluster.roll.wiped(host);
                cluster.wipe(host);
            }
        }
        Fault::SwapDisk(host) => new_disks::strike(cluster, host),
        Fault::Members(ref event) => members::strike(cluster, event),
        Fault::Moves(event) => moves::strike(cluster, event),
        Fault::Slowness(event) => slowness::strike(cluster, event),
        Fault::KillClient(number) => cluster.hosts[META + DATA + number as usize].kill(),
    }
}

/// An operator asks the leader to hand leadership to another server; the outcome does not matter.
fn transfer(cluster: &mut Cluster) {
    let leading = cluster.looks().into_iter().find(|look| look.meta.raft_state == RaftState::Leader);
    let Some(from) = leading.map(|look| look.node) else { return };
    let program: Program = Box::new(move |_disk| {
        Box::pin(async move {
            let client = workload::connect("operator", &meta_addresses()).await;
            let request = MetaRequest::Members(MembersRequest::TransferLeader { from, to: None });
            drop(client.request(&request, Duration::from_secs(10)).await);
            client.close().await;
        })
    });
    cluster.add("operator", program);
}

fn rot(cluster: &mut Cluster, host: HostId, draw: u64) {
    let disk = &cluster.hosts[host].disk;
    let files = disk.files_below(Path::new("/data/blocks"));
    let Some(file) = usize::try_from(draw >> 32).ok().and_then(|d| files.get(d % files.len().max(1))) else {
        return;
    };
    let len = disk.file_len(file).unwrap_or(0);
    if let (Ok(byte), true) = (usize::try_from(draw & 0xffff_ffff), len > 0) {
        effects::count_flip();
        disk.flip(file, byte % len, 0x10);
    }
}

fn quality(min_ms: u64, max_ms: u64, lost_of_1000: u32) -> LinkQuality {
    LinkQuality {
        latency_min: Duration::from_millis(min_ms).max(Duration::from_micros(200)),
        latency_max: Duration::from_millis(max_ms),
        lost_of_1000,
    }
}

/// Ends all faults.
pub fn mend_all(cluster: &mut Cluster) {
    for from in 0..cluster.hosts.len() {
        for to in 0..cluster.hosts.len() {
            cluster.network.cut(from, to, false);
        }
    }
    cluster.network.set_quality(quality(0, 2, 0));
    for host in cluster.servers() {
        cluster.hosts[host].set_full(false);
        cluster.hosts[host].is_paused = false;
        if (META..META + DATA).contains(&host) {
            // Restart each data server: after a restart, it uses a failed directory again at once. A running
            // server would retry the directory only after ten seconds or more.
            cluster.kill(host);
        }
        cluster.start(host);
    }
    for operator in cluster.roll.operators() {
        cluster.start(operator);
    }
}
