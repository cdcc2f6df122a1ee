//! Turns a stream into a snapshot of a directory.
//!
//! ```text
//! check the target -> store the whole stream -> snapshot UNFINISHED -> check that -> steps -> snapshot
//! ```
//!
//! Holds: the target changes only after the last checksum, and only for a stream that fits. If a step fails,
//! or somebody else changes the target meanwhile, the target is rolled back to [`UNFINISHED`]; after a crash,
//! the next receive does that.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use futures::FutureExt;

use super::diff::{Difference, unexpected_change};
use super::frozen::{FrozenTree, staging_inside};
use super::marks::{Receipt, keeper};
use super::progress::Progress;
use super::rebuild::{self, Rebuilder, partial};
use super::staging::{self, Staging};
use super::stream::{Header, Input, Origin, Position, Reader, Resumption};
use crate::error::At;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{Cookie, InodeId, LockKind, LockRange, Name, ROOT_INODE, SetAttr, SetTime};
use crate::{Client, ClientError};

/// The name of the snapshot that exists while a receive changes its target.
const UNFINISHED: &str = "unfinished-receive";

/// What a receive does with a target that has changed since the base of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfChanged {
    /// It fails.
    Refuse,
    /// It first calls [`Client::roll_back`], which keeps the changes in a snapshot.
    RollBack,
}

/// What `pohmelfs backup` says about its stream.
#[derive(Clone, Copy, Debug)]
pub struct Nightly {
    /// See [`Client::undo_receive`].
    pub stem: &'static str,
    /// See [`Client::send_readable`].
    pub all_attributes: bool,
}

/// How a stream fits its target.
enum Fit {
    Ready,
    /// The target differs from this base only by the cluster's housekeeping.
    Tidied(Snapshot),
    /// Somebody has changed the target since this base.
    Changed(Snapshot),
    /// An earlier receive has made this snapshot.
    Done(Snapshot),
}

struct Receiver<'a> {
    rebuilder: &'a Rebuilder,
    night: Option<Nightly>,
    client: &'a Client,
    target: &'a Path,
    header: Header,
    if_changed: IfChanged,
    progress: &'a Progress,
}

impl Client {
    /// Applies a stream to the directory `target`, and returns its new snapshot. A full stream needs a new
    /// or empty directory; an incremental one a directory that is equal to the stream's base.
    ///
    /// # Errors
    /// If the stream is bad or does not fit. The target is then as it was, unless the error says otherwise.
    pub async fn receive_snapshot(
        &self,
        input: Input<'_>,
        target: impl AsRef<Path>,
        if_changed: IfChanged,
        progress: &Progress,
    ) -> Result<Snapshot, ClientError> {
        let target = target.as_ref();
        self.receive_as(None, input, target, if_changed, progress).await
    }

    /// As [`Client::receive_snapshot`], also for a night of `pohmelfs backup`.
    #[macros::boxed]
    #[macros::internal]
    pub async fn receive_as(
        &self,
        night: Option<Nightly>,
        input: Input<'_>,
        target: &Path,
        if_changed: IfChanged,
        progress: &Progress,
    ) -> Result<Snapshot, ClientError> {
        let (header, reader) = Reader::open(input).await?;
        let rebuilder = Rebuilder::connect(self).await?;
        let client = &rebuilder.client;
        let receiver =
            Receiver { rebuilder: &rebuilder, night, client, target, header, if_changed, progress };
        let received = receiver.run(reader).boxed().await;
        rebuilder.client.close().await;
        received
    }

    /// How much of a stream has arrived for `target`: the argument for [`Client::send_snapshot`].
    ///
    /// # Errors
    /// If the caller could not receive there.
    #[macros::boxed]
    pub async fn receive_position(&self, target: impl AsRef<Path>) -> Result<Position, ClientError> {
        Ok(staging::resumption(self, target.as_ref()).boxed().await?.position)
    }

    /// The same for [`Client::send_readable`]. First ends a receive whose sender is silent, because that
    /// moves the position.
    #[macros::boxed]
    #[macros::internal]
    pub async fn resumption(&self, target: &Path) -> Result<Resumption, ClientError> {
        staging::vacate(self, target).boxed().await.at(target)?;
        staging::resumption(self, target).boxed().await
    }

    /// Frees what an interrupted receive has stored, and takes back its changes of `target`.
    ///
    /// # Errors
    /// If the caller could not receive there, or the receive still runs.
    #[macros::boxed]
    pub async fn abort_receive(&self, target: impl AsRef<Path>) -> Result<(), ClientError> {
        let rebuilder = Rebuilder::connect(self).await?;
        let target = target.as_ref();
        let abort = async {
            let mut staging = Staging::lock(&rebuilder.client, target).await?;
            recover(&rebuilder, target).await?;
            staging.remove().await
        };
        let aborted = abort.boxed().await;
        rebuilder.client.close().await;
        aborted
    }

