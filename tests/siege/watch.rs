//! Asks every server for its status several times a second: checks rules that always hold, and notes the
//! leader and the memory of each server.
//!
//! `siege` starts it. `nemesis` reads the last status from here, and so never waits for a silent server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pohmelfs_base::wire::status::ServerStatus;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_kit::Cluster;
use pohmelfs_kit::http;
use pohmelfs_kit::judges::invariants::Watch;
use tokio::task::JoinHandle;

/// Time between two rounds of questions.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A status counts as current for this long.
const FRESH: Duration = Duration::from_secs(2);
/// The memory of a process is judged only if the process has lived this long. Before that, its caches are
/// still filling.
const LIFE_MIN: Duration = Duration::from_secs(10 * 60);

/// What was seen so far.
#[derive(Clone, Default)]
pub struct Seen(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Names and HTTP addresses of the servers to ask.
    targets: Vec<(String, String)>,
    last: BTreeMap<String, (Instant, ServerStatus)>,
    watch: Watch,
    broken: Vec<String>,
    /// Memory of the servers whose processes are spared, over their lives.
    veterans: BTreeMap<String, Vec<Sample>>,
    /// The highest memory use of a server of each role.
    most: BTreeMap<String, u64>,
}

impl Seen {
    /// From now on, asks the servers of this cluster.
    pub fn aim(&self, cluster: &Cluster) {
        let targets = cluster.nodes.iter().map(|node| (node.name.clone(), node.http.clone())).collect();
        self.0.lock().targets = targets;
    }

    /// Starts a task that asks the servers for their status again and again, until it is aborted.
    pub fn begin(&self) -> JoinHandle<()> {
        let seen = self.clone();
        tokio::spawn(async move {
            loop {
                let targets = seen.0.lock().targets.clone();
                let looks = targets.into_iter().map(|(name, address)| {
                    let seen = seen.clone();
                    // All servers are asked concurrently, so that a silent one does not delay the others.
                    async move {
                        let look = http::get_json::<ServerStatus>(&address, "/status");
                        if let Ok(Ok(status)) = tokio::time::timeout(FRESH, look).await {
                            seen.take(name, status);
                        }
                    }
                });
                let all = futures::future::join_all(looks);
                drop(tokio::time::timeout(LOOK_EVERY * 2, all).await);
                tokio::time::sleep(LOOK_EVERY).await;
            }
        })
    }

    fn take(&self, name: String, status: ServerStatus) {
        let mut state = self.0.lock();
        if let Some(meta) = &status.meta
            && let Some(broken) = state.watch.look(&name, meta)
            && !state.broken.contains(&broken)
        {
            state.broken.push(broken);
        }
        let most = state.most.entry(status.role.to_string()).or_default();
        *most = status.resident_bytes.max(*most);
        if let Some(samples) = state.veterans.get_mut(&name) {
            samples
                .push(Sample { age: Duration::from_millis(status.uptime_ms), bytes: status.resident_bytes });
        }
        state.last.insert(name, (Instant::now(), status));
    }

    /// The last status of a server, if it is only seconds old.
    pub fn of(&self, name: &str) -> Option<ServerStatus> {
        let state = self.0.lock();
        state.last.get(name).filter(|(at, _)| at.elapsed() < FRESH).map(|(_, status)| status.clone())
    }

    /// The name of the newest leader, if it was seen within the last seconds.
    pub fn leader(&self) -> Option<String> {
        let state = self.0.lock();
        let fresh = state.last.iter().filter(|(_, (at, _))| at.elapsed() < FRESH);
        let leaders = fresh.filter_map(|(name, (_, status))| {
            let meta = status.meta.as_ref().filter(|meta| meta.raft_state == RaftState::Leader)?;
            Some((meta.term, name.clone()))
        });
        leaders.max().map(|(_, name)| name)
    }

    /// Forgets the status of a server, because a new process takes its place.
    pub fn forget(&self, name: &str) {
        self.0.lock().last.remove(name);
    }

    /// Number of statuses of metadata servers that were checked.
    pub fn looks(&self) -> u64 {
        self.0.lock().watch.looks
    }

    /// Rules that were broken.
    pub fn broken(&self) -> Vec<String> {
        self.0.lock().broken.clone()
    }

    /// Notes the memory of these servers from now on: their processes are spared.
    pub fn remember_veterans(&self, names: Vec<String>) {
        self.0.lock().veterans = names.into_iter().map(|name| (name, Vec::new())).collect();
    }

    /// Resident memory of the spared servers, over their lives.
    pub fn memory(&self) -> Vec<Memory> {
        let state = self.0.lock();
        state.veterans.iter().map(|(name, samples)| Memory::of(name, samples)).collect()
    }

    /// The highest memory use of a server of each role.
    pub fn most(&self) -> Vec<(String, u64)> {
        self.0.lock().most.iter().map(|(role, bytes)| (role.clone(), *bytes)).collect()
    }
}

/// Age of a process, and its resident memory in bytes.
#[derive(Clone, Copy, Debug)]
struct Sample {
    age: Duration,
    bytes: u64,
}

/// Resident memory of a spared server, in bytes. The time for which the server was watched is cut into four
/// quarters: `second` is the median of the second quarter, and `last` is the median of the last.
#[derive(Clone, Debug)]
pub struct Memory {
    pub name: String,
    pub lived: Duration,
    pub second: Option<u64>,
    pub last: Option<u64>,
}

impl Memory {
    fn of(name: &str, samples: &[Sample]) -> Self {
        // Even a spared server may have been restarted. Then only the samples of its newest process count.
        let born = samples.windows(2).rposition(|pair| pair[1].age < pair[0].age).map_or(0, |at| at + 1);
        let samples = &samples[born..];
        let first = samples.first().map(|s| s.age);
        let last = samples.last().map(|s| s.age);
        let lived = last.unwrap_or_default() - first.unwrap_or_default();
        let median = |quarter: u32| {
            let begin = first? + lived * quarter / 4;
            let within = samples.iter().filter(|s| s.age >= begin && s.age <= begin + lived / 4);
            let mut bytes: Vec<u64> = within.map(|s| s.bytes).collect();
            bytes.sort_unstable();
            bytes.get(bytes.len() / 2).copied()
        };
        Self { name: name.to_owned(), lived, second: median(1), last: median(3) }
    }

    /// The limit for `last`: 25 % more than `second`, plus 16 MiB for the buffers of one more batch of
    /// blocks.
    pub fn allowed(&self) -> Option<u64> {
        self.second.map(|second| second + second / 4 + (16 << 20))
    }

    /// True if the process lived long enough and its memory did not grow.
    pub fn is_flat(&self) -> bool {
        self.lived >= LIFE_MIN && self.last.zip(self.allowed()).is_some_and(|(last, allowed)| last <= allowed)
    }
}

#[test]
fn memory_growth_is_judged_by_the_last_process_of_a_server() {
    let grows = |from: u64, by: u64| {
        (0..200).map(move |at| Sample { age: Duration::from_secs(5 * at), bytes: (from + by * at) << 20 })
    };
    let memory = |samples: Vec<Sample>| Memory::of("meta-1", &samples);
    assert!(memory(grows(80, 0).collect()).is_flat());
    assert!(!memory(grows(80, 1).collect()).is_flat(), "a mebibyte every five seconds");
    assert!(memory(grows(80, 1).chain(grows(90, 0)).collect()).is_flat(), "it was started again since");
    assert!(!memory(grows(80, 0).take(50).collect()).is_flat(), "too short a life proves nothing");
    assert!(!memory(Vec::new()).is_flat());
}
