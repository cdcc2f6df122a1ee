//! Queries whose answer comes with a lease. Until the lease ends, the leader delays updates by other clients
//! that would make the answer wrong.
//!
//! Programs that use the library ask for such a lease to cache an answer; the mount uses `client/records`
//! instead. The leader is asked once. If the leader is unknown, does not answer or runs an older program, the
//! query is sent without a lease, and the answer must not be cached.
//! Holds: the client starts counting a lease's time before it sends the query. So the lease ends at the
//! client before it ends at the leader (decision 0021, `meta::leases`).

use std::time::Duration;

use bytes::Bytes;

use crate::runtime::{self, Instant};
use crate::types::{
    Cookie, Cred, FsResult, InodeId, Listed, Name, Query, QueryReply, Seen, SessionId, codec,
};
use crate::wire::message::{LeaseRequest, MetaReply, MetaRequest, kind};

use super::super::connection::Core;
use super::super::metadata::liveness::unless_silent;
use super::super::metadata::retry::ATTEMPT_TIMEOUT;
use super::super::{Client, ClientError};
use super::by_inode::wrong;

/// The time for which an answer stays true.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// When the question was sent.
    pub asked: Instant,
    /// Until this moment, the cluster acknowledges no update by another client that changes the answer.
    pub until: Instant,
}

impl Lease {
    /// True if less than half of the time is left.
    #[must_use]
    pub fn is_old(&self, now: Instant) -> bool {
        self.until.saturating_duration_since(now) < self.until.saturating_duration_since(self.asked) / 2
    }
}

/// An answer and its lease. Without a lease the answer may be outdated already.
pub type Leased<T> = (T, Option<Lease>);

impl Core {
    /// Like [`Core::query`], with a lease of up to `span` if the leader grants one.
    async fn query_leased(
        &self,
        cred: &Cred,
        query: Query,
        span: Duration,
    ) -> Result<Leased<QueryReply>, ClientError> {
        let asked = runtime::now();
        if !span.is_zero()
            && !self.tokens.is_confined()
            && let Some((result, span)) = self.lease(cred, &query, span).await
        {
            let lease = Lease { asked, until: asked + span };
            return Ok((result?, Some(lease).filter(|lease| lease.until > runtime::now())));
        }
        Ok((self.query(cred, query).await?, None))
    }

    async fn lease(
        &self,
        cred: &Cred,
        query: &Query,
        span: Duration,
    ) -> Option<(FsResult<QueryReply>, Duration)> {
        let session = self.live_session().map_or(SessionId(0), |session| session.id());
        let span_ms = u32::try_from(span.as_millis()).unwrap_or(u32::MAX);
        let request = LeaseRequest { session, cred: cred.clone(), query: query.clone(), span_ms };
        let meta = codec::encode(&MetaRequest::Lease(request)).ok()?;
        let server = self.servers.pick(self.servers.start_of_update(), 0);
        let channel = server.channel();
        let call = channel.call(kind::META, meta, Bytes::new(), ATTEMPT_TIMEOUT);
        let suspected = || self.probe_wanted.notify_one();
        match unless_silent(&self.servers, &server, suspected, call).await {
            Ok(reply) => match codec::decode(&reply.meta) {
                Ok(MetaReply::Leased { result, span_ms }) => {
                    Some((result, Duration::from_millis(span_ms.into())))
                }
                _ => None,
            },
            Err(error) => {
                tracing::debug!(server = %server.address(), %error, "no lease granted");
                None
            }
        }
    }
}

impl Client {
    /// A page of a directory, like [`Client::readdir_page`], with a [`Seen`] for each entry, and a flag that
    /// is true for the last page. The answer stays true for up to `span`, unless this client changes the
    /// directory or its entries.
    ///
    /// # Errors
    /// Those of [`Client::readdir_page`].
    pub async fn list_page(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
        span: Duration,
    ) -> Result<Leased<(Vec<Listed>, bool)>, ClientError> {
        match self.core.query_leased(&self.cred, Query::List { inode, after, limit }, span).await? {
            (QueryReply::Listed { entries, end }, lease) => Ok(((entries, end), lease)),
            (other, _) => wrong(&other),
        }
    }

    /// Like [`Client::steps_at`], without `since`. For up to `span`, each name keeps its inode, and the
    /// caller keeps the permission to look the name up. Only this client's own updates can change that.
    ///
    /// # Errors
    /// Those of [`Client::steps_at`].
    pub async fn leased_steps_at(
        &self,
        start: InodeId,
        names: Vec<Name>,
        span: Duration,
    ) -> Result<Leased<Vec<Seen>>, ClientError> {
        match self.core.query_leased(&self.cred, Query::Steps { start, names }, span).await? {
            (QueryReply::Steps(steps), lease) => Ok((steps, lease)),
            (other, _) => wrong(&other),
        }
    }

    /// The current attributes of an inode. They stay true for up to `span`, unless this client changes them.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    pub async fn leased_here_at(&self, start: InodeId, span: Duration) -> Result<Leased<Seen>, ClientError> {
        let query = Query::Here { start, names: Vec::new() };
        match self.core.query_leased(&self.cred, query, span).await {
            Ok((QueryReply::Steps(steps), lease)) if !steps.is_empty() => Ok((steps[0].clone(), lease)),
            Ok((other, _)) => wrong(&other),
            Err(e) if e.is_unknown_to_servers() => {
                let (steps, _) = self.here_at(start, Vec::new()).await?;
                Ok((steps[0].clone(), None))
            }
            Err(e) => Err(e),
        }
    }
}
