//! The attributes of a file whose writer, another client, needs long to publish.
//!
//! A `stat` on a mount recalls the claim like any query. If that takes a while, it also asks the writer what
//! it has written, and the first answer counts.
//! Holds: the result is what a `stat` by the writer showed at some moment of the call. (Decision 0028.)

use std::time::Duration;

use super::File;
use super::overlay::Overlay;
use crate::coherence::claims::exchange;
use crate::connection::unexpected;
use crate::runtime::{self, Backoff};
use crate::types::{Access, Attr, Claim, InodeId, Query, QueryReply};
use crate::wire::claims::Peek;
use crate::{Client, ClientError};

/// After this time any peek counts. A writer that keeps up has published by then, so the answer is durable.
const PATIENCE: Duration = Duration::from_millis(250);
/// The same time for a writer that has just proved slow: `ls -l` may meet many of its files.
const SLOW_PATIENCE: Duration = Duration::from_millis(20);
/// A peek counts at once if the writer is this many bytes behind. Other writers of a checkpoint pass here on
/// their way to the file, while their links rest.
const BEHIND_LEN_MIN: u64 = 4 << 20;
/// The wait before each peek. It grows, because a writer that is cut off never answers.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

#[macros::internal]
impl File {
    /// As [`File::attr`], but does not wait for the slow upload of another client.
    ///
    /// # Errors
    /// Those of [`File::attr`].
    #[macros::boxed]
    pub async fn attr_or_peek(&self) -> Result<Attr, ClientError> {
        self.recover_writes().await?;
        let overlay = self.overlay();
        let mut attr = self.0.client.getattr_or_peek(self.inode()).await?;
        overlay.apply(&mut attr);
        Ok(attr)
    }

    /// Returns when the writes to this file that other clients had accepted before the call are durable.
    ///
    /// # Errors
    /// Those of a query; an I/O error if such a client cannot store its writes.
    #[macros::boxed]
    pub async fn sync_other_writers(&self) -> Result<(), ClientError> {
        let core = self.core();
        let query = Query::GetAttr { inode: self.inode() };
        let version_in = |reply: &QueryReply| reply.attrs().pop().map(|attr| attr.version);
        if let Some(result) = core.answer_from_here(self.cred(), &query) {
            return self.sync_yielded_claims(result.as_ref().ok().and_then(version_in)).await;
        }
        let deadline = core.deadline();
        let ask = || core.query_past_delegations(self.cred(), &query, None, false, deadline);
        let (_, before) = futures::join!(self.look_for_yielded_claims(true), ask());
        let mut before = before?;
        before.claims.retain(|claim| !core.connection.is_own(claim.session));
        exchange::recall(&core.connection, before.claims.clone(), deadline).await?;
        // A writer that has just failed to store its bytes is not awaited.
        for claim in before.claims.iter().filter(|claim| !claim.is_joint()) {
            let after = ask().await?;
            if after.claims.is_empty()
                && after.result == before.result
                && exchange::peek(&core.connection, Peek::Ask(*claim)).await?.is_some()
                && ask().await.map(|last| last.claims.is_empty() && last.result == before.result)?
            {
                let session = claim.session;
                return Err(
                    std::io::Error::other(format!("session {session} cannot store its writes")).into()
                );
            }
        }
        let unclaimed = if before.claims.is_empty() { before.result.as_ref().ok() } else { None };
        self.sync_yielded_claims(unclaimed.and_then(version_in)).await
    }
}

#[macros::internal]
impl Client {
    /// As [`Client::getattr`], but does not wait for the slow upload of another client.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    #[macros::boxed]
    pub async fn getattr_or_peek(&self, inode: InodeId) -> Result<Attr, ClientError> {
        self.cached_or_peek(&Query::GetAttr { inode }).await
    }

    /// As [`Client::access`], but does not wait for the slow upload of another client.
    ///
    /// # Errors
    /// Those of [`Client::access`].
    #[macros::boxed]
    pub async fn access_to_open(&self, inode: InodeId, access: Access) -> Result<Attr, ClientError> {
        let query = Query::Access { inode, access };
        self.core.connection.may_ask(&query)?;
        self.cached_or_peek(&query).await
    }

    async fn cached_or_peek(&self, query: &Query) -> Result<Attr, ClientError> {
        match self.core.answer_from_here(&self.cred, query) {
            Some(Ok(QueryReply::Found(found))) => Ok(found.attr),
            _ => Box::pin(self.stat_or_peek(query, self.core.deadline())).await,
        }
    }

    /// The attributes of the one inode that `query` finds.
    pub(crate) async fn stat_or_peek(
        &self,
        query: &Query,
        deadline: runtime::Instant,
    ) -> Result<Attr, ClientError> {
        let only = |reply: QueryReply| reply.attrs().pop().cloned().ok_or_else(|| unexpected(&reply));
        let answer = self.core.query_past_delegations(&self.cred, query, None, false, deadline).await?;
        let writer = answer.claims.first().map(|claim| claim.session);
        let recalling =
            async { only(self.core.query_past_claims(&self.cred, query.clone(), answer, deadline).await?.0) };
        let peeking = async {
            let is_slow = writer.is_some_and(|writer| self.core.claims.is_slow(writer));
            let patience = if is_slow { SLOW_PATIENCE } else { PATIENCE };
            let began = runtime::now();
            let mut pause = PAUSE.min;
            loop {
                let left = patience.saturating_sub(began.elapsed());
                runtime::sleep(if left.is_zero() { pause } else { pause.min(left) }).await;
                let waited = began.elapsed();
                let len_min = if waited < patience { BEHIND_LEN_MIN } else { 0 };
                if let Some(attr) = Box::pin(self.peek(query, len_min)).await {
                    if let Some(writer) = writer
                        && waited >= PATIENCE
                    {
                        self.core.claims.note_slow(writer);
                    }
                    return attr;
                }
                pause = PAUSE.after(pause);
            }
        };
        // Neither branch changes anything, and a writer that was recalled goes on publishing.
        tokio::select! {
            biased;
            attr = recalling => attr,
            attr = peeking => Ok(attr),
        }
    }

    /// `None` if fewer than `len_min` bytes are unpublished, and after an error, which the recall reports if
    /// it lasts.
    async fn peek(&self, query: &Query, len_min: u64) -> Option<Attr> {
        let (claim, before) = self.claimed(query).await?;
        let written = exchange::peek(&self.core.connection, Peek::Ask(claim)).await.ok()?;
        let written = written.filter(|written| written.len >= len_min)?;
        // The writes belong to these attributes only if the file has not changed meanwhile. Writers that
        // have joined since began after this call.
        let (still, mut attr) = self.claimed(query).await?;
        Overlay::of(written).apply(&mut attr);
        ((still == claim || still.is_joint()) && attr.version == before.version).then_some(attr)
    }

    /// The published attributes of a file that another client has claimed.
    async fn claimed(&self, query: &Query) -> Option<(Claim, Attr)> {
        let answer = self
            .core
            .query_past_delegations(&self.cred, query, None, false, self.core.deadline())
            .await
            .ok()?;
        let claim = answer.claims.into_iter().find(|claim| !self.core.connection.is_own(claim.session))?;
        Some((claim, answer.result.ok()?.attrs().pop()?.clone()))
    }
}
