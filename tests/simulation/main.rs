//! Runs a whole cluster in one thread: the production code of metadata servers, data servers and clients,
//! with a simulated network, disks and clocks. A seed determines all faults and membership changes. Every run
//! prints its seed, and the same seed repeats the run exactly.
//!
//! Each run is a process of its own (`a_run`, started by the other tests), so that nothing left behind by one
//! run, not even a counter of the standard library, changes the next.
//!
//! `scripts/simulate` runs many seeds, repeats one, or reduces a failing run. `RUST_LOG` shows the logs of
//! the servers.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backlog_stories;
mod busy_disk_stories;
mod busy_disks;
mod busy_file_stories;
mod cache_stories;
mod clone_stories;
mod cluster;
mod consensus_stories;
mod coverage;
mod delegation_outage;
mod delegation_stories;
mod delegations;
mod destaging;
mod direct_writes;
mod disasters;
mod disk_stories;
mod distant;
mod domain_stories;
mod editors;
mod effects;
mod fair_share_stories;
mod faults;
mod features;
mod feed_stories;
mod holding_stories;
mod host;
mod kernel_pages;
mod large_files;
mod lease_stories;
mod limit_stories;
mod link_stories;
mod lock_stories;
mod lockers;
mod machine_stories;
mod mappers;
mod members;
mod mirror;
mod moves;
mod new_disks;
mod packs;
mod page_stories;
mod progress;
mod read_stories;
mod rewrites;
mod rights;
mod roll;
mod round_stories;
mod run;
mod seeded;
mod sharers;
mod sharing_stories;
mod shrink;
mod single_losses;
mod sites;
mod sleepers;
mod slow_disk_stories;
mod slow_stories;
mod slowness;
mod space_stories;
mod stage;
mod sublease_stories;
mod sublessees;
mod sync_stories;
mod tenant_stories;
mod tiers;
mod timer_stories;
mod versions;
mod walk_stories;
mod wear_stories;
mod writer_stories;

use std::process::{Command, Output};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use pohmelfs_base::types::Tier;
use pohmelfs_kit::judges::workload;
use rand::RngExt;

use coverage::Coverage;
use effects::Effect;
use features::Feature::{self, *};
use sites::half_failed;

/// The allocator of the program, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Seeds that once found a bug, with the features that they had then. The bugs were:
/// - A read returned half of a write.
/// - A server that was added and became leader was missing from the cluster map.
/// - A removed server knew no server that could tell it of its removal.
/// - A judge gave a wrong verdict about a name that was in use.
/// - A wiped server was sent entries whose predecessors had been purged meanwhile.
/// - A leader proposed its own removal, was cut off, and stayed leader without followers.
/// - A server was removed before it knew any member, and then asked nobody.
/// - A leader began a change of the members just after its own removal.
/// - A new cluster stayed at the first format level, which repairs nothing.
/// - Snapshots missed the writes of a client that had begun before a new cluster raised its level.
/// - The first leader was wiped before another founder had the first entry, and nobody campaigned.
/// - A new server joined before its addition was committed, and the next leader refused it as not empty.
/// - A judge expected progress from a client that had heard of none of the running voters.
const BROKE_ONCE: &[(u64, &[Feature])] = &[
    (708_199_578, &[]),
    (708_200_553, &[Newcomers]),
    (708_200_639, &[Newcomers]),
    (708_199_805, &[]),
    (2_043_032_593, &[Newcomers]),
    (2_575_048_814, &[Newcomers]),
    (2_575_049_385, &[Newcomers]),
    (9_122_027_908, &[]),
    (7_122_800_343, &[Newcomers, Keys, Rewrites, Moves]),
    (7_122_801_324, &[Moves]),
    (
        7_300_000_259,
        &[Rewrites, MuchRot, SilentSublessee, Progress, Lockers, LateReturn, Packs, LongEdits, ShortLogs],
    ),
    (
        7_400_000_193,
        &[
            Delegations,
            Moves,
            SilentSublessee,
            Snapshots,
            Objects,
            LargeFiles,
            Progress,
            Mirror,
            Lockers,
            TinyCaches,
            Packs,
        ],
    ),
    (
        7_900_000_159,
        &[
            Newcomers,
            Keys,
            Delegations,
            Rewrites,
            SilentSublessee,
            Quotas,
            Snapshots,
            Copies,
            SmallPackets,
            Progress,
            LateReturn,
            NewDisk,
        ],
    ),
    (8_600_000_213, &[Delegations, UnequalTimers, Rewrites, SilentSublessee, Snapshots]),
    (8_700_000_330, &[Keys, AccessTimes, UnequalTimers, Moves, Ambushes, SilentSublessee]),
    (
        320_982_901_762,
        &[
            Newcomers,
            Delegations,
            AccessTimes,
            UnequalTimers,
            Rewrites,
            SilentSublessee,
            Snapshots,
            Objects,
            Progress,
            Lockers,
            LateReturn,
            NewDisk,
            TinyCaches,
            Packs,
            Versions,
        ],
    ),
    (
        7_700_000_014,
        &[
            Newcomers,
            Keys,
            Delegations,
            AccessTimes,
            Rewrites,
            Moves,
            SilentSublessee,
            Quotas,
            Objects,
            Sleepers,
            Sharers,
            LargeFiles,
            Progress,
            Lockers,
            Tiers,
            Crowd,
            Versions,
            BusyDisks,
            Mappers,
        ],
    ),
];
/// Number of new seeds in a normal test run; `scripts/suites/endurance` runs thousands before a release.
const FRESH: u64 = 2;
/// A long run reduces at most this many of its failing seeds.
const SHRUNK_MAX: usize = 3;
/// Time limit of a run, in seconds: ample even without optimisation, on a busy machine.
const RUN_SECS_MAX: &str = "1000";
/// Maximum number of runs that are spent on reducing one failing seed.
const SHRINK_RUNS_MAX: usize = 60;

