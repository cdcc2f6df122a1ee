//! A local directory as a target. A *chain* is a full stream and those that follow it:
//!
//! ```text
//! 0001-0000-NIGHT.stream  0001-0001-NIGHT.stream  0002-0000-NIGHT.stream  next.partial  target-id
//! ```
//!
//! Holds: a stream gets its name when it is durable. A chain loses streams only at its end, and only after
//! the last complete night has been read back. Other files, and streams behind a flaw, are never removed.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::night::{BackupFault, Night, TargetSurvey, is_full};
use crate::cli::backup::stream_file::{StreamFile, is_locked, remove_if_there, sync_dir};
use crate::cli::text;
use crate::client::ClientError;
use crate::client::backup::{self, Inventory, Origin, Progress, Resumption, Sending};
use crate::runtime;
use crate::types::InodeId;
use crate::types::backup_targets::tag_of;

/// The file that makes a directory a target.
const ID_FILE: &str = "target-id";

pub(super) struct Streams {
    dir: PathBuf,
    /// The path as it was given. A symlink in it may lead to several disks in turn.
    pub(super) given: PathBuf,
    /// Random, so that disks that take turns at one path have a base each.
    id: String,
    _lock: Option<File>,
    /// The filesystem has no locks.
    pub(super) is_unguarded: bool,
    full_every: u32,
    /// The streams that can be restored, in order.
    whole: Vec<Stream>,
    /// Why the others cannot.
    flaws: Vec<String>,
    /// The place and the tag of the last file, whole or not.
    last: Option<(ChainPosition, u32)>,
}

/// The number of a chain, and an index in it.
type ChainPosition = (u32, u32);

struct Stream {
    place: ChainPosition,
    path: PathBuf,
    night: Origin,
}

