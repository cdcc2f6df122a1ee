//! One run of a backup.
//!
//! ```text
//! survey -> send the night that an earlier run has left -> snapshot -> send -> remove old bases -> prune
//! ```
//!
//! Holds: the source loses a night only after the target has shown a later one, or has refused this one. So
//! both sides have a common base wherever a run ends.

use std::io::{self, ErrorKind};
use std::time::Duration;

use futures::future::join;

use super::former::Former;
use super::night::{self, BackupFault, TargetSurvey};
use super::remote::Remote;
use super::retention::Keep;
use super::serve::RemoteRequest;
use super::streams::Streams;
use super::turns;
use crate::cli::backup::common::{doubt, showing};
use crate::cli::connect::connect;
use crate::cli::{Global, text};
use crate::client::backup::{Lacks, Origin, Progress, Resumption};
use crate::client::{Client, ClientOptions};
use crate::runtime;
use crate::types::backup_targets::tag_of;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{InodeId, Lock, LockKind, LockOwner, LockRange};

/// The lock of a killed command lasts this long. A lock that is lost costs only the early error: the target
/// admits one receive at a time.
const LOCK_TTL: Duration = Duration::from_secs(2);

pub(super) enum BackupTarget {
    Streams(Streams),
    Remote(Remote),
}

pub(super) struct BackupJob<'a> {
    client: &'a Client,
    dir: InodeId,
    target: BackupTarget,
    locker: Option<Client>,
    tag: u32,
    former: Former,
    /// The snapshots of the source, the oldest first.
    ours: Vec<Snapshot>,
    theirs: TargetSurvey,
    /// The target had no room for the last night that was sent.
    is_target_full: bool,
}

pub(super) struct Saved {
    pub(super) copy: Origin,
    pub(super) base: Option<String>,
    pub(super) progress: Progress,
    pub(super) lacks_attributes: bool,
}

impl<'a> BackupJob<'a> {
    pub(super) fn new(client: &'a Client, dir: InodeId, target: BackupTarget) -> Self {
        Self {
            client,
            dir,
            target,
            locker: None,
            tag: 0,
            former: Former::default(),
            ours: Vec::new(),
            theirs: TargetSurvey::default(),
            is_target_full: false,
        }
    }

    /// Locks the target, and refuses one that does not belong to the source.
    pub(super) async fn begin(&mut self, global: &Global) -> Result<(), BackupFault> {
        self.survey().await?;
        let cluster = self.client.refresh_map().await?.cluster;
        if self.theirs.above.as_ref().is_some_and(|(id, dirs)| *id == cluster.0 && dirs.contains(&self.dir)) {
            return Err(BackupFault::new(super::INSIDE));
        }
        let pair = format!("{} {}", self.dir.0, self.theirs.identity);
        let tag_in = |cluster: &str| crc32c::crc32c(format!("{cluster} {pair}").as_bytes());
        let own_tag = tag_in(&cluster.to_string());
        self.tag = own_tag;
        let is_foreign = |name: &str| tag_of(name).is_some_and(|tag| tag != own_tag);
        if self.ours.iter().any(|one| is_foreign(&one.name))
            || self.theirs.nights.iter().any(|one| is_foreign(&one.origin.name))
        {
            self.former = Box::pin(Former::read(global, self.client, self.dir, tag_in)).await?;
        }
        if !matches!(&self.target, BackupTarget::Streams(streams) if !streams.is_unguarded) {
            Box::pin(self.lock(global)).await?;
            self.survey().await?;
        }
        let may_begin_anew = match &self.target {
            BackupTarget::Streams(streams) => streams.last_tag().is_none_or(|tag| tag == self.tag),
            BackupTarget::Remote(_) => self.theirs.nights.is_empty(),
        };
        if self.common().is_none() && !may_begin_anew {
            return Err(BackupFault::new(
                "the target has the backups of another source, or their base was removed here: name a new directory",
            ));
        }
        Ok(())
    }

