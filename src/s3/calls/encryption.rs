//! Server-side encryption with `AES256`, which stands for disks that the operator has encrypted.
//!
//! Holds: nothing is encrypted or stored here. The operator's word covers all objects and buckets alike, as
//! the default encryption of S3 does.

use super::call::Call;
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml, text_of};

const HEADER: &str = "x-amz-server-side-encryption";
const AES: &str = "AES256";
pub(crate) const ROOT: &str = "ServerSideEncryptionConfiguration";
const DEFAULT: &str = "ApplyServerSideEncryptionByDefault";
const BLOCKED: &str = "BlockedEncryptionTypes";

/// Checks the algorithm for which a request asks.
pub(super) fn admit(call: &Call<'_>) -> Result<()> {
    if call.request.header(HEADER).is_none() {
        return Ok(());
    }
    require_declared(call)?;
    Code::InvalidArgument.unless(!call.request.method.is_safe(), "only a write can ask for encryption")?;
    require_aes(&call.request.joined(HEADER), Code::InvalidArgument)
}

/// Says in the answer about an object that it is encrypted.
pub(crate) fn confirm(call: &Call<'_>, response: Response) -> Response {
    let is_of_object = !call.request.key.is_empty() && call.request.method != "DELETE";
    response.with_some(HEADER, (call.options.are_disks_encrypted && is_of_object).then_some(AES))
}

/// Gets, puts or deletes the default of a bucket, which always stays `AES256`.
pub(super) async fn of_bucket(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    require_declared(call)?;
    if call.request.method == "GET" {
        call.subject(&[]).await?;
        let mut xml = Xml::new(ROOT);
        xml.open("Rule").open(DEFAULT).add("SSEAlgorithm", AES).close().add("BucketKeyEnabled", false);
        return Ok(Response::xml(&mut xml));
    }
    call.owned_bucket().await?;
    if call.request.method == "DELETE" {
        return Ok(Response::empty(204));
    }
    check_default(&call.document(body, ROOT).await?).map(|()| Response::empty(200))
}

pub(crate) fn check_default(document: &Element) -> Result<()> {
    let lacking = || Code::MalformedXML.because(format!("the configuration needs a Rule with {DEFAULT}"));
    let [rule] = document.only(["Rule"])?;
    // A bucket key only saves calls to a KMS.
    let [default, _, blocked] = rule.ok_or_else(lacking)?.only([DEFAULT, "BucketKeyEnabled", BLOCKED])?;
    if let Some(blocked) = blocked {
        check_blocked(blocked)?;
        if default.is_none() {
            return Ok(());
        }
    }
    let [algorithm, key] = default.ok_or_else(lacking)?.only(["SSEAlgorithm", "KMSMasterKeyID"])?;
    require_aes(text_of(algorithm)?, Code::MalformedXML)?;
    Code::InvalidArgument.unless(text_of(key)?.is_empty(), "AES256 takes no KMSMasterKeyID")
}

/// Only SSE-C can be blocked, and a gateway always refuses that.
fn check_blocked(types: &Element) -> Result<()> {
    for one in types.elements()? {
        let is_known = one.name == "EncryptionType" && matches!(text_of(Some(one))?, "SSE-C" | "NONE");
        Code::MalformedXML.unless(is_known, "a blocked EncryptionType is SSE-C or NONE")?;
    }
    Ok(())
}

fn require_declared(call: &Call<'_>) -> Result<()> {
    call.options.are_disks_encrypted.then_some(()).ok_or_else(|| {
        Error::not_offered(
            "server-side encryption: if the servers' disks are encrypted, its operator can allow AES256 with \
             `--disks encrypted`",
        )
    })
}

fn require_aes(algorithm: &str, if_unknown: Code) -> Result<()> {
    if algorithm.starts_with("aws:kms") {
        return Err(Error::not_offered("encryption with a KMS: ask for AES256"));
    }
    if_unknown.unless(algorithm == AES, "the algorithm of server-side encryption must be AES256")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_may_block_the_keys_of_customers() {
        for (blocked, is_valid) in [("SSE-C", true), ("NONE", true), (AES, false)] {
            let mut xml = Xml::new(ROOT);
            xml.open("Rule").open(BLOCKED).add("EncryptionType", blocked);
            let document = Element::parse(xml.finish().as_bytes(), ROOT).unwrap();
            assert_eq!(check_default(&document).is_ok(), is_valid, "{blocked}");
        }
    }

    #[test]
    fn a_default_is_aes_without_a_key() {
        let code = |algorithm: &str, key: Option<&str>| {
            let mut xml = Xml::new(ROOT);
            xml.open("Rule").open(DEFAULT).add("SSEAlgorithm", algorithm).add_all("KMSMasterKeyID", key);
            check_default(&Element::parse(xml.finish().as_bytes(), ROOT).unwrap())
                .err()
                .map(|error| error.code)
        };
        assert_eq!(code(AES, None), None);
        assert_eq!(code(AES, Some("key")), Some(Code::InvalidArgument));
        assert_eq!(code("aws:kms", Some("key")), Some(Code::NotImplemented));
        assert_eq!(code("ROT13", None), Some(Code::MalformedXML));
    }
}
