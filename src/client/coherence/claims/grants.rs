//! Recalls the inodes of other owners that one query meets, round by round.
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
pub(crate) struct GrantRecalls<'q> {
    connection: &'q Connection,
    query: &'q Query,
    only_subject: bool,
    recalled: BTreeSet<InodeId>,
    rounds: usize,
}

impl<'q> GrantRecalls<'q> {
    /// With `only_subject`, no inode but [`Query::subject`] is recalled.
    pub(crate) const fn new(connection: &'q Connection, query: &'q Query, only_subject: bool) -> Self {
        Self { connection, query, only_subject, recalled: BTreeSet::new(), rounds: 0 }
    }

    /// Takes the grants out of the `claims` of an answer. Returns those that must be recalled, and whether
    /// the answer rests on this client's own grant.
    pub(crate) fn due(&mut self, claims: &mut Vec<Claim>) -> (Vec<Claim>, bool) {
        let mut grants: Vec<_> = claims.extract_if(.., |claim| claim.is_grant()).collect();
        let is_listing = matches!(self.query, Query::List { .. } | Query::ReadDir { .. });
        if self.only_subject || (is_listing && self.rounds >= LISTING_ROUNDS_MAX) {
            grants.retain(|grant| Some(grant.inode) == self.query.subject());
        }
        let meets_own = grants.iter().any(|grant| self.connection.is_own(grant.session));
        grants.retain(|grant| !self.connection.is_own(grant.session) && self.recalled.insert(grant.inode));
        self.rounds += 1;
        (grants, meets_own)
    }

    /// Returns when the owners have released the inodes.
    pub(crate) async fn recall(&self, grants: &[Claim], deadline: Instant) -> Result<(), ClientError> {
        for part in grants.chunks(Claim::BATCH_MAX) {
            exchange::recall(self.connection, part.to_vec(), deadline).await?;
        }
        Ok(())
    }
}
