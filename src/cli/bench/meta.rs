//! `pohmelfs bench meta`: creates and lookups per second, for several numbers of callers.
//!
//! Calls go to all metadata servers in turn, so most creates arrive at a follower, and followers answer most
//! lookups. Each caller works in a directory of its own, as programs usually do; with `--shared`, all callers
//! use the same directory. The lookups use 10,000 names in all. Lookups are measured before creates. The
//! reason: after the creates, the servers write to their databases for as long as the creates took, which
//! would slow lookups down.

use std::time::Duration;

use clap::Args;
use futures::future::try_join_all;
use futures::stream::{self, TryStreamExt as _};

use super::super::text::{self, print};
use super::super::{Failure, Global};
use super::samples::{ResultLine, Samples};
use crate::cli::progress;
use crate::client::{Client, ClientError};
use crate::runtime::{self, Instant};
use crate::types::{InodeId, Name};

/// Time before each measurement in which connections open and caches warm up. The warm-up takes at most half
/// as long as the measurement.
const WARM_UP: Duration = Duration::from_millis(500);

/// Pause before the lookups are measured. It gives the servers time to write the new names from memory to
/// their databases.
const REST: Duration = Duration::from_secs(4);

/// The total number of names that the bench creates in order to look them up. Each measurement of lookups
/// gets an equal share of these names.
const NAMES: u64 = 10_000;

/// How many of the names for the lookups are created at the same time.
const FILLERS: usize = 64;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs bench meta
  pohmelfs bench meta --callers 1,64 --seconds 10 --json")]
pub(super) struct MetaArgs {
    /// Numbers of concurrent callers, one measurement for each
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256", value_name = "COUNTS")]
    callers: Vec<usize>,
    /// Duration of each measurement: seconds, or a time such as 200ms
    #[arg(long, default_value = "5", value_parser = length)]
    seconds: Duration,
    /// Measure only creates
    #[arg(long)]
    no_lookups: bool,
    /// Send every lookup to the servers, instead of answering repeated ones from the client's cache
    #[arg(long)]
    uncached: bool,
    /// Number of sessions that the callers share
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=64))]
    clients: u8,
    /// Let all callers work in one directory
    #[arg(long)]
    shared: bool,
    /// Print a list of measurements as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn length(word: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(50)..=Duration::from_mins(10);
    text::seconds(word)
        .ok()
        .filter(|time| allowed.contains(time))
        .ok_or("give a time from 50ms to 600 seconds")
}

pub(super) async fn run(global: &Global, args: &MetaArgs) -> Result<(), Failure> {
    if let Some(bad) = args.callers.iter().find(|c| !(1..=4096).contains(*c)) {
        return Err(Failure::usage(format!("--callers {bad}: give numbers from 1 to 4096")));
    }
    let mut clients = Vec::new();
    for _ in 0..args.clients {
        let client = super::connect(global, "pohmelfs bench meta").await?;
        if args.uncached {
            client.pause_caching(Duration::MAX);
        }
        clients.push(client);
    }
    let lines =
        super::in_own_directory(&clients[0], "/", async |dir| measure(&clients, &dir, args).await).await;
    for client in clients {
        client.close().await;
    }
    show(&lines?, args.json)
}

async fn measure(clients: &[Client], dir: &str, args: &MetaArgs) -> Result<Vec<ResultLine>, ClientError> {
    let time = args.seconds;
    let trees = if args.no_lookups { Vec::new() } else { make_names(clients, dir, args).await? };
    let rest = if trees.is_empty() { Duration::ZERO } else { REST };
    let count = u32::try_from(trees.len() + args.callers.len()).unwrap_or(u32::MAX);
    let progress = progress::timed(rest + (TimedWindow::warm_up(time) + time) * count).with_message("rest");
    runtime::sleep(rest).await;
    let mut lines = Vec::new();
    for (tree, each) in trees {
        let callers = tree.len();
        progress.set_message(format!("lookups, {callers} at a time"));
        let samples = together(tree.into_iter().map(|place| lookups(place, each, time))).await?;
        lines.push(samples.line("lookup", callers, time));
    }
    for &callers in &args.callers {
        let places = places(clients, &format!("{dir}/{callers}"), callers, args.shared).await?;
        progress.set_message(format!("creates, {callers} at a time"));
        let samples = together(places.into_iter().map(|place| creates(place, time))).await?;
        lines.push(samples.line("create", callers, time));
    }
    progress.finish_and_clear();
    Ok(lines)
}

/// Creates the names that the lookups will use. Returns, for each measurement, the `Workplace` of each caller
/// and the number of names in each `Workplace`.
async fn make_names(
    clients: &[Client],
    dir: &str,
    args: &MetaArgs,
) -> Result<Vec<(Vec<Workplace>, u64)>, ClientError> {
    let made = progress::things(Some(NAMES), "names to look up");
    let names = NAMES / args.callers.len() as u64;
    let mut trees = Vec::new();
    for &callers in &args.callers {
        let tree = places(clients, &format!("{dir}/names-{callers}"), callers, args.shared).await?;
        let each = names.div_ceil(callers as u64);
        fill(&tree, each, &made).await?;
        trees.push((tree, each));
    }
    Ok(trees)
}

