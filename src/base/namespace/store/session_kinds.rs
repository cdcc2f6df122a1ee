//! The kinds of open sessions.
//!
//! Holds: a session has the kind that it has declared, or else that of its label. No session declares a kind
//! below format level 8, so older logs are applied as they always were.

use std::collections::BTreeMap;

use super::keys::{self, clients};
use super::records::{Record, Session, read, records};
use super::view::{View, ViewError, page};
use crate::types::sessions::SessionKind;
use crate::types::{SessionId, compat};

records! { SessionKind = "kind of a session"; }

/// The open sessions of one kind, with their labels.
///
/// # Errors
/// When the view cannot be read.
pub fn sessions_of_kind(
    view: &dyn View,
    kind: SessionKind,
) -> Result<BTreeMap<SessionId, String>, ViewError> {
    let mut found = BTreeMap::new();
    for (key, record) in page(view, &keys::all_sessions(), usize::MAX)? {
        let Some(id) = keys::first(&key) else { continue };
        let label = Session::decode(&record)?.label;
        let declared = read::<SessionKind>(view, &clients::key(clients::KIND, id))?;
        if declared.unwrap_or_else(|| compat::kind_by_label(&label)) == kind {
            found.insert(SessionId(id), label);
        }
    }
    Ok(found)
}
