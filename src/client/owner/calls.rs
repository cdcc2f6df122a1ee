//! How calls behave when inodes have owners. An update of owned inodes enters this client's log. A query
//! recalls the inodes that other clients own. A sync waits until the log is durable.
//!
//! Holds: an update that bypasses the log is sent only after all earlier steps of the log are durable. A call
//! may be dropped at every await, because the sender task does all work with the cluster.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::super::connection::{Core, put_off, unexpected};
use super::super::metadata::majority_read::Answer;
use super::super::metadata::retry::Patience;
use super::super::metadata::session::Session;
use super::super::{Client, ClientError};
use super::log::{BATCH_LEN_MAX, Log};
use super::{State, SyncMark, WriteBackUse};
use crate::namespace;
use crate::runtime::{self, Instant};
use crate::types::{
    Cred, FileKind, InodeId, LogIndex, Name, OwnerUpdate, Query, QueryReply, Update, UpdateReply,
    UpdateResult,
};
use crate::wire::Applied;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::needs::Need;
use crate::wire::owners::{OwnerReply, OwnerRequest};

/// If other clients own entries of a directory that is being listed, the client recalls these entries and
/// lists the directory again. It does so at most this many times. Without a limit, a listing would never end
/// while other clients keep creating and taking new subdirectories.
const LISTING_ROUNDS_MAX: usize = 3;

/// True if a change of one of `inodes` may change the answer.
fn rests_on(query: &Query, answer: &Answer, inodes: &BTreeSet<InodeId>) -> bool {
    let shown = answer.result.iter().flat_map(QueryReply::attrs).map(|attr| attr.inode);
    // The answer to a walk does not name the directories on its way.
    matches!(query, Query::Walk { .. }) || shown.chain(query.subject()).any(|inode| inodes.contains(&inode))
}

impl Client {
    /// Turns the write-back mode on, for all clones. Changes in directories that only this client uses then
    /// return before they are durable; other clients still see them at once. They are durable after
    /// [`File::sync`](super::super::File::sync) or [`Client::sync_changes`], and usually within 0.2 s.
    ///
    /// False if the mode stays off, because the client's key is read-only or confined.
    pub fn start_write_back(&self) -> bool {
        let may = self.core.require(Need::WholeWrite).is_ok();
        self.core.owner.is_on.store(may, Ordering::Relaxed);
        may
    }

