//! The local files that `put` copies: listing them, and opening them.
//!
//! All functions block. Holds: a name that vanishes or cannot be read hides no other name; the attributes of
//! a regular file are those of the file that was opened, whatever has happened to its name since the listing.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressBar;
use rustix::fs::{Mode, OFlags, fgetxattr, flistxattr, lgetxattr, llistxattr};
use rustix::io::Errno;

use super::super::super::progress;
use super::super::attributes::{Attributes, is_copied, local_names, sized};
use super::super::local::{LocalFile, holes_of};
use crate::client::ClientError;
use crate::types::Name;

/// A local file or directory.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) local: PathBuf,
    pub(super) metadata: Metadata,
    /// The index of its directory in the list; none if the command line names the source.
    pub(super) parent: Option<usize>,
    /// The name of its copy.
    pub(super) name: Name,
}

/// Adds everything below the directories in `all`, level by level. Returns what could not be listed.
pub(super) fn list_below(all: &mut Vec<Source>) -> Vec<ClientError> {
    let (mut errors, mut next) = (Vec::new(), 0);
    let bar = progress::things(None, "names found");
    while let Some(source) = all.get(next) {
        if source.metadata.is_dir() {
            let dir = source.local.clone();
            let listed = list_dir(&dir, next, all, &mut errors);
            errors.extend(listed.err().map(|error| ClientError::Io(error).at(&dir)));
        }
        next += 1;
        bar.set_position(all.len() as u64);
    }
    errors
}

fn list_dir(
    dir: &Path,
    index: usize,
    all: &mut Vec<Source>,
    errors: &mut Vec<ClientError>,
) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let source = || -> Result<Source, ClientError> {
            let name = Name::new(entry.file_name().as_bytes())?;
            Ok(Source { local: entry.path(), metadata: entry.metadata()?, parent: Some(index), name })
        };
        match source() {
            Ok(source) => all.push(source),
            Err(error) => errors.push(error.at(entry.path())),
        }
    }
    Ok(())
}

/// What all names of one file have in common.
pub(super) fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// A source at the moment when it is copied.
pub(super) struct Opened {
    pub(super) metadata: Metadata,
    pub(super) attributes: Attributes,
    /// The bytes of a regular file.
    pub(super) bytes: Option<LocalFile>,
}

/// Opens a source that the listing has seen as `listed`.
pub(super) fn open(path: &Path, listed: Metadata, follows: bool, bar: ProgressBar) -> io::Result<Opened> {
    if !listed.is_file() {
        let attributes =
            with_xattrs(&listed, |to| llistxattr(path, to), |name, to| lgetxattr(path, name, to))?;
        return Ok(Opened { metadata: listed, attributes, bytes: None });
    }
    // The name may lead to a pipe by now, whose open would wait for a writer.
    let mut flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    flags.set(OFlags::NOFOLLOW, !follows);
    let file = File::from(match rustix::fs::open(path, flags, Mode::empty()) {
        // A file server has a lease on the file. An open that may wait breaks the lease.
        Err(Errno::WOULDBLOCK) => rustix::fs::open(path, flags - OFlags::NONBLOCK, Mode::empty())?,
        opened => opened?,
    });
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is no longer a regular file: copy it again"));
    }
    let attributes =
        with_xattrs(&metadata, |to| flistxattr(&file, to), |name, to| fgetxattr(&file, name, to))?;
    let holes = holes_of(&file, &metadata)?;
    Ok(Opened { metadata, attributes, bytes: Some(LocalFile::new(Arc::new(file), holes, bar)) })
}

fn with_xattrs(
    metadata: &Metadata,
    list: impl Fn(&mut [u8]) -> Result<usize, Errno>,
    get: impl Fn(&[u8], &mut [u8]) -> Result<usize, Errno>,
) -> io::Result<Attributes> {
    let mut attributes = Attributes::from(metadata);
    for name in local_names(list)?.into_iter().filter(|name| is_copied(name)) {
        match sized(|to| get(&name, to)) {
            Err(Errno::NODATA) => {}
            value => attributes.xattrs.push((name, value?)),
        }
    }
    Ok(attributes)
}