    /// Takes back the changes of an interrupted receive, and keeps its stream. The snapshot of the undone
    /// state gets the name `stem` and a number.
    #[macros::boxed]
    #[macros::internal]
    pub async fn undo_receive(&self, target: &Path, stem: &'static str) -> Result<(), ClientError> {
        if unfinished(&look(self, target).await?.1).is_none() {
            return Ok(());
        }
        let rebuilder = Rebuilder::connect(self).await?.with_stem(stem);
        let undone = recover(&rebuilder, target).boxed().await;
        rebuilder.client.close().await;
        undone.map(drop)
    }

    /// True if a receive has begun to change `dir`, or a directory above it, and has not ended.
    #[macros::boxed]
    #[macros::internal]
    pub async fn is_being_received(&self, mut dir: InodeId) -> Result<bool, ClientError> {
        while self.list_snapshots(Which::Of(dir), Some(UNFINISHED)).await?.is_empty() {
            if dir == ROOT_INODE {
                return Ok(false);
            }
            dir = self.parent_of(dir).await?.attr.inode;
        }
        Ok(true)
    }
}

/// Receives a round at the target of a mirror, which has admitted the rebuilder. The tree need not be equal
/// to the base: only earlier receives can have changed it, or a source whose changes a snapshot keeps.
pub(super) async fn receive_round(
    rebuilder: &Rebuilder,
    input: Input<'_>,
    target: &Path,
) -> Result<Snapshot, ClientError> {
    let (header, reader) = Reader::open(input).await?;
    let client = &rebuilder.client;
    let progress = &Progress::default();
    let if_changed = IfChanged::RollBack;
    Receiver { rebuilder, night: None, client, target, header, if_changed, progress }
        .run(reader)
        .boxed()
        .await
}

/// Removes the mark of an unfinished receive, which nobody will take back.
pub(super) async fn forget_unfinished(client: &Client, dir: InodeId) -> Result<(), ClientError> {
    for mark in client.list_snapshots(Which::Of(dir), Some(UNFINISHED)).await? {
        client.remove_snapshot(&mark).await?;
    }
    Ok(())
}

/// The target, if it exists, and its snapshots.
async fn look(client: &Client, target: &Path) -> Result<(Option<InodeId>, Vec<Snapshot>), ClientError> {
    match client.stat(target).await {
        Err(error) if error.is_not_found() => Ok((None, Vec::new())),
        found => {
            let dir = found?.inode;
            Ok((Some(dir), client.list_snapshots(Which::Of(dir), None).await.at(target)?))
        }
    }
}

fn is_lack_of_room(error: &ClientError) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The state before a receive that has not got as far as its own snapshot.
fn unfinished(all: &[Snapshot]) -> Option<&Snapshot> {
    let mark = all.iter().find(|one| one.name == UNFINISHED)?;
    // A snapshot that was stored below format level 5 does not say that it was received. Only its time tells
    // it from one that was taken here and sent.
    let is_received = |one: &Snapshot| one.is_received() || (one.is_backup && one.taken < mark.taken);
    (!all.iter().any(|one| one.number > mark.number && is_received(one))).then_some(mark)
}

/// Keeps other receivers from changing a target. Their streams may wait elsewhere, so the lock of
/// [`Staging`] is not enough. No snapshot has the number 0 (`in_use`).
async fn lock(client: &Client, target: InodeId) -> Result<InodeId, ClientError> {
    rebuild::lock(client, target, LockKind::Posix, LockRange { first: 0, last: 0 }).await.map(|()| target)
}

/// Locks the target, and takes back what a receive has left unfinished. Returns the target, if it exists.
async fn recover(rebuilder: &Rebuilder, target: &Path) -> Result<Option<InodeId>, ClientError> {
    let dir = match rebuilder.client.stat(target).await {
        Err(error) if error.is_not_found() => return Ok(None),
        found => lock(&rebuilder.client, found?.inode).await?,
    };
    let all = rebuilder.client.list_snapshots(Which::Of(dir), None).await.at(target)?;
    if let Some(mark) = unfinished(&all) {
        // The snapshot stays, because somebody may have written since the crash.
        let kept = rebuilder.roll_back(mark, &Progress::default()).boxed().await?;
        if !rebuilder.is_sealed {
            logs::warn!(kept = %kept.name, "took back an unfinished receive; a snapshot keeps what the target had");
        }
    }
    if let Some(mark) = all.iter().find(|one| one.name == UNFINISHED) {
        rebuilder.client.remove_snapshot(mark).await?;
    }
    Ok(Some(dir))
}

