//! `du` and `df`: how much space directories and users take, and how much is left.
//!
//! Holds: within one argument of `du`, a file with several names counts once, and so does a block that
//! several files share. Each is counted under its first path in the order of names.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::json;

use super::super::text::{self, Out};
use super::super::{Failure, progress};
use super::format::{Format, Owners};
use super::histories::Histories;
use super::tree::{self, TreeEntry};
use super::{FILES_IN_FLIGHT, Failures};
use crate::client::{Client, ClientError, ExtentLocation, Located};
use crate::types::space::{Account, Usage};
use crate::types::{Attr, FileKind, FsError, InodeId, StorageClass};
use crate::wire::message::{MetaReply, MetaRequest};

/// A walk of so many inodes takes long enough to tell the user of sums.
const LONG_WALK: usize = 100_000;
/// Maximum number of blocks that one request lists. `PAGE_TIMEOUT` is the longest wait for its answer.
const PAGE: u32 = 4096;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs du /photos /music
  pohmelfs fs du -d 1 --stored /
  pohmelfs fs du --by-owner /home
  pohmelfs fs du --json / | jq .used

size    the lengths of the files
used    the same without holes
stored  their blocks on the data servers, with all replicas and shards")]
pub(super) struct DuArgs {
    /// Also show subdirectories down to this depth
    #[arg(short = 'd', long, default_value_t = 0, value_name = "DEPTH")]
    max_depth: usize,
    /// Show only a total for each argument, which is the default
    #[arg(short, conflicts_with = "max_depth", hide_short_help = true)]
    summarize: bool,
    /// Show a line for each owner
    #[arg(long)]
    by_owner: bool,
    /// Show the bytes on data servers too, and the number of replicas. Takes one more request for each file
    #[arg(long)]
    stored: bool,
    /// Visit each file, even if the cluster keeps sums, which it does from the first quota on
    #[arg(long, hide_short_help = true)]
    walk: bool,
    #[command(flatten)]
    format: Format,
    /// Files and directories
    #[arg(default_value = "/")]
    paths: Vec<PathBuf>,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs df
  pohmelfs fs df --json | jq .free

Sizes are bytes of files: the disks hold each byte once for each replica.
Use% is the part of Size that is not free, so other data on the disks counts.
`pohmelfs status` shows each server, and `pohmelfs fs du` each directory.")]
pub(super) struct DfArgs {
    #[command(flatten)]
    format: Format,
    /// Show the bytes of all replicas and shards too. Lists all blocks of the cluster
    #[arg(long)]
    stored: bool,
    /// Show the space for files in this directory, with its policy [default: /, or the key's directory]
    path: Option<PathBuf>,
}

/// The figures of one line of `du`.
#[derive(Default, Serialize)]
struct Sum {
    size: u64,
    used: u64,
    files: u64,
    dirs: u64,
    /// Bytes on data servers, by the way the blocks are stored.
    #[serde(skip)]
    stored: BTreeMap<Copies, u64>,
}

/// The number of replicas of a block, or its erasure code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Copies {
    Replicas(usize),
    Coded(StorageClass),
}

impl Sum {
    /// Counts a file or directory. `blocks` says for each block how many bytes it takes on data servers, and
    /// how it is stored.
    fn add(&mut self, attr: &Attr, blocks: &[(u64, Copies)]) {
        if attr.kind == FileKind::Dir {
            self.dirs += 1;
            return;
        }
        self.files += 1;
        self.size = self.size.saturating_add(attr.size);
        self.used = self.used.saturating_add(attr.used);
        for (len, copies) in blocks {
            *self.stored.entry(*copies).or_default() += len;
        }
    }
}

/// The lines of `du`. The key is a directory; with `--by-owner` the key also has a user id.
type Sums = BTreeMap<(PathBuf, Option<u32>), Sum>;

pub(super) async fn du(client: &Client, args: &DuArgs) -> Result<ExitCode, Failure> {
    let mut failures = Failures::default();
    for path in &args.paths {
        let Some(client) = &failures.unless_refused(tree::reader(client, path).await)? else { continue };
        let Some(attr) = failures.unless_refused(client.lstat(path).await)? else { continue };
        let is_live_dir = attr.kind == FileKind::Dir && client.shown_snapshot().is_none();
        let histories = if is_live_dir {
            Histories::below(client, path, attr.inode).await?
        } else {
            Histories::default()
        };
        let sums_would_do = is_live_dir && !(args.walk || args.stored || args.by_owner);
        if sums_would_do
            && let Some(sums) = Box::pin(kept_sums(client, path, attr.inode, args.max_depth)).await?
        {
            show(&sums, &histories, args)?;
            continue;
        }
        let mut entries = tree::list_tree(client, path, attr, |e| failures.refused(e)).await?;
        if sums_would_do && entries.len() >= LONG_WALK && std::io::stderr().is_terminal() {
            text::note("pohmelfs: after `pohmelfs quota set / --bytes none`, du answers at once\n");
        }
        Box::pin(histories.list(client, &mut entries, &mut failures)).await?;
        let mut seen = BTreeSet::new();
        entries.retain(|entry| seen.insert(entry.attr.inode));
        show(&sum_up(client, args, path, &entries, &mut failures).await?, &histories, args)?;
    }
    failures.end()
}

