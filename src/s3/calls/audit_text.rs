//! The settings and notes of gateways, as the audit log shows them.

use serde_json::{Value, json};

use super::lifecycle::Lifecycle;
use super::public::Listed;
use super::versioning::Suspended;
use crate::client::backup::BUCKET_POLICY;
use crate::head::{self, CorsRule, Pairs};
use crate::protocol::lifecycle;
use crate::settings::Setting;
use crate::types::codec;
use crate::types::copies::SEAL_LEN;
use crate::types::objects::Note;

/// The field and the value for an extended attribute, which was removed if it has no `value`. `None` unless
/// it is a setting of a bucket that this program can read.
#[must_use]
pub fn audited_setting(name: &[u8], value: Option<&[u8]>) -> Option<(&'static str, Value)> {
    let encoded = match value {
        Some(sealed) => Some(sealed.get(SEAL_LEN..)?),
        None => None,
    };
    if name == BUCKET_POLICY.as_bytes() {
        let policy: Option<String> = encoded.map(codec::decode).transpose().ok()?;
        Some(("bucket_policy", policy.into()))
    } else if name == Lifecycle::NAME.as_bytes() {
        let stored: Option<Lifecycle> = encoded.map(codec::decode).transpose().ok()?;
        Some(("lifecycle", stored.map(|stored| lifecycle::document(&stored.rules).finish()).into()))
    } else if name == Listed::NAME.as_bytes() {
        Some(("public", value.is_some().into()))
    } else if name == Suspended::NAME.as_bytes() {
        Some(("versioning_suspended", value.is_some().into()))
    } else {
        None
    }
}

/// The same for tags or CORS rules.
#[must_use]
pub fn audited_note(note: Note, bytes: &[u8]) -> Option<(&'static str, Value)> {
    match note {
        Note::Tags => Some(("tags", json!(head::decode::<Pairs>(bytes)?))),
        Note::Cors => Some(("cors", json!(head::decode::<Vec<CorsRule>>(bytes)?))),
        _ => None,
    }
}
