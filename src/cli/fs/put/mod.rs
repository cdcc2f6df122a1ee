//! `put`: copies local files and trees to the cluster.
//!
//! The local tree is listed first, to learn the total for the progress bar and to find hard links. Holds:
//! directories are made before their contents, and get their times last; a file that fails does not stop the
//! others.

mod copier;
mod sources;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::stream;
use indicatif::ProgressBar;

use self::copier::{Copier, Dir, Unfinished};
use self::sources::{Source, identity};
use super::super::Failure;
use super::super::interrupt::unless_interrupted;
use super::super::progress::{self, Counted};
use super::super::text;
use super::attributes::Keeper;
use super::name_conflicts::{is_descriptor, refusal};
use super::{CopyBars, FILES_IN_FLIGHT, Failures, into_dir, join, require_dir};
use crate::client::{Client, ClientError, PutOptions, SYMLINKS_MAX};
use crate::runtime;
use crate::types::copies::for_any_group;
use crate::types::{FileKind, FsError, Name};

/// How long an interrupted command tries to remove its temporary names. The cluster may be away.
const CLEAN_UP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
#[command(override_usage = "pohmelfs fs put [OPTIONS] <SOURCE>... <TARGET>")]
#[command(after_help = "\
Examples:
  pohmelfs fs put one.jpg two.jpg /photos
  pohmelfs fs put -r photos /
  tar c . | pohmelfs fs put - /all.tar")]
pub(super) struct PutArgs {
    /// Copy directories recursively
    #[arg(short, visible_short_alias = 'R')]
    recursive: bool,
    /// Also preserve owners, groups, ACLs and extended attributes
    #[arg(short, long)]
    preserve: bool,
    /// Local files (`-`: standard input), then the target in the cluster
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "TARGET"])]
    paths: Vec<PathBuf>,
}

