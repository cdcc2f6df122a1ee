//! The target's side of a backup or a mirror. Behind ssh, it is the command `pohmelfs backup-target`.
//!
//! A request is a line of JSON, which a stream may follow. The answer is a line with `Ok` or `Err`. Other
//! releases read both, so a new field needs a default. Requests follow each other until the input ends.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use futures::future::join;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use super::frames::{self, PIPE_LEN};
use super::night::{BackupFault, Night, TargetSurvey, is_full};
use super::ssh::wanted_dir;
use crate::cli::backup::common::warn_of_left_out;
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, text};
use crate::client::backup::mirror::MirrorRequest;
use crate::client::backup::{IfChanged, Input, Inventory, Nightly, Origin, Progress};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::backup_targets::tag_of;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{InodeId, ROOT_INODE};

/// Enough for the ids of all snapshots of a directory.
const REQUEST_LEN_MAX: u64 = 1 << 20;
/// The snapshots of what killed backups have left have this name and a number.
const UNDONE: &str = "undone-backup";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RemoteRequest {
    Survey,
    Resumption,
    Gaps(String),
    Prune(BTreeSet<u128>),
    Inspect(String),
    /// Behind ssh, the stream comes in `frames`.
    ReceiveFrames {
        force: bool,
        all_attributes: bool,
    },
    HasAllAttributes(String),
    Mirror(MirrorRequest),
    /// A request of a mirror that a stream follows, as for `ReceiveFrames`.
    MirrorFrames(MirrorRequest),
}

