//! `pohmelfs bench`: measures the speed of a running cluster, from one client process.
//!
//! Holds: only acknowledged operations are counted; a bench removes all files it made, also after a failure
//! or Ctrl-C.
//! Not here: comparisons with other systems (`scripts/bench`).

mod bounds;
mod data;
mod hardware;
mod meta;
mod overview;
mod samples;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::interrupt::unless_interrupted;
use super::{Failure, Global, text};
use crate::client::{Client, ClientError, ClientOptions, Spread};
use crate::runtime;
use crate::types::FsError;

/// Flags of `bench`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs bench
  pohmelfs bench meta --callers 16
  pohmelfs bench data --size 256M")]
pub(super) struct BenchArgs {
    #[command(subcommand)]
    what: Option<What>,
    #[command(flatten)]
    overview: overview::OverviewArgs,
}

#[derive(Clone, Debug, Subcommand)]
enum What {
    /// Measure creates and linearizable lookups per second, and their latencies
    Meta(meta::MetaArgs),
    /// Measure how fast files are stored and read back
    Data(data::DataArgs),
}

pub(super) async fn run(global: &Global, args: &BenchArgs) -> Result<ExitCode, Failure> {
    match &args.what {
        None => Box::pin(overview::run(global, &args.overview)).await?,
        // The rule that clap has for this would refuse `bench --cluster ADDRESS meta` too.
        Some(_) if args.overview != overview::OverviewArgs::default() => {
            return Err(Failure::usage("give the flags of `meta` or `data` after that word"));
        }
        Some(What::Meta(args)) => meta::run(global, args).await?,
        Some(What::Data(args)) => data::run(global, args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Maximum number of attempts to remove the directory of a bench. During the first attempts, requests that
/// were in flight when a bench was interrupted may still create files in the directory.
const REMOVALS_MAX: usize = 10;
/// Pause between two attempts to remove the directory of a bench.
const REMOVAL_PAUSE: Duration = Duration::from_millis(100);

/// A client whose calls go to all metadata servers in turn.
async fn connect(global: &Global, label: &str) -> Result<Client, Failure> {
    let options = ClientOptions {
        label: label.to_owned(),
        spread: Spread::Even,
        blocks_in_flight: 6,
        memory_max: 128 << 20,
        ..ClientOptions::default()
    };
    let client =
        Client::connect_with_key(&global.servers()?, options, global.key()?).await.map_err(Failure::new)?;
    super::connect::in_site(global, client).await
}

/// Makes a directory for a bench, runs the bench, and removes the directory even if the bench failed.
async fn in_own_directory<R>(
    client: &Client,
    parent: &str,
    bench: impl AsyncFnOnce(String) -> Result<R, ClientError>,
) -> Result<R, Failure> {
    let dir = format!("{}/bench-{:016x}", parent.trim_end_matches('/'), runtime::random_u64());
    client.mkdir(&dir, 0o700).await.map_err(|e| {
        Failure::new(format!("{e}; `pohmelfs bench --dir PATH` measures in another directory"))
    })?;
    let outcome = unless_interrupted(bench(dir.clone())).await;
    if outcome.is_err() {
        text::note(&format!("pohmelfs: removing {dir} and the files in it; Ctrl-C leaves them there\n"));
    }
    let by_hand = format!("remove it with `pohmelfs fs rm -r {dir}`");
    match unless_interrupted(remove(client, &dir)).await {
        Err(interrupted) => {
            text::complain(&format!("{dir} was not removed: {by_hand}"));
            return Err(interrupted);
        }
        // The removal failed. If the bench succeeded, return the error of the removal. If the bench failed
        // too, the next arm prints the error of the removal, and the function returns the error of the bench.
        Ok(Err(e)) if matches!(outcome, Ok(Ok(_))) => {
            return Err(Failure::new(format!(
                "the measurement succeeded, but {dir} cannot be removed: {e}; {by_hand}"
            )));
        }
        Ok(Err(e)) => text::complain(&format!("cannot remove {dir}: {e}; {by_hand}")),
        Ok(Ok(())) => {}
    }
    outcome?.map_err(Failure::new)
}

async fn remove(client: &Client, dir: &str) -> Result<(), ClientError> {
    let bar = super::progress::things(None, "names removed");
    for _ in 1..REMOVALS_MAX {
        match client.remove_tree_with(dir, || bar.inc(1)).await {
            Err(e) if e.fs() == Some(FsError::NotEmpty) => runtime::sleep(REMOVAL_PAUSE).await,
            removed => return removed.map(drop),
        }
    }
    client.remove_tree_with(dir, || bar.inc(1)).await.map(drop)
}
