//! `pohmelfs mirror run`: repeats the rounds while this side is the source, and this command has the turn.
//!
//! Holds: no failure of a round ends the command, and no message is repeated while it stays true.

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::locks::{LockSession, Locks, MirrorTurn};
use super::other_side::OtherSide;
use super::{Pair, find_end};
use crate::cli::backup::common::{INCOMPLETE, showing, summary};
use crate::cli::connect::RateLimit;
use crate::cli::{Failure, text};
use crate::client::backup::Progress;
use crate::client::backup::mirror::{Mirror, RoundReport};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::InodeId;
use crate::types::mirrors::{MirrorRefusal, MirrorRole, MirrorStep};

const INTERVAL_MAX: Duration = Duration::from_hours(24);
/// A command that waits for its turn, or has failed, tries again after this long at most.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// After a refusal, the line and the target rest so many times as long as the attempt took, up to the time
/// below. The same bytes may well be refused again.
const REST_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    pub(super) pair: Pair,
    /// Time from the start of one round to the start of the next
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval, allow_hyphen_values = true)]
    interval: Duration,
    #[command(flatten)]
    pub(super) rate: RateLimit,
    /// End after one round
    #[arg(long)]
    once: bool,
}

fn interval(text: &str) -> Result<Duration, String> {
    let fits = |time: &Duration| (Duration::from_secs(1)..=INTERVAL_MAX).contains(time);
    text::seconds(text).ok().filter(fits).ok_or_else(|| "give a time from 1s to 1d, such as 5s".into())
}

/// What a turn has come to.
enum Outcome {
    Round(Box<RoundReport>),
    Waiting(&'static str),
    /// The mirror has ended.
    Gone,
}

struct Runner<'a> {
    client: &'a Client,
    dir: InodeId,
    mirror: Mirror<'a>,
    locks: &'a Locks<'a>,
    args: &'a RunArgs,
    json: bool,
}

pub(super) async fn run(
    session: &LockSession<'_>,
    client: &Client,
    other: &OtherSide<'_>,
    args: &RunArgs,
    json: bool,
) -> Result<ExitCode, Failure> {
    args.rate.apply_to_sending(client);
    let dir = match find_end(client, &args.pair.dir).await {
        // A service manager need not try again.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => {
            return Err(Failure::usage(error));
        }
        found => found?.dir,
    };
    let locks = session.locks_of(dir).await?;
    let mut runner =
        Runner { client, dir, mirror: Mirror::new(client, dir, other), locks: &locks, args, json };
    if args.once { Box::pin(runner.once()).await } else { Box::pin(runner.repeat()).await }
}

impl Runner<'_> {
    async fn once(&mut self) -> Result<ExitCode, Failure> {
        self.locks.take(MirrorTurn::Round).await?;
        let progress = Progress::default();
        let round = showing(&progress, Box::pin(self.mirror.round(self.args.interval, &progress))).await;
        let report = round.map_err(|error| error.at(&self.args.pair.dir))?;
        report.lack.iter().for_each(|lack| text::complain(lack));
        let code = if report.lack.is_some() { INCOMPLETE.into() } else { ExitCode::SUCCESS };
        text::end(text::print(&self.line(&report, &progress)), code)
    }

    async fn repeat(&mut self) -> Result<ExitCode, Failure> {
        let mut said = String::new();
        loop {
            let began = runtime::now();
            let progress = Progress::default();
            let outcome = Box::pin(self.turn(&progress)).await;
            let (words, pause) = match &outcome {
                Ok(Outcome::Round(report)) => {
                    if self.json {
                        text::print(&self.line(report, &progress))?;
                    }
                    let words = report.lack.clone().unwrap_or_else(|| "the target is current".into());
                    (words, self.args.interval.saturating_sub(began.elapsed()))
                }
                Ok(Outcome::Waiting(words)) => ((*words).to_owned(), RETRY_PAUSE),
                Ok(Outcome::Gone) => {
                    return Err(Failure::usage(
                        ClientError::from(MirrorRefusal::Unknown).at(&self.args.pair.dir),
                    ));
                }
                Err(error) => (error.to_string(), self.pause_after(error, began.elapsed())),
            };
            if !matches!(outcome, Ok(Outcome::Round(_))) {
                // Another machine may have a better way to the target.
                self.give_up(MirrorTurn::Worker).await;
            }
            if words != said {
                text::complain(&words);
                said = words;
            }
            runtime::sleep(pause).await;
        }
    }

    fn pause_after(&self, error: &ClientError, took: Duration) -> Duration {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::InvalidInput => {
                self.args.interval.max(took * REST_FACTOR).min(REST_MAX)
            }
            _ => RETRY_PAUSE,
        }
    }

    async fn turn(&mut self, progress: &Progress) -> Result<Outcome, ClientError> {
        if let Some(outcome) = self.unless_source().await? {
            return Ok(outcome);
        }
        self.require_same_dir().await?;
        if !self.locks.try_take(MirrorTurn::Worker).await? {
            return Ok(Outcome::Waiting("another `pohmelfs mirror run` works: waiting"));
        }
        self.locks.take(MirrorTurn::Round).await?;
        let round = async {
            // A switch may have had the turn.
            if let Some(outcome) = self.unless_source().await? {
                return Ok(outcome);
            }
            Ok(Outcome::Round(Box::new(self.mirror.round(self.args.interval, progress).await?)))
        };
        let outcome = Box::pin(round).await;
        self.give_up(MirrorTurn::Round).await;
        outcome
    }

    /// Fails, and raises the alarm, if the path no longer leads to the source. Rounds would go on for a
    /// directory that has been moved away, and protect nothing at the path.
    async fn require_same_dir(&self) -> Result<(), ClientError> {
        let path = &self.args.pair.dir;
        match self.client.stat(path).await {
            Ok(dir) if dir.inode == self.dir => return Ok(()),
            Err(error) if error.fs().is_none() => return Err(error),
            _ => {}
        }
        let words = format!(
            "the source is no longer at {}: rename it back, give `pohmelfs mirror run` its new path, or run \
             `pohmelfs mirror end`",
            path.display()
        );
        let interval_secs = u32::try_from(self.args.interval.as_secs()).unwrap_or(u32::MAX);
        self.client
            .mirror_step(self.dir, MirrorStep::Report { interval_secs, trouble: Some(words.clone()) })
            .await?;
        Err(io::Error::new(ErrorKind::InvalidInput, words).into())
    }

    /// `None` if this side sends. A side that has handed over finishes its switch.
    async fn unless_source(&self) -> Result<Option<Outcome>, ClientError> {
        let Some(end) = self.client.mirror_end(self.dir).await? else { return Ok(Some(Outcome::Gone)) };
        if end.role == MirrorRole::Handed {
            self.mirror.meet().await?;
        }
        Ok((!end.role.sends()).then_some(Outcome::Waiting("this side is the target: waiting")))
    }

    async fn give_up(&self, turn: MirrorTurn) {
        if let Err(error) = self.locks.give_up(turn).await {
            logs::debug!(%error, "a lock of the mirror stays until the next round, or the end of its session");
        }
    }

    fn line(&self, report: &RoundReport, progress: &Progress) -> String {
        let json = self.json.then(|| {
            json!({ "snapshot": report.sent, "complete": report.lack.is_none(), "as_of_ns": report.end.as_of.0 })
        });
        let words = report.sent.as_ref().map_or("nothing has changed".into(), |name| format!("sent {name}"));
        summary(json, &words, progress)
    }
}