pub(super) async fn run(client: &Client, args: &PutArgs) -> Result<ExitCode, Failure> {
    let [paths @ .., target] = args.paths.as_slice() else {
        return Err(Failure::usage("put SOURCE... TARGET"));
    };
    if paths == [Path::new("-")] {
        put_stream(client, text::stdin()?, io::stdin().is_terminal(), target, 0o666).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut failures = Failures::default();
    let (dir, named) = plan(client, paths, target, args.recursive, &mut failures).await?;
    let (streams, mut list): (Vec<_>, Vec<_>) = named.into_iter().partition(|source| {
        is_followed(&source.local, args.recursive) && !source.metadata.is_file() && !source.metadata.is_dir()
    });
    for source in streams {
        let (target, mode) =
            (join(&dir, source.name.as_bytes()), for_any_group(source.metadata.mode() & 0o666));
        failures.note(match tokio::fs::File::open(&source.local).await {
            Ok(input) => put_stream(client, input, false, &target, mode).await,
            Err(error) => Err(ClientError::Io(error).at(&source.local)),
        });
    }
    if list.is_empty() {
        return failures.end();
    }
    let (errors, list) =
        runtime::blocking("list local tree", move || (sources::list_below(&mut list), list)).await;
    errors.into_iter().for_each(|error| failures.note::<()>(Err(error)));

    let cred = client.key().map_or_else(|| client.cred().clone(), |key| key.info().users.map(client.cred()));
    let copier = &Copier {
        client,
        keeper: Keeper::new(args.preserve, cred.uid, cred.gid),
        is_recursive: args.recursive,
        is_single: paths.len() == 1 && list.len() == 1,
        temporary: parking_lot::Mutex::default(),
    };
    let (top, _) = copier.existing_dir(&client.stat(&dir).await?).await?;
    let tree = Tree { copier, list: &list, top, path: dir, dirs: HashMap::new() };
    let ended = unless_interrupted(Box::pin(tree.copy(&mut failures))).await;
    if !matches!(runtime::timeout(CLEAN_UP_MAX, copier.clean_up()).await, Ok(Ok(()))) {
        text::complain("files called .pohmelfs-put-* may be left in the target: remove them");
    }
    copier.keeper.tell();
    ended.and_then(|()| failures.end())
}

/// True if a source on the command line stands for the bytes behind it, even if it is a symlink, a pipe or a
/// device.
fn is_followed(path: &Path, is_recursive: bool) -> bool {
    !is_recursive || is_descriptor(path)
}

async fn put_stream(
    client: &Client,
    input: tokio::fs::File,
    is_typed: bool,
    target: &Path,
    mode: u32,
) -> Result<(), ClientError> {
    let options = PutOptions { mode: mode & !runtime::umask(), ..PutOptions::default() };
    let len = Some(input.metadata().await?).filter(Metadata::is_file).map(|file| file.len());
    let bar = if is_typed { ProgressBar::hidden() } else { progress::bytes(len) };
    client.put(Counted(input, bar), target, options).await.map(drop)
}

/// The directory that gets the copies, and the sources that the command line names.
async fn plan(
    client: &Client,
    paths: &[PathBuf],
    target: &Path,
    is_recursive: bool,
    failures: &mut Failures,
) -> Result<(PathBuf, Vec<Source>), Failure> {
    if paths.len() > 1 {
        require_dir(client, target).await?;
    }
    let (mut dir, mut list, mut seen, mut names) =
        (target.to_owned(), Vec::new(), HashSet::new(), HashSet::new());
    for local in paths.iter().filter(|path| seen.insert(*path)) {
        let found =
            if is_followed(local, is_recursive) { local.metadata() } else { local.symlink_metadata() };
        let Ok(metadata) = found else {
            failures.note(found.map_err(|error| ClientError::Io(error).at(local)));
            continue;
        };
        if metadata.is_dir() && !is_recursive {
            return Err(Failure::usage(format!("{} is a directory: use -r", local.display())));
        }
        // `.` and `..` get the name of the directory that they lead to.
        let name = local
            .file_name()
            .map(OsStr::to_owned)
            .or_else(|| local.canonicalize().ok()?.file_name().map(OsStr::to_owned));
        let name = if let Some(name) = name.as_ref().filter(|_| paths.len() > 1) {
            Name::new(name.as_bytes()).map_err(|error| ClientError::from(error).at(local))?
        } else {
            let mut path = into_dir(client, target, name.as_deref()).await?;
            if metadata.is_file() {
                path = behind_symlinks(client, path).await?;
            }
            let spot = client.spot(&path).await?;
            if spot.must_be_dir && !metadata.is_dir() {
                return Err(ClientError::from(FsError::NotDir).at(path).into());
            }
            dir = path.parent().unwrap_or(Path::new("/")).to_owned();
            spot.name
        };
        if names.insert(name.clone()) {
            list.push(Source { local: local.clone(), metadata, parent: None, name });
        } else {
            failures.note::<()>(Err(
                refusal("an earlier source has the same name: copy this one by itself").at(local)
            ));
        }
    }
    Ok((dir, list))
}

/// The path of the file to which `path` leads. A symlink that leads nowhere is not followed.
async fn behind_symlinks(client: &Client, path: PathBuf) -> Result<PathBuf, ClientError> {
    let mut at = path.clone();
    for _ in 0..=SYMLINKS_MAX {
        match client.lstat(&at).await {
            Ok(attr) if attr.kind == FileKind::Symlink => {
                at.pop();
                at = join(&at, &client.readlink_at(attr.inode).await?);
            }
            Err(error) if error.is_not_found() => return Ok(path),
            found => return found.map(|_| at),
        }
    }
    Err(ClientError::from(FsError::Loop).at(path))
}

/// The sources, and the directories that were made for them.
struct Tree<'a> {
    copier: &'a Copier<'a>,
    list: &'a [Source],
    /// The directory for the sources that the command line names, and its path.
    top: Dir,
    path: PathBuf,
    /// By the index of their source.
    dirs: HashMap<usize, Unfinished>,
}