/// Messages of all panics in a run.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A number from the environment, if it is set.
fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text}: must be a number")))
}

/// Runs a seed in a process of its own. If `keep` is given, the run has only the disturbances with these
/// indexes. A run that does not end is killed, and counts as failed.
fn child(seed: u64, keep: Option<&[usize]>) -> Output {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--kill-after=5", RUN_SECS_MAX]);
    // Nextest runs real clusters meanwhile. They go first, because their deadlines pass in real time.
    command.args(std::env::var_os("NEXTEST").map(|_| "nice")).arg(std::env::current_exe().unwrap());
    command.args(["a_run", "--exact", "--ignored", "--nocapture", "--test-threads=1"]);
    command.env("POHMELFS_SEED", seed.to_string());
    if let Some(keep) = keep {
        let list: Vec<String> = keep.iter().map(usize::to_string).collect();
        command.env("POHMELFS_KEEP_FAULTS", list.join(","));
    }
    command.output().unwrap()
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

fn line<'a>(output: &'a str, begin: &str) -> &'a str {
    output.lines().find_map(|line| line.strip_prefix(begin)).unwrap_or("did not come to its end")
}

struct Batch {
    ran: u64,
    /// The seeds that broke a rule, with their output.
    failed: Vec<(u64, String)>,
    coverage: Coverage,
}

/// Runs seeds in parallel, one on each processor. Stops early when `is_enough`, which gets the number of
/// failures so far, returns true.
fn run_all(seeds: impl Iterator<Item = u64> + Send, is_enough: impl Fn(usize) -> bool + Sync) -> Batch {
    let coverage = Mutex::new(Coverage::default());
    let left = Mutex::new(seeds);
    let failed = Mutex::new(Vec::new());
    let ran = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, std::num::NonZero::get) {
            scope.spawn(|| {
                while !is_enough(failed.lock().unwrap().len()) {
                    let Some(seed) = left.lock().unwrap().next() else { return };
                    let output = child(seed, None);
                    let text = printed(&output);
                    println!("seed {seed}: {}", line(&text, "RUN "));
                    ran.fetch_add(1, Ordering::Relaxed);
                    coverage.lock().unwrap().add(seed, &text);
                    if !output.status.success() {
                        // Print the failure at once, because a long run may be interrupted.
                        eprintln!("seed {seed} breaks a rule: scripts/simulate --replay {seed}");
                        failed.lock().unwrap().push((seed, text));
                    }
                }
            });
        }
    });
    Batch {
        ran: ran.into_inner(),
        failed: failed.into_inner().unwrap(),
        coverage: coverage.into_inner().unwrap(),
    }
}

fn assert_none_failed(Batch { ran, failed, .. }: &Batch) {
    for (seed, text) in failed {
        println!("==== seed {seed}\n{text}");
    }
    // A long run (`POHMELFS_MINUTES`) reduces its failing seeds right away, so that the reduced runs are
    // ready when somebody reads the output.
    if number("POHMELFS_MINUTES").is_some() {
        failed.iter().take(SHRUNK_MAX).for_each(|(seed, _)| make_smaller(*seed));
    }
    let seeds: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
    println!("SUMMARY {ran} runs, {} broke a rule: {seeds:?}", seeds.len());
    assert!(seeds.is_empty(), "seeds {seeds:?} broke a rule; scripts/simulate --replay SEED shows how");
}

