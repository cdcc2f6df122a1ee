//! Does updates: in the holder's log if their inodes are or become delegated, otherwise in the cluster.
//!
//! Holds: an update that bypasses the log is sent only after all earlier steps of the log are durable.

use std::sync::Arc;

use super::Core;
use super::quotas::is_loggable;
use crate::ClientError;
use crate::blocks::waivers::blocks_in;
use crate::coherence::delegations::PublishPacking;
use crate::coherence::delegations::turns::LogTurn;
use crate::connection::metadata::session::Session;
use crate::namespace;
use crate::runtime::{self, Instant};
use crate::types::limits::Cost;
use crate::types::{Cred, InodeId, Name, Query, Update, UpdateReply, UpdateResult};
use crate::wire::Applied;

impl Core {
    /// Changes the namespace exactly once, however often the update has to be sent.
    ///
    /// # Errors
    /// When the namespace refuses the update; when the session expired while the outcome was unknown; when
    /// the call's deadline has passed.
    #[macros::boxed]
    pub(crate) async fn update(&self, cred: &Cred, update: Update) -> Result<UpdateReply, ClientError> {
        self.connection.bill_update(&update).await;
        let deadline = self.deadline();
        loop {
            let session = self.connection.session(deadline).await?;
            match self.update_in(&session, cred, update.clone(), deadline).await {
                // This call is the first to learn that the session is gone. The update had no effect, so the
                // loop sends it again in a new session.
                Err(ClientError::SessionExpired { applied: Applied::No, .. }) => {}
                other => return other,
            }
        }
    }

    /// As [`Core::update`], but only in `session`, because the update depends on that session's blocks or
    /// handles.
    ///
    /// # Errors
    /// As [`Core::update`].
    pub(crate) async fn update_in(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        self.log_or_send(session, cred, update, None, deadline).await
    }

    /// As [`Core::update_in`]. If the update is not logged, the cluster gets `instead` in its place.
    pub(crate) async fn log_or_send(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        instead: Option<Update>,
        mut deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let lone = self.transfers.lone_blocks_in(update.describe().payload.extents());
        if !lone.is_empty() {
            self.transfers.spread_lone_blocks(session, &lone, Some(deadline)).await?;
            // Copying many blocks may have used up the time.
            deadline = deadline.max(self.deadline());
        }
        let blocks = blocks_in(update.describe().payload.extents());
        let _permit = self.transfers.permit(session, &blocks, Some(deadline)).await?;
        if !blocks.is_empty() && self.connection.sites().is_some() {
            deadline = deadline.max(self.deadline());
        }
        self.connection.check_open()?;
        session.require_live()?;
        crate::fencing::check()?;
        if !self.losses.read().has_incomplete()
            && let Some(result) = self.log_now(session, cred, &update, PublishPacking::SharedBlock)
        {
            return Ok(result?);
        }
        let reply = self.send_in(session, cred, update, instead, deadline).await?;
        self.transfers.settle_lone_blocks(session, &lone).await;
        Ok(reply)
    }

    /// Logs an update, if that needs no wait for the cluster or for a turn.
    pub(crate) fn log_now(
        &self,
        session: &Session,
        cred: &Cred,
        update: &Update,
        packing: PublishPacking,
    ) -> Option<UpdateResult> {
        if !self.delegations.is_on() || self.delegations.needs_turn(self.user_of(cred), update, packing) {
            return None;
        }
        self.charge_and_log(session, cred, update, packing)
    }

    /// The user to whom the log counts a change.
    fn user_of(&self, cred: &Cred) -> u32 {
        self.connection.tokens.mapped(cred).uid
    }

