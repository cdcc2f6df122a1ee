//! Firm leases: those that the leader gives even right after a recall. Once given, they are like all others.
//!
//! Holds: the request goes only to a cluster whose level has it. The leader tells its level whenever it
//! refuses an ordinary lease.
//! Not here: the recall of claims and delegations, which comes first (`calls/firm_lease`).

use std::sync::atomic::Ordering;

use super::RecordCache;
use crate::connection::Connection;
use crate::runtime;
use crate::types::{Cred, InodeId, Level, Query};
use crate::wire::message::{MetaRequest, RecordsRequest};

impl RecordCache {
    /// True if a lease on `inode` holds, and no other session has claimed the file. That counts as a use.
    pub(crate) fn use_lease(&self, inode: InodeId) -> bool {
        let state = self.state.read();
        let Ok((reply, footprint)) = state.part.answer(None, &Cred::root(), &attrs_of(inode)) else {
            return false;
        };
        let is_unclaimed = reply.is_ok() && !state.part.meets_claim(None, &reply, state.session);
        let holds = is_unclaimed && state.until.is_some_and(|until| runtime::now() < until);
        if holds {
            state.uses.note(&state.part, &footprint);
            self.count_reuse();
        }
        holds
    }

    /// Asks the leader once for a firm lease on `inode`, and caches the records that come with it.
    pub(crate) async fn fetch_firmly(&self, connection: &Connection, inode: InodeId) {
        let (asked, pause, level) = {
            let state = self.state.read();
            (state.asked(), state.pause, state.part.level())
        };
        if level < Some(Level::FIRM_LEASES) || pause.is_some_and(|until| asked.at < until) {
            return;
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        let query = attrs_of(inode);
        let request = RecordsRequest { holder: asked.holder, cred: Cred::root(), query, epoch: asked.epoch };
        if let Ok(brought) = self.send(connection, &asked, MetaRequest::LeaseFirmly(request), false).await {
            self.keep(&asked, brought);
        }
    }
}

/// Unlike `GetAttr`, this query needs no record of the cluster map, which may change at any time.
const fn attrs_of(inode: InodeId) -> Query {
    Query::Here { start: inode, names: Vec::new() }
}
