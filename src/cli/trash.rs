//! `pohmelfs trash`: keeps removed files for a while, lists them, and brings them back.

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::connect::connect;
use super::fs::format::Owners;
use super::text::{self, Out};
use super::{Failure, Global, control, progress};
use crate::client::{Client, ClientOptions};
use crate::config::units;
use crate::mount::control::{Choice, ControlOp, Restored, Rule, TrashList};
use crate::runtime::{self, scratch};
use crate::types::space::{SpaceUpdate, Trashed};
use crate::types::{FileKind, InodeId, Timestamp};
use crate::wire::status::kind_word;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs trash set /home --keep 7d
  pohmelfs trash ls /home/ann
  pohmelfs trash restore /home/ann/thesis

Paths are those in the cluster. Without a key, `ls` and `restore` take paths on a mount.
Users see what they own or have removed.")]
pub(super) struct TrashArgs {
    #[command(subcommand)]
    command: Command,
    /// Print one JSON object per line
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Keep what is removed below a directory
    #[command(after_help = "\
Examples:
  pohmelfs trash set / --keep 1d
  pohmelfs trash set /scratch --keep off")]
    Set {
        /// The directory
        path: PathBuf,
        /// A time such as 7d, `off`, or `inherit`
        #[arg(long, value_name = "TIME", value_parser = keep)]
        keep: Keep,
    },
    /// List what was removed at a path or below it
    #[command(
        visible_alias = "list",
        after_help = "\
Examples:
  pohmelfs trash ls /home/ann"
    )]
    Ls {
        /// The path [default: /, or the key's directory]
        path: Option<PathBuf>,
    },
    /// Restore a removed file or tree; overwrites nothing
    #[command(after_help = "\
Examples:
  pohmelfs trash restore /home/ann/thesis
  pohmelfs trash restore /home/ann --since 2h
  pohmelfs trash restore /notes --inode 4711 --to /notes.old

By default the last removal comes back: everything after the last pause of a minute, without
what programs have removed during other work, such as journals and lock files.")]
    Restore {
        /// The old path, or a directory above it
        path: PathBuf,
        /// Everything that was removed within this time
        #[arg(long, value_name = "TIME", value_parser = text::span)]
        since: Option<Duration>,
        /// Only this item of `trash ls`
        #[arg(long, conflicts_with = "since")]
        inode: Option<u64>,
        /// Restore to this path instead
        #[arg(long, value_name = "PATH")]
        to: Option<PathBuf>,
    },
    /// Permanently delete what `trash ls` shows for a path
    #[command(after_help = "\
Examples:
  pohmelfs trash empty /scratch
  pohmelfs trash empty / --older-than 2d")]
    Empty {
        /// The path
        path: PathBuf,
        /// Only what was removed longer ago than this
        #[arg(long, value_name = "TIME", value_parser = text::period)]
        older_than: Option<Duration>,
    },
}

/// A time to keep, or that of the directory above.
#[derive(Clone, Copy, Debug)]
struct Keep(Option<Duration>);

fn keep(given: &str) -> Result<Keep, String> {
    match &*given.to_lowercase() {
        "off" | "none" | "0" => Ok(Keep(Some(Duration::ZERO))),
        "inherit" => Ok(Keep(None)),
        _ => text::period(given).map(|keep| Keep(Some(keep))).map_err(|why| why + ", or `off` or `inherit`"),
    }
}

fn ago(span: Duration) -> Timestamp {
    Timestamp(runtime::wall_clock().0.saturating_sub(i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)))
}

pub(super) async fn run(global: &Global, args: &TrashArgs) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::Ls { path } if global.via_mount => {
            let path = control::real(path.as_deref())?;
            let TrashList { items, rule } = control::send(&path, ControlOp::Trash).await?;
            return list(&path, items.into_iter().map(Ok), &rule, args.json);
        }
        Command::Restore { path, since, inode, to } if global.via_mount => {
            let path = control::real(Some(path))?;
            let to = to.as_ref().map(|to| control::real(Some(to))).transpose()?;
            return report(
                &path,
                &control::send(&path, ControlOp::Restore(choice(*since, *inode, to))).await?,
                args.json,
            );
        }
        _ => {}
    }
    let client = connect(global, ClientOptions::default()).await?;
    let done = Box::pin(dispatch(&client, args)).await;
    client.close().await;
    done
}

async fn dispatch(client: &Client, args: &TrashArgs) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::Set { path, keep } => {
            client.set_trash(path, keep.0).await?;
            let rule = Rule::at(client, path).await?;
            say(
                args.json,
                &json!({ "keep_seconds": rule.keep.as_secs() }),
                rule_text(path, &rule),
                ExitCode::SUCCESS,
            )
        }
        Command::Ls { path } => {
            let top = client.key().and_then(|key| key.info().path.clone()).unwrap_or_else(|| "/".into());
            let path = path.as_deref().unwrap_or(Path::new(&top));
            list(path, items_at(client, path).await?, &Rule::at(client, path).await?, args.json)
        }
        Command::Restore { path, since, inode, to } => {
            let restoring = Box::pin(choice(*since, *inode, to.clone()).restore(client, path));
            report(path, &progress::waiting("restoring", restoring).await?, args.json)
        }
        Command::Empty { path, older_than } => {
            let (count, bytes) = Box::pin(empty(client, path, older_than.map(ago))).await?;
            let size = text::size(bytes, false);
            let words =
                format!("Deleted {count} files and directories, {size}. Snapshots may still keep them.");
            say(args.json, &json!({ "inodes": count, "bytes": bytes }), words, ExitCode::SUCCESS)
        }
    }
}

