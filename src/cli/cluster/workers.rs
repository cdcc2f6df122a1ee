//! `pohmelfs workers`: shows and directs the background work.
//!
//! The leader judges each order (`meta/jobs/recovery/orders.rs`). Holds: every command can be repeated.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use comfy_table::Cell;
use indicatif::HumanDuration;
use serde_json::json;

use super::super::status::{known, table, terminal_width};
use super::super::text::{self, print};
use super::super::{Failure, Global};
use super::operator::{Operator, PAUSE};
use crate::config::units;
use crate::runtime;
use crate::types::{Job, Orders};
use crate::wire::background::BackgroundRequest;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::{Order, Ordered};
use crate::wire::status::states::WorkState;
use crate::wire::status::{RecoveryStatus, WorkStatus};

/// Longest wait for a leader that reports the background work. This is enough time for several elections.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs workers
  pohmelfs workers pause rebalance
  pohmelfs workers resume rebalance
  pohmelfs workers limit 50MiB

Before planned downtime of a machine, use `pohmelfs cluster maintenance`.")]
pub(in crate::cli) struct WorkersArgs {
    #[command(subcommand)]
    command: Option<WorkersCommand>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum WorkersCommand {
    /// Pause a job; moves that have already begun still finish
    #[command(after_help = "Examples:\n  pohmelfs workers pause rebalance")]
    Pause {
        /// A job that works on blocks: in `pohmelfs workers`, the lines from repair to shift
        #[arg(value_parser = job)]
        job: Job,
    },
    /// Resume a paused job
    #[command(after_help = "Examples:\n  pohmelfs workers resume rebalance")]
    Resume {
        /// A job that works on blocks: in `pohmelfs workers`, the lines from repair to shift
        #[arg(value_parser = job)]
        job: Job,
    },
    /// Set the rate limit for each data server's block fetches, and for rewrites
    #[command(
        after_help = "Examples:\n  pohmelfs workers limit 50MiB\n  pohmelfs workers limit auto       as in a new cluster"
    )]
    Limit {
        /// Bytes per second, such as 50MiB; or auto, which follows the number of each server's disks
        #[arg(value_parser = rate)]
        rate: Rate,
    },
}

#[derive(Clone, Copy, Debug)]
enum Rate {
    Auto,
    Fixed(u64),
}

fn job(word: &str) -> Result<Job, String> {
    let job = Job::ALL.into_iter().find(|job| job.name().eq_ignore_ascii_case(&word.replace('-', "_")));
    job.ok_or_else(|| {
        format!("give one of {}; no other job can be paused", Job::ALL.map(Job::name).join(", "))
    })
}

fn rate(word: &str) -> Result<Rate, &'static str> {
    match word.to_ascii_lowercase().trim_end_matches("/s") {
        "auto" => Ok(Rate::Auto),
        size => units::bytes(size).map(Rate::Fixed).ok_or("give bytes per second, such as 50MiB, or auto"),
    }
}

