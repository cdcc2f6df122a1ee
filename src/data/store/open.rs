//! Opens the directories of a store: checks that they belong to this server and are complete, and locks them.
//!
//! [`CheckedDirectories::take`] makes all checks, and changes nothing; [`CheckedDirectories::open`] then
//! writes. So a start that is refused leaves the directories as they were. Holds: nothing new is created
//! while a known directory is missing: an empty path is then most likely the mount point of a disk that is
//! not mounted. Every refusal names the directory and says what to do.
//! Not here: what the directories store.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

use super::directory::{BLOCK_PATIENCE, Directory, OPEN_PATIENCE};
use super::error::StoreError;
use super::failures::Unusable;
use super::format::{BLOCKS, FANOUT_COUNT, fanout_name};
use super::identity::{self, FILE, IdentityRecord, LOCK, Member, TEMP};
use super::io_pool::{IoPool, Silent, start_watchdog};
use super::{Identity, Lacking, StoreConfig, StoredBlock};
use crate::config::DataConfig;
use crate::runtime::disk::Disk;
use crate::types::{ClusterId, NodeId};

/// The directories of a store, each with its identity record. The usable directories are locked.
pub(super) struct OpenedDirectories {
    pub directories: Vec<Directory>,
    pub records: Vec<Option<IdentityRecord>>,
    pub node: NodeId,
    /// Directories of the store that were not found.
    pub missing: Vec<Lacking>,
}

/// What was found at a configured path.
pub(super) enum FoundDirectory {
    /// A data directory, with its identity record.
    Known(IdentityRecord),
    /// No data directory yet. The path does not exist, is empty, or has only the leftovers of an interrupted
    /// first start.
    New { exists: bool },
    /// The disk fails, or does not answer.
    Failed(Unusable),
}

pub(super) fn refuse(dir: &Path, problem: impl Into<String>) -> StoreError {
    StoreError::Directory { dir: dir.to_owned(), problem: problem.into() }
}

/// Directories that have passed all checks. Those that exist and take writes are locked.
pub(crate) struct CheckedDirectories {
    pub node: NodeId,
    pub cluster: Option<ClusterId>,
    formerly: Vec<ClusterId>,
    random: u128,
    directories: Vec<Directory>,
    records: BTreeMap<usize, IdentityRecord>,
    members: Vec<Member>,
    missing: Vec<Lacking>,
    /// The directories to make, and whether their paths exist.
    fresh: Vec<(usize, bool)>,
    /// Configured directories that take no writes, and why.
    away: BTreeMap<usize, Unusable>,
}

impl CheckedDirectories {
    pub(crate) fn take(
        disk: &Arc<dyn Disk>,
        config: &StoreConfig,
        who: &Identity,
    ) -> Result<Self, StoreError> {
        let directories = distinct(disk, config)?;
        let paths: Vec<PathBuf> = directories.iter().map(|directory| directory.path.clone()).collect();
        let (found, read_only) = look_and_lock(&directories)?;
        let known: Vec<(usize, &IdentityRecord)> = found
            .iter()
            .enumerate()
            .filter_map(|(i, f)| if let FoundDirectory::Known(r) = f { Some((i, r)) } else { None })
            .collect();
        let (node, cluster, formerly) = agree(&paths, &known, who)?;

        let mut members: Vec<Member> = Vec::new();
        for member in known.iter().flat_map(|(_, record)| &record.members) {
            if !members.iter().any(|m| m.directory == member.directory) {
                members.push(member.clone());
            }
        }
        let is_here = |member: &Member| known.iter().any(|(_, record)| record.directory == member.directory);
        let mut missing: Vec<Lacking> = Vec::new();
        if config.forget_missing {
            members.retain(is_here);
        } else {
            for Member { directory, path } in members.iter().filter(|member| !is_here(member)) {
                let reason = "not among the directories that answer";
                missing.push(Lacking { directory: *directory, path: path.clone(), reason: reason.into() });
            }
        }

        let mut fresh = Vec::new();
        let mut away: BTreeMap<usize, Unusable> = BTreeMap::new();
        for (index, (path, state)) in paths.iter().zip(&found).enumerate() {
            match state {
                FoundDirectory::Known(_) => {}
                FoundDirectory::Failed(error) if known.is_empty() => return Err(refuse(path, error.clone())),
                FoundDirectory::Failed(error) => {
                    away.insert(index, error.clone());
                }
                FoundDirectory::New { .. } if !missing.is_empty() || !away.is_empty() => {
                    away.insert(index, Unusable::Other(NOT_MOUNTED.into()));
                }
                &FoundDirectory::New { exists } => {
                    may_make(&directories[index], exists, config.create)?;
                    fresh.push((index, exists));
                }
            }
        }
        missing.retain(|member| !away.keys().any(|index| Path::new(&member.path) == paths[*index]));
        let told = missing.iter().map(|member| (member.path.clone(), member.reason.clone()));
        for (path, reason) in
            told.chain(away.iter().map(|(i, why)| (paths[*i].display().to_string(), why.to_string())))
        {
            logs::error!(dir = %path, %reason, "starting without a data directory; its blocks come from other servers");
        }

        away.extend(read_only.into_iter().map(|index| (index, Unusable::ReadOnly)));
        let records = known.iter().map(|&(index, record)| (index, record.clone())).collect();
        Ok(Self {
            node,
            cluster,
            formerly,
            random: who.random,
            directories,
            records,
            members,
            missing,
            fresh,
            away,
        })
    }

