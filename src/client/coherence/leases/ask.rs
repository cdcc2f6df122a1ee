//! Fetches records from a server (`metadata/sources`), and receives the leader's recalls.
//!
//! Holds: a request for records goes to a server once, however slow it is. If there is no leader, or the
//! leader gives no leases, the query goes to the cluster in the ordinary way. While records are in use, one
//! watch request is always open at the leader: its reply delivers recalls at once and extends the leases. An
//! idle client lets its leases end, so that no update waits for it, unless its kernel still relies on them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::runtime::{self, StopSignal};
use crate::types::{Cred, Epoch, Query, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, RecordsReply, RecordsRequest, Terms, kind};

use super::{Asked, RecordCache};
use crate::connection::Connection;
use crate::connection::metadata::liveness::unless_found_silent;

/// If a request for records fails, the client asks for none for this long: an election may be under way.
const SILENT_PAUSE: Duration = Duration::from_millis(500);
/// After a refusal, the client does not ask for the same kind of records for this long.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_secs(5);
/// A client asks for no records for this long if it is so far away that leases end on their way: they would
/// only delay others.
const DISTANT_PAUSE: Duration = Duration::from_secs(5);

/// How long a watch request waits at the leader: a third of a lease, so that the lease survives one lost
/// request.
const WATCH_SPAN: Duration = Duration::from_millis(100);
/// A lease must outlast two round trips and the wait at the leader between them. So a watch request waits
/// only for what these round trips leave of this time. Slow answers still make the requests no more frequent.
const RENEWAL_SPAN: Duration = Duration::from_millis(250);
/// Longest wait for the reply to a watch request, besides the lag of the link and of the servers.
pub(super) const WATCH_PATIENCE: Duration = Duration::from_millis(300);
/// Pause after a watch request failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Asked {
    /// True if a follower may answer. Epoch 0 asks for the records of the cluster, which no sublease covers.
    pub(super) fn suits_follower(&self) -> bool {
        self.is_leased && self.epoch != Epoch(0)
    }
}

impl RecordCache {
    /// Waits for a late renewal, if `query` lacks nothing else. True if the cache is worth another look.
    pub(crate) async fn await_renewal(&self, asked: &Asked, cred: &Cred, query: &Query) -> bool {
        !asked.is_leased
            && self.read_unleased(|part| part.answer(None, cred, query).is_ok())
            && self.renewal.wait(self.sources.delay()).await
    }

    /// Renews leases that have ended. True if the client has heard all recalls from before this call.
    pub(crate) async fn renew(&self, connection: &Connection, patience: Duration) -> bool {
        let asked = self.state.read().asked();
        let request = MetaRequest::Watch { holder: asked.holder, wait_ms: 0, prolongs: true };
        let Ok(Some(terms)) = runtime::timeout(patience, ask(connection, &request, patience)).await else {
            return false;
        };
        let is_taken = self.state.write().take_terms(&asked, &terms);
        self.wanted.notify_one();
        // Only a server that still leads prolongs leases.
        is_taken && terms.span_ms > 0
    }

    /// Asks a server for the records that answer `query`. Pass them to [`RecordCache::take`].
    pub(crate) async fn fetch(
        &self,
        connection: &Connection,
        asked: &Asked,
        cred: &Cred,
        query: &Query,
    ) -> Option<RecordsReply> {
        self.misses.fetch_add(1, Ordering::Relaxed);
        let holder = asked.holder;
        let epoch = asked.epoch;
        let query = self.page_around(asked, query).unwrap_or_else(|| query.clone());
        let request = RecordsRequest { holder, cred: cred.clone(), query, epoch };
        self.request(connection, asked, request)
            .await
            .inspect_err(|error| {
                if is_refusal(error) {
                    self.pause(REFUSED_PAUSE);
                }
            })
            .ok()
    }

    /// A wider query, if the records of its answer will probably stay in the cache.
    fn page_around(&self, asked: &Asked, query: &Query) -> Option<Query> {
        let state = self.state.read();
        let stays = asked.is_leased && !state.own.touch(query.subject()?);
        stays.then(|| state.part.page_around(query, state.len_max / 2))?
    }