pub(in crate::cli) async fn workers(global: &Global, args: &WorkersArgs) -> Result<ExitCode, Failure> {
    let mut operator = Operator::of(global)?;
    let (order, effect) = match args.command {
        Some(WorkersCommand::Pause { job }) => (Order::Pause(job), format!("the {} is paused", job.name())),
        Some(WorkersCommand::Resume { job }) => (Order::Resume(job), format!("the {} goes on", job.name())),
        Some(WorkersCommand::Limit { rate: rate @ Rate::Fixed(len) }) => (Order::Limit(len), limit(rate)),
        Some(WorkersCommand::Limit { rate: Rate::Auto }) => {
            return match operator.send(&MetaRequest::Background(BackgroundRequest::SetRateAuto)).await? {
                MetaReply::Ordered(ordered) => tell(&ordered, &limit(Rate::Auto), args.json),
                other => Err(Failure::new(format!("unexpected answer {other:?}"))),
            };
        }
        None => {
            let recovery = look(&mut operator).await?;
            print(&if args.json {
                format!("{:#}\n", json!(recovery))
            } else {
                render(&recovery, terminal_width())
            })?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    tell(&operator.order(order).await?, &effect, args.json)
}

async fn look(operator: &mut Operator) -> Result<RecoveryStatus, Failure> {
    let began = runtime::now();
    while began.elapsed() < LEADERLESS_MAX {
        // Wait until the status lists the repair job: a new leader lists it only after its first round.
        // If that round fails, show its error.
        let is_told = |recovery: &RecoveryStatus| {
            recovery.of(Job::Repair.name()).is_some()
                || recovery
                    .of("upkeep")
                    .is_some_and(|work| work.state == WorkState::Waiting && work.error_count > 0)
        };
        if let Some(recovery) = operator.look().await?.recovery.filter(is_told) {
            return Ok(recovery);
        }
        runtime::sleep(PAUSE).await;
    }
    Err(Failure::new("no metadata leader answers: see `pohmelfs status`"))
}

/// Prints the answer to an order, with the `effect` that the order has if it was accepted.
pub(in crate::cli) fn tell(ordered: &Ordered, effect: &str, json: bool) -> Result<ExitCode, Failure> {
    let word = match ordered {
        Ordered::Done => "done",
        Ordered::Already => "already so",
        Ordered::Later => {
            return Err(Failure::new("the leader is still counting blocks: repeat the command"));
        }
        Ordered::Refused(reason) => return refuse(reason, json),
    };
    let line = if json {
        json!({ "outcome": word }).to_string()
    } else {
        format!("{word}: {}", text::shown(effect.as_bytes()))
    };
    print(&(line + "\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Ends a command whose change was refused.
pub(in crate::cli) fn refuse(reason: &str, json: bool) -> Result<ExitCode, Failure> {
    if !json {
        return Err(Failure::new(reason));
    }
    let told = json!({ "outcome": "refused", "reason": reason }).to_string() + "\n";
    text::end(print(&told), ExitCode::FAILURE)
}

fn limit(rate: Rate) -> String {
    let size = |rate| text::size(rate, false);
    match rate {
        Rate::Fixed(rate) => format!("each data server fetches at most {}/s", size(rate)),
        Rate::Auto => format!(
            "each data server fetches at most {}/s, or {}/s for each of its disks if that is more",
            size(Orders::default().rate_max),
            size(Orders::RATE_PER_DISK)
        ),
    }
}

fn time_left(work: &WorkStatus) -> Option<HumanDuration> {
    work.seconds_left.map(|seconds| HumanDuration(Duration::from_secs(seconds.min(u32::MAX.into()))))
}

/// The progress of some work, as a part of a sentence.
pub(super) fn progress(work: &WorkStatus) -> String {
    let mut line = format!("{} to copy", text::size(work.bytes_left, false));
    if let Some(time) = time_left(work) {
        line += &format!(" at {}/s, about {time}", text::size(work.rate, false));
    }
    if work.state == WorkState::Paused {
        line += &format!("; the {} is paused", work.name);
    } else if !work.waits_for.is_empty() {
        line += &format!("; the {} waits for {}", work.name, work.waits_for);
    }
    line
}

fn render(recovery: &RecoveryStatus, width: Option<u16>) -> String {
    let header = ["work", "state", "blocks left", "bytes left", "rate", "ends in", "errors"];
    let size = |len: u64, unit| known((len > 0).then(|| text::size(len, false) + unit));
    let rows = recovery.work.iter().map(|work| {
        vec![
            Cell::new(&work.name),
            Cell::new(work.state),
            known(Some(work.blocks_left)),
            size(work.bytes_left, ""),
            size(work.rate, "/s"),
            known(time_left(work)),
            known(Some(work.error_count)),
        ]
    });
    let mut out = table(&header, rows, &["blocks left", "errors"], width) + "\n";
    for work in &recovery.work {
        for (what, words) in [(" waits for", &work.waits_for), (", last error:", &work.last_error)] {
            if !words.is_empty() {
                out += &format!("{}{what} {}\n", work.name, text::shown(words.as_bytes()));
            }
        }
    }
    out + &limit(if recovery.rate_is_auto { Rate::Auto } else { Rate::Fixed(recovery.rate_max) }) + "\n"
}