impl Streams {
    pub(super) fn lock(dir: &Path, full_every: u32, may_write: bool) -> io::Result<Self> {
        if may_write && !dir.exists() {
            DirBuilder::new().mode(0o700).create(dir)?;
            sync_dir(&dir.join(".."))?;
        }
        let mut options = File::options();
        options
            .read(true)
            .write(may_write)
            .create(may_write)
            .truncate(false)
            .mode(0o600)
            .custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        let lock = match options.open(dir.join(ID_FILE)) {
            Err(error) if !may_write && error.kind() == ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        let (id, is_unguarded) =
            lock.as_ref().map(|file| lock_id(file, may_write)).transpose()?.unwrap_or_default();
        if may_write {
            // A killed command may have left its last rename in memory.
            sync_dir(dir)?;
        }
        let (whole, flaws, last) = Default::default();
        let given = PathBuf::from_iter(std::path::absolute(dir)?.components());
        Ok(Self {
            dir: dir.canonicalize()?,
            given,
            id,
            _lock: lock,
            is_unguarded,
            full_every,
            whole,
            flaws,
            last,
        })
    }

    pub(super) async fn survey(&mut self) -> Result<TargetSurvey, BackupFault> {
        let files = self.files().map_err(|e| BackupFault::at(&self.dir, e))?;
        self.last = files.last().map(|(place, tag, _)| (*place, *tag));
        self.whole.clear();
        for (place, _, name) in files {
            let path = self.dir.join(&name);
            let before = self.whole.last().filter(|one| one.place.0 == place.0).map(|one| one.night.id);
            let flaw = match backup::glance(&mut open(&path).await?).await {
                Ok(header) if header.base.as_ref().map(|base| base.id) == before => {
                    let is_whole = !name.ends_with("-incomplete.stream");
                    let night = if is_whole { header.snapshot } else { header.snapshot.incomplete() };
                    self.whole.push(Stream { place, path, night });
                    continue;
                }
                Ok(_) => "its base is missing or damaged".to_owned(),
                Err(error) if error.kind() == ErrorKind::InvalidData => error.to_string(),
                Err(error) => return Err(BackupFault::at(&path, error)),
            };
            self.flaws.push(format!("{} cannot be restored: {flaw}", path.display()));
        }
        let nights = self.whole.iter().map(|one| Night { origin: one.night.clone(), is_received: true });
        Ok(TargetSurvey {
            identity: format!("{} {}", self.id, self.dir.display()),
            above: None,
            takes_more: false,
            nights: nights.collect(),
        })
    }

    fn files(&self) -> io::Result<BTreeSet<(ChainPosition, u32, String)>> {
        let parse = |name: &str| {
            let mut parts = name.strip_suffix(".stream")?.splitn(3, '-');
            let place = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            Some((place, tag_of(parts.next()?)?, name.to_owned()))
        };
        let entries = fs::read_dir(&self.dir)?.collect::<io::Result<Vec<_>>>()?;
        Ok(entries.iter().filter_map(|entry| parse(entry.file_name().to_str()?)).collect())
    }

    pub(super) fn last_tag(&self) -> Option<u32> {
        self.last.map(|(_, tag)| tag)
    }

    /// What `base` lacks, if the next stream can follow it. Otherwise a new chain begins.
    pub(super) async fn follow(&self, base: Option<&Origin>) -> Option<Vec<InodeId>> {
        BTreeSet::from_iter(&self.flaws).into_iter().for_each(|flaw| text::complain(flaw));
        let (last, (place, _)) = self.whole.last().zip(self.last)?;
        if last.place != place || last.night.id != base?.id || place.1 >= self.full_every - 1 {
            return None;
        }
        let gaps = self.gaps(&last.night).await;
        gaps.inspect_err(|fault| text::complain(&format!("a new chain begins: {}", fault.message))).ok()
    }

    pub(super) async fn gaps(&self, night: &Origin) -> Result<Vec<InodeId>, BackupFault> {
        let Some(Stream { path, .. }) = self.chain(night).last() else {
            return Ok(Vec::new());
        };
        if !night.is_incomplete() {
            return Ok(Vec::new());
        }
        backup::gaps_of_stream(&mut open(path).await?).await.map_err(|e| BackupFault::at(path, e))
    }

    /// The streams that make a night.
    fn chain(&self, night: &Origin) -> &[Stream] {
        let Some(last) = self.whole.iter().rposition(|one| one.night.id == night.id) else { return &[] };
        &self.whole[self.whole.partition_point(|one| one.place.0 < self.whole[last].place.0)..=last]
    }

    pub(super) async fn store(
        &self,
        prepare: impl AsyncFnOnce(&Resumption) -> Result<Sending, ClientError>,
        progress: &Progress,
    ) -> Result<Origin, BackupFault> {
        let partial = self.dir.join("next.partial");
        let work = async {
            let (mut file, resume, len) = match reopen(&partial).await {
                Err(error)
                    if error.kind() != ErrorKind::ResourceBusy && partial.symlink_metadata().is_ok() =>
                {
                    fs::remove_file(&partial)?;
                    text::complain("cannot continue the stream of an earlier run, so it begins anew");
                    logs::info!(%error, "removed an unfinished stream");
                    reopen(&partial).await?
                }
                opened => opened?,
            };
            let sending = prepare(&resume).await?;
            let header = sending.header().clone();
            file.write(sending, len, progress).await?;
            let night =
                if progress.unreadable().is_empty() { header.snapshot } else { header.snapshot.incomplete() };
            let (chain, index) = self.last.map_or((0, 0), |(place, _)| place);
            let (chain, index) =
                if header.base.is_some() { (chain, index + 1) } else { (chain.saturating_add(1), 0) };
            file.name(&self.dir.join(format!("{chain:04}-{index:04}-{}.stream", night.name)))?;
            Ok::<_, ClientError>(night)
        };
        let stored = Box::pin(work).await;
        if stored.as_ref().is_err_and(is_full) {
            remove_if_there(&partial).map_err(|e| BackupFault::at(&partial, e))?;
        }
        stored.map_err(|error| {
            BackupFault::of_sender(if let ClientError::Io(_) = error { error.at(&self.dir) } else { error })
        })
    }

    pub(super) async fn prune(&self, expired: &BTreeSet<u128>) -> Result<Vec<String>, BackupFault> {
        let chains = self.whole.chunk_by(|a, b| a.place.0 == b.place.0);
        let ends =
            chains.flat_map(|chain| chain.iter().rev().take_while(|one| expired.contains(&one.night.id)));
        let needless = Vec::from_iter(ends);
        if let Some(best) = self.best()
            && !needless.is_empty()
        {
            for stream in self.chain(&best.night) {
                stream.verify().await?;
            }
        }
        for Stream { path, .. } in &needless {
            fs::remove_file(path).and_then(|()| sync_dir(&self.dir)).map_err(|e| BackupFault::at(path, e))?;
        }
        Ok(needless.iter().map(|one| one.night.name.clone()).collect())
    }

    /// Tells an operator which streams may be removed by hand.
    pub(super) fn dispensable(&self) -> String {
        match self.best().map(|best| best.place.0) {
            None => "The disk must hold a full copy".into(),
            Some(chain) if self.whole.iter().any(|one| one.place.0 < chain) => format!(
                "You may also remove whole chains before {chain:04}-*.stream, and lose only their older backups"
            ),
            Some(chain) => format!(
                "Remove none of {chain:04}-*.stream: the last backup needs them until a new chain is complete"
            ),
        }
    }

    /// The last complete night, or else the last one.
    fn best(&self) -> Option<&Stream> {
        self.whole.iter().rfind(|one| !one.night.is_incomplete()).or(self.whole.last())
    }

    /// The inventory of a night, and the flaws of all other streams.
    pub(super) async fn inspect(&self, night: &Origin) -> Result<(Inventory, Vec<String>), BackupFault> {
        let chain = self.chain(night);
        let mut files = Vec::new();
        let mut flaws = self.flaws.clone();
        for stream in &self.whole {
            let verified = stream.verify().await;
            if chain.iter().any(|one| one.path == stream.path) {
                verified?;
                files.push(open(&stream.path).await?);
            } else {
                flaws.extend(verified.err().map(|fault| fault.message));
            }
        }
        Ok((
            backup::inventory_of_streams(&mut files).await.map_err(|e| BackupFault::at(&self.dir, e))?,
            flaws,
        ))
    }
}

impl Stream {
    async fn verify(&self) -> Result<(), BackupFault> {
        let why = match backup::verify(&mut open(&self.path).await?, &Progress::default()).await {
            Ok(header) if header.snapshot.id == self.night.id => return Ok(()),
            Ok(header) => format!("the stream has the night {}", header.snapshot.name),
            Err(error) => error.to_string(),
        };
        Err(BackupFault::new(format!("{}: {why}; --full-every 1 begins a new chain", self.path.display())))
    }
}

/// Opens an unfinished stream, and cuts it behind its good part, whose end and length it returns.
async fn reopen(partial: &Path) -> io::Result<(StreamFile<'_>, Resumption, u64)> {
    let mut file = StreamFile::open(partial)?;
    let (resume, len) = backup::resumable_part(&mut file.file).await?;
    file.file.set_len(len).await?;
    Ok((file, resume, len))
}

/// Locks the file with the id of a target. Returns the id, which a writer makes if there is none, and true
/// if the filesystem has no locks.
fn lock_id(mut file: &File, may_write: bool) -> io::Result<(String, bool)> {
    let attempt = if may_write { file.try_lock() } else { file.try_lock_shared() };
    let mut id = Vec::new();
    let is_unguarded = !is_locked(attempt, "another backup uses this target: wait for its end")?;
    file.take(32).read_to_end(&mut id)?;
    // Without a journal, a power cut may leave any bytes in a new file. They serve as well.
    let mut id = String::from_utf8_lossy_owned(id);
    if may_write {
        if id.is_empty() {
            id = format!("{:032x}", runtime::random_u128());
            file.write_all(id.as_bytes())?;
        }
        file.sync_all()?;
    }
    Ok((id, is_unguarded))
}

async fn open(path: &Path) -> Result<tokio::fs::File, BackupFault> {
    tokio::fs::File::open(path).await.map_err(|e| BackupFault::at(path, e))
}
