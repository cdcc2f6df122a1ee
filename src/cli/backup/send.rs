//! `pohmelfs send`: a snapshot as a stream, to standard output or into a file.
//!
//! Holds: a reader that goes away is a failure.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde_json::json;

use super::super::connect::{RateLimit, connect};
use super::super::snapshot_path::SnapshotPath;
use super::super::{Failure, Global, text};
use super::common::{print_summary, showing, summary, warn_of_lost_versions};
use super::stream_file::StreamFile;
use crate::client::backup::{Position, Progress, SnapshotPart, good_part};
use crate::client::{Client, ClientError, ClientOptions};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs send /home@mon | ssh far pohmelfs receive /home
  pohmelfs send /home@tue --since mon | ssh far pohmelfs receive /home
  pohmelfs send /home@mon --to /backup/mon.stream")]
pub(in super::super) struct SendArgs {
    /// The snapshot to send, or a directory or file of it
    #[arg(value_name = "PATH@NAME", value_parser = SnapshotPath::parser())]
    snapshot: SnapshotPath,
    /// Send only the changes since this snapshot, which the receiver must have
    #[arg(long, value_name = "NAME")]
    since: Option<String>,
    /// Write a new file instead of standard output. After an interruption, the same command continues
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Resume an interrupted stream. `pohmelfs receive --token` prints the token
    #[arg(long, value_name = "TOKEN", conflicts_with = "to")]
    resume: Option<Position>,
    #[command(flatten)]
    rate: RateLimit,
    /// Print the summary as JSON; without --to, on standard error
    #[arg(long)]
    json: bool,
}

pub(in super::super) async fn run(global: &Global, args: &SendArgs) -> Result<ExitCode, Failure> {
    if args.to.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "a stream is not for a terminal: pipe it into `pohmelfs receive`, or give --to FILE",
        ));
    }
    let client = connect(global, ClientOptions::default()).await?;
    args.rate.apply(&client);
    let sent = Box::pin(send(&client, args)).await;
    client.close().await;
    sent
}

async fn send(client: &Client, args: &SendArgs) -> Result<ExitCode, Failure> {
    let snapshot = args.snapshot.find_part(client).await?;
    let since = args.snapshot.find_other_part(client, args.since.as_deref()).await?;
    let job = Job { client, snapshot, since, progress: Progress::default() };
    let sent = match &args.to {
        Some(path) => showing(&job.progress, job.write_file(path)).await.map_err(|e| e.at(path)),
        None => showing(&job.progress, job.write_output(args.resume.unwrap_or_default())).await,
    };
    let is_resumed = sent.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new("the receiver went away before the end of the stream"),
        _ => Failure::new(error),
    })?;
    warn_of_lost_versions(&job.progress);
    let snapshot = job.snapshot.snapshot();
    let since = job.since.as_ref().map(SnapshotPart::snapshot);
    // A part is no backup of the snapshot's directory.
    if job.snapshot.is_whole()
        && let Err(error) = client.mark_snapshot_sent(snapshot, since).await
    {
        text::complain(&format!("the stream is whole, but the cluster has not noted this backup: {error}"));
    }
    let name = &snapshot.name;
    let base = since.map(|since| &since.name);
    let json = args.json.then(|| json!({ "snapshot": name, "base": base, "resumed": is_resumed }));
    let words = format!("sent {}{name}", if is_resumed { "the rest of " } else { "" });
    if args.to.is_some() {
        print_summary(json, &words, &job.progress)?;
        return Ok(ExitCode::SUCCESS);
    }
    text::note(&summary(json, &words, &job.progress));
    Ok(ExitCode::SUCCESS)
}

/// What to send. Both ways of writing it return whether the stream was resumed.
struct Job<'a> {
    client: &'a Client,
    snapshot: SnapshotPart,
    since: Option<SnapshotPart>,
    progress: Progress,
}

impl Job<'_> {
    async fn write_output(&self, resume: Position) -> Result<bool, ClientError> {
        let sending = self.client.send_part(&self.snapshot, self.since.as_ref(), resume).await?;
        let is_resumed = sending.header().is_resumed();
        let mut output = tokio::fs::File::from_std(io::stdout().as_fd().try_clone_to_owned()?.into());
        sending.write(&mut output, &self.progress).await?;
        if output.metadata().await?.is_file() {
            output.sync_all().await?;
        }
        Ok(is_resumed)
    }

    async fn write_file(&self, path: &Path) -> Result<bool, ClientError> {
        if path.file_name().is_none() || path.symlink_metadata().is_ok() {
            return Err(io::Error::other("this exists already: name a new file").into());
        }
        let partial = path.with_added_extension("partial");
        let mut file = StreamFile::open(&partial)?;
        let (resume, len) = good_part(&mut file.file).await?;
        let sending = self.client.send_part(&self.snapshot, self.since.as_ref(), resume).await?;
        let is_resumed = sending.header().is_resumed();
        file.write(sending, len, &self.progress).await?;
        file.name(path)?;
        Ok(is_resumed)
    }
}