/// The sums that the cluster keeps. `None` if it keeps none, or refuses a directory, which a walk reports.
async fn kept_sums(
    client: &Client,
    top: &Path,
    inode: InodeId,
    depth: usize,
) -> Result<Option<Sums>, ClientError> {
    let asking = async {
        let mut sums = Sums::new();
        let mut todo = vec![(top.to_owned(), inode, depth)];
        while let Some((path, dir, depth)) = todo.pop() {
            let Some(Usage { used, size, files, dirs, .. }) = client.quota(Account::Dir(dir)).await?.usage
            else {
                return Ok(None);
            };
            if depth > 0 && dirs > 0 {
                tree::require_listable(client, dir).await?;
                let mut entries = client.readdir_at(dir, false);
                while let Some(entry) = entries.next().await? {
                    let below = || (super::join(&path, entry.name.as_bytes()), entry.inode, depth - 1);
                    todo.extend((entry.kind == FileKind::Dir).then(below));
                }
            }
            sums.insert((path, None), Sum { size, used, files, dirs: dirs + 1, ..Sum::default() });
        }
        Ok::<_, ClientError>(Some(sums))
    };
    match asking.await {
        Err(error) if error.fs().is_some() => Ok(None),
        other => other,
    }
}

async fn sum_up(
    client: &Client,
    args: &DuArgs,
    top: &Path,
    entries: &[TreeEntry],
    failures: &mut Failures,
) -> Result<Sums, ClientError> {
    let bar = progress::things(Some(entries.len() as u64), "files");
    let locate =
        async |entry| (entry, if args.stored { ranges(client, entry).await } else { Ok(Vec::new()) });
    let mut located = stream::iter(entries).map(&locate).buffered(FILES_IN_FLIGHT);
    let mut sums = Sums::new();
    let mut seen = BTreeSet::new();
    while let Some((entry, ranges)) = located.next().await {
        let mut blocks = Vec::new();
        for range in failures.unless_refused(ranges)?.unwrap_or_default() {
            if let ExtentLocation::Block { block, replicas, .. } = range.place
                && seen.insert(block.id)
            {
                let class = block.group.class();
                let copies = class.code().map_or(Copies::Replicas(replicas.len()), |_| Copies::Coded(class));
                blocks.push((u64::from(block.stored_len()) * replicas.len() as u64, copies));
            }
        }
        let owner = args.by_owner.then_some(entry.attr.uid);
        let mut add = |dir: &Path| sums.entry((dir.to_owned(), owner)).or_default().add(&entry.attr, &blocks);
        let mut names = entry.path.strip_prefix(top).unwrap_or(Path::new("")).iter();
        if entry.attr.kind != FileKind::Dir {
            names.next_back();
        }
        let mut dir = top.to_owned();
        add(&dir);
        for name in names.take(args.max_depth) {
            dir.push(name);
            add(&dir);
        }
        bar.inc(1);
    }
    Ok(sums)
}

/// Where the bytes of an entry are. A file that was removed meanwhile has none.
async fn ranges(client: &Client, entry: &TreeEntry) -> Result<Vec<Located>, ClientError> {
    if entry.attr.kind != FileKind::File || entry.attr.used == 0 {
        return Ok(Vec::new());
    }
    match client.locate(entry.attr.inode).await {
        Ok((_, ranges)) => Ok(ranges),
        Err(e) if matches!(e.fs(), Some(FsError::NotFound | FsError::Stale)) => Ok(Vec::new()),
        Err(e) => Err(e.at(&entry.path)),
    }
}

