//! Opening a directory: keeps the view that is there if it can be trusted, or rebuilds it from a snapshot.
//!
//! `State::open` calls this module. Holds: the returned engine gives only records of the state that its stamp
//! describes; any other view is removed. The entries after the stamp's position are replayed from the log.
//!
//! ```text
//! manifest good, not marked bad, same boot or closed in order,
//! view opens, adds up, not older than the newest snapshot ──> keep it
//! otherwise: remove it, load the newest snapshot that verifies ──> or an older one ──> or start empty
//! ```
//!
//! A view is removed only after a snapshot was verified that reaches the log, or another server has said that
//! it has the state ([`Needed`]).
//!
//! A view can be older than the newest snapshot in two cases. First, a crash came between receiving a
//! snapshot and loading it. Second, sled mistook a damaged part of its own log for the end of that log, and
//! so holds a consistent but older state. Such a view is useless, because the raft log may lack the entries
//! between the view and the newest snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::batch::Batch;
use super::checkpoint::{Checkpoint, CheckpointListing};
use super::database::Database;
use super::engine::Engine;
use super::journal::Journal;
use super::manifest::{LEGACY_VERSION, Manifest};
use super::record::StateStamp;
use super::snapshot::{SnapshotFault, SnapshotReader, verify};
use super::snapshots::Snapshots;
use super::store::Store;
use super::tables::Tables;
use super::{StateConfig, legacy};
use crate::StoreError;
use crate::runtime::disk::Disk;
use crate::types::LogIndex;

/// Partitions that are read before the first answer: up to 64 MiB, in a fraction of a second. Damage in them
/// is repaired by this start; damage that is found later needs another one.
const PARTITIONS_AT_START: usize = if cfg!(test) { 8 } else { 256 };
/// Bytes of a checkpoint's tables that are read before the first answer. After damage was found, a start
/// reads all of them.
const TABLES_AT_START: usize = if cfg!(test) { 4 << 10 } else { 2 << 20 };
/// The file in a view's directory with a copy of the checkpoint below the view. Unlike the rest of the view
/// it is durable, so it stands in for a damaged file in `snapshots/`.
const BASE: &str = "base";
/// The name of a view's directory is this prefix and the view's number.
const VIEW_PREFIX: &str = "view-";
/// The maximum number of attempts to remove a view.
const REMOVE_TRIES: u32 = 10;
/// Pause between two attempts to remove a view.
const REMOVE_RETRY: std::time::Duration = std::time::Duration::from_millis(50);

/// A usable engine, and how it was made.
pub(super) struct OpenedEngine {
    /// The engine.
    pub engine: Engine,
    /// The stamp of the state in that engine.
    pub stamp: StateStamp,
    /// The manifest now on disk.
    pub manifest: Manifest,
    /// Why the view was rebuilt, if so.
    pub rebuilt: Option<String>,
}

/// What a directory must hold for its server to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needed {
    /// Another server has the state, and can send it.
    Nothing,
    /// The state up to this index, after which the log begins.
    UpTo(LogIndex),
    /// A view that was closed in order, because there is no log.
    Everything,
}

/// Why a state does not open.
pub(crate) enum OpenError {
    /// The directory lacks what is [`Needed`].
    Lacks(StoreError),
    Failed(StoreError),
}

