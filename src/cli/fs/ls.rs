//! `ls`, with the flags of coreutils.
//!
//! Holds: if the output is not a terminal, each entry has its own line, and users and groups are shown as
//! numbers. Names that begin with a dot are always listed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use indicatif::ProgressBar;

use super::super::text::{self, Out};
use super::super::{Failure, progress};
use super::Failures;
use super::format::{Format, Owners, attr_json};
use super::tree::{self, TreeEntry};
use crate::client::{Client, ClientError};
use crate::types::{Attr, FileKind};

/// Spaces between two columns of names.
const GAP: usize = 2;
/// The listing of a directory gets a progress bar only if the directory has at least this many names. Smaller
/// directories are listed too quickly to need a bar.
const LARGE_DIR: u64 = 500;

#[derive(Clone, Debug, Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  pohmelfs fs ls -la /photos
  pohmelfs fs ls -ltr /logs
  pohmelfs fs ls -R --json /photos | jq -r .path

Times are local; the variable TZ chooses another zone."
)]
pub(super) struct LsArgs {
    /// Show attributes too
    #[arg(short)]
    long: bool,
    /// List `.` and `..` too. Other names that begin with a dot are always listed
    #[arg(short, long)]
    all: bool,
    /// Leave out `.` and `..`, which is the default
    #[arg(short = 'A', overrides_with = "all", hide_short_help = true)]
    almost_all: bool,
    /// List directories themselves, not their contents
    #[arg(short)]
    directory: bool,
    /// List subdirectories recursively
    #[arg(short = 'R')]
    recursive: bool,
    /// Sort by time, newest first
    #[arg(short, overrides_with = "size")]
    time: bool,
    /// Sort by size, largest first
    #[arg(short = 'S')]
    size: bool,
    /// Reverse the order
    #[arg(short)]
    reverse: bool,
    /// Like -l, but always show users and groups as numbers; -l shows their names on a terminal
    #[arg(short, hide_short_help = true)]
    numeric: bool,
    /// Show inode numbers
    #[arg(short, hide_short_help = true)]
    inode: bool,
    /// Mark directories with /, symlinks with @, and programs with *
    #[arg(short = 'F', hide_short_help = true)]
    classify: bool,
    /// Print one name per line, even on a terminal
    #[arg(short = '1', hide_short_help = true)]
    one: bool,
    #[command(flatten)]
    format: Format,
    /// Directories or files
    #[arg(default_value = "/")]
    paths: Vec<PathBuf>,
}

struct Listing<'a> {
    /// The client for each given path.
    readers: BTreeMap<&'a Path, Client>,
    client: &'a Client,
    args: &'a LsArgs,
    out: Out,
    terminal: bool,
    owners: Owners,
    failures: Failures,
}

pub(super) async fn run(client: &Client, args: &LsArgs) -> Result<ExitCode, Failure> {
    let mut failures = Failures::default();
    let mut given = Vec::new();
    let mut readers = BTreeMap::new();
    for path in &args.paths {
        let Some(reader) = failures.unless_refused(tree::reader(client, path).await)? else { continue };
        let client = &*readers.entry(path.as_path()).or_insert(reader);
        let attr = match client.resolve(path, !args.directory).await {
            // The path may name a symlink that leads nowhere.
            Err(e) if e.is_not_found() => client.lstat(path).await,
            resolved => resolved.map(|resolved| resolved.found.attr),
        };
        given.extend(failures.unless_refused(attr)?.map(|attr| TreeEntry { path: path.clone(), attr }));
    }
    sort(&mut given, args);
    let terminal = io::stdout().is_terminal();
    let mut listing =
        Listing { readers, client, args, out: Out::new(), terminal, owners: Owners::default(), failures };
    let is_opened = |entry: &TreeEntry| entry.attr.kind == FileKind::Dir && !args.directory;
    for run in given.chunk_by(|a, b| !is_opened(a) && !is_opened(b)) {
        match run {
            [dir] if is_opened(dir) => listing.directories(dir.clone()).await?,
            files => listing.show(files, whole).await?,
        }
    }
    listing.out.end()?;
    listing.failures.end()
}

