//! Turns a stream into a snapshot of a directory.
//!
//! ```text
//! check the target -> store the whole stream -> check again -> snapshot UNFINISHED -> steps -> snapshot
//! ```
//!
//! Holds: the target changes only after the last checksum. If a step fails, the target is rolled back to
//! [`UNFINISHED`]; after a crash, the next receive does that.

use std::io;
use std::path::Path;

use futures::FutureExt;

use super::diff::unexpected_change;
use super::frozen::{Frozen, is_staging};
use super::progress::Progress;
use super::staging::{self, Staging};
use super::stream::{Header, Input, Position, Reader};
use super::target::Target;
use super::trees::partial;
use crate::error::At;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{Cookie, FsError, InodeId, SetAttr, SetTime};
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

/// How a stream fits its target.
enum Fit {
    Absent,
    Ready(InodeId),
    /// The target differs from this base.
    Changed(Snapshot),
    /// An earlier receive has made this snapshot.
    Done(Snapshot),
}

struct Receiver<'a> {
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
        let (header, reader) = Reader::open(input).await?;
        Receiver { client: self, target: target.as_ref(), header, if_changed, progress }
            .run(reader)
            .boxed()
            .await
    }

    /// How much of a stream has arrived for `target`: the argument for [`Client::send_snapshot`].
    ///
    /// # Errors
    /// If the caller could not receive there.
    pub async fn receive_position(&self, target: impl AsRef<Path>) -> Result<Position, ClientError> {
        staging::position(self, target.as_ref()).boxed().await
    }

    /// Frees what an interrupted receive has stored, and takes back its changes of `target`.
    ///
    /// # Errors
    /// If the caller could not receive there, or the receive still runs.
    pub async fn abort_receive(&self, target: impl AsRef<Path>) -> Result<(), ClientError> {
        let mut staging = Staging::lock(self, target.as_ref()).boxed().await?;
        recover(self, target.as_ref()).boxed().await?;
        staging.remove().boxed().await
    }
}

