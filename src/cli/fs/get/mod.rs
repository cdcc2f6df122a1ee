//! `get`: copies files and trees from the cluster to local files.
//!
//! Holds: a local file appears complete or not at all (temporary name, fsync, rename); a file that fails does
//! not stop the others; files and their names are durable when the command ends.

mod target;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use futures::future::try_join;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use rustix::fs::{Access, CWD, FileType, Mode};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use self::target::{Temporary, begin_dir, dir_of, existing, open_dir};
use super::super::Failure;
use super::super::interrupt::unless_interrupted;
use super::super::progress::{self, Counted};
use super::attributes::{Attributes, Keeper, is_copied};
use super::local::{LocalFile, Output, sync};
use super::name_conflicts::{check_named, is_descriptor, noun, overrides_protection, refusal};
use super::tree::{self, Entry};
use super::{CopyBars, FILES_IN_FLIGHT, Failures, unwrap_io};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::{Attr, FileKind, FsError, InodeId};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs get /photos/one.jpg .
  pohmelfs fs get -r /photos copy
  pohmelfs fs get -r /photos/2026@monday old    from a snapshot
  pohmelfs fs get /all.tar - | tar x")]
pub(super) struct GetArgs {
    /// Copy directories recursively
    #[arg(short, visible_short_alias = 'R')]
    recursive: bool,
    /// Also preserve owners, groups, ACLs and extended attributes
    #[arg(short, long)]
    preserve: bool,
    /// The file or directory to copy
    source: PathBuf,
    /// The local target (`-`: standard output)
    target: PathBuf,
}

pub(super) async fn run(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    let client = &tree::reader(client, &args.source).await?;
    if args.target.as_os_str() == "-" {
        to_output(client, &args.source, !io::stdout().is_terminal()).await?;
        return Ok(ExitCode::SUCCESS);
    }
    // A signal drops the future of `copy`. That drop removes the files that still have a temporary name.
    unless_interrupted(Box::pin(copy(client, args))).await?
}

/// Writes a file to standard output.
pub(super) async fn to_output(client: &Client, path: &Path, with_bar: bool) -> Result<(), Failure> {
    let attr = client.stat(path).await?;
    let bar = if with_bar { progress::bytes(Some(attr.size)) } else { ProgressBar::hidden() };
    let written = client.get_shown(attr.inode, Counted(Output::new()?, bar)).await;
    written.map(drop).map_err(|e| unwrap_io(e.at(path)))
}

async fn copy(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    let attr = client.resolve(&args.source, !args.recursive).await?.found.attr;
    if attr.kind != FileKind::File && !args.recursive {
        return Err(Failure::usage(format!("{} is a {}: use -r", args.source.display(), noun(attr.kind))));
    }
    let named = match args.source.file_name() {
        Some(name) if args.target.is_dir() => args.target.join(name),
        _ => args.target.clone(),
    };
    let is_stream =
        is_descriptor(&named) || named.metadata().is_ok_and(|old| !old.is_file() && !old.is_dir());
    if is_stream && attr.kind == FileKind::File {
        to_stream(client, &attr, &named).await.map_err(|error| error.at(&named))?;
        return Ok(ExitCode::SUCCESS);
    }
    let keeper = Keeper::new(args.preserve, geteuid().as_raw(), getegid().as_raw());
    let target = checked_target(&keeper, &attr, &named, args.recursive).map_err(|error| error.at(&named))?;
    let mut failures = Failures::default();
    let unlisted = |error: ClientError| {
        if !error.is_about_key() {
            return failures.refused(error);
        }
        failures.note::<()>(Err(error));
        Ok(())
    };
    let entries = tree::list_tree(client, &args.source, attr, unlisted).await?;
    let copier = Copier { client, keeper, source: &args.source, target: &target };
    copier.copy_all(&entries, &mut failures).await;
    match std::fs::File::open(dir_of(&target)).and_then(|dir| sync(&dir)) {
        // A directory that the caller may write but not read cannot be opened for an fsync.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => rustix::fs::sync(),
        synced => failures.note(synced.map_err(|error| ClientError::Io(error).at(dir_of(&target)))),
    }
    copier.keeper.tell();
    failures.end()
}

/// Writes a file into a pipe or a device.
async fn to_stream(client: &Client, attr: &Attr, path: &Path) -> Result<(), ClientError> {
    let output = Output::open(path).await?;
    client.get_shown(attr.inode, Counted(output.clone(), progress::bytes(Some(attr.size)))).await?;
    Ok(output.sync().await?)
}