impl Listing<'_> {
    fn reader(&self, path: &Path) -> &Client {
        path.ancestors().find_map(|given| self.readers.get(given)).unwrap_or(self.client)
    }

    /// Lists a directory, and with `-R` those below it.
    async fn directories(&mut self, top: TreeEntry) -> Result<(), Failure> {
        let titles = (self.args.paths.len() > 1 || self.args.recursive) && !self.args.format.json;
        let all = tree::bar_beside_output();
        let mut dirs = vec![top];
        while let Some(dir) = dirs.pop() {
            let entries = if self.terminal && dir.attr.size >= LARGE_DIR {
                self.entries(&dir, &progress::things(Some(dir.attr.size), "names")).await
            } else {
                self.entries(&dir, &all).await
            };
            let Some(entries) = self.failures.unless_refused(entries)? else { continue };
            if titles {
                self.out.name(whole(&dir.path))?;
                writeln!(self.out, ":")?;
            }
            self.show(&entries, last).await?;
            if titles {
                writeln!(self.out)?;
            }
            self.out.flush()?;
            if self.args.recursive {
                let is_below =
                    |e: &TreeEntry| e.attr.kind == FileKind::Dir && !matches!(last(&e.path), b"." | b"..");
                dirs.extend(entries.into_iter().rev().filter(is_below));
            }
        }
        Ok(())
    }

    async fn entries(&self, dir: &TreeEntry, bar: &ProgressBar) -> Result<Vec<TreeEntry>, ClientError> {
        let mut entries = Vec::new();
        if self.args.all {
            for path in [".", ".."].map(|dots| dir.path.join(dots)) {
                entries.push(TreeEntry { attr: self.reader(&path).stat(&path).await?, path });
            }
        }
        entries.extend(tree::entries(self.reader(&dir.path), &dir.path, &dir.attr, bar).await?);
        sort(&mut entries, self.args);
        Ok(entries)
    }

    async fn show(&mut self, entries: &[TreeEntry], name: fn(&Path) -> &[u8]) -> Result<(), Failure> {
        let args = self.args;
        if args.format.json {
            return Ok(entries.iter().try_for_each(|e| self.out.json(&attr_json(&e.path, &e.attr)))?);
        }
        let long = args.long || args.numeric;
        let mark = |attr: &Attr| if args.classify { mark(attr) } else { "" };
        if self.terminal && !(long || args.one || args.inode) {
            let names: Vec<String> =
                entries.iter().map(|e| text::shown(name(&e.path)) + mark(&e.attr)).collect();
            let width = usize::from(console::Term::stdout().size().1);
            return Ok(self.out.write_all(columns(&names, width).as_bytes())?);
        }
        let rows: Vec<Vec<String>> = entries.iter().map(|e| self.cells(&e.attr, long)).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
        for (entry, row) in entries.iter().zip(&rows) {
            for (cell, width) in row.iter().zip(&widths) {
                write!(self.out, "{cell:>width$} ")?;
            }
            self.out.name(name(&entry.path))?;
            if long && entry.attr.kind == FileKind::Symlink {
                write!(self.out, " -> ")?;
                let target = self.reader(&entry.path).readlink_at(entry.attr.inode).await?;
                self.out.name(&target)?;
                writeln!(self.out)?;
            } else {
                writeln!(self.out, "{}", mark(&entry.attr))?;
            }
        }
        Ok(())
    }

    /// What a line shows before the name.
    fn cells(&self, attr: &Attr, long: bool) -> Vec<String> {
        let mut cells = Vec::from_iter(self.args.inode.then(|| attr.inode.to_string()));
        if long {
            let [user, group] = if self.terminal && !self.args.numeric {
                [self.owners.user(attr.uid), self.owners.group(attr.gid)]
            } else {
                [attr.uid, attr.gid].map(|id| format!("{id:>5}"))
            };
            // The size column has the same number of words for a directory as for a file. So awk finds the
            // same number of fields in every line.
            let size = match attr.kind {
                FileKind::Dir if self.args.format.bytes => "-".to_owned(),
                FileKind::Dir => format!("{} item{}", attr.size, if attr.size == 1 { "" } else { "s" }),
                _ => self.args.format.size(attr.size),
            };
            let time = text::local(attr.mtime).strftime("%F %T").to_string();
            cells.extend([
                text::mode(attr.kind, attr.mode),
                format!("{:>3}", attr.nlink),
                user,
                group,
                size,
                time,
            ]);
        }
        cells
    }
}

fn whole(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// The last name of a path, even if it is `.` or `..`.
fn last(path: &Path) -> &[u8] {
    whole(path).rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

fn mark(attr: &Attr) -> &'static str {
    match attr.kind {
        FileKind::Dir => "/",
        FileKind::Symlink => "@",
        FileKind::Fifo => "|",
        FileKind::Socket => "=",
        FileKind::File if attr.mode & 0o111 != 0 => "*",
        _ => "",
    }
}

fn sort(entries: &mut [TreeEntry], args: &LsArgs) {
    if args.time {
        entries.sort_by_key(|e| Reverse(e.attr.mtime));
    } else if args.size {
        entries.sort_by_key(|e| Reverse((e.attr.kind != FileKind::Dir, e.attr.size)));
    }
    if args.reverse {
        entries.reverse();
    }
}

/// Arranges names downwards, in as many columns as fit into `width`.
fn columns(names: &[String], width: usize) -> String {
    let lens: Vec<usize> = names.iter().map(|name| console::measure_text_width(name)).collect();
    let widths = |rows: usize| lens.chunks(rows.max(1)).map(|column| column.iter().max().unwrap_or(&0) + GAP);
    let mut row_counts = (2..=width / GAP).rev().map(|count| names.len().div_ceil(count));
    let rows = row_counts.find(|rows| widths(*rows).sum::<usize>() <= width + GAP).unwrap_or(names.len());
    let widths: Vec<usize> = widths(rows).collect();
    let mut text = String::new();
    for row in 0..rows {
        for (index, width) in (row..names.len()).step_by(rows).zip(&widths) {
            text += &names[index];
            text += &if index + rows < names.len() { " ".repeat(width - lens[index]) } else { "\n".into() };
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fill_columns_by_their_width_on_the_screen() {
        let names = ["a", "写真", "ccc", "d", "e"].map(str::to_owned);
        assert_eq!(columns(&names, 80), "a  写真  ccc  d  e\n");
        assert_eq!(columns(&names, 12), "a     ccc  e\n写真  d\n");
        assert_eq!(columns(&names, 0), "a\n写真\nccc\nd\ne\n");
        assert_eq!(columns(&[], 80), "");
    }
}
