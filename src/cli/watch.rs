//! `pohmelfs watch`: prints the changes below a directory, one on each line.

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::connect::connect;
use super::text::{self, Out};
use super::{Failure, Global};
use crate::client::{Change, ChangedName, Client, ClientOptions, Cursor, WatchItem};
use crate::types::FileKind;
use crate::wire::status::kind_word;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs watch /photos
  pohmelfs watch /inbox --json
  pohmelfs watch /inbox --json --since 18c5e1f3a2b4d607-4f2-1

Events: created, modified, written (closed after writing), changed (attributes), renamed, exchanged,
removed. After `gap`, changes may be missing: list the directory again.")]
pub(super) struct WatchArgs {
    /// A directory in the cluster
    path: PathBuf,
    /// Print one JSON object per line, each with a cursor
    #[arg(long)]
    json: bool,
    /// Resume after the line with this cursor
    #[arg(long, value_name = "CURSOR")]
    since: Option<Cursor>,
}

pub(super) async fn run(global: &Global, args: &WatchArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    // Changes that nobody would read are lost.
    let ended = tokio::select! {
        ended = Box::pin(follow(&client, args)) => ended,
        ended = until_unread() => ended,
    };
    client.close().await;
    ended
}

async fn until_unread() -> Result<ExitCode, Failure> {
    loop {
        text::pause(Duration::from_secs(3600)).await?;
    }
}

async fn follow(client: &Client, args: &WatchArgs) -> Result<ExitCode, Failure> {
    let (mut watch, mut out) = (client.watch(&args.path, args.since).await?, Out::new());
    let top = text::shown(args.path.as_os_str().as_bytes());
    text::note(&format!("pohmelfs: watching {top} since {}\n", watch.cursor()));
    loop {
        let mut ready = match watch.next().await {
            Ok(item) => Some(item),
            Err(error) if error.is_outage() => {
                text::complain(&format!("{error}; still trying"));
                None
            }
            Err(error) if error.is_not_found() => return Err(Failure::new(format!("{top} was removed"))),
            Err(error) => return Err(error.at(&args.path).into()),
        };
        while let Some(item) = ready {
            match item {
                WatchItem::Change(change) if args.json => out.json(&as_json(&args.path, &change))?,
                WatchItem::Change(change) => print(&mut out, &args.path, &change)?,
                _ if args.json => {
                    let mut gap = json!({"event": "gap", "cursor": watch.cursor().to_string()});
                    text::put_path(&mut gap, args.path.as_os_str().as_bytes());
                    out.json(&gap)?;
                }
                _ => writeln!(out, "{:<9} {top}", "gap")?,
            }
            ready = watch.next_ready();
        }
        out.flush()?;
    }
}

/// Names are escaped for programs too: a line break in a name would forge an event.
fn print(out: &mut Out, top: &Path, change: &Change) -> io::Result<()> {
    let slash = if change.file_kind == FileKind::Dir { "/" } else { "" };
    let shown = |name: &ChangedName| text::shown(top.join(&name.path).as_os_str().as_bytes()) + slash;
    let from = change.from.as_ref().map(|from| shown(from) + " -> ").unwrap_or_default();
    writeln!(out, "{:<9} {from}{}", change.kind, shown(&change.at))
}

fn as_json(top: &Path, change: &Change) -> serde_json::Value {
    let mut object = json!({
        "event": change.kind.to_string(),
        "kind": kind_word(change.file_kind),
        "inode": change.inode.0,
        "moved": change.moved,
        "cursor": change.cursor.to_string(),
    });
    text::put_path(&mut object, top.join(&change.at.path).as_os_str().as_bytes());
    if let Some(from) = &change.from {
        text::put_path(&mut object["from"], top.join(&from.path).as_os_str().as_bytes());
    }
    if let Some((inode, _)) = change.replaced {
        object["replaced"] = inode.0.into();
    }
    object
}