    /// Makes the new directories, updates the identity files, and puts the directories into use.
    pub(super) fn open(self) -> Result<OpenedDirectories, StoreError> {
        let Self {
            node,
            cluster,
            formerly,
            random,
            directories,
            mut records,
            mut members,
            missing,
            fresh,
            away,
        } = self;
        // First write the identity record of a new directory. Only then list the new directory in the
        // identity records of the others. So after a crash between two writes, no record lists a directory
        // that was never created.
        for &(index, exists) in &fresh {
            let directory = &directories[index];
            let path = &directory.path;
            let seed = [random.to_le_bytes(), (index as u128).to_le_bytes()].concat();
            let id = xxh3_128(&seed);
            members.push(Member { directory: id, path: path.display().to_string() });
            let members = members.clone();
            let formerly = formerly.clone();
            let record =
                IdentityRecord { cluster, node, directory: id, members, formerly, has_journal: false };
            format(directory, exists, &record)?;
            records.insert(index, record);
        }
        if records.is_empty() {
            return Err(StoreError::NoDirectory);
        }
        for (index, directory) in directories.iter().enumerate() {
            if let Some(reason) = away.get(&index) {
                directory.stay_away(reason);
                continue;
            }
            directory.take();
            let Some(record) = records.get_mut(&index) else { continue };
            let new = IdentityRecord {
                members: members.clone(),
                cluster,
                formerly: formerly.clone(),
                ..record.clone()
            };
            if new != *record {
                match directory.write_identity(&new) {
                    Ok(()) => *record = new,
                    Err(StoreError::Io { what, source, .. }) => directory.condemn(what, &source),
                    Err(error) => return Err(error),
                }
            }
        }
        let records = (0..directories.len()).map(|index| records.remove(&index)).collect();
        Ok(OpenedDirectories { directories, records, node, missing })
    }
}

/// Makes a new data directory with the identity `record`, and locks it.
pub(super) fn format(directory: &Directory, exists: bool, record: &IdentityRecord) -> Result<(), StoreError> {
    let path = &directory.path;
    directory
        .call(OPEN_PATIENCE, move |disk, path| make(disk, path, exists))
        .map_err(|Silent| refuse(path, Unusable::Silent))??;
    lock(directory)?.map_err(|error| refuse(path, error))?;
    directory.write_identity(record)
}