fn show(sums: &Sums, histories: &Histories, args: &DuArgs) -> Result<(), Failure> {
    let mut out = Out::new();
    let owners = Owners::default();
    for ((dir, owner), sum) in sums {
        let path = dir.as_os_str().as_bytes();
        let stored: u64 = sum.stored.values().sum();
        let mut counts = Vec::new();
        let mut codes = Vec::new();
        for copies in sum.stored.keys() {
            match copies {
                Copies::Replicas(count) => counts.push(*count),
                Copies::Coded(class) => codes.push(class.to_string()),
            }
        }
        if args.format.json {
            let mut object = json!(sum);
            text::put_path(&mut object, path);
            if args.stored {
                object["stored"] = stored.into();
                object["replicas"] = counts.into();
                object["erasure"] = codes.into();
            }
            if let Some(uid) = *owner {
                object["uid"] = uid.into();
            } else if let Some(totals) = histories.totals(dir) {
                object["history"] = json!({
                    "versions": totals.noncurrent, "size": totals.noncurrent_bytes, "markers": totals.markers,
                });
            }
            out.json(&object)?;
            continue;
        }
        let [used, size, stored] = [sum.used, sum.size, stored].map(|bytes| args.format.size(bytes));
        if args.stored {
            let counts: Vec<String> = counts.iter().map(usize::to_string).chain(codes).collect();
            let replicas = if counts.is_empty() { "-".to_owned() } else { counts.join(",") };
            write!(out, "{used:>12} used  {stored:>12} stored  {replicas:>3} replicas  ")?;
        } else {
            write!(out, "{used:>12} used  {size:>12} size  {:>8} files  ", sum.files)?;
        }
        match owner {
            Some(uid) => write!(out, "{:<11}  ", owners.user(*uid))?,
            None if args.stored => {}
            None => write!(out, "{:>6} dirs  ", sum.dirs)?,
        }
        out.name(path)?;
        writeln!(out)?;
    }
    out.end()?;
    if let Some(((top, _), _)) = sums.first_key_value()
        && !args.format.json
        && let Some(totals) = histories.totals(top)
    {
        text::complain(&format!(
            "{} has {} in {} noncurrent versions, and {} delete markers",
            text::shown(top.as_os_str().as_bytes()),
            args.format.size(totals.noncurrent_bytes),
            totals.noncurrent,
            totals.markers
        ));
    }
    Ok(())
}

/// The total bytes of all replicas and shards, including those of blocks that are retained for a dump.
async fn stored(client: &Client) -> Result<u64, Failure> {
    let map = client.map();
    let mut sum = 0;
    let mut after = None;
    loop {
        let request = MetaRequest::Blocks { node: None, after, limit: PAGE };
        let MetaReply::Blocks { blocks, next } = client.request(&request, PAGE_TIMEOUT).await? else {
            return Err(Failure::new(
                "unexpected answer of a metadata server to a request for the list of blocks",
            ));
        };
        sum +=
            blocks.iter().map(|b| u64::from(b.stored_len()) * map.width(b.group.class()) as u64).sum::<u64>();
        after = next;
        if after.is_none() {
            return Ok(sum);
        }
    }
}

pub(super) async fn df(client: &Client, args: &DfArgs) -> Result<ExitCode, Failure> {
    let top = client.key().and_then(|key| key.info().path.clone()).unwrap_or_else(|| "/".into());
    let path = args.path.clone().unwrap_or_else(|| top.into());
    let (attr, mut totals, mut files_free) =
        tokio::try_join!(client.stat(&path), client.statfs(), client.files_free())?;
    let cluster = client.map().layout;
    let replicas = client.layout(attr.inode).await?.replica_count;
    for len in [&mut totals.total, &mut totals.free] {
        *len = len.saturating_mul(cluster.replica_count.into()) / u64::from(replicas.max(1));
    }
    client.narrow_to_quotas(attr.inode, &mut totals, &mut files_free).await?;
    let stored = if args.stored { Some(stored(client).await?) } else { None };
    let mut out = Out::new();
    if args.format.json {
        let mut object = json!({
            "size": totals.total,
            "used": totals.used,
            "free": totals.free,
            "replicas": replicas,
            "inodes": totals.inode_count,
            "inodes_free": files_free,
        });
        if let Some(stored) = stored {
            object["stored"] = stored.into();
        }
        out.json(&object)?;
    } else {
        let taken = u128::from(totals.total.saturating_sub(totals.free)) * 100;
        let unknown = || "-".to_owned();
        let mut columns = vec![
            ("Size", args.format.size(totals.total)),
            ("Used", args.format.size(totals.used)),
            ("Free", args.format.size(totals.free)),
            ("Use%", taken.checked_div(totals.total.into()).map_or_else(unknown, |part| format!("{part}%"))),
            ("Replicas", replicas.to_string()),
            ("Inodes", totals.inode_count.to_string()),
            ("IFree", files_free.map_or_else(unknown, |count| count.to_string())),
        ];
        columns.extend(stored.map(|stored| ("Stored", args.format.size(stored))));
        let titles = Vec::from_iter(columns.iter().map(|(title, value)| format!("{title:>0$}", value.len())));
        let values = Vec::from_iter(columns.iter().map(|(title, value)| format!("{value:>0$}", title.len())));
        writeln!(out, "{}\n{}", titles.join("  "), values.join("  "))?;
    }
    out.end()?;
    Ok(ExitCode::SUCCESS)
}
