//! `stat` and `tree`.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use super::super::Failure;
use super::super::text::{self, Out};
use super::format::attr_json;
use super::tree::{self, TreeEntry};
use crate::client::Client;
use crate::types::{Attr, FileKind};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs stat /photos/one.jpg
  pohmelfs fs stat -L --json /latest | jq .size")]
pub(super) struct StatArgs {
    /// Follow symlinks
    #[arg(short = 'L')]
    follow: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Files and directories
    #[arg(required = true)]
    paths: Vec<PathBuf>,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs tree /photos
  pohmelfs fs tree --json / | jq 'select(.depth <= 2).path'")]
pub(super) struct TreeArgs {
    /// Print one JSON object per line, with the depth of each entry
    #[arg(long)]
    json: bool,
    /// The directory to show
    #[arg(default_value = "/")]
    path: PathBuf,
}

pub(super) async fn stat(client: &Client, args: &StatArgs) -> Result<ExitCode, Failure> {
    let mut out = Out::new();
    for path in &args.paths {
        let client = tree::reader(client, path).await?;
        let attr = client.resolve(path, args.follow).await?.found.attr;
        if args.json {
            out.json(&attr_json(path, &attr))?;
            continue;
        }
        write!(out, "  path: ")?;
        out.name(path.as_os_str().as_bytes())?;
        if attr.kind == FileKind::Symlink {
            write!(out, " -> ")?;
            out.name(&client.readlink_at(attr.inode).await?)?;
        }
        writeln!(out)?;
        let mode = text::mode(attr.kind, attr.mode);
        writeln!(out, " inode: {}  links: {}  version: {}", attr.inode, attr.nlink, attr.version)?;
        writeln!(out, "  mode: {mode} ({:04o})  uid: {}  gid: {}", attr.mode, attr.uid, attr.gid)?;
        writeln!(out, "  size: {}  used: {}  rdev: {}", attr.size, attr.used, attr.rdev)?;
        for (label, at) in
            [("access", attr.atime), ("modify", attr.mtime), ("change", attr.ctime), (" birth", attr.btime)]
        {
            writeln!(out, "{label}: {}", text::local(at).strftime("%F %T%.9f %z"))?;
        }
    }
    out.end()?;
    Ok(ExitCode::SUCCESS)
}

fn tree_json(path: &Path, attr: &Attr, depth: usize) -> serde_json::Value {
    let mut object = attr_json(path, attr);
    object["depth"] = depth.into();
    object
}

pub(super) async fn tree(client: &Client, args: &TreeArgs) -> Result<ExitCode, Failure> {
    let mut out = Out::new();
    let client = &tree::reader(client, &args.path).await?;
    let attr = client.stat(&args.path).await?;
    let bar = tree::bar_beside_output();
    let mut dir_count = 0u64;
    let mut file_count = 0u64;
    let mut failures = super::Failures::default();
    if args.json {
        out.json(&tree_json(&args.path, &attr, 0))?;
    } else {
        out.name(args.path.as_os_str().as_bytes())?;
        writeln!(out)?;
    }
    // Walk depth first, in the order of names. The next entry to show is on top of the stack.
    let mut stack: Vec<(usize, String, bool, TreeEntry)> = Vec::new();
    let push = |stack: &mut Vec<_>, depth: usize, indent: &str, entries: Vec<TreeEntry>| {
        for (i, entry) in entries.into_iter().rev().enumerate() {
            stack.push((depth, indent.to_owned(), i == 0, entry));
        }
    };
    push(&mut stack, 1, "", tree::entries(client, &args.path, &attr, &bar).await?);
    while let Some((depth, indent, last, entry)) = stack.pop() {
        if args.json {
            out.json(&tree_json(&entry.path, &entry.attr, depth))?;
            if entry.attr.kind == FileKind::Dir {
                let below = tree::entries(client, &entry.path, &entry.attr, &bar).await;
                let below = failures.unless_refused(below)?.unwrap_or_default();
                push(&mut stack, depth + 1, "", below);
            }
            continue;
        }
        write!(out, "{indent}{}", if last { "└── " } else { "├── " })?;
        out.name(entry.path.file_name().unwrap_or_default().as_bytes())?;
        writeln!(out)?;
        if entry.attr.kind == FileKind::Dir {
            dir_count += 1;
            let below = tree::entries(client, &entry.path, &entry.attr, &bar).await;
            let below = failures.unless_refused(below)?.unwrap_or_default();
            push(&mut stack, depth + 1, &format!("{indent}{}", if last { "    " } else { "│   " }), below);
        } else {
            file_count += 1;
        }
    }
    if !args.json {
        writeln!(out, "\n{dir_count} directories, {file_count} files")?;
    }
    out.end()?;
    failures.end()
}