    /// The part of [`Core::update_in`] that may have to wait.
    #[macros::boxed]
    async fn send_in(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        instead: Option<Update>,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let _pause = if self.delegations.is_on() {
            if let Some(reply) = Box::pin(self.log_as_holder(session, cred, &update, Some(deadline))).await? {
                return Ok(reply);
            }
            let pause = self.delegations.pause_for(&update);
            // The bytes of a piggybacked file would enter the log, and so wait for the end of the pause. A
            // journal is soon renamed or removed, and would have to be released for that.
            if pause.is_none()
                && !self.inline_writes.makes_journal(&update)
                && let Some(reply) =
                    self.delegations.piggyback_create(session, cred, &update, deadline).await?
            {
                self.follow_payer(&update, &reply);
                return Ok(reply);
            }
            Box::pin(self.prepare_bypass(cred, &update, Some(deadline))).await?;
            pause
        } else {
            self.tell_loss(cred, &update).await?;
            None
        };
        let began = runtime::now();
        self.send_within_quotas(
            session,
            cred,
            instead.unwrap_or(update),
            Some(self.delegations.prolong(deadline)),
        )
        .await
        .inspect(|reply| self.delegations.note_sent(reply, began.elapsed()))
    }

    /// As [`Core::update_in`], without a deadline: returns only with an answer, or when the session is gone.
    ///
    /// # Errors
    /// When the namespace refuses the update; when the session is gone, in which case the outcome may stay
    /// unknown for good.
    #[macros::boxed]
    pub(crate) async fn update_for_sure(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
    ) -> Result<UpdateReply, ClientError> {
        // A recall or an unlock may be waiting for this update.
        self.connection.charge(Cost::REQUEST);
        let lone = self.transfers.lone_blocks_in(update.describe().payload.extents());
        if !lone.is_empty() {
            self.transfers.spread_lone_blocks(session, &lone, None).await?;
        }
        let blocks = blocks_in(update.describe().payload.extents());
        let _permit = self.transfers.permit(session, &blocks, None).await?;
        if self.delegations.is_on() {
            if let Some(reply) = Box::pin(self.log_as_holder(session, cred, &update, None)).await? {
                return Ok(reply);
            }
            if let Some(reply) = Box::pin(self.delegations.piggyback_clone(session, cred, &update)).await? {
                return Ok(reply);
            }
            Box::pin(self.prepare_bypass(cred, &update, None)).await?;
        }
        let reply = self.send_within_quotas(session, cred, update, None).await?;
        self.transfers.settle_lone_blocks(session, &lone).await;
        Ok(reply)
    }

    /// Logs an update, if its inodes are or become delegated. After `None`, the update must bypass the log.
    async fn log_as_holder(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: &Update,
        deadline: Option<Instant>,
    ) -> Result<Option<UpdateReply>, ClientError> {
        for may_take in [true, false] {
            self.delegations.wait_for_limits(deadline).await?;
            let turn = self.turn_if_delegated(cred, update, deadline).await?;
            self.tell_loss(cred, update).await?;
            if self.lacks_reservation(session, cred, update).await? {
                break;
            }
            if let Some(result) = self.charge_and_log(session, cred, update, PublishPacking::SharedBlock) {
                return Ok(Some(result?));
            }
            drop(turn);
            if !may_take || !self.take_for(cred, update).await {
                break;
            }
        }
        Ok(None)
    }