/// The path that gets the copy of `source`, if the command line names `named`.
fn checked_target(
    keeper: &Keeper,
    source: &Attr,
    named: &Path,
    is_recursive: bool,
) -> Result<PathBuf, ClientError> {
    let follows = matches!(source.kind, FileKind::File | FileKind::Dir) && named.exists();
    let path = if follows && named.is_symlink() { named.canonicalize()? } else { named.to_owned() };
    dir_of(&path).metadata()?;
    let Some(old) = existing(&path)?.as_ref().map(Attributes::from) else { return Ok(path) };
    if is_descriptor(&path)
        || matches!(old.kind, FileKind::CharDev | FileKind::BlockDev) && old.kind != source.kind
    {
        return Err(refusal("only the bytes of a file can be written there: leave out -r"));
    }
    check_named(source.kind, old.kind)?;
    let is_protected =
        old.kind == FileKind::File && rustix::fs::access(&path, Access::WRITE_OK) == Err(Errno::ACCESS);
    if is_protected && !(keeper.owns(old.uid) && overrides_protection(is_recursive, source.mode)) {
        return Err(FsError::Denied.into());
    }
    Ok(path)
}

struct Copier<'a> {
    client: &'a Client,
    keeper: Keeper,
    source: &'a Path,
    target: &'a Path,
}