#[derive(Clone)]
pub(super) struct Workplace {
    client: Client,
    caller: usize,
    parent: InodeId,
}

/// A place for each caller: a directory of its own below `dir`, or `dir` itself if shared.
pub(super) async fn places(
    clients: &[Client],
    dir: &str,
    callers: usize,
    shared: bool,
) -> Result<Vec<Workplace>, ClientError> {
    let mut places = Vec::new();
    for caller in 0..callers {
        let path = if shared { dir.to_owned() } else { format!("{dir}/{caller}") };
        let parent = clients[0].mkdir_all(&path, 0o700).await?.inode;
        places.push(Workplace { client: clients[caller % clients.len()].clone(), caller, parent });
    }
    Ok(places)
}

/// Runs each caller in a task of its own, and merges their samples.
pub(super) async fn together<F>(callers: impl Iterator<Item = F>) -> Result<Samples, ClientError>
where
    F: Future<Output = Result<Samples, ClientError>> + Send + 'static,
{
    let tasks: Vec<_> = callers.map(|caller| runtime::spawn("bench-caller", caller)).collect();
    let results = try_join_all(tasks.into_iter().map(|task| async {
        // A caller that panicked measured nothing; its panic is in the log.
        task.await.unwrap_or_else(|| Ok(Samples::default()))
    }))
    .await?;
    Ok(Samples::merged(results))
}

/// The time of one measurement, without the warm-up. An operation counts only if it lies within this time.
struct TimedWindow {
    begin: Instant,
    end: Instant,
}

impl TimedWindow {
    fn warm_up(time: Duration) -> Duration {
        WARM_UP.min(time / 2)
    }

    fn of(time: Duration) -> Self {
        let begin = runtime::now() + Self::warm_up(time);
        Self { begin, end: begin + time }
    }

    fn counts(&self, from: Instant, to: Instant) -> bool {
        from >= self.begin && to <= self.end
    }
}

/// Creates `each` files in every one of the `places`.
pub(super) async fn fill(
    places: &[Workplace],
    each: u64,
    made: &indicatif::ProgressBar,
) -> Result<(), ClientError> {
    let names = (0..each).flat_map(|number| places.iter().map(move |place| Ok((place, number))));
    stream::iter(names)
        .try_for_each_concurrent(FILLERS, async |(place, number)| {
            place
                .client
                .create_at(place.parent, name(place.caller, number), 0o600, true)
                .await
                .map(|_| made.inc(1))
        })
        .await
}

pub(super) async fn creates(place: Workplace, time: Duration) -> Result<Samples, ClientError> {
    let Workplace { client, caller, parent } = &place;
    repeat(time, |number| client.create_at(*parent, name(*caller, number), 0o600, true)).await
}

/// Looks up random names that exist in `place`; `each` is the number of these names.
pub(super) async fn lookups(place: Workplace, each: u64, time: Duration) -> Result<Samples, ClientError> {
    let Workplace { client, caller, parent } = &place;
    repeat(time, |_| async move { client.lookup(*parent, &name(*caller, runtime::random_below(each))).await })
        .await
}

/// Makes one call after the other, each with its number, for a warm-up and then for `time`.
pub(super) async fn repeat<T, F>(time: Duration, call: impl Fn(u64) -> F) -> Result<Samples, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let window = TimedWindow::of(time);
    let mut samples = Samples::default();
    let mut number = 0;
    loop {
        let from = runtime::now();
        if from >= window.end {
            return Ok(samples);
        }
        call(number).await?;
        number += 1;
        let to = runtime::now();
        if window.counts(from, to) {
            samples.push(to - from);
        }
    }
}

fn name(caller: usize, number: u64) -> Name {
    // A letter, digits and a hyphen always form a valid name.
    Name::new(format!("f{caller}-{number}"))
        .unwrap_or_else(|e| unreachable!("a generated name is invalid: {e}"))
}

fn show(lines: &[ResultLine], json: bool) -> Result<(), Failure> {
    if json {
        return print(&(serde_json::to_string_pretty(lines).map_err(Failure::new)? + "\n"));
    }
    let rows = lines.iter().map(|line| {
        [
            line.what.to_owned(),
            line.callers.to_string(),
            format!("{:.0}", line.rate),
            format!("{:.2}", line.p50_ms),
            format!("{:.2}", line.p99_ms),
            line.count.to_string(),
        ]
    });
    print(&text::figures(["WHAT", "CALLERS", "OPS/S", "P50 MS", "P99 MS", "OPS"], rows))
}