/// Takes back what a receive has left unfinished. Returns the target, if it exists.
async fn recover(client: &Client, target: &Path) -> Result<Option<InodeId>, ClientError> {
    let dir = match client.stat(target).await {
        Err(error) if error.is_not_found() => return Ok(None),
        found => found?.inode,
    };
    let all = client.list_snapshots(Which::Of(dir), None).await.at(target)?;
    if let Some(mark) = all.iter().find(|one| one.name == UNFINISHED) {
        if !all.iter().any(|one| one.number > mark.number && one.is_backup && one.period_secs.is_none()) {
            // The snapshot stays, because somebody may have written since the crash.
            let kept = client.roll_back(mark, &Progress::default()).await?;
            logs::warn!(kept = %kept.name, "took back an unfinished receive; a snapshot keeps what the target had");
        }
        client.remove_snapshot(mark).await?;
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
        // A cluster without snapshots fails here, and not after the transfer.
        self.client.list_snapshots(Which::Number(0), None).await?;
        let mut staging = Staging::lock(self.client, self.target).boxed().await.at(self.target)?;
        let received = self.receive(&mut reader, &mut staging).boxed().await;
        match received {
            Err(error) if staging.is_worth_keeping() => Err(partial(
                error,
                "what has arrived is kept for `send --resume`, until `receive --abort`".into(),
            )),
            _ => {
                let removed = staging.remove().boxed().await;
                received.and_then(|snapshot| removed.map(|()| snapshot))
            }
        }
    }

    async fn receive(
        &self,
        reader: &mut Reader<'_>,
        staging: &mut Staging<'_>,
    ) -> Result<Snapshot, ClientError> {
        if let Fit::Done(snapshot) = self.fit().boxed().await? {
            // The sender succeeds only if its stream is read to the end.
            while reader.next().await?.is_some() {}
            return Ok(snapshot);
        }
        staging.fill(reader, self.progress).boxed().await?;
        let (dir, is_new) = match self.fit().boxed().await? {
            Fit::Done(snapshot) => return Ok(snapshot),
            Fit::Absent => (self.client.mkdir(self.target, 0o700).await?.inode, true),
            Fit::Ready(dir) => (dir, false),
            Fit::Changed(base) => {
                let kept = self.client.roll_back(&base, &Progress::default()).await?;
                logs::warn!(kept = %kept.name, "the target had changed; a snapshot keeps these changes");
                (base.dir, false)
            }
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

    async fn apply_or_undo(
        &self,
        dir: InodeId,
        is_new: bool,
        staging: &mut Staging<'_>,
    ) -> Result<Snapshot, ClientError> {
        let client = self.client;
        let mark = client.create_snapshot_of(dir, UNFINISHED, None).await.at(self.target)?;
        let error = match self.apply(&mark, staging).boxed().await {
            Ok(snapshot) => return client.remove_snapshot(&mark).await.map(|()| snapshot),
            Err(error) => error,
        };
        let undo = async {
            let kept = client.roll_back(&mark, &Progress::default()).await?;
            // Somebody may have written meanwhile, but a new directory is closed to other users.
            if is_new {
                client.remove_snapshot(&kept).await?;
            }
            client.remove_snapshot(&mark).await.map(|()| kept.name)
        };
        Err(match undo.await {
            Ok(_) if is_new => error,
            Ok(kept) => partial(
                error,
                format!("the target is as before, and the snapshot {kept} keeps what was undone"),
            ),
            Err(why) => {
                partial(error, format!("the target is partly changed until the next receive ({why})"))
            }
        })
    }

    async fn apply(&self, mark: &Snapshot, staging: &mut Staging<'_>) -> Result<Snapshot, ClientError> {
        let (client, origin, dir) = (self.client, &self.header.snapshot, mark.dir);
        let target = Target::new(client, dir, self.progress).collecting(self.header.base.is_some());
        staging.play(&target).boxed().await?;
        if staging.parent == dir {
            let mtime = Some(SetTime::At(client.getattr(dir).await?.mtime));
            staging.remove().boxed().await?;
            client.setattr_at(dir, SetAttr { mtime, ..SetAttr::default() }, false).await?;
        }
        let made = client.create_snapshot_of(dir, &origin.name, Some((origin.id, origin.at))).await?;
        let Some(reached) = target.into_reached() else { return Ok(made) };
        // No later stream would correct what somebody else has brought into this snapshot.
        let [old, new] = [mark, &made].map(|snapshot| Frozen::new(client, snapshot));
        let error = match unexpected_change(&old, &new, &reached).boxed().await {
            Ok(None) => return Ok(made),
            Ok(Some(path)) => self.refusal(format!(
                "somebody has changed {path:?} in the target during the receive: stop that, and receive again"
            )),
            // The stream may have closed a directory to a receiver that is not root.
            Err(error) if error.fs() == Some(FsError::Denied) => {
                logs::warn!(%error, "cannot check whether others have changed the target meanwhile");
                return Ok(made);
            }
            Err(error) => error,
        };
        client.remove_snapshot(&made).await.and(Err(error))
    }

    async fn fit(&self) -> Result<Fit, ClientError> {
        let (client, Header { snapshot: new, base, .. }) = (self.client, &self.header);
        let dir = recover(client, self.target).boxed().await?;
        let all = match dir {
            Some(dir) => client.list_snapshots(Which::Of(dir), None).await?,
            None => Vec::new(),
        };
        if let Some(same) = all.iter().find(|one| one.name == new.name) {
            let text = match same.id == new.id {
                true if client.diff_snapshots(same, None).await?.is_empty() => {
                    return Ok(Fit::Done(same.clone()));
                }
                true => {
                    "already, and has changed since: go on with a later stream, or go back with \
                     `pohmelfs snapshot rollback`"
                }
                false => "that is not the one of the stream: remove it, or send a snapshot of another name",
            };
            return Err(self.refusal(format!("the target has a snapshot {} {text}", new.name)));
        }
        let Some(base) = base else {
            let Some(dir) = dir else { return Ok(Fit::Absent) };
            let (entries, _) = client.readdir_page(dir, Cookie(0), 2, false).await.at(self.target)?;
            if entries.into_iter().all(|entry| is_staging(&[entry.name])) {
                return Ok(Fit::Ready(dir));
            }
            return Err(self
                .refusal("a full stream needs a new or empty directory: name one, or send --since".into()));
        };
        let Some(ours) = all.iter().rfind(|one| one.id == base.id) else {
            let advice = all
                .iter()
                .rfind(|one| one.is_backup)
                .map_or("without --since".into(), |one| format!("--since {}", one.name));
            return Err(
                self.refusal(format!("the target lacks the base {} of the stream: send {advice}", base.name))
            );
        };
        match client.diff_snapshots(ours, None).await?.first() {
            None => Ok(Fit::Ready(ours.dir)),
            Some(_) if self.if_changed == IfChanged::RollBack => Ok(Fit::Changed(ours.clone())),
            Some(first) => Err(self.refusal(format!(
                "the target has changed since the base {}, for instance {:?}: --force rolls it back first",
                ours.name, first.path
            ))),
        }
    }

    fn refusal(&self, text: String) -> ClientError {
        ClientError::from(io::Error::new(io::ErrorKind::InvalidInput, text)).at(self.target)
    }
}