    async fn lock(&mut self, global: &Global) -> Result<(), BackupFault> {
        let options = ClientOptions { session_ttl: LOCK_TTL, ..ClientOptions::default() };
        let locker = self.locker.insert(connect(global, options).await.map_err(BackupFault::new)?);
        // Lower offsets stand for snapshots that are in use.
        let at = (1 << 32) + u64::from(self.tag);
        let owner = LockOwner { kind: LockKind::Posix, id: 0 };
        let range = LockRange { first: at, last: at };
        let lock = Lock { inode: self.dir, owner, pid: std::process::id(), range, write: true, wait: true };
        match Box::pin(locker.lock_unless(lock, runtime::sleep(LOCK_TTL * 3))).await {
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                Err(BackupFault::new("another backup uses this target: wait for its end"))
            }
            locked => Ok(locked?),
        }
    }

    pub(super) async fn close(self) {
        if let BackupTarget::Remote(remote) = self.target {
            remote.close().await;
        }
        if let Some(locker) = self.locker {
            locker.close().await;
        }
    }

    async fn survey(&mut self) -> Result<(), BackupFault> {
        self.theirs = match &mut self.target {
            BackupTarget::Streams(streams) => streams.survey().await?,
            BackupTarget::Remote(remote) => remote.survey().await?,
        };
        self.ours = self.client.list_snapshots(Which::Of(self.dir), None).await?;
        Ok(())
    }

    /// The target's newest copy of a snapshot that the source has.
    fn common(&self) -> Option<(&Snapshot, &Origin)> {
        self.theirs.nights.iter().rev().find_map(|night| Some((self.original(&night.origin)?, &night.origin)))
    }

    fn original(&self, copy: &Origin) -> Option<&Snapshot> {
        self.ours.iter().rfind(|one| copy.has_shelves_of(one).is_some())
    }

    fn own_nights(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.ours.iter().filter(|one| tag_of(&one.name) == Some(self.tag))
    }

    /// The night that has not arrived. A restored night has a high number too, but came from the target.
    fn pending(&self) -> Option<Snapshot> {
        let base = self.common().map_or(0, |(base, _)| base.number);
        self.own_nights().rfind(|night| !night.is_received()).filter(|night| night.number > base).cloned()
    }

    /// Saves a night. If it does not fit, prunes the nights that `keep` lets go even without it, and tries
    /// again. Also returns their names.
    pub(super) async fn save(&mut self, keep: &Keep) -> Result<(Saved, Vec<String>), BackupFault> {
        let mut pruned = Vec::new();
        loop {
            let full = match Box::pin(self.save_once()).await {
                Err(fault) if fault.lacks_room && self.is_target_full => fault.message,
                saved => return Ok((saved?, pruned)),
            };
            let more = Box::pin(self.prune(keep)).await;
            let more =
                more.map_err(|why| BackupFault::new(format!("{full}; cannot prune: {}", why.message)))?;
            if more.is_empty() {
                let by_hand = match &self.target {
                    BackupTarget::Streams(streams) => streams.dispensable(),
                    BackupTarget::Remote(_) => "`pohmelfs snapshot rm` on the target may remove any backup before the last complete one".into(),
                };
                return Err(BackupFault::new(format!(
                    "{full}; this backup was not saved. Make room on the target, or keep fewer backups with the \
                     --keep flags. {by_hand}"
                )));
            }
            text::complain(&format!("the target is full: trying again without {}", more.join(", ")));
            pruned.extend(more);
            self.survey().await?;
        }
    }

    async fn save_once(&mut self) -> Result<Saved, BackupFault> {
        if let BackupTarget::Streams(streams) = &self.target {
            Box::pin(turns::remember(self.client, self.dir, self.tag, &streams.given)).await?;
        }
        if let Some(night) = self.pending() {
            text::complain(&match Box::pin(self.deliver(&night)).await {
                Ok(Saved { copy, progress, .. }) => {
                    format!("finished {}: {} more", copy.name, text::size(progress.totals().bytes, false))
                }
                Err(fault) if fault.is_refusal => format!("gave up {}: {}", night.name, fault.message),
                Err(fault) => return Err(fault),
            });
        }
        let night = self.client.create_snapshot_of(self.dir, &self.free_name(), None).await?;
        if let Some(doubt) = doubt(&night) {
            text::complain(&format!("the snapshot {doubt}"));
        }
        Box::pin(self.deliver(&night)).await
    }

    fn free_name(&self) -> String {
        let theirs = self.theirs.nights.iter().map(|night| &night.origin.name);
        let used = Vec::from_iter(theirs.chain(self.ours.iter().map(|one| &one.name)));
        let mut at = runtime::wall_clock();
        loop {
            let name = night::name(at, self.tag);
            if !used.iter().any(|used| used.starts_with(&name)) {
                return name;
            }
            at = at.plus_millis(1000);
        }
    }

    /// Sends a night, and removes the snapshots that the source no longer needs for this target.
    async fn deliver(&mut self, night: &Snapshot) -> Result<Saved, BackupFault> {
        let progress = Progress::default();
        let sent = showing(&progress, Box::pin(self.send(night, &progress))).await;
        self.is_target_full = sent.as_ref().is_err_and(|fault| fault.lacks_room);
        let (copy, base) = match sent {
            Err(fault) if fault.is_refusal => {
                if let Err(why) = self.give_up(night).await {
                    text::complain(&format!("the snapshot {} stays: {}", night.name, why.message));
                }
                return Err(fault);
            }
            sent => sent?,
        };
        let lacks_attributes = self.lacks_attributes(Some(&copy)).await?;
        // The alert about late backups counts only complete nights.
        if !copy.is_incomplete() && !lacks_attributes {
            self.client.mark_snapshot_sent(night, base.as_ref()).await?;
            Box::pin(self.mark_if_restored()).await?;
        }
        self.survey().await?;
        let complete = self.nights().into_iter().rfind(|one| !one.is_incomplete());
        let complete = complete.and_then(|copy| self.original(copy)).map(|one| one.id);
        let arrived = self.common().map_or(0, |(base, _)| base.number);
        for old in &self.ours {
            let is_own = tag_of(&old.name) == Some(self.tag) || self.former.has_tag_of(&old.name);
            if !is_own || old.number >= arrived || Some(old.id) == complete || old.is_held {
                continue;
            }
            Box::pin(self.former.remember(self.client, self.dir, &Origin::from(old))).await?;
            self.client.remove_snapshot(old).await.map_err(|error| error.at(&old.name))?;
        }
        Ok(Saved { copy, base: base.map(|base| base.name), progress, lacks_attributes })
    }

    /// If the target has the last snapshot that the source has received, the source was restored from it. The
    /// alert about late backups must then expect no further stream to arrive.
    async fn mark_if_restored(&self) -> Result<(), BackupFault> {
        let received = self.ours.iter().rfind(|one| one.is_received());
        let restored = received.filter(|one| self.theirs.nights.iter().any(|copy| copy.origin.id == one.id));
        let Some(restored) = restored else { return Ok(()) };
        let is_marked = match self.client.getxattr_at(self.dir, Snapshot::RESTORED_MARK).await {
            Err(error) if error.fs().is_some() => false,
            mark => restored.is_restored(&mark?),
        };
        if !is_marked {
            let mark = restored.number.to_be_bytes().to_vec();
            self.client.set_mark(self.dir, Snapshot::RESTORED_MARK, mark.into()).await?;
        }
        Ok(())
    }

    async fn give_up(&mut self, night: &Snapshot) -> Result<(), BackupFault> {
        self.survey().await?;
        if self.pending().is_some_and(|pending| pending.id == night.id && !pending.is_backup) {
            self.client.remove_snapshot(night).await?;
        }
        Ok(())
    }

    async fn send(
        &self,
        night: &Snapshot,
        progress: &Progress,
    ) -> Result<(Origin, Option<Snapshot>), BackupFault> {
        let (base, copy) = self.common().unzip();
        let gaps = match &self.target {
            BackupTarget::Streams(streams) => streams.follow(copy).await,
            BackupTarget::Remote(_) => Some(self.gaps().await?),
        };
        let base = if gaps.is_some() { base } else { None };
        let gaps = match gaps {
            Some(gaps) if self.lacking().is_some() => gaps,
            _ => Default::default(),
        };
        let all_attributes = self.lacks_attributes(copy).await?;
        let lacks = Lacks { gaps, attributes: all_attributes, shelves: self.lacks_shelves() };
        let prepare =
            async |resume: &Resumption| self.client.send_readable(night, base, &lacks, resume).await;
        let copy = match &self.target {
            BackupTarget::Streams(streams) => streams.store(prepare, progress).await?,
            BackupTarget::Remote(remote) => {
                let sending = prepare(&remote.ask(RemoteRequest::Resumption).await?).await?;
                remote.store(sending, all_attributes, progress).await?
            }
        };
        Ok((copy, base.cloned()))
    }

    /// True if the target cannot vouch for the owners and attributes of a night.
    async fn lacks_attributes(&self, copy: Option<&Origin>) -> Result<bool, BackupFault> {
        match (&self.target, copy) {
            (BackupTarget::Remote(remote), Some(copy)) => {
                Ok(!remote.ask::<bool>(RemoteRequest::HasAllAttributes(copy.name.clone())).await?)
            }
            _ => Ok(false),
        }
    }

    /// The common night, if the target has less of it than the source. A restored source lacks the same.
    fn lacking(&self) -> Option<&Origin> {
        self.common().filter(|(base, copy)| copy.is_incomplete() && base.id != copy.id).map(|(_, copy)| copy)
    }

    /// True if the common night has gone to the target without the histories of buckets.
    fn lacks_shelves(&self) -> bool {
        self.common().is_some_and(|(base, copy)| copy.has_shelves_of(base) == Some(false))
    }

    async fn gaps(&self) -> Result<Vec<InodeId>, BackupFault> {
        match (self.lacking(), &self.target) {
            (None, _) => Ok(Vec::new()),
            (Some(copy), BackupTarget::Streams(streams)) => streams.gaps(copy).await,
            (Some(copy), BackupTarget::Remote(remote)) => {
                remote.ask(RemoteRequest::Gaps(copy.name.clone())).await
            }
        }
    }

    /// What this command has brought to the target. The tag changes when the source is restored: nights with
    /// other tags count up to the one from which it was restored. Later ones may be those of a living source.
    fn nights(&self) -> Vec<&Origin> {
        let all = &self.theirs.nights;
        let restored = all.iter().rposition(|one| {
            tag_of(&one.origin.name).is_some_and(|tag| tag != self.tag)
                && self.original(&one.origin).is_some()
        });
        let own = all.iter().enumerate().filter(|(at, one)| {
            let is_inherited = one.is_received && (Some(*at) <= restored || self.former.covers(&one.origin));
            tag_of(&one.origin.name).is_some_and(|tag| tag == self.tag || is_inherited)
        });
        own.map(|(_, one)| &one.origin).collect()
    }

    /// Returns the names of the removed nights.
    pub(super) async fn prune(&self, keep: &Keep) -> Result<Vec<String>, BackupFault> {
        let expired = keep.expired(&self.nights());
        match &self.target {
            _ if expired.is_empty() => Ok(Vec::new()),
            BackupTarget::Streams(streams) => streams.prune(&expired).await,
            BackupTarget::Remote(remote) => remote.ask(RemoteRequest::Prune(expired)).await,
        }
    }

    /// The newest common night, and a line for each difference and for each later night.
    pub(super) async fn compare(
        &self,
    ) -> Result<(Origin, impl Iterator<Item = io::Result<String>>), BackupFault> {
        let (night, copy) =
            self.common().ok_or_else(|| BackupFault::new("the target has no backup to compare with"))?;
        let theirs = async {
            match &self.target {
                BackupTarget::Streams(streams) => streams.inspect(copy).await,
                BackupTarget::Remote(remote) => remote.inspect(&copy.name).await,
            }
        };
        let lacks = Lacks { gaps: self.gaps().await?, attributes: false, shelves: self.lacks_shelves() };
        let bar = crate::cli::progress::things(None, "files read");
        let ours = self.client.inventory(night, &lacks, || bar.inc(1));
        let (ours, theirs) = join(Box::pin(ours), Box::pin(theirs)).await;
        let (theirs, flaws) = theirs?;
        let newer = self.theirs.nights.iter().rev().take_while(|one| one.origin.id != copy.id);
        let newer = Vec::from_iter(newer.filter(|one| one.is_received).map(|one| {
            format!("{} is newer than {}, but the source lacks it: not compared", one.origin.name, copy.name)
        }));
        let differences = ours?.differences(theirs).await.map_err(BackupFault::new)?;
        Ok((copy.clone(), newer.into_iter().map(Ok).chain(differences).chain(flaws.into_iter().map(Ok))))
    }
}
