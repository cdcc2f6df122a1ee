//! Fetches records from a server (`metadata/sources`), and receives the leader's recalls.
//!
//! Holds: a request for records goes to a server once, with a short timeout. If there is no leader, or the
//! leader gives no leases, the query goes to the cluster in the ordinary way. While records are in use, one
//! watch request is always open at the leader: its reply delivers recalls at once and extends the leases. An
//! idle client lets its leases end, so that no update waits for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::runtime::{self, StopSignal};
use crate::types::{Cred, Epoch, Query, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, RecordsReply, RecordsRequest, Terms, kind};

use super::{Asked, RecordCache};
use crate::connection::Connection;

/// Longest wait for records, besides the lag of the link: the leader only has to read them from memory. After
/// this time, the client answers the query by a majority read instead.
const PATIENCE: Duration = Duration::from_millis(50);
/// If a request for records is answered too late or not at all, the client asks for no records for this long.
/// The reason: an election may be under way.
const SILENT_PAUSE: Duration = Duration::from_millis(500);
/// If the cluster refuses to give records, the client asks for none for this long. The cluster refuses if one
/// of its servers runs an older version, or if the format of the records is too new for this program. The
/// client pauses as long if a lease has ended before it arrives: it would only delay the updates of others.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// How long a watch request waits at the leader: a third of a lease, so that the lease survives one lost
/// request.
const WATCH_SPAN: Duration = Duration::from_millis(100);
/// A lease must outlast two round trips and the wait at the leader between them. So a far client lets its
/// watch request wait only for what these round trips leave of this time.
const RENEWAL_SPAN: Duration = Duration::from_millis(250);
/// Longest wait for the reply to a watch request, besides the lag of the link.
const WATCH_PATIENCE: Duration = Duration::from_millis(300);
/// Pause after a watch request failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Asked {
    /// True if a follower may answer. Epoch 0 asks for the records of the cluster, which no sublease covers.
    pub(super) fn suits_follower(&self) -> bool {
        self.is_leased && self.epoch != Epoch(0)
    }
}

impl RecordCache {
    /// Asks a server for the records that answer `query`. Pass them to [`RecordCache::take`].
    pub(crate) async fn fetch(
        &self,
        connection: &Connection,
        asked: &Asked,
        cred: &Cred,
        query: &Query,
    ) -> Option<RecordsReply> {
        self.misses.fetch_add(1, Ordering::Relaxed);
        if !connection.tokens.gets_records() {
            return None;
        }
        let (holder, epoch) = (asked.holder, asked.epoch);
        let request = RecordsRequest { holder, cred: cred.clone(), query: query.clone(), epoch };
        let meta = codec::encode(&MetaRequest::Records(request)).ok()?;
        match self.sources.ask(&connection.servers, meta, asked.suits_follower(), PATIENCE).await {
            Ok(reply) => {
                let Ok(MetaReply::Records(brought)) = codec::decode(&reply.meta) else { return None };
                connection.saw_epoch(brought.epoch);
                let span = Duration::from_millis(brought.terms.span_ms.into());
                if !span.is_zero() && asked.at.elapsed() > span && connection.servers.lag() > span {
                    self.pause(REFUSED_PAUSE);
                }
                Some(brought)
            }
            Err(error) => {
                let is_refused = matches!(error, RpcError::Refused { .. } | RpcError::LevelTooLow { .. })
                    || error.denial().is_some();
                self.pause(if is_refused { REFUSED_PAUSE } else { SILENT_PAUSE });
                logs::debug!(%error, "cannot fetch records");
                None
            }
        }
    }
}

/// Carries out recalls, and extends the leases for as long as the cached records are in use.
pub(crate) async fn watch(connection: Arc<Connection>, records: Arc<RecordCache>, stop: StopSignal) {
    let mut used = 0;
    loop {
        let Some((asked, wait)) = records.leased() else {
            tokio::select! {
                () = stop.stopped() => return,
                () = records.wanted.notified() => continue,
            }
        };
        let usage = records.usage();
        let prolongs = usage.answered + usage.asked > used;
        used = usage.answered + usage.asked;
        // The client can confirm a recall only when the kernel's cached copy of the records has expired.
        // `wait` is the time until then. Round it up, so that the next watch request can carry the
        // confirmation.
        let wait = wait.min(WATCH_SPAN).min(RENEWAL_SPAN.saturating_sub(connection.servers.lag()));
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(0) + 1;
        let request = MetaRequest::Watch { holder: asked.holder, wait_ms, prolongs };
        // If a reply is lost, the leader repeats its recalls in the next reply.
        let Some(told) = stop.until(ask(&connection, &request)).await else { return };
        match told {
            Some(terms) => records.told(&asked, &terms),
            None => runtime::sleep(RETRY_PAUSE).await,
        }
    }
}

async fn ask(connection: &Connection, request: &MetaRequest) -> Option<Terms> {
    let meta = codec::encode(request).ok()?;
    let server = connection.servers.pick(connection.servers.start_of_update(), 0);
    match server.channel().call_waiting(kind::META, meta, WATCH_PATIENCE + server.lag()).await {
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
