//! `pohmelfs serve`: runs the servers of one configuration file, and restarts a server that has ended.
//!
//! Holds: when one server ends, the other server of the machine keeps running. If all servers fail at their
//! start, the command fails.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::process::{LOOK_GAP, ServerProcess, stop_all};
use super::{files, gateway};
use crate::cli::signals::Stop;
use crate::cli::{Failure, Global, key_value, logging, run_to_end};
use crate::config::{MACHINE_FILE, Part};
use crate::runtime::{self, Backoff, Instant};

/// The pause before a server is started again. It grows while the server keeps ending, so that a dead disk
/// does not flood the log, and begins anew once the server has run for as long as the longest pause.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

const FAST_FLAG: &str = "--fast";

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs serve
  pohmelfs serve --config host1.toml
  pohmelfs serve --config host1.toml --set meta.limits.cache_bytes=4GiB

The sections [meta], [data], [fast] and [s3] of the file each run as a process.
A server that exits is restarted; the others keep running.")]
pub(in crate::cli) struct ServiceArgs {
    #[command(flatten)]
    source: FileArgs,
}

// The flags that name the configuration of a machine.
#[derive(Clone, Debug, Args)]
pub(super) struct FileArgs {
    /// Configuration file, TOML
    #[arg(long, env = "POHMELFS_CONFIG", value_name = "FILE", default_value = MACHINE_FILE)]
    pub(super) config: PathBuf,
    /// Set a key, such as data.reserve_bytes=1GiB; overrides environment and file
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    pub(super) set: Vec<(String, String)>,
}

pub(in crate::cli) fn run(global: &Global, args: &ServiceArgs) -> Result<ExitCode, Failure> {
    logging::start(global, "info").map_err(Failure::usage)?;
    let FileArgs { config, set } = &args.source;
    let machine = files::load(config, set)?;
    if !config.is_file() {
        return Err(Failure::usage(format!(
            "{} must be a regular file: each server reads it at its start",
            config.display()
        )));
    }
    let mut processes: Vec<ServerProcess> =
        machine.servers().map(|server| ServerProcess::new(global, server, config)).collect();
    if let Some(process) = processes.last_mut()
        && machine.fast.is_some()
    {
        process.command.arg(FAST_FLAG);
    }
    for process in &mut processes {
        process.command.args(set.iter().map(|(key, value)| format!("--set={key}={value}")));
    }
    let server_count = processes.len();
    if let Some((settings, beside)) = gateway::settings(config, set)?.zip(machine.servers().next()) {
        processes.push(gateway::process(global, &settings, beside, &machine.cluster()));
    }
    run_to_end(tokio::runtime::Builder::new_current_thread().enable_all().build()?, async {
        let mut stop = Stop::listen()?;
        // It is safe to cancel `keep_running`: its only await is a sleep.
        let outcome = tokio::select! {
            failed = keep_running(&mut processes, server_count) => failed,
            () = stop.asked() => Ok(ExitCode::SUCCESS),
        };
        stop_all(&mut processes, &mut stop).await?;
        outcome
    })
}

/// The state that decides when a server is restarted.
#[derive(Clone)]
struct Schedule {
    /// While the server runs, the time of its last start. Otherwise the time of its next start.
    start: Instant,
    pause: Duration,
    /// True if the server failed soon after its last start. A server that a signal has killed does not count
    /// as failed.
    cannot_start: bool,
}

impl Schedule {
    fn ended(&mut self, now: Instant, is_error: bool) {
        let is_soon = now - self.start < PAUSE.max;
        self.pause = if is_soon { PAUSE.after(self.pause) } else { PAUSE.min };
        self.start = now + self.pause;
        self.cannot_start = is_soon && is_error;
    }
}

/// Starts the servers, and restarts every server that ends. Runs forever, unless it returns an error.
/// A gateway comes after the `server_count` servers, and does not keep the command running by itself.
async fn keep_running(processes: &mut [ServerProcess], server_count: usize) -> Result<ExitCode, Failure> {
    for (index, process) in processes.iter_mut().enumerate() {
        process.start()?;
        if process.server.part == Part::Data && index < server_count {
            // Turn `forget_missing` off for all later starts. That option makes the data server give up
            // directories that are missing, which an automatic restart must never do.
            let part = if process.command.get_args().any(|arg| arg == FAST_FLAG) { "fast." } else { "" };
            process.command.arg(format!("--set={part}forget_missing=false"));
        }
    }
    let first = Schedule { start: runtime::now(), pause: Duration::ZERO, cannot_start: false };
    let mut schedules = vec![first; processes.len()];
    while !schedules[..server_count].iter().all(|schedule| schedule.cannot_start) {
        runtime::sleep(LOOK_GAP).await;
        let now = runtime::now();
        for (process, schedule) in processes.iter_mut().zip(&mut schedules) {
            if let Some(status) = process.ended()? {
                schedule.ended(now, status.code().is_some_and(|code| code != 0));
                logs::error!(name = %process.server.name, %status, next_start_in = ?schedule.pause, "server has ended");
            } else if process.id().is_none() && now >= schedule.start {
                schedule.cannot_start = false;
                if let Err(reason) = process.start() {
                    schedule.ended(now, true);
                    logs::error!(%reason, next_start_in = ?schedule.pause, "server was not started");
                }
            }
        }
    }
    Err(Failure::new("no server of this machine can start: the lines above say why"))
}
