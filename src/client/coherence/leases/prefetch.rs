//! Records for guesses: reads the kept ones without regard to their leases, and fetches more of them.
//!
//! Holds: records that are fetched ahead are kept by the same rules as all others. A guess never reaches a
//! caller as an answer.

use std::sync::atomic::Ordering;

use super::ask::{REFUSED_PAUSE, is_refusal};
use super::{Asked, RecordCache};
use crate::connection::Connection;
use crate::namespace::Partial;
use crate::runtime;
use crate::types::{Cred, Query};
use crate::wire::message::{RecordsReply, RecordsRequest};

impl RecordCache {
    /// Reads the records, which may be outdated.
    pub(crate) fn read_unleased<R>(&self, read: impl FnOnce(&Partial) -> R) -> R {
        read(&self.state.read().part)
    }

    /// Fetches and keeps the records of a [`Query::Ahead`]. False if there are none now.
    pub(crate) async fn prefetch_records(&self, connection: &Connection, query: Query) -> bool {
        let (asked, pause) = {
            let state = self.state.read();
            (state.asked(), state.pause.max(state.prefetch_pause))
        };
        if pause.is_some_and(|until| asked.at < until) {
            return false;
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        let request = RecordsRequest { holder: asked.holder, cred: Cred::root(), query, epoch: asked.epoch };
        let brought = match self.request(connection, &asked, request).await {
            Ok(brought) => brought,
            Err(error) => {
                if is_refusal(&error) {
                    self.state.write().prefetch_pause = Some(runtime::now() + REFUSED_PAUSE);
                }
                return false;
            }
        };
        self.keep(&asked, brought);
        true
    }

    /// Caches the records of a reply from which no query is answered.
    pub(super) fn keep(&self, asked: &Asked, brought: RecordsReply) {
        let mut state = self.state.write();
        if state.take_terms(asked, &brought.terms) {
            let cacheable = state.cacheable(asked, &brought);
            state.learn(asked, brought, &cacheable);
        }
        self.wanted.notify_one();
    }
}