impl Tree<'_> {
    async fn copy(mut self, failures: &mut Failures) {
        self.begin_dirs(failures).await;
        self.copy_files(failures).await;
        failures.note(self.copier.clean_up().await);
        let (tree, bar) = (&self, progress::things(Some(self.dirs.len() as u64), "directories"));
        let mut finishing = stream::iter(&tree.dirs)
            .map(|(index, made)| async move { (*index, tree.copier.finish_dir(made).await) })
            .buffer_unordered(FILES_IN_FLIGHT);
        while let Some((index, result)) = finishing.next().await {
            bar.inc(1);
            failures.note(result.map_err(|error| error.at(tree.target(index))));
        }
    }

    /// The directory for the copy of a source; none if it could not be made, which was reported.
    fn dir_for(&self, index: usize) -> Option<Dir> {
        self.list[index].parent.map_or(Some(self.top), |parent| Some(self.dirs.get(&parent)?.dir))
    }

    fn target(&self, index: usize) -> PathBuf {
        let Source { parent, name, .. } = &self.list[index];
        join(&parent.map_or_else(|| self.path.clone(), |parent| self.target(parent)), name.as_bytes())
    }

    async fn begin_dirs(&mut self, failures: &mut Failures) {
        let (copier, list) = (self.copier, self.list);
        let dirs: Vec<usize> = (0..list.len()).filter(|&index| list[index].metadata.is_dir()).collect();
        let bar = progress::things(Some(dirs.len() as u64), "directories");
        let mut rest = dirs.as_slice();
        while let Some(&first) = rest.first() {
            // One level at a time, so that each parent exists.
            let (level, below) =
                rest.split_at(rest.partition_point(|&index| list[index].parent < Some(first)));
            let level: Vec<_> =
                level.iter().filter_map(|&index| Some((index, self.dir_for(index)?))).collect();
            let mut making = stream::iter(level)
                .map(|(index, parent)| async move { (index, copier.begin_dir(&list[index], parent).await) })
                .buffer_unordered(FILES_IN_FLIGHT);
            while let Some((index, made)) = making.next().await {
                bar.inc(1);
                let made = made.map_err(|error| error.at(self.target(index)));
                failures.note(made.map(|made| self.dirs.insert(index, made)));
            }
            rest = below;
        }
    }

    async fn copy_files(&self, failures: &mut Failures) {
        // The names of each file.
        let (mut files, mut place_of) = (Vec::<Vec<usize>>::new(), HashMap::new());
        for (index, Source { metadata, .. }) in
            self.list.iter().enumerate().filter(|(_, s)| !s.metadata.is_dir())
        {
            let place =
                (metadata.nlink() > 1).then(|| *place_of.entry(identity(metadata)).or_insert(files.len()));
            match place.and_then(|place| files.get_mut(place)) {
                Some(names) => names.push(index),
                None => files.push(vec![index]),
            }
        }
        let bars = CopyBars::of(files.iter().map(|names| self.list[names[0]].metadata.len()));
        let mut copying = stream::iter(files)
            .map(|names| self.copy_file(names, &bars.bytes))
            .buffer_unordered(FILES_IN_FLIGHT);
        while let Some(errors) = copying.next().await {
            bars.files.inc(1);
            errors.into_iter().for_each(|error| failures.note::<()>(Err(error)));
        }
    }

    /// Copies a file under the first of its names that works, and links the other names.
    async fn copy_file(&self, names: Vec<usize>, bar: &ProgressBar) -> Vec<ClientError> {
        let (mut twin, mut errors) = (None, Vec::new());
        for index in names {
            let Some(dir) = self.dir_for(index) else { continue };
            let kept = self.copier.copy(&self.list[index], dir, twin, bar).await.and_then(|stored| {
                twin = twin.or(stored.linkable);
                stored.kept
            });
            errors.extend(kept.err().map(|error| error.at(self.target(index))));
        }
        errors
    }
}
