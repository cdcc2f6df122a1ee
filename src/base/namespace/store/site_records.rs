//! The records of the two sites, which `site_steps` changes.
//!
//! ```text
//! 46 03              the sites
//! 46 04 session:8    waiver
//! ```

use serde::{Deserialize, Serialize};

use super::keys::{self, MACHINES, Range};
use super::records::{Record, read, records};
use super::view::{View, ViewError, corrupt, page};
use crate::types::sites::{Sites, Waiver};
use crate::types::{Epoch, SessionId};

pub(in crate::namespace) const SITES: &[u8] = &[MACHINES, 3];
pub(in crate::namespace) const WAIVER: u8 = 4;

/// A waiver. Its session must have seen a state that began after this epoch to return it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Waived(pub(in crate::namespace) Epoch);

records! { Sites = "sites"; Waived = "waiver"; }

pub(in crate::namespace) fn waiver_key(session: SessionId) -> Vec<u8> {
    [&[MACHINES][..], &keys::one(WAIVER, session.0)].concat()
}

/// The sites, if the cluster has any.
pub fn sites(view: &dyn View) -> Result<Option<Sites>, ViewError> {
    read(view, SITES)
}

/// The first sessions that hold a waiver.
pub fn waivers(view: &dyn View, limit: usize) -> Result<Vec<SessionId>, ViewError> {
    let session = |key: &[u8]| {
        let id = key.get(1..).and_then(keys::first);
        id.map(SessionId).ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))
    };
    page(view, &Range::prefix(&[MACHINES, WAIVER]), limit)?.iter().map(|(key, _)| session(key)).collect()
}

/// True if the session has a waiver that this return ends.
pub fn is_returned_by(view: &dyn View, returned: Waiver) -> Result<bool, ViewError> {
    Ok(read::<Waived>(view, &waiver_key(returned.session))?.is_some_and(|held| held.0 < returned.entered))
}