/// Locks the data directories among `directories`. Returns what is at each path, and the indexes of the data
/// directories that are read-only.
fn look_and_lock(directories: &[Directory]) -> Result<(Vec<FoundDirectory>, Vec<usize>), StoreError> {
    let mut found = Vec::new();
    let mut read_only = Vec::new();
    for (index, directory) in directories.iter().enumerate() {
        let mut state = look_at(directory)?;
        if matches!(state, FoundDirectory::Known(_)) {
            match lock(directory)? {
                Ok(()) => {}
                Err(Unusable::ReadOnly) => read_only.push(index),
                Err(reason) => state = FoundDirectory::Failed(reason),
            }
        }
        found.push(state);
    }
    Ok((found, read_only))
}

/// Checks that a new data directory may be made at a path that is empty or does not exist.
pub(super) fn may_make(directory: &Directory, exists: bool, create: bool) -> Result<(), StoreError> {
    let path = &directory.path;
    if !create {
        let problem = if exists {
            "is empty, and is not a data directory yet; mount the disk that belongs there"
        } else {
            "does not exist; make or mount it"
        };
        return Err(refuse(path, format!("{problem}, or allow a new one with create")));
    }
    let allowed = directory.call(BLOCK_PATIENCE, move |disk, path| {
        let place = if exists { path } else { path.parent().unwrap_or(path) };
        disk.may_write(&Path::new(".").join(place))
    });
    allowed
        .map_err(|Silent| refuse(path, Unusable::Silent))?
        .map_err(|error| not_made(path, "make", path, error))
}

/// The error for the new data directory `dir`, if the step `what` has failed for the path `at`.
fn not_made(dir: &Path, what: &'static str, at: &Path, source: io::Error) -> StoreError {
    match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => refuse(dir, "is read-only; mount it writable"),
        io::ErrorKind::NotFound => {
            refuse(dir, "lies in a directory that does not exist; mount its disk, or make it")
        }
        io::ErrorKind::PermissionDenied => {
            refuse(dir, "may not be written by this user; change its owner or the user of this server")
        }
        _ => StoreError::Io { what, path: at.to_owned(), source },
    }
}

/// The reason shown for an empty directory that is left unused because a directory of the store is missing.
const NOT_MOUNTED: &str = "empty, while a directory of this store is missing: probably a disk that is not mounted, so \
                           nothing is created there";

/// Returns the configured directories, and fails if one of them is given twice. If a directory answers, the
/// symlinks in its path are resolved.
fn distinct(disk: &Arc<dyn Disk>, config: &StoreConfig) -> Result<Vec<Directory>, StoreError> {
    let count = config.directories.len();
    let most = DataConfig::DIRECTORIES_MAX;
    if !(1..=most).contains(&count) {
        return Err(StoreError::Config(format!("give 1 to {most} directories, not {count}")));
    }
    let copies = usize::from(config.mode.copy_count());
    if !(1..=count).contains(&copies) {
        return Err(StoreError::Config(format!(
            "mirror = {copies} is not possible: the number of copies must be between 1 and the number \
            of directories, which is {count}"
        )));
    }
    // All watchdogs are started first, so that they look at their directories at the same time.
    let io_pools = Vec::from_iter(config.directories.iter().map(|dir| io_pool(&**disk, config, dir)));
    let mut directories: Vec<Directory> = Vec::new();
    for (dir, io_pool) in config.directories.iter().zip(io_pools) {
        let directory = directory(disk, config, dir, io_pool);
        if directories.iter().any(|other| other.path == directory.path) {
            return Err(refuse(dir, "is given twice; name each directory once"));
        }
        directories.push(directory);
    }
    Ok(directories)
}

/// The threads and the watchdog for the directory at `dir`.
pub(super) fn io_pool(disk: &dyn Disk, config: &StoreConfig, dir: &Path) -> IoPool {
    let watchdog = config.watchdog.as_ref().and_then(|program| start_watchdog(program, dir));
    IoPool::new(if disk.has_threads() { config.threads.max(1) } else { 0 }, watchdog)
}