    pub(super) async fn request(
        &self,
        connection: &Connection,
        asked: &Asked,
        request: RecordsRequest,
    ) -> Result<RecordsReply, RpcError> {
        let suits_follower = asked.suits_follower() && !matches!(request.query, Query::Permissions { .. });
        self.send(connection, asked, MetaRequest::Records(request), suits_follower).await
    }

    /// Sends a request that is answered with records.
    pub(super) async fn send(
        &self,
        connection: &Connection,
        asked: &Asked,
        request: MetaRequest,
        suits_follower: bool,
    ) -> Result<RecordsReply, RpcError> {
        let servers = &connection.servers;
        let unfit = |reason| RpcError::Internal { reason };
        let meta = codec::encode(&request).map_err(|e| unfit(e.to_string()))?;
        let suspected = || connection.probe_wanted.notify_one();
        let patience = self.sources.patience(servers);
        let reply = self.sources.ask(servers, meta, suits_follower, &suspected).await;
        let reply = reply.inspect_err(|error| {
            logs::debug!(%error, "cannot fetch records");
            // Uncached queries would add to the load. After a probe has ended a wait, another server is next.
            let may_be_load = error.is_busy()
                || (matches!(error, RpcError::TimedOut { .. }) && asked.at.elapsed() < patience / 2);
            if !may_be_load && !is_refusal(error) {
                self.pause(SILENT_PAUSE);
            }
        })?;
        let Ok(MetaReply::Records(brought)) = codec::decode(&reply.meta) else {
            return Err(unfit("the reply has no records".into()));
        };
        connection.saw_epoch(brought.epoch);
        let span = Duration::from_millis(brought.terms.span_ms.into());
        if !span.is_zero() && asked.at.elapsed() > span && 2 * servers.distance() > span.max(RENEWAL_SPAN) {
            self.pause(DISTANT_PAUSE);
        }
        Ok(brought)
    }
}

/// True if the cluster gives this client no records: it works at a newer level, or the key forbids.
pub(super) fn is_refusal(error: &RpcError) -> bool {
    error.is_refusal() || error.denial().is_some()
}

/// Carries out recalls, and extends the leases for as long as the cached records are in use.
pub(crate) async fn watch(connection: Arc<Connection>, records: Arc<RecordCache>, stop: StopSignal) {
    let mut used = 0;
    let mut round_trip = None;
    loop {
        let Some((asked, wait)) = records.leased() else {
            tokio::select! {
                () = stop.stopped() => return,
                () = records.wanted.notified() => continue,
            }
        };
        let usage = records.usage();
        let prolongs = usage.answered + usage.asked > used
            || records.sources.is_asking()
            || records.kernel_needs_leases();
        used = usage.answered + usage.asked;
        // The client can confirm a recall only when the kernel's cached copy of the records has expired.
        // `wait` is the time until then. Round it up, so that the next watch request can carry the
        // confirmation.
        let lag = round_trip.map_or_else(|| connection.servers.lag(), |took: Duration| 2 * took);
        let wait = wait.min(WATCH_SPAN).min(RENEWAL_SPAN.saturating_sub(lag));
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(0) + 1;
        let request = MetaRequest::Watch { holder: asked.holder, wait_ms, prolongs };
        if prolongs {
            records.renewal.begin(asked.at + wait);
        }
        // If a reply is lost, the leader repeats its recalls in the next reply.
        let patience = WATCH_PATIENCE + records.sources.delay();
        let Some(told) = stop.until(ask(&connection, &request, patience)).await else { return };
        if let Some(terms) = &told {
            records.told(&asked, terms);
            // A recall ends the wait at an unknown moment.
            if let Some(took) = asked.at.elapsed().checked_sub(wait)
                && terms.recalls.is_empty()
            {
                records.sources.note_answer(took);
                round_trip = Some(took);
            }
        }
        records.renewal.end();
        if told.is_none() {
            runtime::sleep(RETRY_PAUSE).await;
        }
    }
}

pub(super) async fn ask(connection: &Connection, request: &MetaRequest, patience: Duration) -> Option<Terms> {
    let meta = codec::encode(request).ok()?;
    let server = connection.servers.pick(connection.servers.start_of_update(), 0);
    let channel = server.urgent_channel();
    let patience = patience + server.lag();
    match unless_found_silent(&server, channel.call_waiting(kind::META, meta, patience)).await {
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
