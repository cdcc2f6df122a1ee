//! The judge of progress: while a majority of the voters is connected, updates complete.
//!
//! Most faults end within seconds, so a cluster that only waits for their end would pass. Therefore the plan
//! stands still at a few moments: no fault begins or ends until a client has made a new update and read it
//! back. That client may be behind a slow line, but nothing else strikes it. It must know one voter of the
//! majority: it cannot find servers that have joined just before all the others failed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::types::{InodeId, NodeAddress, XattrMode};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, META, address_of, meta_addresses};
use super::faults::{Disturbance, Fault, Timed};
use super::host::{Program, TICK};
use super::roll::Standing;
use super::workload::{self, Work};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x7072_6f67_7265_7373;
/// Two timeouts of a call. An election and a new session on the slowest disks must fit into it.
pub const WITHIN: Duration = Duration::from_secs(60);
/// The longest round trip between servers that `docs/internals/limits.md` supports.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(150);
const PAUSE: Duration = Duration::from_millis(20);
const XATTR: &str = "user.round";

/// The plan stands still before the ends of some disturbances, and before `to`, where the lasting ones end.
pub fn plan(seed: u64, others: &[Disturbance], from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let ends = others.iter().filter_map(|events| events.iter().map(|timed| timed.at).max());
    let ends: Vec<Duration> = ends.filter(|at| (from..to).contains(at)).collect();
    let count = dice.random_range(0..=3);
    let stop = |end: &Duration| vec![Timed { at: *end - TICK, fault: Fault::AwaitProgress }];
    ends.sample(&mut dice, count).chain([&to]).map(stop).collect()
}

#[derive(Default)]
struct Rounds {
    asked: u8,
    done: u8,
    last_error: Option<String>,
    /// The metadata servers that the client knew after its last pause.
    learned: Vec<NodeAddress>,
}

/// The client that makes an update when the judge asks for one.
#[derive(Clone, Default)]
pub struct Prober(Arc<Mutex<Rounds>>);

impl Prober {
    pub fn program(&self, work: &Work) -> Program {
        let prober = self.clone();
        let work = work.clone();
        Box::new(move |_disk| Box::pin(prober.clone().run(work.clone())))
    }

    pub fn ask(&self) {
        self.0.lock().asked += 1;
    }

    /// True if an update is complete that began after the last [`Prober::ask`].
    pub fn is_done(&self) -> bool {
        let rounds = self.0.lock();
        rounds.done == rounds.asked
    }

    pub fn last_error(&self) -> Option<String> {
        self.0.lock().last_error.clone()
    }

    /// True for a founder, and for a server that the client has heard of.
    fn knows(&self, address: &NodeAddress) -> bool {
        meta_addresses().contains(address) || self.0.lock().learned.contains(address)
    }

    async fn run(self, work: Work) {
        let client = workload::connect("prober", &meta_addresses()).await;
        let dir = work.make_aside(&client, "progress").await;
        loop {
            runtime::sleep(PAUSE).await;
            self.0.lock().learned = client.meta_addresses();
            if !self.is_done() {
                let round = self.0.lock().asked;
                match Box::pin(update(&client, dir, round)).await {
                    Ok(()) => self.0.lock().done = round,
                    Err(error) => self.0.lock().last_error = Some(error.to_string()),
                }
            }
        }
    }
}

/// The update fills several packets, also if it is compressed.
async fn update(client: &Client, dir: InodeId, round: u8) -> Result<(), ClientError> {
    let value = Vec::from_iter(StdRng::seed_from_u64(round.into()).random_iter::<u8>().take(3_500));
    client.setxattr_at(dir, XATTR, value.clone(), XattrMode::Any).await?;
    assert!(client.getxattr_at(dir, XATTR).await? == value, "the prober does not read its own update");
    Ok(())
}

/// True if some voters work and all reach each other, are a majority however the open orders end, and
/// `prober` knows one of them.
pub fn has_majority(cluster: &Cluster, prober: &Prober) -> bool {
    let hosts = |standing| cluster.roll.all(standing).into_iter().map(|node| cluster.roll.host(node));
    let voters: Vec<HostId> = hosts(Standing::Voter).collect();
    let unsure: Vec<HostId> = hosts(Standing::Coming).chain(hosts(Standing::Going)).collect();
    let reaches = |from, to| {
        let is_near = cluster.network.latency(from, to).is_some_and(|latency| latency * 2 <= ROUND_TRIP_MAX);
        cluster.works(from) && !cluster.roll.has_lost_disk(from) && (from == to || is_near)
    };
    // A new cluster needs all its founders.
    if !cluster.roll.is_founded() {
        return (0..META).all(|from| (0..META).all(|to| reaches(from, to)));
    }
    let known = cluster.roll.all(Standing::Voter).into_iter().filter(|node| prober.knows(&address_of(*node)));
    let known: Vec<HostId> = known.map(|node| cluster.roll.host(node)).collect();
    is_majority(&voters, &unsure, &known, reaches)
}