impl Receiver<'_> {
    async fn run(&self, mut reader: Reader<'_>) -> Result<Snapshot, ClientError> {
        let name = &self.header.snapshot.name;
        if let Some(flaw) = Snapshot::flaw_of_name(name)
            .or((name == UNFINISHED).then_some("the snapshot has a reserved name"))
        {
            return Err(self.refusal(flaw.into()));
        }
        let is_sealed = self.rebuilder.is_sealed;
        if !is_sealed {
            self.refuse_early().boxed().await?;
        }
        let mut staging = Staging::lock(self.client, self.target).boxed().await.at(self.target)?;
        let received = self.receive(&mut reader, &mut staging).boxed().await;
        // A mirror must not keep its target full.
        let frees_room = is_sealed && received.as_ref().is_err_and(is_lack_of_room);
        let keeps = staging.is_worth_keeping() && !frees_room;
        match received {
            // A nightly backup and a mirror resume by themselves, so their errors need no advice.
            Err(error) if keeps && (self.night.is_some() || is_sealed) => Err(error),
            Err(error) if keeps => Err(partial(
                error,
                "what has arrived is kept for `send --resume`, until `receive --abort`".into(),
            )),
            _ => {
                let removed = staging.remove().boxed().await;
                received.and_then(|snapshot| removed.map(|()| snapshot))
            }
        }
    }

    /// A sealed target fails here, and not after the transfer.
    async fn refuse_early(&self) -> Result<(), ClientError> {
        let (Some(dir), _) = look(self.client, self.target).await? else { return Ok(()) };
        self.client.core.ask_seal(dir, true).await.at(self.target)
    }

    async fn receive(
        &self,
        reader: &mut Reader<'_>,
        staging: &mut Staging<'_>,
    ) -> Result<Snapshot, ClientError> {
        // The source of a mirror has chosen the base from the target's own record.
        let may_not_fit = !self.rebuilder.is_sealed;
        if may_not_fit && let Fit::Done(snapshot) = self.fit(staging).boxed().await? {
            // The sender succeeds only if its stream is read to the end.
            while staging.next(reader).await?.is_some() {}
            return self.recover().boxed().await.map(|_| snapshot);
        }
        staging.fill(reader, self.progress).boxed().await?;
        if self.rebuilder.is_sealed {
            staging.require_key_for_notes().boxed().await?;
        }
        // The transfer may have taken hours, and a stream that no longer fits must take nothing back.
        if may_not_fit && unfinished(&look(self.client, self.target).await?.1).is_some() {
            self.fit(staging).boxed().await?;
        }
        staging.make_room().boxed().await?;
        let (dir, is_new) = match self.recover().boxed().await? {
            Some(dir) => (dir, false),
            None => (lock(self.client, self.client.mkdir(self.target, 0o700).await?.inode).await?, true),
        };
        let applied = self.apply_or_undo(dir, is_new, staging).boxed().await;
        if applied.is_err()
            && is_new
            && let Err(error) = self.client.rmdir(self.target).await
        {
            logs::warn!(%error, "the new directory stays");
        }
        applied
    }

    async fn recover(&self) -> Result<Option<InodeId>, ClientError> {
        let nightly = self.night.map(|night| self.rebuilder.with_stem(night.stem));
        recover(nightly.as_ref().unwrap_or(self.rebuilder), self.target).await
    }

    async fn apply_or_undo(
        &self,
        dir: InodeId,
        is_new: bool,
        staging: &mut Staging<'_>,
    ) -> Result<Snapshot, ClientError> {
        let client = self.client;
        let mark = self.rebuilder.begin(dir, UNFINISHED).await.at(self.target)?;
        let fit = match self.fit_with_room(&mark, staging).boxed().await {
            Ok(Fit::Done(snapshot)) => return client.remove_snapshot(&mark).await.map(|()| snapshot),
            Err(refusal) => return client.remove_snapshot(&mark).await.and(Err(refusal)),
            Ok(fit) => fit,
        };
        let error = match self.apply(&mark, fit, staging).boxed().await {
            Ok(snapshot) => return client.remove_snapshot(&mark).await.map(|()| snapshot),
            Err(error) => error,
        };
        // Somebody may have written meanwhile, but a new directory is closed to other users until the end.
        let is_all_ours = is_new && error.kind() != io::ErrorKind::ResourceBusy;
        let undo = async {
            let kept = self.rebuilder.roll_back(&mark, &Progress::default()).await?;
            if is_all_ours && !self.rebuilder.is_sealed {
                client.remove_snapshot(&kept).await?;
            }
            client.remove_snapshot(&mark).await.map(|()| kept.name)
        };
        Err(match undo.boxed().await {
            Ok(_) if is_all_ours || self.rebuilder.is_sealed => error,
            Ok(kept) => partial(
                error,
                format!("the target is as before, and the snapshot {kept} keeps what was undone"),
            ),
            Err(why) => {
                partial(error, format!("the target is partly changed until the next receive ({why})"))
            }
        })
    }

    /// A refusal at this point has nothing to take back, and so leaves no snapshot behind.
    async fn fit_with_room(&self, mark: &Snapshot, staging: &Staging<'_>) -> Result<Fit, ClientError> {
        let fit = self.fit(staging).boxed().await?;
        if matches!(fit, Fit::Ready) && self.header.base.is_some() {
            staging.foresee(mark).boxed().await?;
        }
        Ok(fit)
    }

    async fn apply(
        &self,
        mark: &Snapshot,
        fit: Fit,
        staging: &mut Staging<'_>,
    ) -> Result<Snapshot, ClientError> {
        let rebuilder = self.rebuilder;
        let client = self.client;
        let dir = mark.dir;
        let unseen = Progress::default();
        let mut began_with = mark.clone();
        match fit {
            Fit::Tidied(base) => {
                rebuilder.turn(mark, &base, &unseen).boxed().await?;
                began_with = base;
            }
            Fit::Changed(base) => {
                let kept = rebuilder.roll_back(&base, &unseen).boxed().await?;
                if !rebuilder.is_sealed {
                    logs::warn!(kept = %kept.name, "the target had changed; a snapshot keeps these changes");
                }
                began_with = base;
            }
            Fit::Ready | Fit::Done(_) => {}
        }
        let mut target = rebuilder.target(dir, self.progress);
        let all_attributes = self.night.is_some_and(|night| night.all_attributes);
        if self.night.is_some() {
            target = target.for_backup(all_attributes);
        }
        if let Some(base) = &self.header.base {
            if began_with != *mark {
                staging.foresee(&began_with).boxed().await?;
            }
            if rebuilder.is_sealed {
                let survey = rebuilder.target(dir, &unseen).surveying();
                staging.prepare(&survey).boxed().await?;
                rebuilder.separate(&(&began_with).into(), survey.into_linked()).boxed().await?;
            }
            staging.prepare(&rebuilder.target(dir, &unseen).preparing()).boxed().await?;
            // The inodes only improve a message: not worth those of a whole tree.
            if !all_attributes {
                target = target.collecting();
            }
            target = target.between(base.id, self.header.snapshot.id).boxed().await?;
        }
        let mut header = self.header.clone();
        staging.play(&target, &mut header).boxed().await?;
        rebuilder.pass_settings_on(mark).boxed().await?;
        if staging.parent == dir {
            let mtime = Some(SetTime::At(client.getattr(dir).await?.mtime));
            staging.remove().boxed().await?;
            client.setattr_at(dir, SetAttr { mtime, ..SetAttr::default() }, false).await?;
        }
        if self.night.is_some() {
            let receipt =
                Receipt { night: header.snapshot.id, keeper: keeper(client), is_exact: target.is_exact() };
            let receipt = if all_attributes { receipt } else { self.with_base(receipt).boxed().await? };
            receipt.write(client, dir).boxed().await?;
        }
        self.finish(&began_with, &header.snapshot, target.into_reached()).boxed().await
    }

    /// Unchanged inodes lack what they lacked in the base.
    async fn with_base(&self, receipt: Receipt) -> Result<Receipt, ClientError> {
        let Some(base) = &self.header.base else { return Ok(receipt) };
        let all = look(self.client, self.target).await?.1;
        let before = match all.into_iter().rfind(|one| one.id == base.id) {
            Some(base) => Receipt::of_night(self.client, &base).await?,
            None => None,
        };
        let continues = before.is_some_and(|before| before.is_exact && before.keeper == receipt.keeper);
        let keeper = receipt.keeper.or(before.and_then(|before| before.keeper));
        Ok(Receipt { keeper, is_exact: receipt.is_exact && continues, ..receipt })
    }

    /// Takes the snapshot of the stream, unless somebody else has changed the target. `reached` are the
    /// inodes that the steps of an incremental stream have used.
    async fn finish(
        &self,
        old: &Snapshot,
        origin: &Origin,
        reached: Option<BTreeSet<InodeId>>,
    ) -> Result<Snapshot, ClientError> {
        let client = self.client;
        if let Some(made) = self.rebuilder.finish(old.dir, origin).await? {
            return Ok(made);
        }
        let Some(reached) = &reached else { return Err(self.disturbed(None)) };
        // The cluster does not say where, but a comparison often does.
        let present = client.temporary_snapshot(old.dir).await?;
        let path = self.unexpected_change(old, &present, reached).boxed().await.ok().flatten();
        client.remove_snapshot(&present).await.and(Err(self.disturbed(path)))
    }

    async fn unexpected_change(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        reached: &BTreeSet<InodeId>,
    ) -> Result<Option<PathBuf>, ClientError> {
        let old = FrozenTree::open(self.client, old).await?;
        let new = FrozenTree::open(self.client, new).await?;
        unexpected_change(&old, &new, reached).await
    }

    /// Judges the target as it would be after [`recover`], and changes nothing.
    async fn fit(&self, staging: &Staging<'_>) -> Result<Fit, ClientError> {
        let client = self.client;
        let Header { snapshot: new, base, .. } = &self.header;
        let (dir, all) = look(client, self.target).await?;
        let present = unfinished(&all);
        let incomplete = new.incomplete().id;
        if let Some(same) = all.iter().find(|one| one.name == new.name || one.id == incomplete) {
            let text = match [new.id, incomplete].contains(&same.id) {
                true if client
                    .diff_snapshots(same, present)
                    .await?
                    .iter()
                    .all(Difference::is_housekeeping) =>
                {
                    return Ok(Fit::Done(same.clone()));
                }
                true => {
                    "already, and has changed since: go on with a later stream, or go back with \
                     `pohmelfs snapshot rollback`"
                }
                false => "that is not the one of the stream: remove it, or send a snapshot of another name",
            };
            return Err(self.refusal(format!("the target has a snapshot {} {text}", same.name)));
        }
        let Some(base) = base else {
            let Some(dir) = dir else { return Ok(Fit::Ready) };
            let inside = staging_inside(dir)?;
            let is_ours = |name: &Name| *name == inside || (staging.parent, &staging.name) == (dir, name);
            if self.first_names(dir, present).await.at(self.target)?.iter().all(is_ours) {
                return Ok(Fit::Ready);
            }
            return Err(self
                .refusal("a full stream needs a new or empty directory: name one, or send --since".into()));
        };
        let Some(ours) = all.iter().rfind(|one| one.id == base.id) else {
            let newest = all.iter().rfind(|one| one.is_received()).or(all.iter().rfind(|one| one.is_backup));
            let advice = newest.map_or("without --since".into(), |one| format!("--since {}", one.name));
            return Err(
                self.refusal(format!("the target lacks the base {} of the stream: send {advice}", base.name))
            );
        };
        let differences = client.diff_snapshots(ours, present).await?;
        match differences.iter().find(|one| !one.is_housekeeping()) {
            None if differences.is_empty() => Ok(Fit::Ready),
            None => Ok(Fit::Tidied(ours.clone())),
            Some(_) if self.if_changed == IfChanged::RollBack => Ok(Fit::Changed(ours.clone())),
            Some(first) => Err(self.refusal(format!(
                "the target has changed since the base {}, for instance {:?}: --force rolls it back first",
                ours.name, first.path
            ))),
        }
    }

    /// Up to three names of a directory, now or in a snapshot.
    async fn first_names(&self, dir: InodeId, of: Option<&Snapshot>) -> Result<Vec<Name>, ClientError> {
        let Some(snapshot) = of else {
            let (entries, _) = self.client.readdir_page(dir, Cookie(0), 3, false).await?;
            return Ok(entries.into_iter().map(|entry| entry.name).collect());
        };
        let view = self.client.view_of(snapshot.number);
        let mut names = Vec::new();
        let mut next = Some(Cookie(0));
        while let Some(after) = next
            && names.len() < 3
        {
            let (entries, end) = view.list(dir, after, 3).await?;
            next = if end { None } else { entries.last().map(|last| last.cookie) };
            names.extend(entries.into_iter().map(|entry| entry.name));
        }
        Ok(names)
    }

    /// No later stream would correct what somebody else has brought into a received snapshot.
    fn disturbed(&self, path: Option<PathBuf>) -> ClientError {
        let what = path.map_or("the target".into(), |path| format!("{path:?} in the target"));
        let text = format!("somebody has changed {what} during the receive: stop that, and receive again");
        ClientError::from(io::Error::new(io::ErrorKind::ResourceBusy, text)).at(self.target)
    }

    fn refusal(&self, text: String) -> ClientError {
        ClientError::from(io::Error::new(io::ErrorKind::InvalidInput, text)).at(self.target)
    }
}