    /// Waits for a turn at the log. An update that will bypass the log needs none.
    async fn turn_if_delegated(
        &self,
        cred: &Cred,
        update: &Update,
        deadline: Option<Instant>,
    ) -> Result<Option<LogTurn<'_>>, ClientError> {
        let first = namespace::needed_by(update).inodes.first().copied();
        match first {
            Some(inode) if is_loggable(update) && self.delegations.has(inode) => {
                self.delegations.turn_to_log(self.user_of(cred), inode, update, deadline).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Releases the inodes of an update that bypasses the log, and waits until all earlier steps are durable.
    async fn prepare_bypass(
        &self,
        cred: &Cred,
        update: &Update,
        deadline: Option<Instant>,
    ) -> Result<(), ClientError> {
        self.delegations.release_for(update);
        self.delegations.flush_log(deadline).await?;
        self.tell_loss(cred, update).await
    }

    /// Fails a rename or a link of a file that lacks lost changes, once.
    async fn tell_loss(&self, cred: &Cred, update: &Update) -> Result<(), ClientError> {
        let has_incomplete = self.losses.read().has_incomplete();
        let named = match update {
            Update::Link(link) => Some(link.inode),
            Update::Rename(rename) | Update::RenameWithWhiteout(rename) if has_incomplete => {
                Box::pin(self.inode_behind(cred, rename.from_parent, rename.from_name.clone())).await?
            }
            _ => None,
        };
        named.map_or(Ok(()), |inode| self.losses.write().check_rename(inode))
    }

    /// The inode with this name. `None` if the lookup is refused: the update that uses the name then reports
    /// why.
    pub(super) async fn inode_behind(
        &self,
        cred: &Cred,
        parent: InodeId,
        name: Name,
    ) -> Result<Option<InodeId>, ClientError> {
        match self
            .query(&self.connection.tokens.root_or(cred), Query::Steps { start: parent, names: vec![name] })
            .await
        {
            Ok(reply) => Ok(reply.attrs().first().map(|attr| attr.inode)),
            Err(e) if e.fs().is_some() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Takes the inodes that an update needs, if that seems worthwhile. False if the client did not try, or
    /// the cluster did not answer in time.
    async fn take_for(&self, cred: &Cred, update: &Update) -> bool {
        let Some(inodes) = self.worth_taking(cred, update).await else { return false };
        let taken = self.delegations.request_take(inodes);
        runtime::timeout_at(self.deadline(), taken).await.is_ok()
    }

    /// The inodes to take for an update. `None`: the update is better sent as usual.
    async fn worth_taking(&self, cred: &Cred, update: &Update) -> Option<Vec<InodeId>> {
        let namespace::Touched { mut inodes, names, .. } = namespace::needed_by(update);
        let appends = matches!(update, Update::Publish(publish) if publish.append);
        // Other writes count by their claim: their publish may not fit into the log.
        let counts = update.can_be_logged() && (appends || !matches!(update, Update::Publish(_)));
        let first = *inodes.first()?;
        if !counts {
            return None;
        }
        let is_busy =
            self.delegations.weigh((appends || !names.is_empty()).then_some(first), appends, &inodes)?;
        if names.iter().any(|(dir, _)| self.is_too_large_to_take(*dir)) {
            return None;
        }
        let neighbours = self.prefetch_delegations(update).await;
        if !is_busy && neighbours.is_empty() {
            return None;
        }
        for (parent, name) in names {
            // If the lookup fails, take no inodes. The update is then sent to the cluster as usual, and its
            // reply reports the error.
            inodes.extend(self.inode_behind(cred, parent, name).await.ok()?);
        }
        self.delegations.still_to_take(inodes, neighbours)
    }

    /// Waits for the turn to log a publish together with its `len` bytes. `None` if the file must store its
    /// own block.
    pub(crate) async fn turn_to_pack(&self, cred: &Cred, inode: InodeId, len: usize) -> Option<LogTurn<'_>> {
        if !self.may_pack(inode, len).await {
            return None;
        }
        self.delegations.turn_to_pack(self.user_of(cred), inode, len).await
    }

    /// True if a publish of `len` bytes can probably be logged together with its bytes. Such bytes go into
    /// the shared block of a batch, which is stored with the cluster's replica count and write rule. So if
    /// the file's policy sets its own replica count or write rule, the file must store its own block.
    async fn may_pack(&self, inode: InodeId, len: usize) -> bool {
        if !self.delegations.may_pack(&self.connection, inode, len) {
            return false;
        }
        // If the policy cannot be fetched, the file uploads its own block. That upload asks for the policy
        // again, and reports the error.
        let policy = self.policy_of(inode).await;
        let cluster = self.connection.map().layout;
        policy.is_ok_and(|of| {
            of.policy.replica_count.or(of.policy.durable_min).is_none() && of.fast_class(cluster).is_none()
        })
    }
}