/// Looks for the missing effects of a batch in the seeds from `next` on.
fn assert_covered(coverage: Coverage, next: u64) {
    // The highest seeds are all of one kind, so the search ends among seeds that can draw everything.
    let seeds = (next..=u64::MAX).take(10_000).chain(sites::run::HALF_FROM..);
    let missing = coverage.complete(seeds, |seed| {
        let output = child(seed, None);
        let text = printed(&output);
        if !output.status.success() {
            println!("==== seed {seed}\n{text}");
            panic!("seed {seed} breaks a rule: scripts/simulate --replay {seed}");
        }
        text
    });
    for effect in &missing {
        println!("IDLE {effect:?}");
    }
    assert!(missing.is_empty(), "these were drawn, but never took effect: {missing:?}");
}

/// The disturbances whose indexes `POHMELFS_KEEP_FAULTS` lists, or all if it is not set.
fn kept<T>(all: Vec<T>) -> Vec<T> {
    let Ok(keep) = std::env::var("POHMELFS_KEEP_FAULTS") else { return all };
    let keep: Vec<usize> = keep.split(',').filter_map(|at| at.parse().ok()).collect();
    all.into_iter().enumerate().filter(|(at, _)| keep.contains(at)).map(|(_, one)| one).collect()
}

fn show_what_servers_say() {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_ansi(false)
        .without_time()
        .init();
}

/// Runs a seed that is half-failed or has two sites, and returns its summary. `None` for other seeds.
fn run_on_machines(seed: u64) -> Option<String> {
    if let Some(mut plan) = half_failed::Plan::of(seed) {
        plan.faults = kept(plan.faults);
        return Some(plan.run());
    }
    let mut plan = sites::run::Plan::of(seed)?;
    plan.outages = kept(plan.outages);
    Some(plan.run())
}

#[test]
#[ignore = "one run, for the tests below and for people: POHMELFS_SEED names it"]
fn a_run() {
    let seed = number("POHMELFS_SEED").expect("POHMELFS_SEED=N");
    if std::env::var("RUST_LOG").is_ok() {
        // Set up logging in another thread. A thread gets the random keys of its hashers once, when it
        // creates its first hash map. In this thread, that must happen only after the run has seeded
        // `getrandom`.
        std::thread::spawn(show_what_servers_say).join().unwrap();
    }
    // A server catches a panic in a request and goes on, so the test would not notice the panic. This hook
    // records every panic for the verdict.
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.lock().unwrap().push(format!("something panicked: {panic}"));
        usual(panic);
    }));
    effects::begin();
    if let Some(summary) = run_on_machines(seed) {
        println!("RUN {summary}");
        coverage::report(seed);
        let panics = PANICS.lock().unwrap().join("\n");
        assert!(panics.is_empty(), "seed {seed}:\n{panics}");
        return;
    }
    let mut plan = run::Plan::of(seed);
    plan.disturbances = kept(plan.disturbances);
    println!("seed {seed}: {} clients, {} calls, {:?}", plan.clients, plan.calls, plan.features);
    for timed in plan.disturbances.iter().flatten() {
        println!("{timed}");
    }
    let mut verdict = run::run(&plan);
    verdict.broken.append(&mut PANICS.lock().unwrap());
    coverage::report(seed);
    for order in &verdict.orders {
        println!("ordered {order}");
    }
    for (server, reason) in &verdict.gave_up {
        println!("{server} gave up: {reason}");
    }
    println!(
        "RUN {} calls ({} unknown), {} records, {} reads, {} faults, {} orders, {:.1} s, {} looks, \
         {} answers under subleases, {} sublessees silenced, progress after {:.1?}, trace {:016x}",
        verdict.calls,
        verdict.unknown,
        verdict.records,
        verdict.reads,
        plan.disturbances.iter().map(Vec::len).sum::<usize>(),
        verdict.orders.len(),
        verdict.took.as_secs_f64(),
        verdict.looks,
        verdict.on_sublease,
        verdict.silenced,
        verdict.progress,
        verdict.trace,
    );
    assert!(verdict.broken.is_empty(), "seed {seed}:\n{}", verdict.broken.join("\n"));
}

#[test]
#[ignore = "makes a run that fails smaller, for people: POHMELFS_SEED names it"]
fn a_smaller_run() {
    let seed = number("POHMELFS_SEED").expect("POHMELFS_SEED=N");
    assert!(!child(seed, None).status.success(), "seed {seed} breaks no rule");
    make_smaller(seed);
}

