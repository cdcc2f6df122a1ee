//! Shows, enables and suspends the versioning of a bucket.
//!
//! Not here: where versioning is allowed. The cluster decides that.

use super::call::Call;
use crate::client::ClientError;
use crate::protocol::body::Body;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::types::object_versions::BucketState;

pub(crate) const ROOT: &str = "VersioningConfiguration";

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (_, look) = call.subject_look(&[]).await?;
    let status =
        look.versioning.map(|it| if it.state == BucketState::Enabled { "Enabled" } else { "Suspended" });
    Ok(Response::xml(Xml::new(ROOT).add_all("Status", status)))
}

pub(super) async fn put(call: &Call<'_>, body: &mut Body<'_>) -> Result<Response> {
    let wanted = wanted_state(&call.document(body, ROOT).await?)?;
    let (dir, look) = call.subject_look(&[]).await?;
    let Some(wanted) = wanted else {
        Code::IllegalVersioningConfigurationException
            .unless(look.versioning.is_none(), "give the Status Enabled or Suspended")?;
        return Ok(Response::empty(200));
    };
    call.require_owner(&dir)?;
    let change = if wanted == BucketState::Enabled {
        call.client.seal_bucket(dir.inode, false).await
    } else {
        call.client.suspend_versioning(dir.inode).await
    };
    outcome(change).map(|()| Response::empty(200))
}

/// What a change of a bucket's state means in S3.
pub(super) fn outcome(
    change: std::result::Result<std::result::Result<(), String>, ClientError>,
) -> Result<()> {
    match change {
        Err(error) if error.is_unknown_to_servers() => {
            Err(Error::not_offered("versioning below format level 7"))
        }
        change => change?.map_err(|why| Code::InvalidBucketState.because(why)),
    }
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
