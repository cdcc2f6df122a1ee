//! Lets a writer wait while the cluster frees space, instead of failing with ENOSPC.
//!
//! Holds: a block waits only while the cluster says that room may come, and for a third of a call's time at
//! most, because a call may have to wait for a flush in the background before its own.

use std::time::Duration;

use bytes::Bytes;

use super::backlog::BacklogEntry;
use super::transfers::Transfers;
use super::upload::BlockIds;
use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::runtime::{self, Instant};
use crate::types::{BlockRef, FsError, StoragePolicy};
use crate::wire::message::{MetaReply, MetaRequest};

/// The pause between two attempts. Data servers report their room about as often.
const PAUSE: Duration = Duration::from_millis(300);

impl Transfers {
    /// [`Transfers::upload_under`], with further attempts while the cluster makes room. `entry` is the
    /// block in the backlog of its file. Such a block first waits for room in its user's `store_share`.
    pub(crate) async fn upload_patiently(
        &self,
        policy: StoragePolicy,
        session: &Session,
        bytes: Bytes,
        ids: &BlockIds,
        entry: Option<BacklogEntry>,
    ) -> Result<BlockRef, ClientError> {
        let shared = entry.is_some().then(|| self.storing.begin(bytes.len() as u64, self.horizon()));
        let _turn = match &shared {
            Some(shared) => Box::pin(shared.turn(|| self.data.is_moving())).await,
            None => None,
        };
        let until = runtime::now() + self.connection.options.call_timeout / 3;
        let (mut unsent, mut unstored) = entry.map(|entry| (entry.unsent, entry.unstored)).unzip();
        loop {
            let stored = self.upload_under(policy, session, bytes.clone(), ids, unsent.take()).await;
            if stored.is_ok()
                && let Some(unstored) = unstored.take()
                && let Some(shared) = &shared
            {
                shared.stored();
                unstored.finish();
            }
            let is_full = stored.as_ref().is_err_and(|error| error.fs() == Some(FsError::NoSpace));
            if !is_full || runtime::now() + PAUSE >= until || !Box::pin(self.may_get_room(until)).await {
                return stored;
            }
            runtime::sleep(PAUSE).await;
        }
    }

    async fn may_get_room(&self, deadline: Instant) -> bool {
        let answer = self.connection.request(&MetaRequest::MakeRoom, deadline).await;
        logs::debug!(?answer, "the data servers are full: asked for room");
        matches!(answer, Ok(MetaReply::MakingRoom(true)))
    }
}