impl Copier<'_> {
    fn place(&self, entry: &Entry) -> PathBuf {
        let below = entry.path.strip_prefix(self.source).unwrap_or(Path::new(""));
        if below.as_os_str().is_empty() { self.target.to_owned() } else { self.target.join(below) }
    }

    /// Copies `entries`, in which each directory comes before its contents.
    async fn copy_all(&self, entries: &[Entry], failures: &mut Failures) {
        // Nothing is copied below a directory that has failed: a symlink may be in its place.
        let has_dir = |begun: &HashSet<&Path>, entry: &Entry| {
            entry.path == self.source || entry.path.parent().is_some_and(|dir| begun.contains(dir))
        };
        let (mut begun, mut dirs) = (HashSet::new(), Vec::new());
        let mut described = stream::iter(entries.iter().filter(|entry| entry.attr.kind == FileKind::Dir))
            .map(|entry| async move { (entry, self.attributes(&entry.attr).await) })
            .buffered(FILES_IN_FLIGHT);
        while let Some((entry, source)) = described.next().await {
            if has_dir(&begun, entry) {
                let local = self.place(entry);
                match source.and_then(|source| begin_dir(&self.keeper, &source, &local).map(|()| source)) {
                    Ok(source) => {
                        begun.insert(entry.path.as_path());
                        dirs.push((local, source));
                    }
                    Err(error) => failures.note::<()>(Err(error.at(local))),
                }
            }
        }
        let mut files = BTreeMap::<InodeId, Vec<&Entry>>::new();
        for entry in entries.iter().filter(|entry| entry.attr.kind != FileKind::Dir && has_dir(&begun, entry))
        {
            files.entry(entry.attr.inode).or_default().push(entry);
        }
        let bars = CopyBars::of(files.values().map(|names| names[0].attr.size));
        let mut copying = stream::iter(files.into_values())
            .map(|names| self.copy_file(names, &bars.bytes))
            .buffer_unordered(FILES_IN_FLIGHT);
        while let Some(errors) = copying.next().await {
            bars.files.inc(1);
            errors.into_iter().for_each(|error| failures.note::<()>(Err(error)));
        }
        // From the bottom up, because the mode of a directory may keep the caller out.
        let mut finishing =
            stream::iter(dirs.iter().rev())
                .map(|(local, source)| (local, source, open_dir(local)))
                .map(|(local, source, dir)| async move {
                    self.finish_dir(dir, source).await.map_err(|e| e.at(local))
                })
                .buffer_unordered(FILES_IN_FLIGHT);
        while let Some(result) = finishing.next().await {
            failures.note(result);
        }
    }

    async fn finish_dir(
        &self,
        dir: io::Result<std::fs::File>,
        source: &Attributes,
    ) -> Result<(), ClientError> {
        let dir = dir?;
        let kept = self.keeper.apply(source, &dir, &(&dir.metadata()?).into()).await;
        runtime::blocking("sync local directory", move || sync(&dir)).await?;
        kept?
    }

    /// Adds the extended attributes. Only values that are needed are fetched.
    async fn attributes(&self, attr: &Attr) -> Result<Attributes, ClientError> {
        let mut source = Attributes::from(attr);
        for name in self.client.listxattr_at(attr.inode).await?.into_iter().filter(|name| is_copied(name)) {
            let is_needed = self.keeper.preserves || name == ACCESS_LIST;
            let value = if is_needed {
                self.client.getxattr_at(attr.inode, name.clone()).await
            } else {
                Ok(Bytes::new())
            };
            match value {
                Err(error) if error.fs() == Some(FsError::NoXattr) => {}
                value => source.xattrs.push((name, value?)),
            }
        }
        Ok(source)
    }

    /// Copies a file under the first of its names that works, and links the other names.
    async fn copy_file(&self, names: Vec<&Entry>, bar: &ProgressBar) -> Vec<ClientError> {
        let (mut twin, mut errors) = (None, Vec::new());
        for entry in names {
            let local = self.place(entry);
            let copied = if let Some(twin) = &twin {
                let temporary = Temporary::beside(&local);
                std::fs::hard_link(twin, &temporary.0)
                    .and_then(|()| temporary.rename(&local))
                    .map_err(Into::into)
            } else {
                self.copy_listed(entry, &local, bar).await.and_then(|(inode, kept)| {
                    twin = (inode == entry.attr.inode).then(|| local.clone());
                    kept
                })
            };
            errors.extend(copied.err().map(|error| error.at(local)));
        }
        errors
    }

    /// Returns the inode that was copied, and what `--preserve` could not keep. The name is looked up again
    /// if the file is replaced meanwhile, or if a confined key has lost the token that came with the listing.
    async fn copy_listed(
        &self,
        entry: &Entry,
        local: &Path,
        bar: &ProgressBar,
    ) -> Result<(InodeId, Result<(), ClientError>), ClientError> {
        let may_pass =
            |e: &ClientError| e.is_about_key() || e.kind() == io::ErrorKind::StaleNetworkFileHandle;
        let follows = entry.path == self.source && entry.attr.kind == FileKind::File;
        let (mut attr, mut attempts) = (entry.attr.clone(), 1);
        loop {
            match Box::pin(self.copy_once(&attr, local, bar)).await {
                Err(error) if attempts < Client::GETS_MAX && may_pass(&error) => attempts += 1,
                done => return Ok((attr.inode, done?)),
            }
            attr = self.client.resolve(&entry.path, follows).await?.found.attr;
        }
    }

    async fn copy_once(
        &self,
        attr: &Attr,
        local: &Path,
        bar: &ProgressBar,
    ) -> Result<Result<(), ClientError>, ClientError> {
        let (temporary, local) = (Temporary::beside(local), local.to_owned());
        if attr.kind == FileKind::File {
            let (file, temporary) =
                runtime::blocking("create local file", move || (temporary.create(), temporary)).await;
            let file = Arc::new(file?);
            let getting =
                self.client.get_shown(attr.inode, LocalFile::new(file.clone(), Vec::new(), bar.clone()));
            let (listed, read) = try_join(self.attributes(attr), Box::pin(getting)).await?;
            // The mode and the times are those of the contents that were read.
            let source = Attributes { xattrs: listed.xattrs, ..Attributes::from(&read) };
            let kept = self.keeper.apply(&source, &*file, &(&file.metadata()?).into()).await?;
            if let Some(old) = existing(&local)? {
                self.keeper.compare(Attributes::from(&old).mode, source.mode);
            }
            runtime::blocking("store local file", move || temporary.store(&file, &local)).await?;
            return Ok(kept);
        }
        let source = self.attributes(attr).await?;
        if attr.kind == FileKind::Symlink {
            let text = self.client.readlink_at(attr.inode).await?;
            std::os::unix::fs::symlink(OsStr::from_bytes(&text), &temporary.0)?;
        } else {
            let kind = FileType::from_raw_mode(attr.kind.mode_type());
            rustix::fs::mknodat(CWD, &temporary.0, kind, Mode::RUSR | Mode::WUSR, attr.rdev)
                .map_err(io::Error::from)?;
        }
        let kept = self.keeper.apply(&source, &temporary, &(&temporary.0.symlink_metadata()?).into()).await?;
        temporary.rename(&local)?;
        Ok(kept)
    }
}