impl From<StoreError> for OpenError {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// Refuses a directory that lacks what is `needed`, as far as that shows without opening the view. Changes
/// nothing.
pub(super) fn check(config: &StateConfig, boot: &str, needed: Needed) -> Result<(), OpenError> {
    if needed == Needed::Nothing {
        return Ok(());
    }
    let manifest = Manifest::read(&*config.disk, &config.dir);
    let may_lack = needed == Needed::Everything && manifest.as_ref().is_some_and(|found| !found.clean);
    let why = distrust(&*config.disk, &config.dir, manifest.as_ref(), boot);
    let why = why.or_else(|| may_lack.then(|| "it was not closed in order".into()));
    why.map_or(Ok(()), |why| check_rebuild(config, needed, &why))
}

/// An error unless a whole snapshot has what is `needed`. `why` says why the view is not used.
fn check_rebuild(config: &StateConfig, needed: Needed, why: &str) -> Result<(), OpenError> {
    let lack = match needed {
        Needed::Nothing | Needed::UpTo(LogIndex(0)) => return Ok(()),
        Needed::Everything => "the raft log is missing".to_owned(),
        Needed::UpTo(index) => {
            let snapshots = Snapshots::at(config.disk.clone(), config.dir.join("snapshots"));
            let tables = Arc::new(Tables::at(&config.disk, &config.dir, 0)?);
            let mut paths = snapshots.after(LogIndex(index.0 - 1))?;
            let copies = bases(&*config.disk, &config.dir)?.into_iter();
            paths.extend(copies.filter(|(_, stamp)| stamp.position.index >= index).map(|(path, _)| path));
            let mut faults = Vec::new();
            if any_is_whole(config, &tables, &paths, &mut faults)? {
                return Ok(());
            }
            let none = || format!("no snapshot reaches log index {index}, after which the log begins");
            faults.into_iter().next().unwrap_or_else(none)
        }
    };
    let reason = format!(
        "the view cannot be used ({why}), it cannot be rebuilt ({lack}), and no other server in `peers` has the \
         state. Put missing files back, or save what is left with `pohmelfs dump --directory`, and restore the \
         newest dump into a new directory"
    );
    Err(OpenError::Lacks(StoreError::new(format!("the state in {}", config.dir.display()), reason)))
}

/// True if one of these snapshots verifies. Adds to `faults` what is wrong with those before it.
fn any_is_whole(
    config: &StateConfig,
    tables: &Arc<Tables>,
    paths: &[PathBuf],
    faults: &mut Vec<String>,
) -> Result<bool, StoreError> {
    for path in paths {
        let verified = checkpoint_in(config, tables, path).and_then(|found| match found {
            Some(_) => Ok(()),
            None => verify(&*config.disk, path).map(drop),
        });
        match verified {
            Ok(()) => return Ok(true),
            Err(fault) if !fault.is_of_file() => return Err(fault.into_error("reading", path)),
            Err(fault) => faults.push(format!("{}: {fault}", path.display())),
        }
    }
    Ok(false)
}

/// The whole copies of checkpoints in the views of `dir`. Their tables are not verified.
pub(super) fn bases(disk: &dyn Disk, dir: &Path) -> Result<Vec<(PathBuf, StateStamp)>, StoreError> {
    let mut bases = Vec::new();
    for path in views(disk, dir)?.into_iter().map(|(_, view)| view.join(BASE)) {
        match CheckpointListing::read(disk, &path) {
            Ok(listing) => bases.extend(listing.map(|listing| (path, listing.stamp))),
            Err(SnapshotFault::Io(e)) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(fault) if fault.is_of_file() => {}
            Err(fault) => return Err(fault.into_error("reading", &path)),
        }
    }
    Ok(bases)
}

/// Before the views are removed, makes a snapshot of each checkpoint of which they have the last copy.
fn save_bases(config: &StateConfig, snapshots: &Snapshots, tables: &Arc<Tables>) -> Result<(), StoreError> {
    for (path, stamp) in bases(&*config.disk, &config.dir)? {
        let as_new = snapshots.after(LogIndex(stamp.position.index.0.saturating_sub(1)))?;
        let mut faults = Vec::new();
        let read = |file: &PathBuf| config.disk.read_uncached(file);
        // An equal file names the same tables, so the usual start need not open them here.
        let is_equal = |other: &PathBuf| {
            matches!(CheckpointListing::read(&*config.disk, other), Ok(Some(_)))
                && matches!([&path, other].map(read), [Ok(a), Ok(b)] if a == b)
        };
        if as_new.iter().any(is_equal) || any_is_whole(config, tables, &as_new, &mut faults)? {
            continue;
        }
        match checkpoint_in(config, tables, &path) {
            Ok(Some(base)) => {
                let copy = snapshots.building_path(&Snapshots::id(&stamp));
                base.write(&copy)?;
                let snapshot = snapshots.adopt(&copy, &stamp)?.id;
                logs::warn!(%snapshot, ?faults, "a checkpoint is written anew: check this disk");
            }
            Err(fault) if !fault.is_of_file() => return Err(fault.into_error("reading", &path)),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(())
}

/// Opens the state in `config.dir`. The caller has locked the directory, and has called [`check`].
pub(super) fn open(
    config: &StateConfig,
    boot: &str,
    snapshots: &Snapshots,
    tables: &Arc<Tables>,
    needed: Needed,
) -> Result<OpenedEngine, OpenError> {
    let disk = &*config.disk;
    let dir = &*config.dir;
    let found = Manifest::read(disk, dir);
    let number = found.as_ref().map_or(0, |m| m.view);
    // If nothing was here before, an empty view is made, which is not a rebuild.
    let fresh = found.is_none() && views(disk, dir)?.is_empty() && snapshots.files()?.is_empty();
    let mut manifest = Manifest::new(number, boot);
    let why = if fresh {
        manifest.write(disk, dir)?;
        None
    } else {
        distrust(disk, dir, found.as_ref(), boot)
    };
    let reason = match why {
        Some(reason) => reason,
        None => {
            let is_legacy = found.is_some_and(|found| found.version == LEGACY_VERSION);
            if is_legacy {
                // The manifest stays until the copy is whole, so an interrupted conversion costs nothing.
                remove_views(disk, dir, Some(number))?;
            } else {
                // Clear `clean` first: from here on, the view changes without being fsynced.
                manifest.write(disk, dir)?;
            }
            match keep(config, &mut manifest.view, snapshots, tables) {
                Ok((engine, stamp)) => {
                    if is_legacy || manifest.view != number {
                        manifest.write(disk, dir)?;
                    }
                    remove_views(disk, dir, Some(manifest.view))?;
                    return Ok(OpenedEngine { engine, stamp, manifest, rebuilt: None });
                }
                Err(e) => {
                    if manifest.view != number {
                        remove_views(disk, dir, Some(number))?;
                    }
                    check_rebuild(config, needed, &e.to_string())?;
                    e.to_string()
                }
            }
        }
    };
    logs::warn!(reason, "the view is rebuilt from a snapshot");
    let newest = views(disk, dir)?.into_iter().map(|(number, _)| number).max();
    manifest.view = newest.unwrap_or(number).max(number) + 1;
    save_bases(config, snapshots, tables)?;
    remove_views(disk, dir, None)?;
    let (engine, stamp) = rebuild(config, manifest.view, snapshots, tables)?;
    manifest.write(disk, dir)?;
    Ok(OpenedEngine { engine, stamp, manifest, rebuilt: Some(reason) })
}

/// Returns a reason if the view on disk cannot be trusted, and so must not even be opened.
fn distrust(disk: &dyn Disk, dir: &Path, manifest: Option<&Manifest>, boot: &str) -> Option<String> {
    let Some(manifest) = manifest else {
        return Some("its manifest is missing, damaged or of another version".into());
    };
    if let Some(bad) = &manifest.bad {
        return Some(format!("it was found damaged: {bad}"));
    }
    if !manifest.clean && (boot.is_empty() || manifest.boot != boot) {
        return Some("the machine went down without closing it, and sled does not survive that".into());
    }
    disk.list(&view_dir(dir, manifest.view)).is_err().then(|| "its directory is missing".into())
}

fn keep(
    config: &StateConfig,
    number: &mut u64,
    snapshots: &Snapshots,
    tables: &Arc<Tables>,
) -> Result<(Engine, StateStamp), StoreError> {
    let (engine, stamp) = open_or_convert(config, tables, number)?;
    (0..PARTITIONS_AT_START).try_for_each(|_| engine.read_ahead().map(drop))?;
    let behind = |newest: LogIndex| newest > stamp.position.index;
    // Give up the view for a newer snapshot only if that snapshot is undamaged. That check reads the whole
    // snapshot, so first see whether its name claims a later index at all.
    if !snapshots.after(stamp.position.index)?.is_empty()
        && let Some(newest) = snapshots.newest()?
        && behind(newest.position.index)
    {
        let reason = format!(
            "the view ends at log index {}, the snapshot at {}",
            stamp.position.index.0, newest.position.index.0
        );
        return Err(StoreError::new("the view is older than the newest snapshot", reason));
    }
    Ok((engine, stamp))
}

/// Makes view `number` from the newest snapshot that verifies, or an empty one if there is none.
fn rebuild(
    config: &StateConfig,
    number: u64,
    snapshots: &Snapshots,
    tables: &Arc<Tables>,
) -> Result<(Engine, StateStamp), StoreError> {
    for path in snapshots.files()? {
        match load(config, tables, number, &path) {
            Ok(Ok(loaded)) => return Ok(loaded),
            Ok(Err(fault)) => snapshots.quarantine(&path, fault)?,
            Err(e) => return Err(e),
        }
        remove_views(&*config.disk, &config.dir, None)?;
    }
    open_engine(config, number)
}

/// Loads a snapshot into view `number`, which must not exist yet. The stamp is written last, so an
/// interrupted load leaves an empty state.
pub(super) fn load(
    config: &StateConfig,
    tables: &Arc<Tables>,
    number: u64,
    path: &Path,
) -> Result<Result<(Engine, StateStamp), SnapshotFault>, StoreError> {
    match checkpoint_in(config, tables, path) {
        Ok(Some(base)) => return Ok(Ok((view_above(config, number, &base)?, base.stamp))),
        Ok(None) => {}
        Err(fault) => return Ok(Err(fault)),
    }
    let mut reader = match SnapshotReader::open(&*config.disk, path) {
        Ok(reader) => reader,
        Err(fault) => return Ok(Err(fault)),
    };
    let (engine, _) = open_engine(config, number)?;
    let mut batch = Batch::begin(&engine, &|| false);
    loop {
        match reader.block() {
            Ok(Some(records)) => records.iter().try_for_each(|(key, value)| batch.append(key, value))?,
            Ok(None) => break,
            Err(fault) => return Ok(Err(fault)),
        }
    }
    batch.end(&reader.stamp)?;
    Ok(Ok((engine, reader.stamp)))
}

/// Opens the checkpoint in the file `path`. `None` if the file has none.
fn checkpoint_in(
    config: &StateConfig,
    tables: &Arc<Tables>,
    path: &Path,
) -> Result<Option<Checkpoint>, SnapshotFault> {
    let Some(listing) = CheckpointListing::read(&*config.disk, path)? else { return Ok(None) };
    let is_salvaged = tables.folder.dir.parent() != Some(&config.dir);
    let was_damaged = Manifest::read(&*config.disk, &config.dir).is_some_and(|found| found.bad.is_some());
    listing.open(tables, if was_damaged || is_salvaged { usize::MAX } else { TABLES_AT_START }).map(Some)
}

/// Makes view `number`, which must not exist yet, with the state of `base`.
pub(super) fn view_above(config: &StateConfig, number: u64, base: &Checkpoint) -> Result<Engine, StoreError> {
    let store = open_store(config, number)?;
    let dir = view_dir(&config.dir, number);
    base.write(&dir.join(BASE))?;
    config.disk.sync_dir(&dir).map_err(|e| StoreError::of_disk(format!("syncing {}", dir.display()), &e))?;
    Engine::open(store, &dir, config.cache_bytes, Some(base.clone())).map(|(engine, _)| engine)
}

/// Opens view `number`. A view of an earlier release is copied into a new one, and `number` becomes that of
/// the copy.
pub(super) fn open_or_convert(
    config: &StateConfig,
    tables: &Arc<Tables>,
    number: &mut u64,
) -> Result<(Engine, StateStamp), StoreError> {
    let store = open_store(config, *number)?;
    let dir = view_dir(&config.dir, *number);
    let failed = |reason: String| StoreError::new(format!("reading the view {}", dir.display()), reason);
    if !legacy::is_in(&*store).map_err(failed)? {
        // The root of the view tells whether a checkpoint is missing.
        let base = match checkpoint_in(config, tables, &dir.join(BASE)) {
            Err(SnapshotFault::Io(e)) if e.kind() == std::io::ErrorKind::NotFound => None,
            found => found.map_err(|fault| failed(fault.to_string()))?,
        };
        return Engine::open(store, &dir, config.cache_bytes, base);
    }
    logs::info!(dir = %dir.display(), "the view of an earlier release is converted");
    *number = views(&*config.disk, &config.dir)?.iter().fold(*number, |most, view| most.max(view.0)) + 1;
    let (engine, _) = open_engine(config, *number)?;
    let mut batch = Batch::begin(&engine, &|| false);
    let mut unwritten = None;
    let stamp = legacy::read(&*store, &mut |key, value| {
        batch.append(key, value).map_err(|error| unwritten.insert(error).to_string())
    });
    batch.end(&stamp.map_err(|reason| unwritten.unwrap_or_else(|| failed(reason)))?)?;
    // The copy must be on the disk before the original is removed.
    engine.close()?;
    open_engine(config, *number)
}

pub(super) fn open_engine(config: &StateConfig, number: u64) -> Result<(Engine, StateStamp), StoreError> {
    Engine::open(open_store(config, number)?, &view_dir(&config.dir, number), config.cache_bytes, None)
}

/// Opens or makes the store of view `number`: sled on the system's disks, and a journal on any other.
pub(super) fn open_store(config: &StateConfig, number: u64) -> Result<Box<dyn Store>, StoreError> {
    let dir = view_dir(&config.dir, number);
    let failed = |reason: String| StoreError::new(format!("opening the view {}", dir.display()), reason);
    if config.disk.is_the_systems() {
        let database = Database::open(&dir, config.sled_cache_bytes, config.disk.meter().cloned());
        return Ok(Box::new(database.map_err(|e| failed(e.to_string()))?));
    }
    Ok(Box::new(Journal::open(config.disk.clone(), &dir).map_err(|e| failed(e.to_string()))?))
}

/// Directory of view `number`.
pub(super) fn view_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{VIEW_PREFIX}{number}"))
}

/// True if `path`, which begins in the directory of the state, leads into a view.
pub(crate) fn is_in_view(path: &Path) -> bool {
    path.to_string_lossy().starts_with(VIEW_PREFIX)
}

/// All view directories with their numbers.
pub(super) fn views(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let failed = |e: std::io::Error| StoreError::new(format!("reading {}", dir.display()), e);
    let mut views = Vec::new();
    let entries = match disk.list(dir) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(failed)?,
    };
    for entry in entries {
        if let Some(number) =
            entry.name.to_string_lossy().strip_prefix(VIEW_PREFIX).and_then(|n| n.parse().ok())
        {
            views.push((number, dir.join(&entry.name)));
        }
    }
    Ok(views)
}

/// Removes all view directories. If `but` is given, the view with that number is kept.
pub(super) fn remove_views(disk: &dyn Disk, dir: &Path, but: Option<u64>) -> Result<(), StoreError> {
    for (number, path) in views(disk, dir)? {
        if Some(number) != but {
            remove_view(disk, &path)
                .map_err(|e| StoreError::new(format!("removing {}", path.display()), e))?;
        }
    }
    Ok(())
}

/// Removes a directory. Tries again if sled's background threads have put a last file into it meanwhile.
fn remove_view(disk: &dyn Disk, path: &Path) -> std::io::Result<()> {
    let mut removed = disk.remove_tree(path);
    for _ in 1..REMOVE_TRIES {
        match &removed {
            Err(e) if e.kind() == std::io::ErrorKind::DirectoryNotEmpty => {}
            _ => break,
        }
        std::thread::sleep(REMOVE_RETRY);
        removed = disk.remove_tree(path);
    }
    removed.and_then(|()| disk.sync_parent(path))
}