    /// True if the configuration of the cluster asks mounts to write back, and the client's key allows it.
    ///
    /// # Errors
    /// If no server answers.
    pub async fn cluster_writes_back(&self) -> Result<bool, ClientError> {
        if self.core.require(Need::WholeWrite).is_err() {
            return Ok(false);
        }
        let request = MetaRequest::Owner(OwnerRequest::WritesBack);
        match self.core.request(&request, Patience::Short, self.core.deadline()).await {
            Ok(MetaReply::Owner(OwnerReply::WritesBack(writes_back))) => Ok(writes_back),
            Ok(other) => Err(unexpected(&other)),
            Err(e) if e.is_unknown_to_servers() => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// A mark of how many losses of written-back changes there were so far. [`Client::sync_changes`] reports
    /// the losses that come after this mark.
    #[must_use]
    pub fn sync_mark(&self) -> SyncMark {
        self.core.owner.state.read().losses.mark()
    }

    /// Makes all completed changes durable, except for unflushed writes to open files. `inode` is the file or
    /// directory that the caller syncs.
    ///
    /// # Errors
    /// If no server answers. Also fails once with EIO in each of these cases, where the changes of a
    /// directory include those of its files, and the changes of the root include all:
    ///
    /// - Changes of `inode` were lost since `mark` was made.
    /// - Changes of `inode` were lost earlier, and no sync of `inode` has reported that yet.
    pub async fn sync_changes(&self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        if !self.core.owner.is_on() {
            return Ok(());
        }
        let end = self.core.owner.state.write().log.hurry();
        let batches = || self.core.owner.state.read().counts.batches;
        let mut before = batches();
        // On a slow link, the wait goes on for as long as the log advances.
        while let Err(error) =
            self.core.wait_for_log(|log| log.has_passed(end), Some(self.core.deadline())).await
        {
            if std::mem::replace(&mut before, batches()) == before {
                return Err(error);
            }
        }
        self.core.owner.state.write().losses.tell_sync(inode, mark)
    }

    /// True if this client owns the inode (write-back mode), and so may change it without asking the cluster.
    #[must_use]
    pub fn owns(&self, inode: InodeId) -> bool {
        self.core.owner.has(inode)
    }

    /// True after a successful [`Client::start_write_back`].
    #[must_use]
    pub fn writes_back(&self) -> bool {
        self.core.owner.is_on()
    }

    /// Statistics of this client's write-back mode.
    #[must_use]
    pub fn write_back_use(&self) -> WriteBackUse {
        self.core.owner.usage()
    }
}

impl Core {
    /// Applies an update locally and logs it, if that is possible without waiting for the cluster.
    pub(crate) fn log_now(&self, session: &Session, cred: &Cred, update: &Update) -> Option<UpdateResult> {
        if !self.owner.is_on() || !update.can_be_logged() {
            return None;
        }
        let state = &mut *self.owner.state.write();
        let packed_max = if matches!(update, Update::Publish(_)) { self.packed_max(state) } else { 0 };
        let grant =
            state.grant.as_mut().filter(|grant| grant.is_usable() && grant.session.id() == session.id())?;
        if !state.log.has_room() {
            return None;
        }
        let is_first = !state.log.ends_with_change();
        let result = grant.change(cred, update, packed_max, &mut state.log)?;
        state.counts.changes += u64::from(result.is_ok());
        if is_first || state.log.fills_batch() {
            self.owner.work.notify_one();
        }
        Some(result)
    }

    /// Maximum number of file bytes that one publish may put into the log; 0 while files are not packed. The
    /// bytes must fit into a block. They must also fit into a request, because they travel inside the batch
    /// if no block can be stored.
    fn packed_max(&self, state: &State) -> usize {
        let may_pack = state.log.has_room_to_pack() && state.habits.may_pack(runtime::now());
        if may_pack { BATCH_LEN_MAX.min(self.map().layout.block_len as usize) } else { 0 }
    }

    /// True if a publish of `len` bytes can probably be logged together with its bytes. Such bytes go into
    /// the shared block of a batch, which is stored with the cluster's replica count and write rule. So if
    /// the file's policy sets its own replica count or write rule, the file must store its own block.
    pub(crate) async fn may_pack(&self, inode: InodeId, len: usize) -> bool {
        if !self.owner.has(inode) || len > self.packed_max(&self.owner.state.read()) {
            return false;
        }
        // If the policy cannot be fetched, the file uploads its own block. That upload asks for the policy
        // again, and reports the error.
        let policy = self.policy_of(inode).await;
        policy.is_ok_and(|policy| policy.replica_count.is_none() && policy.durable_min.is_none())
    }

    /// Does an update as an owner, if possible. Otherwise waits until all earlier steps are durable, and
    /// returns `None`. The caller must then send the update to the cluster.
    pub(crate) async fn update_as_owner(
        &self,
        session: &Session,
        cred: &Cred,
        update: &Update,
        deadline: Option<Instant>,
    ) -> Result<Option<UpdateReply>, ClientError> {
        for may_take in [true, false] {
            self.wait_for_log(Log::has_room, deadline).await?;
            self.tell_loss(update).await?;
            if let Some(result) = self.log_now(session, cred, update) {
                return Ok(Some(result?));
            }
            if !may_take || !self.take_for(update).await {
                break;
            }
        }
        self.owner.state.write().release_for(update);
        self.flush_log(deadline).await?;
        self.tell_loss(update).await.map(|()| None)
    }

    /// Reports an earlier loss of written-back changes by returning an error. Only a rename or a link of an
    /// incomplete file can fail in this way.
    async fn tell_loss(&self, update: &Update) -> Result<(), ClientError> {
        let has_incomplete = self.owner.state.read().losses.has_incomplete();
        let named = match update {
            Update::Link(link) => Some(link.inode),
            Update::Rename(rename) | Update::RenameWithWhiteout(rename) if has_incomplete => {
                self.inode_behind(rename.from_parent, rename.from_name.clone()).await?
            }
            _ => return Ok(()),
        };
        self.owner.state.write().losses.tell_change(named)
    }

    /// The inode with this name. `None` if the lookup is refused: the update that uses the name then reports
    /// why.
    async fn inode_behind(&self, parent: InodeId, name: Name) -> Result<Option<InodeId>, ClientError> {
        match self.query(&Cred::root(), Query::Steps { start: parent, names: vec![name] }).await {
            Ok(reply) => Ok(reply.attrs().first().map(|attr| attr.inode)),
            Err(e) if e.fs().is_some() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Notes the reply to an update that was not logged.
    pub(crate) fn note_sent(&self, reply: &UpdateReply) {
        if let UpdateReply::Made { attr, .. } = reply
            && attr.kind == FileKind::Dir
            && self.owner.is_on()
        {
            self.owner.state.write().habits.made(attr.inode, runtime::now());
        }
    }

    /// Takes the inodes that an update needs, if that seems worthwhile. False if the client did not try, or
    /// the cluster did not answer in time.
    async fn take_for(&self, update: &Update) -> bool {
        let Some(inodes) = self.worth_taking(update).await else { return false };
        let (waker, taken) = oneshot::channel();
        {
            let wishes = &mut self.owner.state.write().wishes;
            wishes.retain(|(_, waker)| !waker.is_closed());
            wishes.push_back((inodes, waker));
        }
        self.owner.work.notify_one();
        runtime::timeout_at(self.deadline(), taken).await.is_ok()
    }

    /// The inodes to take for an update. `None`: the update is better sent as usual.
    async fn worth_taking(&self, update: &Update) -> Option<Vec<InodeId>> {
        let namespace::Touched { mut inodes, names, .. } = namespace::needed_by(update);
        let appends = matches!(update, Update::Publish(publish) if publish.append);
        let first = *inodes.first().filter(|_| update.can_be_logged() && (appends || !names.is_empty()))?;
        let owns = |state: &State, inode| state.grant.as_ref().is_some_and(|grant| grant.records.has(inode));
        let may_have =
            |state: &State, inode| owns(state, inode) || state.habits.may_take(inode, runtime::now());
        let removes_tree = {
            let (state, now) = (&mut *self.owner.state.write(), runtime::now());
            let removes_tree = state.habits.removes(matches!(update, Update::Unlink(_)), now);
            let is_busy = state.habits.changes(first, now) || removes_tree || owns(state, first);
            (is_busy && inodes.iter().all(|inode| may_have(state, *inode))).then_some(removes_tree)?
        };
        for (parent, name) in names {
            // If the lookup fails, take no inodes. The update is then sent to the cluster as usual, and its
            // reply reports the error.
            inodes.extend(self.inode_behind(parent, name).await.ok()?);
        }
        let neighbours = match update {
            Update::Unlink(unlink) if removes_tree && !unlink.dir => self.next_files_to_take(first).await?,
            _ => Vec::new(),
        };
        let state = self.owner.state.read();
        if !inodes.iter().all(|inode| may_have(&state, *inode)) {
            return None;
        }
        inodes.extend(neighbours);
        inodes.retain(|inode| !owns(&state, *inode) && may_have(&state, *inode));
        inodes.truncate(OwnerUpdate::TAKE_MAX);
        Some(inodes)
    }

    /// Lists the next files to take in `dir`, which a program is emptying. Returns `None` if the listing
    /// fails. Each call continues where the last one ended. So the client soon owns all files, in whatever
    /// order the program removes them.
    async fn next_files_to_take(&self, dir: InodeId) -> Option<Vec<InodeId>> {
        let after = self.owner.state.read().habits.taken_up_to(dir);
        // Leave room for two more inodes in the request that takes these files: the directory, and the file
        // that is being removed.
        let limit = u32::try_from(OwnerUpdate::TAKE_MAX - 2).ok()?;
        let listing = Query::ReadDir { inode: dir, after, limit, with_attrs: false };
        let Ok(QueryReply::Page { entries, end }) = self.query(&Cred::root(), listing).await else {
            return None;
        };
        let last = entries.last().filter(|_| !end).map(|entry| entry.cookie);
        self.owner.state.write().habits.takes_up_to(dir, last);
        Some(entries.iter().filter(|entry| entry.kind != FileKind::Dir).map(|entry| entry.inode).collect())
    }

    /// Returns when all steps that are in the log now are durable, or lost.
    pub(super) async fn flush_log(&self, deadline: Option<Instant>) -> Result<(), ClientError> {
        let end = self.owner.state.write().log.hurry();
        self.wait_for_log(|log| log.has_passed(end), deadline).await
    }

    async fn wait_for_log(
        &self,
        is_ready: impl Fn(&Log) -> bool,
        deadline: Option<Instant>,
    ) -> Result<(), ClientError> {
        let began = runtime::now();
        loop {
            // Register for the notification before checking the log, so that no wake-up is lost.
            let mut progress = pin!(self.owner.progress.notified());
            progress.as_mut().enable();
            if is_ready(&self.owner.state.read().log) {
                return Ok(());
            }
            self.owner.work.notify_one();
            match deadline {
                None => progress.await,
                Some(deadline) => runtime::timeout_at(deadline, progress).await.map_err(|_| {
                    put_off("earlier changes are not written back yet".into(), began, Applied::No)
                })?,
            }
        }
    }

    /// Fails if changes of `inode` were lost since `mark`.
    pub(crate) fn remind_of_loss(&self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.owner.state.read().losses.tell_close(inode, mark)
    }

    /// True if any changes were lost since `mark`.
    pub(crate) fn has_lost_since(&self, mark: &SyncMark) -> bool {
        self.owner.state.read().losses.is_any_since(mark)
    }

    /// Writes everything back and ends the grant. If steps remain, the sender reports them as lost.
    pub(crate) async fn end_write_back(&self) {
        self.owner.state.write().end();
        if let Err(error) = self.flush_log(Some(self.deadline())).await {
            logs::warn!(%error, "the client ends before all its changes are written back");
        }
    }

    /// Like [`Core::query_published`], but the answer includes all changes that owners made before the call.
    /// If `only_names` is true, the call recalls just one inode: the one that the query is about
    /// ([`Query::subject`]). The answer may then lack changes of other inodes.
    pub(crate) async fn query_past_owners(
        &self,
        cred: &Cred,
        query: &Query,
        mut since: Option<LogIndex>,
        only_names: bool,
        deadline: Instant,
    ) -> Result<Answer, ClientError> {
        loop {
            let (resends, mut adrift) = self.owner.adrift();
            let answer = self.query_past_others(cred, query, since.take(), only_names, deadline).await?;
            let (resends_now, adrift_now) = self.owner.adrift();
            adrift.extend(adrift_now);
            if query.subject().is_some() && !adrift.is_empty() && rests_on(query, &answer, &adrift) {
                self.flush_log(Some(deadline)).await?;
            } else if resends == resends_now {
                return Ok(answer);
            }
        }
    }

    /// Like [`Core::query_past_owners`], but the answer may lack the steps of this client's ended session.
    pub(super) async fn query_past_others(
        &self,
        cred: &Cred,
        query: &Query,
        mut since: Option<LogIndex>,
        only_names: bool,
        deadline: Instant,
    ) -> Result<Answer, ClientError> {
        let mut is_flushed =
            !self.owner.is_on() || (since.is_none() && self.owner.state.read().log.is_empty());
        let is_listing = matches!(query, Query::List { .. } | Query::ReadDir { .. });
        // Recall each inode only once. A client may take the inode again after the recall. But its new
        // changes then come after the start of this query, so the answer need not show them.
        let (mut recalled, mut rounds) = (BTreeSet::new(), 0);
        loop {
            let mut answer = self.query_published(cred, query, since.take(), deadline).await?;
            let mut grants: Vec<_> = answer.claims.extract_if(.., |claim| claim.is_grant()).collect();
            if only_names || (is_listing && rounds >= LISTING_ROUNDS_MAX) {
                grants.retain(|grant| Some(grant.inode) == query.subject());
            }
            let is_own = |session| self.live_session().is_some_and(|own| own.id() == session);
            let must_flush = !is_flushed && grants.iter().any(|grant| is_own(grant.session));
            grants.retain(|grant| !is_own(grant.session) && recalled.insert(grant.inode));
            if must_flush {
                self.flush_log(Some(deadline)).await?;
                is_flushed = true;
            } else if grants.is_empty() {
                return Ok(answer);
            }
            for part in grants.chunks(crate::types::Claim::BATCH_MAX) {
                self.recall_claims(part.to_vec(), deadline).await?;
            }
            rounds += 1;
        }
    }
}