/// In the worst case, those of `unsure` vote that are outside the connected set. The set must have one of
/// `known`.
fn is_majority(
    voters: &[HostId],
    unsure: &[HostId],
    known: &[HostId],
    reaches: impl Fn(HostId, HostId) -> bool,
) -> bool {
    let all = [voters, unsure].concat();
    (1..1_u32 << all.len()).rev().any(|bits| {
        let set =
            || all.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1).map(|(_, host)| *host);
        set().filter(|host| voters.contains(host)).count() > all.len() - set().count()
            && set().any(|host| known.contains(&host))
            && set().all(|from| set().all(|to| reaches(from, to)))
    })
}

#[cfg(test)]
mod tests {
    use super::super::cluster::DATA;
    use super::super::features::{Feature, Features};
    use super::super::run::{self, Plan, Verdict};
    use super::*;

    const FOUNDERS: [HostId; 3] = [0, 1, 2];

    #[test]
    fn a_majority_is_connected_both_ways_whoever_may_vote() {
        assert!(is_majority(&FOUNDERS, &[], &FOUNDERS, |from, _| from != 0));
        assert!(!is_majority(&FOUNDERS, &[], &FOUNDERS, |from, to| from <= to));
        assert!(is_majority(&FOUNDERS, &[3], &FOUNDERS, |from, _| from != 0));
        assert!(!is_majority(&FOUNDERS, &[3], &FOUNDERS, |from, _| from != 0 && from != 3), "two of four");
    }

    #[test]
    fn a_majority_of_newcomers_counts_once_the_client_knows_one() {
        assert!(!is_majority(&[0, 3, 4], &[], &[0], |from, _| from != 0));
        assert!(is_majority(&[0, 3, 4], &[], &[0, 4], |from, _| from != 0));
        assert!(is_majority(&[0, 3, 4], &[], &[0], |from, _| from != 3));
    }

    /// The verdict if the plan stands still while these hosts are paused.
    fn without(hosts: &[HostId]) -> Verdict {
        let each = |fault: fn(HostId) -> Fault| hosts.iter().copied().map(fault);
        let faults = each(Fault::Pause).chain([Fault::AwaitProgress]).chain(each(Fault::Resume));
        verdict_of(faults.map(|fault| (3_000, fault)))
    }

    /// Runs these faults, each at its millisecond.
    fn verdict_of(faults: impl IntoIterator<Item = (u64, Fault)>) -> Verdict {
        let timed = |(millis, fault)| Timed { at: Duration::from_millis(millis), fault };
        let disturbances = vec![faults.into_iter().map(timed).collect()];
        let features = Features::from_iter([Feature::Progress]);
        run::run(&Plan { seed: 1, clients: 1, calls: 0, disturbances, features })
    }

    /// The founder that starts last hears from all others first, so it makes the cluster.
    #[test]
    fn two_founders_go_on_if_the_first_leader_is_lost_before_its_first_entry() {
        let start = [(0, Fault::Kill(2)), (100, Fault::Start(2)), (100, Fault::BeginAmbush)];
        let verdict = verdict_of(start.into_iter().chain([(3_000, Fault::AwaitProgress)]));
        assert_eq!((verdict.broken, verdict.progress.len()), (Vec::new(), 1));
    }

    #[test]
    fn an_update_that_hangs_beside_a_majority_breaks_the_rule() {
        let prober = META + DATA + 1;
        let broken = without(&[0, prober]).broken;
        std::assert_matches!(&broken[..], [rule] if rule.contains("no update completes"), "{broken:?}");
    }

    #[test]
    fn only_a_majority_owes_progress() {
        for (paused, updates) in [(&[0][..], 1), (&[0, 1], 0)] {
            let verdict = without(paused);
            assert_eq!((verdict.broken, verdict.progress.len()), (Vec::new(), updates));
        }
    }
}
