//! Records for guesses: reads the kept ones without regard to their leases, and fetches more of them.
//!
//! Holds: records that are fetched ahead are kept by the same rules as all others. A guess never reaches a
//! caller as an answer.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::RecordCache;
use crate::connection::Connection;
use crate::namespace::Partial;
use crate::types::{Cred, Query, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, RecordsRequest};

/// Longest wait for records that no call needs yet.
const PATIENCE: Duration = Duration::from_millis(500);

impl RecordCache {
    /// Reads the records, which may be outdated.
    pub(crate) fn read_unleased<R>(&self, read: impl FnOnce(&Partial) -> R) -> R {
        read(&self.state.read().part)
    }

    /// Fetches and keeps the records of a [`Query::Ahead`]. False if the client asks for no records now.
    pub(crate) async fn prefetch_records(
        &self,
        connection: &Connection,
        query: Query,
    ) -> Result<bool, RpcError> {
        let asked = self.state.read().asked();
        if self.state.read().pause.is_some_and(|until| asked.at < until) {
            return Ok(false);
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        let request = RecordsRequest { holder: asked.holder, cred: Cred::root(), query, epoch: asked.epoch };
        let Ok(meta) = codec::encode(&MetaRequest::Records(request)) else { return Ok(false) };
        let reply = self.sources.ask(&connection.servers, meta, asked.suits_follower(), PATIENCE).await?;
        let Ok(MetaReply::Records(brought)) = codec::decode(&reply.meta) else { return Ok(false) };
        connection.saw_epoch(brought.epoch);
        let mut state = self.state.write();
        if state.take_terms(&asked, &brought.terms) {
            let cacheable = state.cacheable(&asked, &brought);
            state.learn(brought, &cacheable);
        }
        self.wanted.notify_one();
        Ok(true)
    }
}
