//! Answers queries: from delegated or leased records if possible, otherwise from the cluster.
//!
//! Holds: an answer includes all changes that any client had made before the call. So a query recalls the
//! files that other clients have claimed, and the inodes that they own.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Core;
use crate::ClientError;
use crate::coherence::claims::delegation_recalls::DelegationRecalls;
use crate::coherence::claims::{self, exchange};
use crate::coherence::leases::{Asked, Local};
use crate::connection::metadata::majority_read::FreshAnswer;
use crate::net::Lane;
use crate::runtime::Instant;
use crate::types::limits::Cost;
use crate::types::{Cred, FsResult, InodeId, LogIndex, Query, QueryReply};

/// If a query finds claims of other clients, this client recalls the claims and repeats the query, at most
/// this many times. Each repeat may find new claimed files, even under the same names. Without a bound,
/// listing a directory would never end while another client keeps filling it.
const RECALL_ROUNDS_MAX: usize = 3;

impl Core {
    /// Sends a query to the namespace.
    ///
    /// # Errors
    /// When the namespace answers with an error; when no server answers before the call's deadline.
    pub(crate) async fn query(&self, cred: &Cred, query: Query) -> Result<QueryReply, ClientError> {
        self.query_until(cred, query, self.deadline()).await
    }

    /// As [`Core::query`], with the caller's own deadline.
    ///
    /// # Errors
    /// As [`Core::query`].
    pub(crate) async fn query_until(
        &self,
        cred: &Cred,
        query: Query,
        deadline: Instant,
    ) -> Result<QueryReply, ClientError> {
        self.connection.may_ask(&query)?;
        if let Some(result) = self.answer_from_here(cred, &query) {
            return Ok(result?);
        }
        Ok(self.query_since(cred, query, None, deadline).await?.0)
    }

    /// As [`Core::query_until`], but the answer need only include the updates up to the log index `since`.
    /// Also returns the log index that the answer has reached, if that index is known.
    ///
    /// # Errors
    /// As [`Core::query`].
    #[macros::boxed]
    pub(crate) async fn query_since(
        &self,
        cred: &Cred,
        query: Query,
        since: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<(QueryReply, Option<LogIndex>), ClientError> {
        let answer = self.query_past_delegations(cred, &query, since, false, deadline).await?;
        self.query_past_claims(cred, query, answer, deadline).await
    }

    /// The rest of [`Core::query_since`] after its first `answer`.
    #[macros::boxed]
    pub(crate) async fn query_past_claims(
        &self,
        cred: &Cred,
        query: Query,
        mut answer: FreshAnswer,
        deadline: Instant,
    ) -> Result<(QueryReply, Option<LogIndex>), ClientError> {
        // Recall each file only once. If the file is claimed again, the writes under the new claim began
        // after this query, so the answer need not show them.
        let mut recalled = BTreeSet::new();
        for _ in 0..RECALL_ROUNDS_MAX {
            answer
                .claims
                .retain(|claim| !self.connection.is_own(claim.session) && recalled.insert(claim.inode));
            if answer.claims.is_empty() || claims::are_recalls_off() {
                break;
            }
            let deadline = self.connection.prolong(deadline);
            exchange::recall(&self.connection, answer.claims, deadline).await?;
            answer = self.query_past_delegations(cred, &query, None, false, deadline).await?;
        }
        Ok((answer.result?, answer.as_of))
    }

    /// Like [`Core::query_published`], but the answer includes all changes that holders made before the call.
    /// If `only_names` is true, the call recalls just one inode: the one that the query is about
    /// ([`Query::subject`]). The answer may then lack changes of other inodes.
    #[macros::boxed]
    pub(crate) async fn query_past_delegations(
        &self,
        cred: &Cred,
        query: &Query,
        mut since: Option<LogIndex>,
        only_names: bool,
        deadline: Instant,
    ) -> Result<FreshAnswer, ClientError> {
        loop {
            let (resends, mut unprotected) = self.delegations.unprotected_inodes();
            let answer = self.query_past_others(cred, query, since.take(), only_names, deadline).await?;
            let (resends_now, unprotected_now) = self.delegations.unprotected_inodes();
            unprotected.extend(unprotected_now);
            if query.subject().is_some() && !unprotected.is_empty() && rests_on(query, &answer, &unprotected)
            {
                self.delegations.flush_log(Some(deadline)).await?;
            } else if resends == resends_now {
                return Ok(answer);
            }
        }
    }

    /// Like [`Core::query_past_delegations`], but the answer may lack the steps of an ended session.
    async fn query_past_others(
        &self,
        cred: &Cred,
        query: &Query,
        mut since: Option<LogIndex>,
        only_names: bool,
        deadline: Instant,
    ) -> Result<FreshAnswer, ClientError> {
        let mut is_flushed =
            !self.delegations.is_on() || (since.is_none() && self.delegations.is_log_empty());
        let mut recalls = DelegationRecalls::new(&self.connection, query, only_names);
        loop {
            let deadline = self.delegations.prolong(deadline);
            let mut answer = self.query_published(cred, query, since.take(), deadline).await?;
            let (delegations, meets_own) = recalls.due(&mut answer.claims);
            if meets_own && !is_flushed {
                self.delegations.flush_log(Some(deadline)).await?;
                is_flushed = true;
            } else if delegations.is_empty() {
                return Ok(answer);
            }
            recalls.recall(&delegations, self.connection.prolong(deadline)).await?;
        }
    }

    /// As [`Core::query_since`], but recalls nothing: the answer may lack unpublished writes, and changes
    /// that holders have not sent yet.
    ///
    /// # Errors
    /// When there was no answer before the deadline.
    async fn query_published(
        &self,
        cred: &Cred,
        query: &Query,
        since: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<FreshAnswer, ClientError> {
        self.connection.may_ask(query)?;
        if let Some(result) = self.answer_by_records(cred, query).await {
            return Ok(FreshAnswer {
                result,
                epoch: self.connection.epoch(),
                as_of: None,
                claims: Vec::new(),
            });
        }
        let deadline = self.connection.pay(Cost::REQUEST, Lane::Now, deadline).await;
        self.connection.query(cred, query, since, deadline).await
    }

    /// Answers a query from cached records, or from records fetched from the leader. If it returns `None`,
    /// the caller must send the query to the cluster in the ordinary way.
    pub(crate) async fn answer_by_records(&self, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        match self.answer_here(cred, query, false) {
            Local::Answer(reply, _) => Some(reply),
            Local::Other => None,
            Local::Ask(asked) => self.fetch_records(asked, cred, query).await,
        }
    }

    /// Like [`Core::answer_by_records`], but asks no server.
    pub(crate) fn answer_from_here(&self, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        match self.answer_here(cred, query, false) {
            Local::Answer(reply, _) => Some(reply),
            _ => None,
        }
    }

    /// Like [`Core::answer_by_records`]. Also returns how long a kernel may keep the answer.
    pub(crate) async fn answer_kernel_by_records(
        &self,
        cred: &Cred,
        query: &Query,
    ) -> Option<(FsResult<QueryReply>, Duration)> {
        let fetched = match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => return Some((reply, ttl)),
            Local::Other => return None,
            Local::Ask(asked) => self.fetch_records(asked, cred, query).await?,
        };
        // Ask the cache again, because only an answer from leased records gets a time to live. The cache now
        // has the fetched records, unless other clients are changing them.
        match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => Some((reply, ttl)),
            _ => Some((fetched, Duration::ZERO)),
        }
    }

