//! `pohmelfs watchdog DIR LOCK`: the process that watches over a directory of a data server. Only the data
//! server starts it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

use super::Failure;
use crate::runtime::disk;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs watchdog /disk1/pohmelfs /disk1/pohmelfs/pohmelfs-data.lock")]
pub(super) struct WatchdogArgs {
    /// The directory to watch
    dir: PathBuf,
    /// The lock file of the directory
    lock: PathBuf,
}

pub(super) fn run(args: &WatchdogArgs) -> Result<ExitCode, Failure> {
    hear_no_signals().map_err(Failure::new)?;
    disk::watch(&args.dir, &args.lock).map_err(Failure::new)?;
    Ok(ExitCode::SUCCESS)
}

/// Ignores the signals that ask a server to stop. A service manager or a terminal sends these signals to the
/// watchdog as well as to the server. But the watchdog must outlive the server, because the server uses the
/// directory until its own end.
fn hear_no_signals() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _inside = runtime.enter();
    for kind in [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()] {
        // The drop does not remove tokio's signal handler. The handler stays, and the signal has no effect.
        drop(signal(kind)?);
    }
    Ok(())
}
