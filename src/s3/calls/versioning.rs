//! Shows, enables and suspends the versioning of a bucket.
//!
//! Holds: only `Enabled` seals a bucket. Tools send `Suspended` to say that they want no versions.
//! Not here: where versioning is allowed. The cluster decides that.

use serde::{Deserialize, Serialize};

use super::call::Call;
use crate::bucket::Look;
use crate::client::ClientError;
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::settings::{self, Setting};
use crate::types::object_versions::BucketState;

pub(crate) const ROOT: &str = "VersioningConfiguration";

/// An ordinary bucket shows the status `Suspended`.
#[derive(Serialize, Deserialize)]
pub(super) struct Suspended;

impl Setting for Suspended {
    const NAME: &'static str = "trusted.pohmelfs.s3.suspended";
}

async fn shown_state(call: &Call<'_>, look: &Look) -> Result<Option<BucketState>> {
    if let Some(versioning) = look.versioning {
        return Ok(Some(versioning.state));
    }
    Ok(settings::get(&call.client, look.bucket()).await?.map(|Suspended| BucketState::Suspended))
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (_, look) = call.subject_look(&[]).await?;
    let state = shown_state(call, &look).await?;
    let status = state.map(|state| if state == BucketState::Enabled { "Enabled" } else { "Suspended" });
    Ok(Response::xml(Xml::new(ROOT).add_all("Status", status)))
}

pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let wanted = wanted_state(&call.document(body, ROOT).await?)?;
    let (dir, look) = call.subject_look(&[]).await?;
    let shown = shown_state(call, &look).await?;
    let Some(wanted) = wanted else {
        Code::IllegalVersioningConfigurationException
            .unless(shown.is_none(), "give the Status Enabled or Suspended")?;
        return Ok(Response::empty(200));
    };
    call.require_owner(&dir)?;
    match (shown, wanted) {
        (_, BucketState::Enabled) => {
            outcome(call.client.seal_bucket(dir.inode, false).await)?;
            if settings::get::<Suspended>(&call.client, &dir).await?.is_some() {
                settings::remove::<Suspended>(&call.client, &dir).await?;
            }
        }
        (None, BucketState::Suspended) => settings::set(&call.client, &dir, &Suspended).await?,
        (Some(BucketState::Enabled), BucketState::Suspended) => {
            call.admit_weakening("suspend versioning")?;
            outcome(call.client.suspend_versioning(dir.inode).await)?;
        }
        (Some(BucketState::Suspended), BucketState::Suspended) => {}
    }
    Ok(Response::empty(200))
}

/// What a change of a bucket's state means in S3.
pub(super) fn outcome(
    change: std::result::Result<std::result::Result<(), String>, ClientError>,
) -> Result<()> {
    change?.map_err(|why| Code::InvalidBucketState.because(why))
}

/// `None` for the document that an ordinary bucket shows.
pub(crate) fn wanted_state(document: &Element) -> Result<Option<BucketState>> {
    let mut state = None;
    for field in &document.children {
        match (field.name.as_str(), field.text.trim()) {
            ("Status", "Enabled") if state.is_none() => state = Some(BucketState::Enabled),
            ("Status", "Suspended") if state.is_none() => state = Some(BucketState::Suspended),
            ("MfaDelete", "Disabled") => {}
            ("MfaDelete", "Enabled") => return Err(Error::not_offered("MFA delete")),
            _ => return Err(Code::MalformedXML.because("give only one Status: Enabled or Suspended")),
        }
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_wish_about_versioning_is_ignored() {
        for (fields, state) in [
            ("", Ok(None)),
            ("<MfaDelete>Disabled</MfaDelete><Status>Enabled</Status>", Ok(Some(BucketState::Enabled))),
            ("<Status>Suspended</Status>", Ok(Some(BucketState::Suspended))),
            ("<Status>Disabled</Status>", Err(Code::MalformedXML)),
            ("<Status>Enabled</Status><Status>Suspended</Status>", Err(Code::MalformedXML)),
            ("<Status>Enabled</Status><ExcludeFolders>true</ExcludeFolders>", Err(Code::MalformedXML)),
            ("<Status>Enabled</Status><MfaDelete>Enabled</MfaDelete>", Err(Code::NotImplemented)),
        ] {
            let document = Element::parse(format!("<{ROOT}>{fields}</{ROOT}>").as_bytes(), ROOT).unwrap();
            assert_eq!(wanted_state(&document).map_err(|error| error.code), state, "{fields}");
        }
    }
}