/// The directory at `dir`, not yet in use.
pub(super) fn directory(
    disk: &Arc<dyn Disk>,
    config: &StoreConfig,
    dir: &Path,
    io_pool: IoPool,
) -> Directory {
    if let Some(watchdog) = io_pool.watchdog()
        && watchdog.first_look().is_none()
    {
        io_pool.look();
    }
    let called = disk.clone();
    let of = dir.to_owned();
    let path = match io_pool.run(BLOCK_PATIENCE, move || called.canonical(&of)) {
        Ok(Ok(path)) => path,
        Ok(Err(_)) | Err(Silent) => dir.to_owned(),
    };
    Directory::new(dir.to_owned(), path, disk.clone(), config.reserve_bytes, io_pool)
}

/// What is at the path of a directory.
pub(super) fn look_at(directory: &Directory) -> Result<FoundDirectory, StoreError> {
    directory.call(BLOCK_PATIENCE, look).unwrap_or(Ok(FoundDirectory::Failed(Unusable::Silent)))
}

fn look(disk: &dyn Disk, path: &Path) -> Result<FoundDirectory, StoreError> {
    if let Some(problem) = disk.foreign_owner(&path.join(FILE)) {
        return Err(refuse(path, problem));
    }
    let entries = match disk.list(path) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(FoundDirectory::New { exists: false }),
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => {
            return Err(refuse(path, "is not a directory; name a directory"));
        }
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
            return Err(refuse(
                path,
                "may not be read by this user; change its owner or the user of this server",
            ));
        }
        Err(e) => return Ok(FoundDirectory::Failed(Unusable::Other(format!("cannot be listed: {e}")))),
    };
    match identity::read(disk, path) {
        Ok(Some(record)) => return Ok(FoundDirectory::Known(record)),
        Ok(None) => {}
        Err(StoreError::Io { source, .. }) => {
            return Ok(FoundDirectory::Failed(Unusable::Other(format!("{FILE} cannot be read: {source}"))));
        }
        Err(error) => return Err(error),
    }
    // The directory has no identity file. It counts as new if it has only what an interrupted first start
    // leaves behind, such as the store's empty folders.
    for entry in entries {
        let name = entry.name.to_string_lossy();
        let empty = match &*name {
            LOCK | TEMP | "lost+found" => true,
            BLOCKS => folders_are_empty(disk, &path.join(BLOCKS)),
            // The server may write these onto a new disk before it notices that the old one is gone.
            name => {
                ["witness", "refused", "scrub"].iter().any(|note| name.starts_with(&format!("{FILE}.{note}")))
            }
        };
        if !empty {
            return Err(refuse(
                path,
                format!(
                    "is not empty (it holds {name:?}) and has no {FILE}; give an empty or a \
                new directory, or mount the disk that belongs there"
                ),
            ));
        }
    }
    Ok(FoundDirectory::New { exists: true })
}

fn folders_are_empty(disk: &dyn Disk, blocks: &Path) -> bool {
    let is_empty = |name: &Path| disk.list(&blocks.join(name)).is_ok_and(|inner| inner.is_empty());
    disk.list(blocks).is_ok_and(|folders| folders.iter().all(|folder| is_empty(Path::new(&folder.name))))
}

/// Locks a directory. Returns `Ok(Err(reason))` if the disk does not answer or takes no writes.
pub(super) fn lock(directory: &Directory) -> Result<Result<(), Unusable>, StoreError> {
    let error = match directory.lock() {
        Ok(()) => return Ok(Ok(())),
        Err(error) => error,
    };
    let path = &directory.path;
    let read_only = error.raw_os_error() == Some(Errno::ROFS.raw_os_error());
    match error.kind() {
        io::ErrorKind::WouldBlock => Err(refuse(
            path,
            "is used by another process; stop it, or give this server \
            directories of its own (this error also appears if two paths lead to one directory)",
        )),
        io::ErrorKind::PermissionDenied => Err(refuse(
            path,
            format!(
                "may not be written by this user, or its file {LOCK} may not; change the owner of all its \
            files (chown -R), or the user of this server"
            ),
        )),
        io::ErrorKind::TimedOut => Ok(Err(Unusable::Silent)),
        _ if read_only => Ok(Err(Unusable::ReadOnly)),
        _ => Ok(Err(Unusable::Other(format!("cannot be locked: {error}")))),
    }
}