impl RemoteRequest {
    /// True if a stream follows the line of the request.
    pub(super) const fn has_frames(&self) -> bool {
        matches!(self, Self::ReceiveFrames { .. } | Self::MirrorFrames(_))
    }
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs backup-target /home      as the forced command of an ssh key")]
pub(in crate::cli) struct TargetArgs {
    /// The target directory
    dir: PathBuf,
}

pub(in crate::cli) async fn run(global: &Global, args: &TargetArgs) -> Result<ExitCode, Failure> {
    // Any other caller would wait for ever, or take the answer for the output of its command.
    if std::env::var("SSH_ORIGINAL_COMMAND").is_ok_and(|command| !command.contains("backup-target")) {
        return Err(Failure::new(
            "this ssh key only serves `pohmelfs backup` and `pohmelfs mirror`: use another key",
        ));
    }
    let mut input = BufReader::new(text::stdin()?);
    loop {
        let mut line = Vec::new();
        if (&mut input).take(REQUEST_LEN_MAX).read_until(b'\n', &mut line).await? == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        let goes_on = match serde_json::from_slice::<RemoteRequest>(&line) {
            _ if line == b"\n" => true,
            Ok(request) if request.has_frames() => {
                let (output, mut stream) = tokio::io::duplex(PIPE_LEN);
                let serving = async move { serve(global, args, Ok(request), &mut stream).await };
                let (read, served) = join(frames::read(&mut input, output), serving).await;
                // The answer reports a stream that is cut.
                served.map(|()| read.is_ok())?
            }
            request => {
                let is_last = request.is_err();
                serve(global, args, request, &mut input).await.map(|()| !is_last)?
            }
        };
        if !goes_on {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Each request has its own session, so that a login on a dead line holds nothing in the cluster.
async fn serve(
    global: &Global,
    args: &TargetArgs,
    request: serde_json::Result<RemoteRequest>,
    input: Input<'_>,
) -> Result<(), Failure> {
    let mut out = text::Out::new();
    let work = async {
        let forced = Path::new("/").join(&args.dir);
        if wanted_dir().is_some_and(|wanted| Path::new(&wanted) != forced) {
            return Err(BackupFault::new(format!(
                "this ssh key is confined to {}: name that directory, or use another key",
                forced.display()
            )));
        }
        let request = request.map_err(|e| {
            BackupFault::new(format!("this release does not know the request ({e}): upgrade its program"))
        })?;
        let client = connect(global, ClientOptions::default()).await.map_err(BackupFault::new)?;
        let answered = Box::pin(answer(&client, &args.dir, &request, input, &mut out)).await;
        client.close().await;
        answered
    };
    let answered = Box::pin(work).await;
    answered.or_else(|fault| line(&mut out, &Err::<(), _>(fault)))?;
    out.end()
}

fn line<T: Serialize>(out: &mut dyn Write, answer: &Result<T, BackupFault>) -> Result<(), BackupFault> {
    // A login script, or an answer that has failed, may have begun a line.
    writeln!(out).map_err(BackupFault::new)?;
    serde_json::to_writer(&mut *out, answer).map_err(BackupFault::new)?;
    writeln!(out).map_err(BackupFault::new)
}

pub(super) async fn answer(
    client: &Client,
    dir: &Path,
    request: &RemoteRequest,
    input: Input<'_>,
    out: &mut dyn Write,
) -> Result<(), BackupFault> {
    match request {
        RemoteRequest::Survey => line(out, &Ok(survey(client, dir).await?)),
        RemoteRequest::Resumption => line(out, &Ok(client.resumption(dir).await?)),
        RemoteRequest::Gaps(name) => {
            line(out, &Ok(client.gaps_of(&client.snapshot(dir, name).await?).await?))
        }
        RemoteRequest::ReceiveFrames { force, all_attributes } => {
            line(out, &Ok(receive(client, dir, *force, *all_attributes, input).await?))
        }
        RemoteRequest::HasAllAttributes(name) => {
            line(out, &Ok(client.has_all_attributes(&client.snapshot(dir, name).await?).await?))
        }
        RemoteRequest::Mirror(request) => {
            line(out, &Ok(client.answer_mirror(dir, request.clone(), &mut tokio::io::empty()).await?))
        }
        RemoteRequest::MirrorFrames(request) => {
            line(out, &Ok(client.answer_mirror(dir, request.clone(), input).await?))
        }
        RemoteRequest::Prune(expired) => line(out, &Ok(prune(client, dir, expired).await?)),
        RemoteRequest::Inspect(name) => {
            let (inventory, changes) = Box::pin(inspect(client, dir, name)).await?;
            line(out, &Ok((inventory.into_map().map_err(BackupFault::new)?, changes)))
        }
    }
}

async fn survey(client: &Client, dir: &Path) -> Result<TargetSurvey, ClientError> {
    let path = PathBuf::from_iter(Path::new("/").join(dir).components());
    let (nearest, all) = match client.stat(path.join("")).await {
        Ok(dir) => (dir.inode, client.list_snapshots(Which::Of(dir.inode), None).await?),
        Err(error) if error.is_not_found() => (client.stat(path.with_file_name("")).await?.inode, Vec::new()),
        Err(error) => return Err(error),
    };
    let all = all.into_iter().filter(|one| one.is_backup);
    let nights = all.map(|one| Night { origin: (&one).into(), is_received: one.is_received() }).collect();
    let cluster = client.refresh_map().await?.cluster;
    let above = Some((cluster.0, above(client, nearest).await?));
    Ok(TargetSurvey { identity: format!("{cluster} {}", path.display()), above, nights, takes_more: true })
}

/// `dir` and the directories above it, as far as the key reaches.
async fn above(client: &Client, mut dir: InodeId) -> Result<Vec<InodeId>, ClientError> {
    let mut all = vec![ROOT_INODE];
    while !all.contains(&dir) {
        all.push(dir);
        match client.parent_of(dir).await {
            Err(error) if error.fs().is_some() || error.is_about_key() => break,
            parent => dir = parent?.attr.inode,
        }
    }
    Ok(all)
}

async fn receive(
    client: &Client,
    dir: &Path,
    force: bool,
    all_attributes: bool,
    input: Input<'_>,
) -> Result<Origin, ClientError> {
    let if_changed = if force { IfChanged::RollBack } else { IfChanged::Refuse };
    let progress = Progress::default();
    // A target without a night may be somebody else's, which a stream that does not fit must leave alone.
    if !survey(client, dir).await?.nights.is_empty() {
        client.undo_receive(dir, UNDONE).await?;
    }
    let night = Nightly { stem: UNDONE, all_attributes };
    let received = client.receive_as(Some(night), input, dir, if_changed, &progress).await;
    warn_of_left_out(&progress);
    let error = match received {
        Ok(copy) => return Ok((&copy).into()),
        Err(error) => error,
    };
    if is_full(&error)
        && let Err(why) = client.abort_receive(dir).await
    {
        text::complain(&format!("cannot free the stream that does not fit: {why}"));
    }
    Err(error)
}

/// A night goes together with the snapshots that killed receives have left right before it.
async fn prune(client: &Client, dir: &Path, expired: &BTreeSet<u128>) -> Result<Vec<String>, ClientError> {
    let all = client.list_snapshots(Which::Of(client.stat(dir).await?.inode), None).await?;
    let mut removed = Vec::new();
    for group in all.chunk_by(|one, _| !one.is_backup) {
        let night = &group[group.len() - 1];
        if !expired.contains(&night.id) || night.is_held || tag_of(&night.name).is_none() {
            continue;
        }
        let is_left = |one: &&Snapshot| {
            let is_temporary = one
                .name
                .rsplit_once('-')
                .is_some_and(|(stem, n)| ["temporary", UNDONE].contains(&stem) && n.parse::<u32>().is_ok());
            is_temporary && one.uid == night.uid && !one.is_held
        };
        for one in group.iter().filter(is_left).chain([night]) {
            match client.remove_snapshot(one).await {
                Err(error) if error.is_not_found() => {}
                done => done.map_err(|error| error.at(&one.name))?,
            }
        }
        removed.push(night.name.clone());
    }
    Ok(removed)
}

/// The inventory of a night, and what has changed in the directory since.
pub(super) async fn inspect(
    client: &Client,
    dir: &Path,
    name: &str,
) -> Result<(Inventory, Vec<String>), ClientError> {
    let night = client.snapshot(dir, name).await?;
    let changes = Box::pin(client.diff_snapshots(&night, None)).await?;
    let changes = changes.iter().filter(|one| !one.is_housekeeping());
    let changes = changes.map(|one| format!("{:?} has changed on the target since the backup", one.path));
    Ok((client.inventory_of_night(&night).await?, changes.collect()))
}
