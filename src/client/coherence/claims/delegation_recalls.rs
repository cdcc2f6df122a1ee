//! Recalls the inodes of other holders that one query meets, round by round.
//!
//! Holds: each inode is recalled only once. A client may take the inode again after the recall. But its new
//! changes then come after the start of the query, so the answer need not show them.

use std::collections::BTreeSet;

use super::exchange;
use crate::ClientError;
use crate::connection::Connection;
use crate::runtime::Instant;
use crate::types::{Claim, InodeId, Query};

/// If other clients own entries of a directory that is being listed, the client recalls these entries and
/// lists the directory again. It does so at most this many times. Without a limit, a listing would never end
/// while other clients keep creating and taking new subdirectories.
const LISTING_ROUNDS_MAX: usize = 3;

/// The recalls of one query.
pub(crate) struct DelegationRecalls<'q> {
    connection: &'q Connection,
    query: &'q Query,
    only_subject: bool,
    recalled: BTreeSet<InodeId>,
    rounds: usize,
}

impl<'q> DelegationRecalls<'q> {
    /// With `only_subject`, no inode but [`Query::subject`] is recalled.
    pub(crate) const fn new(connection: &'q Connection, query: &'q Query, only_subject: bool) -> Self {
        Self { connection, query, only_subject, recalled: BTreeSet::new(), rounds: 0 }
    }

    /// Takes the delegations out of the `claims` of an answer. Returns those that must be recalled, and
    /// whether the answer rests on this client's own delegation.
    pub(crate) fn due(&mut self, claims: &mut Vec<Claim>) -> (Vec<Claim>, bool) {
        let mut delegations: Vec<_> = claims.extract_if(.., |claim| claim.is_delegation()).collect();
        let is_listing = matches!(self.query, Query::List { .. } | Query::ReadDir { .. });
        if self.only_subject || (is_listing && self.rounds >= LISTING_ROUNDS_MAX) {
            delegations.retain(|delegation| Some(delegation.inode) == self.query.subject());
        }
        let meets_own = delegations.iter().any(|delegation| self.connection.is_own(delegation.session));
        delegations.retain(|delegation| {
            !self.connection.is_own(delegation.session) && self.recalled.insert(delegation.inode)
        });
        self.rounds += 1;
        (delegations, meets_own)
    }

    /// Returns when the holders have released the inodes.
    pub(crate) async fn recall(&self, delegations: &[Claim], deadline: Instant) -> Result<(), ClientError> {
        for part in delegations.chunks(Claim::BATCH_MAX) {
            exchange::recall(self.connection, part.to_vec(), deadline).await?;
        }
        Ok(())
    }
}