    /// Like [`Core::answer_kernel_by_records`], but asks no server.
    pub(crate) fn answer_kernel_locally(
        &self,
        cred: &Cred,
        query: &Query,
    ) -> Option<(FsResult<QueryReply>, Duration)> {
        match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => Some((reply, ttl)),
            _ => None,
        }
    }

    /// An answer from memory counts only with its tokens. Otherwise a server must answer, and sends them.
    fn answer_here(&self, cred: &Cred, query: &Query, for_kernel: bool) -> Local {
        let tokens = &self.connection.tokens;
        match self.answer_from_memory(&tokens.mapped(cred), query, for_kernel) {
            Local::Answer(Ok(reply), _) if !tokens.back(&reply) => Local::Other,
            // A kernel would let root use the name, whatever the key makes of root.
            Local::Answer(Ok(QueryReply::Steps(steps)), _)
                if tokens.maps_users()
                    && matches!(query, Query::Steps { .. })
                    && steps.iter().any(|step| !step.open) =>
            {
                Local::Answer(Ok(QueryReply::Steps(steps)), Duration::ZERO)
            }
            local => local,
        }
    }

    /// Answers from delegated records, from leased ones, or from both.
    fn answer_from_memory(&self, cred: &Cred, query: &Query, for_kernel: bool) -> Local {
        let Some(delegation) = self.delegations.usable() else {
            return if self.delegations.is_unprotected() {
                Local::Other
            } else {
                self.records.answer(None, cred, query, for_kernel)
            };
        };
        let local = match delegation.answer(cred, query) {
            Some(Ok(reply)) if for_kernel => Local::Answer(Ok(reply), Duration::MAX),
            Some(answer) => Local::Answer(answer, Duration::ZERO),
            None => self.records.answer(Some(&delegation.records), cred, query, for_kernel),
        };
        match local {
            Local::Answer(Ok(reply), ttl) if !ttl.is_zero() => {
                let ttl = ttl.min(delegation.note_answer(query, &reply));
                Local::Answer(Ok(reply), ttl)
            }
            other => other,
        }
    }

    #[macros::boxed]
    async fn fetch_records(
        &self,
        mut asked: Asked,
        cred: &Cred,
        query: &Query,
    ) -> Option<FsResult<QueryReply>> {
        if let Query::Extents { inode, .. } = query {
            // If the file is delegated, only its tail is here. Under a lease, all of it can be cached.
            self.delegations.release(std::iter::once(*inode));
        }
        let cred = &*self.connection.tokens.mapped(cred);
        let bill = self.connection.bill(Cost::REQUEST, Lane::Now);
        let has_waited = !bill.is_paid();
        bill.await;
        if has_waited || self.records.await_renewal(&asked, cred, query).await {
            match self.answer_here(cred, query, false) {
                Local::Answer(reply, _) => return Some(reply),
                Local::Other => return None,
                Local::Ask(again) => asked = again,
            }
        }
        let brought = self.records.fetch(&self.connection, &asked, cred, query).await?;
        if self.delegations.is_unprotected() {
            return None;
        }
        let delegation = self.delegations.usable();
        let answer = self.records.take(
            delegation.as_ref().map(|delegation| &delegation.records),
            &asked,
            brought,
            cred,
            query,
        );
        // This client may have become the holder of the inode meanwhile. Then the records of its
        // delegation are newer than the leader's reply.
        let answer = delegation.and_then(|delegation| delegation.answer(cred, query)).or(answer);
        answer.filter(|answer| answer.iter().all(|reply| self.connection.tokens.back(reply)))
    }
}

/// True if a change of one of `inodes` may change the answer.
fn rests_on(query: &Query, answer: &FreshAnswer, inodes: &BTreeSet<InodeId>) -> bool {
    let shown = answer.result.iter().flat_map(QueryReply::attrs).map(|attr| attr.inode);
    // The answer to a walk does not name the directories on its way.
    matches!(query, Query::Walk { .. }) || shown.chain(query.subject()).any(|inode| inodes.contains(&inode))
}
