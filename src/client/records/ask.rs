//! Fetches records from the leader, and receives its recalls.
//!
//! Holds: a request for records goes to the leader once, with a short timeout. If there is no leader, or the
//! leader gives no leases, the query goes to the cluster in the ordinary way. While records are in use, one
//! watch request is always open at the leader: its reply delivers recalls at once and extends the leases. An
//! idle client lets its leases end, so that no update waits for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::runtime::{self, StopSignal};
use crate::types::{Cred, FsResult, Query, QueryReply, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, RecordsRequest, Terms, kind};

use super::super::Client;
use super::super::connection::Core;
use super::{Asked, Local};

/// Longest wait for records from the leader, which only has to read them from memory. After this time, the
/// client answers the query by a majority read instead.
const PATIENCE: Duration = Duration::from_millis(50);
/// If a request for records is answered too late or not at all, the client asks for no records for this long.
/// The reason: an election may be under way.
const SILENT_PAUSE: Duration = Duration::from_millis(500);
/// If the cluster refuses to give records, the client asks for none for this long. The cluster refuses if one
/// of its servers runs an older version, or if the format of the records is too new for this program.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// How long a watch request waits at the leader: a third of a lease, so that the lease survives one lost
/// request.
const WATCH_SPAN: Duration = Duration::from_millis(100);
/// Longest wait for the reply to a watch request.
const WATCH_PATIENCE: Duration = Duration::from_millis(300);
/// Pause after a watch request failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Client {
    /// For `so_long`, the client fetches no records into its cache, and so sends its queries to the servers.
    /// Call this right after connecting: records that are cached already stay in use.
    pub fn pause_caching(&self, so_long: Duration) {
        // A longer time could overflow the clock.
        const YEAR: Duration = Duration::from_secs(365 * 86_400);
        self.core.records.pause(so_long.min(YEAR));
    }
}

impl Core {
    /// Answers a query from cached records, or from records fetched from the leader. If it returns `None`,
    /// the caller must send the query to the cluster in the ordinary way.
    pub(crate) async fn answer_by_records(&self, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        match self.answer_here(cred, query, false) {
            Local::Answer(reply, _) => Some(reply),
            Local::Other => None,
            Local::Ask(asked) => Box::pin(self.fetch_records(asked, cred, query)).await,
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
    pub(crate) async fn show_by_records(
        &self,
        cred: &Cred,
        query: &Query,
    ) -> Option<(FsResult<QueryReply>, Duration)> {
        let fetched = match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => return Some((reply, ttl)),
            Local::Other => return None,
            Local::Ask(asked) => Box::pin(self.fetch_records(asked, cred, query)).await?,
        };
        // Ask the cache again, because only an answer from leased records gets a time to live. The cache now
        // has the fetched records, unless other clients are changing them.
        match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => Some((reply, ttl)),
            _ => Some((fetched, Duration::ZERO)),
        }
    }

    /// Like [`Core::show_by_records`], but asks no server.
    pub(crate) fn show_from_here(
        &self,
        cred: &Cred,
        query: &Query,
    ) -> Option<(FsResult<QueryReply>, Duration)> {
        match self.answer_here(cred, query, true) {
            Local::Answer(reply, ttl) => Some((reply, ttl)),
            _ => None,
        }
    }

    /// Answers from owned records, from leased ones, or from both.
    fn answer_here(&self, cred: &Cred, query: &Query, shows: bool) -> Local {
        let Some(grant) = self.owner.usable() else {
            return if self.owner.is_adrift() {
                Local::Other
            } else {
                self.records.answer(None, cred, query, shows)
            };
        };
        let local = match grant.answer(cred, query) {
            Some(Ok(reply)) if shows => Local::Answer(Ok(reply), Duration::MAX),
            Some(answer) => Local::Answer(answer, Duration::ZERO),
            None => self.records.answer(Some(&grant.records), cred, query, shows),
        };
        match local {
            Local::Answer(Ok(reply), ttl) if !ttl.is_zero() => {
                let ttl = ttl.min(grant.show(query, &reply));
                Local::Answer(Ok(reply), ttl)
            }
            other => other,
        }
    }

    async fn fetch_records(&self, asked: Asked, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        self.records.misses.fetch_add(1, Ordering::Relaxed);
        if self.tokens.is_confined() {
            return None;
        }
        let (holder, epoch) = (asked.holder, asked.epoch);
        let request = RecordsRequest { holder, cred: cred.clone(), query: query.clone(), epoch };
        let meta = codec::encode(&MetaRequest::Records(request)).ok()?;
        let server = self.servers.pick(self.servers.start_of_update(), 0);
        match server.channel().call(kind::META, meta, Bytes::new(), PATIENCE).await {
            Ok(reply) => {
                let Ok(MetaReply::Records(brought)) = codec::decode(&reply.meta) else { return None };
                self.saw_epoch(brought.epoch);
                if self.owner.is_adrift() {
                    return None;
                }
                let grant = self.owner.usable();
                let answer = self.records.take(
                    grant.as_ref().map(|grant| &grant.records),
                    &asked,
                    brought,
                    cred,
                    query,
                );
                // This client may have become the owner of the inode meanwhile. Then the records of its grant
                // are newer than the leader's reply.
                let answer = grant.and_then(|grant| grant.answer(cred, query)).or(answer);
                self.records.wanted.notify_one();
                answer
            }
            Err(error) => {
                let is_refused = matches!(error, RpcError::Refused { .. } | RpcError::LevelTooLow { .. });
                self.records.pause(if is_refused { REFUSED_PAUSE } else { SILENT_PAUSE });
                logs::debug!(server = %server.address(), %error, "cannot fetch records");
                None
            }
        }
    }
}

/// Carries out recalls, and extends the leases for as long as the cached records are in use.
pub(crate) async fn watch(core: Arc<Core>, stop: StopSignal) {
    let mut used = 0;
    loop {
        let Some((asked, wait)) = core.records.leased() else {
            tokio::select! {
                () = stop.stopped() => return,
                () = core.records.wanted.notified() => continue,
            }
        };
        let usage = core.records.usage();
        let prolongs = usage.answered + usage.asked > used;
        used = usage.answered + usage.asked;
        // The client can confirm a recall only when the kernel's cached copy of the records has expired.
        // `wait` is the time until then. Round it up, so that the next watch request can carry the
        // confirmation.
        let wait_ms = u32::try_from(wait.min(WATCH_SPAN).as_millis()).unwrap_or(0) + 1;
        let request = MetaRequest::Watch { holder: asked.holder, wait_ms, prolongs };
        let told = tokio::select! {
            () = stop.stopped() => return,
            // If a reply is lost, the leader repeats its recalls in the next reply.
            told = ask(&core, &request) => told,
        };
        match told {
            Some(terms) => core.records.told(&asked, &terms),
            None => runtime::sleep(RETRY_PAUSE).await,
        }
    }
}

async fn ask(core: &Core, request: &MetaRequest) -> Option<Terms> {
    let meta = codec::encode(request).ok()?;
    let server = core.servers.pick(core.servers.start_of_update(), 0);
    match server.channel().call_waiting(kind::META, meta, WATCH_PATIENCE).await {
        Ok(reply) => match codec::decode(&reply.meta) {
            Ok(MetaReply::Watched(terms)) => Some(terms),
            _ => None,
        },
        Err(error) => {
            logs::debug!(server = %server.address(), %error, "cannot ask the leader for recalls");
            None
        }
    }
}