async fn items_at(
    client: &Client,
    path: &Path,
) -> Result<impl Iterator<Item = io::Result<Trashed>>, Failure> {
    let bar = progress::things(None, "items found");
    Ok(Box::pin(client.sorted_trash(path, move || bar.inc(1))).await?)
}

/// Frees the items that were removed before `until`. Returns their number and their bytes.
async fn empty(client: &Client, path: &Path, until: Option<Timestamp>) -> Result<(usize, u64), Failure> {
    let mut items = items_at(client, path).await?.peekable();
    let bar = progress::things(None, "items freed");
    let mut inodes = scratch::sorter();
    let mut count = 0;
    while items.peek().is_some() {
        let mut page = items.by_ref().take(SpaceUpdate::LIST_MAX).collect::<io::Result<Vec<_>>>()?;
        page.retain(|item| until.is_none_or(|until| item.removed < until));
        client.empty_trash(&page).await?;
        count += page.len();
        bar.set_position(count as u64);
        for item in page {
            scratch::push(&mut inodes, item.inode, item.used).await?;
        }
    }
    let mut inodes = inodes.finish().map_err(Failure::new)?;
    let mut bytes = 0_u64;
    while let Some((inode, used)) = inodes.pop().map_err(Failure::new)? {
        // The items of one inode share its bytes.
        if inodes.peek() != Some(&inode) {
            bytes = bytes.saturating_add(used);
        }
    }
    Ok((count, bytes))
}

fn choice(since: Option<Duration>, inode: Option<u64>, to: Option<PathBuf>) -> Choice {
    Choice { since: since.map(ago), inode: inode.map(InodeId), to: to.map(Into::into) }
}

fn say(as_json: bool, object: &Value, words: String, code: ExitCode) -> Result<ExitCode, Failure> {
    text::end(text::print(&(if as_json { object.to_string() } else { words } + "\n")), code)
}

fn report(path: &Path, done: &Restored, as_json: bool) -> Result<ExitCode, Failure> {
    let restored = done.restored;
    let left_out = done.left_out;
    let refused = done.refused.len();
    for (error, is_taken) in &done.refused {
        let advice = if *is_taken { "; --to gives it another path" } else { "" };
        text::complain(&format!("{error}: it stays in the trash{advice}").replace('\n', "\\n"));
    }
    complain_of_settings(done);
    let of_others = done.of_others;
    if of_others > 0 {
        text::complain(&format!(
            "the restore is partial: {of_others} items of the same removal belong to other users, and stay \
                     in the trash; their owners or root can restore them"
        ));
    }
    let what = if restored == 1 { "file or directory" } else { "files and directories" };
    let mut words = format!("Restored {restored} {what}.");
    if let Some(newest) = &done.newest_left_out {
        let newest = text::shown(newest.as_os_str().as_bytes());
        words += &format!(
            " {left_out} others stay in the trash, such as {newest}: `pohmelfs trash ls` lists them, and \
                     --since or --inode chooses them."
        );
    } else if restored == 0 && refused == 0 {
        let rule = rule_text(path, &done.rule);
        return Err(Failure::new(format!("the trash has nothing of yours from this path. {rule}")));
    }
    let code =
        if restored > 0 && refused == 0 && of_others == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    say(
        as_json,
        &json!({ "restored": restored, "left_out": left_out, "refused": refused, "of_others": of_others }),
        words,
        code,
    )
}

fn complain_of_settings(done: &Restored) {
    for (path, setting) in &done.lost_settings {
        let path = text::shown(path.as_os_str().as_bytes());
        text::complain(&format!(
            "{path} was made again, and lacks the {setting} of the removed directory: set it anew"
        ));
    }
}

fn rule_text(path: &Path, rule: &Rule) -> String {
    let keep = rule.keep;
    let path = text::shown(path.as_os_str().as_bytes());
    let mut words = if keep.is_zero() {
        format!("The trash is off at {path}.")
    } else {
        format!("What is removed at {path} is kept for {}.", units::period_text(keep))
    };
    if rule.is_bypassed {
        words += " The disks of the metadata servers are full, so removals pass the trash by.";
    }
    if let Some(at) = rule.gave_way {
        words += &format!(" Space was short at {}, and the trash gave way.", text::time(at));
    }
    words
}

fn list(
    path: &Path,
    items: impl Iterator<Item = io::Result<Trashed>>,
    rule: &Rule,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let mut out = Out::new();
    let owners = Owners::default();
    if !as_json {
        text::note(&(rule_text(path, rule) + "\n"));
        writeln!(out, "{:<25}  {:<8} {:>11} {:>8}  PATH", "REMOVED", "BY", "SIZE", "INODE")?;
    }
    for item in items {
        let item = item?;
        if as_json {
            let mut object = json!({
                "inode": item.inode.0,
                "kind": kind_word(item.kind),
                "used": item.used,
                "by": item.by,
                "removed": item.removed.to_string(),
                "expires": item.expires.to_string(),
            });
            text::put_path(&mut object, &item.path);
            out.json(&object)?;
        } else {
            let by = owners.user(item.by);
            let size = text::size(item.used, false);
            write!(out, "{}  {by:<8} {size:>11} {:>8}  ", text::time(item.removed), item.inode)?;
            out.name(&item.path)?;
            writeln!(out, "{}", if item.kind == FileKind::Dir { "/" } else { "" })?;
        }
    }
    text::end(out.end(), ExitCode::SUCCESS)
}