/// Searches for the fewest disturbances with which the seed still fails, and prints that run.
fn make_smaller(seed: u64) {
    let count = if let Some(plan) = half_failed::Plan::of(seed) {
        plan.faults.len()
    } else if let Some(plan) = sites::run::Plan::of(seed) {
        plan.outages.len()
    } else {
        run::Plan::of(seed).disturbances.len()
    };
    let all: Vec<usize> = (0..count).collect();
    let found = shrink::shrink(&all, SHRINK_RUNS_MAX, |keep| {
        let fails = !child(seed, Some(keep)).status.success();
        println!("with disturbances {keep:?}: {}", if fails { "broken" } else { "holds" });
        fails
    });
    println!("{}", printed(&child(seed, Some(&found.list))));
    println!("fewest disturbances, after {} runs: {:?}", found.runs, found.list);
}

fn first_seed_with(feature: Feature) -> u64 {
    (run::FULL_FROM..).find(|seed| run::Plan::of(*seed).has(feature)).unwrap()
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    // A seed above `FULL_FROM` runs with keys. The full form of the test adds one below it, one with
    // versions, one with two sites, and a half-failed one.
    let more = std::env::var_os("POHMELFS_FULL")
        .map(|_| [18, first_seed_with(Versions), sites::run::ALL_FROM, half_failed::ALL_FROM]);
    for seed in more.into_iter().flatten().chain([first_seed_with(Keys)]) {
        let [first, second] = [(); 2].map(|()| child(seed, None));
        assert!(first.status.success(), "seed {seed}:\n{}", printed(&first));
        let [first, second] = [first, second].map(|output| line(&printed(&output), "RUN ").to_owned());
        assert!(first.contains("trace"), "seed {seed}: {first}");
        assert_eq!(first, second, "seed {seed}");
    }
}

/// Every patch for `scripts/simulate --broken` still applies to the sources.
#[test]
fn the_patches_of_broken_builds_still_apply() {
    let root = env!("CARGO_MANIFEST_DIR");
    let patches = std::fs::read_dir(format!("{root}/tests/simulation/broken")).unwrap();
    let mut count = 0;
    let paths = patches.map(|entry| entry.unwrap().path());
    for patch in paths.filter(|path| path.extension().is_some_and(|suffix| suffix == "patch")) {
        let mut command = Command::new("patch");
        command.args(["--dry-run", "--force", "--strip=1", "--directory", root, "--input"]).arg(&patch);
        let Ok(output) = command.output() else {
            println!("there is no program `patch` here");
            return;
        };
        assert!(output.status.success(), "{} fits no more:\n{}", patch.display(), printed(&output));
        count += 1;
    }
    assert!(count >= 10, "{count} patches");
}

#[test]
#[ignore = "variant of fresh_seeds_hold"]
fn seeds_that_once_found_a_bug_pass() {
    assert_none_failed(&run_all(BROKE_ONCE.iter().map(|(seed, _)| *seed), |_| false));
}

/// Runs consecutive seeds, starting at `POHMELFS_FROM`: either `POHMELFS_SEEDS` of them, or as many as fit
/// into `POHMELFS_MINUTES`. If `POHMELFS_STOP_AT_FIRST` is set, stops at the first failure. If
/// `POHMELFS_WITH` names a feature, skips the seeds that lack it.
#[test]
fn fresh_seeds_hold() {
    let from = number("POHMELFS_FROM")
        .unwrap_or_else(|| rand::rng().random_range(sites::run::HALF_FROM..sites::run::HALF_FROM << 1));
    let until = number("POHMELFS_MINUTES")
        .map(|m| std::time::Instant::now() + std::time::Duration::from_secs(m * 60));
    let count = if until.is_some() { u64::MAX - from } else { number("POHMELFS_SEEDS").unwrap_or(FRESH) };
    let at_first = std::env::var("POHMELFS_STOP_AT_FIRST").is_ok();
    let is_enough = |failed: usize| {
        (at_first && failed > 0) || until.is_some_and(|until| std::time::Instant::now() >= until)
    };
    let wanted = std::env::var("POHMELFS_WITH").ok().filter(|name| !name.is_empty());
    let wanted = wanted.map(|name| Feature::named(&name));
    // The highest seeds have no features.
    let end = if wanted.is_some() { sites::run::ALL_FROM } else { u64::MAX };
    assert!(from < end, "no seed from {end} on has a feature");
    let is_wanted =
        |seed: &u64| wanted.is_none_or(|feature| coverage::drawn(*seed).contains(&Effect::Of(feature)));
    let batch = run_all((from..end).filter(is_wanted).take(usize::try_from(count).unwrap()), is_enough);
    assert_none_failed(&batch);
    // A broken build counts as caught only if it breaks a rule.
    if !at_first {
        assert_covered(batch.coverage, from + batch.ran);
    }
}

#[test]
fn files_move_to_the_fast_tier_and_back_under_faults() {
    let mut coverage = Coverage::default();
    coverage.demand([Tier::Fast, Tier::Standard].map(Effect::MoveTo));
    assert_covered(coverage, run::FULL_FROM);
}
