//! `pohmelfs snapshot diff`, `snapshot rollback` and `fs clone`.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde_json::json;

use super::super::interrupt::unless_interrupted;
use super::super::snapshot_path::SnapshotPath;
use super::super::{Failure, progress, text};
use super::common::{print_summary, showing, warn_of_versions};
use crate::client::backup::{Change, Difference, Progress};
use crate::client::{Client, ClientError};
use crate::types::FileKind;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs snapshot diff /home@monday tuesday
  pohmelfs snapshot diff /home@monday            compares with the present

Lines begin with + (added), - (removed), M (modified) or R (renamed).")]
pub(in super::super) struct DiffArgs {
    /// The first snapshot, or a directory or file of it
    #[arg(value_name = "PATH@NAME", value_parser = SnapshotPath::parser())]
    first: SnapshotPath,
    /// The second snapshot of that directory [default: the present]
    #[arg(value_name = "NAME")]
    second: Option<String>,
    /// Print one line of JSON for each difference
    #[arg(long)]
    json: bool,
}

pub(in super::super) async fn diff(client: &Client, args: &DiffArgs) -> Result<ExitCode, Failure> {
    let first = args.first.find_part(client).await?;
    let second = args.first.find_other_part(client, args.second.as_deref()).await?;
    let work = progress::waiting("comparing", Box::pin(client.diff_parts(&first, second.as_ref())));
    let all = if second.is_some() { work.await? } else { tidily(&Progress::default(), work).await? };
    let mut out = text::Out::new();
    for one in all {
        if args.json {
            out.json(&json_of(&one))?;
        } else {
            writeln!(out, "{}", line_of(&one))?;
        }
    }
    out.end().map(|()| ExitCode::SUCCESS)
}

/// The sign and the word of a change, and the old path of a rename.
fn parts_of(change: &Change) -> (char, &'static str, Option<&[u8]>) {
    match change {
        Change::Added => ('+', "added", None),
        Change::Removed => ('-', "removed", None),
        Change::Renamed(from) => ('R', "renamed", Some(from.as_os_str().as_bytes())),
        _ => ('M', "modified", None),
    }
}

pub(super) fn line_of(one: &Difference) -> String {
    let (sign, _, from) = parts_of(&one.change);
    let from = from.map(|from| format!("{} -> ", text::shown(from))).unwrap_or_default();
    let end = if one.kind == FileKind::Dir { "/" } else { "" };
    format!("{sign} {from}{}{end}", text::shown(one.path.as_os_str().as_bytes()))
}

pub(super) fn json_of(one: &Difference) -> serde_json::Value {
    let (_, word, from) = parts_of(&one.change);
    let mut line = json!({ "change": word, "directory": one.kind == FileKind::Dir });
    text::put_path(&mut line, one.path.as_os_str().as_bytes());
    if let Some(from) = from {
        line["from"] = json!({});
        text::put_path(&mut line["from"], from);
    }
    line
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs snapshot rollback /home@monday
  pohmelfs snapshot rollback /home/ann/thesis@monday    only this directory or file

Stop the programs that write there first. The present is kept in a new snapshot, and no snapshot is removed.")]
pub(in super::super) struct RollbackArgs {
    /// The snapshot to go back to, or a directory or file of it
    #[arg(value_name = "PATH@NAME", value_parser = SnapshotPath::parser())]
    to: SnapshotPath,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(in super::super) async fn rollback(client: &Client, args: &RollbackArgs) -> Result<ExitCode, Failure> {
    let to = args.to.find_part(client).await?;
    let progress = Progress::default();
    match client.stat(&args.to.dir).await {
        _ if !to.is_whole() => {}
        Ok(dir) if dir.inode == to.inode() => {}
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ => {
            return Err(Failure::new(
                "the snapshot's directory was removed or renamed: `pohmelfs fs clone` brings it back",
            ));
        }
    }
    let before =
        tidily(&progress, showing(&progress, Box::pin(client.roll_back_part(&to, &progress)))).await?;
    if let Some((count, first)) = progress.public() {
        let first = text::shown(first.as_os_str().as_bytes());
        text::complain(&format!(
            "objects that have returned with the ACL public-read: {count}, such as {first}"
        ));
    }
    if let Some((count, first)) = progress.private() {
        let first = text::shown(first.as_os_str().as_bytes());
        text::complain(&format!(
            "objects that would become public, and stay private: {count}, such as {first}"
        ));
    }
    let of = if to.is_whole() { String::new() } else { format!("{}@", before.path) };
    let to = to.snapshot();
    let json =
        args.json.then(|| json!({ "snapshot": to.name, "before": before.name, "before_path": before.path }));
    print_summary(
        json,
        &format!("took the snapshot {of}{}, and rolled back to {}", before.name, to.name),
        &progress,
    )?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs clone /datasets/images /experiments/one
  pohmelfs fs clone /home@monday /home-of-monday
  pohmelfs fs clone /home/ann/text@monday /home/ann/text.old")]
pub(in super::super) struct CloneArgs {
    /// A directory, or PATH@NAME in a snapshot. End a directory with / if its name contains @
    source: PathBuf,
    /// The new directory or file
    target: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(in super::super) async fn clone(client: &Client, args: &CloneArgs) -> Result<ExitCode, Failure> {
    let progress = Progress::default();
    let work = Box::pin(async {
        if let Ok(source) = SnapshotPath::parse(args.source.as_os_str()) {
            let part = source.find_part(client).await?;
            warn_of_versions(client, part.inode(), &source.dir).await?;
            return client.clone_part(&part, &args.target, &progress).await;
        }
        let source = client.stat(&args.source).await?;
        if source.kind != FileKind::Dir {
            let reason = "not a directory: clone a file from a snapshot, as FILE@NAME, or copy it with \
                          cp on a mount, which shares its blocks too";
            return Err(ClientError::from(std::io::Error::other(reason)).at(&args.source));
        }
        warn_of_versions(client, source.inode, &args.source).await?;
        client.clone_tree(&args.source, &args.target, &progress).await
    });
    tidily(&progress, showing(&progress, work)).await?;
    print_summary(args.json.then(|| json!({})), "cloned", &progress)?;
    Ok(ExitCode::SUCCESS)
}

/// After a first Ctrl-C, `work` may still remove its temporary snapshot and directory.
async fn tidily<T>(
    progress: &Progress,
    work: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, Failure> {
    let mut work = Box::pin(work);
    let signal = match unless_interrupted(&mut work).await {
        Ok(result) => return Ok(result?),
        Err(signal) => signal,
    };
    text::complain("stopping; a second signal ends the command at once");
    progress.cancel();
    unless_interrupted(work).await?.map_err(|error| Failure { message: error.to_string(), ..signal })
}