/// Returns the node id, the cluster and the earlier clusters of the store. All directories and the
/// configuration must agree on the node id and the cluster.
///
/// One exception: a directory may still name an earlier cluster, because it missed the server's switch to a
/// restored cluster. The store then belongs to the newest cluster that any directory names.
pub(super) fn agree(
    paths: &[PathBuf],
    known: &[(usize, &IdentityRecord)],
    who: &Identity,
) -> Result<(NodeId, Option<ClusterId>, Vec<ClusterId>), StoreError> {
    let mut node = who.node;
    let mut cluster = who.cluster;
    let furthest = identity::furthest(known.iter().map(|&(_, record)| record));
    let formerly = furthest.map(|record| record.formerly.clone()).unwrap_or_default();
    if !formerly.is_empty() {
        cluster = cluster.or(furthest.and_then(|record| record.cluster));
    }
    for (position, &(index, record)) in known.iter().enumerate() {
        let path = &paths[index];
        if let Some(wanted) = node.filter(|&wanted| wanted != record.node) {
            return Err(refuse(
                path,
                format!(
                    "belongs to data server {}, but this server is {wanted}; give each server its own \
                directories, or correct the node id",
                    record.node
                ),
            ));
        }
        node = Some(record.node);
        if let (Some(wanted), Some(theirs)) = (cluster, record.cluster)
            && wanted != theirs
            && !formerly.contains(&theirs)
        {
            return Err(refuse(
                path,
                format!(
                    "belongs to cluster {theirs}, but this server belongs to {wanted}; give an empty \
                directory, or the addresses of the cluster it belongs to"
                ),
            ));
        }
        cluster = cluster.or(record.cluster);
        if let Some((other, _)) =
            known[..position].iter().find(|(_, other)| other.directory == record.directory)
        {
            return Err(refuse(
                path,
                format!(
                    "is a copy of {}: both hold the directory id {:032x}; leave one of them \
                out",
                    paths[*other].display(),
                    record.directory
                ),
            ));
        }
    }
    // 53 random bits: enough that no two servers draw the same id, and few enough that a JSON number holds
    // the id exactly. The id is never 0.
    let drawn = NodeId(u64::try_from(who.random >> 75).unwrap_or(u64::MAX) | 1);
    Ok((node.unwrap_or(drawn), cluster, formerly))
}

/// As [`Directory::scan`], but makes missing folders again: fsck may drop one, and some copying tools skip
/// the empty ones. If none is left, their parent may be the mount point of a disk that is not mounted.
pub(super) fn scan(directory: &Directory) -> io::Result<Vec<StoredBlock>> {
    let missing = match directory.scan() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => error,
        scanned => return scanned,
    };
    directory.with_files(OPEN_PATIENCE, move |files| {
        if files.disk.list(&files.path.join(BLOCKS))?.is_empty() {
            return Err(missing);
        }
        make(&*files.disk, &files.path, true).map_err(io::Error::other)
    })?;
    logs::warn!(dir = %directory.path.display(), "folders of blocks were missing, and were made again");
    directory.scan()
}

/// Creates the missing folders of a directory, durably. A new directory gets its identity file afterwards, so
/// that a crash never leaves that file without the folders.
fn make(disk: &dyn Disk, path: &Path, exists: bool) -> Result<(), StoreError> {
    let make_dir = |at: &Path| match disk.make_dir(at) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(not_made(path, "make", at, e)),
        _ => Ok(()),
    };
    let sync = |at: &Path| disk.sync_dir(at).map_err(|e| not_made(path, "fsync", at, e));
    if !exists {
        make_dir(path)?;
        if let Some(parent) = path.parent() {
            sync(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })?;
        }
    }
    let blocks = path.join(BLOCKS);
    make_dir(&blocks)?;
    for index in 0..FANOUT_COUNT {
        make_dir(&blocks.join(fanout_name(index)))?;
    }
    sync(&blocks)?;
    sync(path)
}
