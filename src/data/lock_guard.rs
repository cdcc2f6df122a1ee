//! What an admin's key may not do on a data server while versions of objects are locked.
//!
//! A checksum can be forged, so such a key then stores blocks only for its own sessions, as a client's does.
//! Admins have no tokens, so this server asks whose a session is.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::meta_servers::{MetaChannels, unexpected};
use crate::runtime::{self, Instant};
use crate::types::object_versions::VersionsQuery;
use crate::types::objects::Answer;
use crate::types::{Cred, Epoch, KeyInfo, KeyRole, KeySerial, Query, ROOT_INODE, SessionId};
use crate::wire::RpcError;
use crate::wire::delegations::DelegationReply;
use crate::wire::disks::DiskOrder;
use crate::wire::message::{DataRequest, MetaReply, MetaRequest, Reading};
use crate::wire::rights::Denial;

/// An answer counts as long as a client's token does.
const PROOF_MAX: Duration = Duration::from_hours(1);

/// When each session was found to be a key's. `None` while nothing is locked.
#[derive(Debug, Default)]
pub(super) struct LockGuard(Mutex<Option<BTreeMap<(KeySerial, SessionId), Instant>>>);

impl LockGuard {
    pub(super) fn heard(&self, has_locks: bool) {
        let mut proven = self.0.lock();
        if has_locks {
            proven.get_or_insert_default().retain(|_, at| at.elapsed() < PROOF_MAX);
        } else {
            *proven = None;
        }
    }

    /// The session for which `request` still needs [`LockGuard::prove`].
    pub(super) fn unproven(
        &self,
        key: &KeyInfo,
        request: &DataRequest,
    ) -> Result<Option<SessionId>, RpcError> {
        if key.role != KeyRole::Admin {
            return Ok(None);
        }
        let proven = self.0.lock();
        let Some(proven) = proven.as_ref() else { return Ok(None) };
        let session = match request {
            DataRequest::Put { id, .. } => id.session,
            DataRequest::PutChunk { block, .. } | DataRequest::Assemble { block } => block.id.session,
            DataRequest::Relay(order) => order.block.id.session,
            // It could give up all disks, or add volatile ones.
            DataRequest::Disk { order, .. } if *order != DiskOrder::Look => {
                let why =
                    "may not change disks while versions of S3 objects are locked: use the server's key";
                return Err(Denial::Forbidden.of(key, why));
            }
            _ => return Ok(None),
        };
        Ok((!proven.contains_key(&(key.serial, session))).then_some(session))
    }

    /// Fails unless `key` has opened `session`.
    pub(super) async fn prove(
        &self,
        meta: &MetaChannels,
        key: &KeyInfo,
        session: SessionId,
    ) -> Result<(), RpcError> {
        let query = Query::Versions(ROOT_INODE, Box::new(VersionsQuery::Owns(key.serial, session)));
        let request =
            MetaRequest::Query { cred: Cred::root(), query, epoch: Epoch(0), reading: Reading::Exact };
        let (reply, _) = meta.ask(&request).await.map_err(|error| RpcError::NotReady {
            reason: format!("it cannot ask who has opened session {session}: {error}"),
        })?;
        let (MetaReply::Answered { result: Ok(answer), .. }
        | MetaReply::Delegation(DelegationReply::Met { result: Ok(answer), .. })) = &reply
        else {
            return Err(unexpected(&reply));
        };
        let (owns, _): Answer<Option<bool>> =
            answer.objects().map_err(|reason| RpcError::Internal { reason })?;
        self.note(key, session, owns)
    }

    fn note(&self, key: &KeyInfo, session: SessionId, owns: Option<bool>) -> Result<(), RpcError> {
        // A writer whose session has ended tries again in its next one.
        if !owns.ok_or_else(|| RpcError::NotReady { reason: format!("session {session} is not open") })? {
            return Err(Denial::Forbidden.of(key, format!("has not opened session {session}")));
        }
        if let Some(proven) = self.0.lock().as_mut() {
            proven.insert((key.serial, session), runtime::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{BlockId, Checksum};

    #[test]
    fn under_locks_an_admin_stores_only_own_blocks_and_changes_no_disk() {
        let guard = LockGuard::default();
        let session = SessionId(5);
        let [own, other] = [1, 2].map(|serial| KeyInfo::new(KeySerial(serial), "a", KeyRole::Admin));
        let put = DataRequest::Put { id: BlockId { session, index: 1 }, checksum: Checksum(0) };
        let disk = DataRequest::Disk { path: "/a".into(), order: DiskOrder::GiveUp };
        guard.heard(true);
        guard.unproven(&own, &disk).unwrap_err();
        guard.note(&own, session, Some(true)).unwrap();
        guard.note(&other, session, Some(false)).unwrap_err();
        guard.note(&other, session, None).unwrap_err();
        assert_eq!([&own, &other].map(|key| guard.unproven(key, &put).unwrap()), [None, Some(session)]);
        guard.heard(false);
        assert_eq!([put, disk].map(|request| guard.unproven(&other, &request).unwrap()), [None, None]);
    }
}
