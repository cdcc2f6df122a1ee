//! Revoked keys, the signing keys of tokens, and the key that opened a session.
//!
//! Holds: a revocation is never taken back, and survives dump and restore. Signing keys are not restored.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::session::LABEL_LEN_MAX;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, Session, read, records};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, key_limits};
use crate::types::limits::LimitedKey;
use crate::types::{FsError, KeySerial, RightsStep, SessionId, Signing, Timestamp, UpdateReply, compat};

/// A revoked key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revoked {
    pub(crate) at: Timestamp,
}

records! { Revoked = "revoked key"; }

records! { Signing = "signing keys"; }

pub(crate) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &RightsStep) -> Step<UpdateReply> {
    match step {
        RightsStep::Revoke(serial) if is_revoked(&txn.records, *serial)? => {}
        RightsStep::Revoke(_) if revoked_keys(&txn.records)?.len() >= RightsStep::REVOKED_MAX => {
            return Err(FsError::Quota.into());
        }
        RightsStep::Revoke(serial) => {
            list(txn, at, *serial)?;
            key_limits::lift(txn, &LimitedKey::Key(*serial))?;
        }
        RightsStep::Replace { after, key } => {
            let old = signing(&txn.records)?;
            if old.as_ref().map_or(0, |old| old.generation) == *after {
                txn.records.put(keys::SIGNING, &Signing::after(old.as_ref(), *key))?;
            }
        }
    }
    Ok(UpdateReply::Done)
}

/// Enters a key or an access key into the revocation list.
pub(in crate::namespace) fn list(
    txn: &mut Txn<'_>,
    at: Timestamp,
    serial: KeySerial,
) -> Result<(), ViewError> {
    txn.records.put(&keys::revoked(serial.0), &Revoked { at })
}

/// The signing keys; none until a server with a key has been the leader.
///
/// # Errors
/// When the view cannot be read.
pub fn signing(view: &dyn View) -> Result<Option<Signing>, ViewError> {
    read(view, keys::SIGNING)
}

/// True if a key is revoked.
///
/// # Errors
/// When the view cannot be read.
pub fn is_revoked(view: &dyn View, serial: KeySerial) -> Result<bool, ViewError> {
    Ok(view.get(&keys::revoked(serial.0))?.is_some())
}

/// All revoked keys, in order.
///
/// # Errors
/// When the view cannot be read.
pub fn revoked_keys(view: &dyn View) -> Result<Vec<KeySerial>, ViewError> {
    let mut serials = Vec::new();
    scan(view, &keys::all_revoked(), |key, _| {
        serials.push(KeySerial(keys::first(key).ok_or_else(|| corrupt(format!("key {key:02x?} is short")))?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(serials)
}

/// The kind of client that opened a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opener {
    /// A client without a key.
    Keyless,
    /// The holder of this key.
    Key(KeySerial),
}

impl Opener {
    /// The label for a session that the holder of a key opens. The server puts the key's serial first, so
    /// that the client cannot claim another serial. The serial is kept in the label, and not in a new field,
    /// so that the record of a session is the same at every format level.
    #[must_use]
    pub fn label(serial: KeySerial, stated: &str) -> String {
        let mut label = format!("key {serial}: {stated}");
        label.truncate(label.floor_char_boundary(LABEL_LEN_MAX));
        label
    }

    /// The opener of `session`; none if the session is not open.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn of(view: &dyn View, session: SessionId) -> Result<Option<Self>, ViewError> {
        let record = read::<Session>(view, &keys::session(session))?;
        Ok(record.map(|record| Self::split(&record.label).0))
    }

    /// The opener in a label, and the label that the client has stated.
    #[must_use]
    pub fn split(label: &str) -> (Self, &str) {
        compat::split_key(label)
            .map_or((Self::Keyless, label), |(serial, stated)| (Self::Key(serial), stated))
    }
}
