//! Signature version 4, in a header, a presigned URL or a form.
//!
//! Holds: the host and all `x-amz-` headers are signed, and the request is within its time. Any region will
//! do. Signatures are compared in constant time.

use data_encoding::{BASE64, HEXLOWER};
use ring::{digest, hmac};

use super::dates;
use super::error::{Code, Error, Result};
use super::form::Fields;
use super::request::{S3Request, decode, encode, encode_path};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SCOPE_FORM: &str = "the credential must be ID/DAY/REGION/s3/aws4_request";
const CONTENT_HASH: &str = "x-amz-content-sha256";
pub(crate) const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
/// Both as in S3, in seconds.
const SKEW_MAX: i64 = 15 * 60;
const EXPIRES_MAX: i64 = 7 * 86_400;

/// What a request says about its signature.
pub(crate) struct Signature<'r> {
    pub(crate) key_id: &'r str,
    scope: &'r str,
    time: String,
    headers: &'r str,
    content_hash: &'r str,
    hex: &'r str,
}

/// Verifies the signature of a request, and then those of its chunks, each of which covers the one before.
pub(crate) struct Chain {
    key: hmac::Key,
    time_and_scope: String,
    previous: String,
}

impl<'r> Signature<'r> {
    /// Checks all that needs no secret. `now` is in seconds since 1970.
    pub(crate) fn of(request: &'r S3Request, now: i64) -> Result<Self> {
        let signature = match (request.header("authorization"), request.param("X-Amz-Algorithm")) {
            (Some(header), None) if header.starts_with(ALGORITHM) => {
                Self::in_header(request, &header[ALGORITHM.len()..], now)?
            }
            (None, Some(ALGORITHM)) => Self::in_query(request, now)?,
            _ if !request.is_signed() => {
                return Err(Code::AccessDenied
                    .because("the request is not signed: `pohmelfs keys s3 add` makes an access key"));
            }
            _ => {
                return Err(Code::InvalidRequest.because(
                    "sign the request once, with AWS4-HMAC-SHA256 (in boto3: signature_version=\"s3v4\")",
                ));
            }
        };
        let names = Vec::from_iter(signature.headers.split(';'));
        // A name that came many times would make the text to sign far longer than the request.
        let is_in_order = names.is_sorted_by(|a, b| a < b) && !signature.headers.contains(char::is_uppercase);
        Code::AuthorizationHeaderMalformed
            .unless(is_in_order, "SignedHeaders must be sorted, in small letters")?;
        let given = request.headers.keys().map(|name| name.as_str());
        let mut needed =
            given.filter(|name| name.starts_with("x-amz-") && *name != CONTENT_HASH).chain(["host"]);
        if let Some(name) = needed.find(|name| names.binary_search(name).is_err()) {
            return Err(Code::AccessDenied.because(format!("the header {name} is not signed")));
        }
        Code::AuthorizationHeaderMalformed
            .unless(is_scope_at(signature.scope, &signature.time), SCOPE_FORM)?;
        Ok(signature)
    }

    fn in_header(request: &'r S3Request, fields: &'r str, now: i64) -> Result<Self> {
        let lacks =
            |name: &str| Code::AuthorizationHeaderMalformed.because(format!("the request lacks {name}"));
        let field = |name: &str| {
            fields.split(',').find_map(|field| field.trim().strip_prefix(name)).ok_or_else(|| lacks(name))
        };
        let (time, at) = time_of(request.header("x-amz-date").or(request.header("date")))?;
        require_in_time((now - at).abs())?;
        let (key_id, scope) = field("Credential=")?.split_once('/').unwrap_or_default();
        let content_hash = request.header(CONTENT_HASH).ok_or_else(|| lacks(CONTENT_HASH))?;
        Ok(Self {
            key_id,
            scope,
            time,
            headers: field("SignedHeaders=")?,
            content_hash,
            hex: field("Signature=")?,
        })
    }

    fn in_query(request: &'r S3Request, now: i64) -> Result<Self> {
        let (time, at) = time_of(request.param("X-Amz-Date"))?;
        let expires = request.number("X-Amz-Expires")?.unwrap_or(i64::MAX);
        Code::AuthorizationQueryParametersError
            .unless(expires <= EXPIRES_MAX, "X-Amz-Expires must be at most a week")?;
        Code::AccessDenied.unless(now - at <= expires, "Request has expired")?;
        require_in_time(at - now)?;
        let (key_id, scope) = request.text("X-Amz-Credential").split_once('/').unwrap_or_default();
        let headers = request.text("X-Amz-SignedHeaders");
        let hex = request.text("X-Amz-Signature");
        Ok(Self { key_id, scope, time, headers, content_hash: content_hash(request), hex })
    }

    pub(crate) fn verify(&self, request: &S3Request, secret: &str) -> Result<Chain> {
        let signed = request.query.iter().filter(|(name, _)| *name != "X-Amz-Signature");
        let mut query = Vec::from_iter(signed.map(|(name, value)| [encode(name), encode(value)]));
        query.sort_unstable();
        let query = Vec::from_iter(query.iter().map(|pair| pair.join("="))).join("&");
        let line = |name| {
            format!("{name}:{}\n", Vec::from_iter(request.joined(name).split_ascii_whitespace()).join(" "))
        };
        let headers = String::from_iter(self.headers.split(';').map(line));
        let mut chain = Chain::new(secret, &self.time, self.scope);
        let mut verify = |path: &str| {
            let canonical =
                [request.method.as_str(), path, &query, &headers, self.headers, self.content_hash];
            chain.verify("", &sha256_hex(canonical.join("\n").as_bytes()), self.hex)
        };
        // A browser or a proxy may have escaped the path differently than the signer.
        verify(request.uri.path()).or_else(|_| verify(&encode_path(&decode(request.uri.path())?)))?;
        Ok(chain)
    }
}

/// The signature of a form's policy. Here version 2 covers as much as version 4, and is boto3's default.
pub(crate) struct FormSignature<'f> {
    pub(crate) key_id: &'f str,
    /// Only version 4 has one.
    scope: Option<&'f str>,
    policy: &'f str,
    text: &'f str,
}

impl<'f> FormSignature<'f> {
    pub(crate) fn of(fields: &'f Fields) -> Result<Self> {
        let field = |name: &str| {
            let lacks =
                || Code::InvalidArgument.because(format!("the form needs a field `{name}` before its file"));
            fields.get(name).map(String::as_str).ok_or_else(lacks)
        };
        let policy = field("policy").map_err(|error| Code::AccessDenied.because(error.message))?;
        if let Some(key_id) = fields.get("awsaccesskeyid") {
            return Ok(Self { key_id, scope: None, policy, text: field("signature")? });
        }
        Code::InvalidArgument
            .unless(field("x-amz-algorithm")? == ALGORITHM, "sign the form with AWS4-HMAC-SHA256")?;
        let (key_id, scope) = field("x-amz-credential")?.split_once('/').unwrap_or_default();
        Code::InvalidArgument.unless(is_scope_at(scope, field("x-amz-date")?), SCOPE_FORM)?;
        Ok(Self { key_id, scope: Some(scope), policy, text: field("x-amz-signature")? })
    }

    pub(crate) fn verify(&self, secret: &str) -> Result<()> {
        let (key, encoding) = match self.scope {
            Some(scope) => (signing_key(secret, scope), HEXLOWER),
            None => (hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()), BASE64),
        };
        let stated = encoding.decode(self.text.as_bytes());
        let is_right = stated.is_ok_and(|tag| hmac::verify(&key, self.policy.as_bytes(), &tag).is_ok());
        Code::SignatureDoesNotMatch
            .unless(is_right, "the signature is not that of the form's policy: check the secret")
    }
}

fn is_scope_at(scope: &str, time: &str) -> bool {
    matches!(Vec::from_iter(scope.split('/'))[..], [day, _, "s3", "aws4_request"] if time.get(..8) == Some(day))
}

fn signing_key(secret: &str, scope: &str) -> hmac::Key {
    let key_of = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    let first = key_of(format!("AWS4{secret}").as_bytes());
    scope.split('/').fold(first, |key, word| key_of(hmac::sign(&key, word.as_bytes()).as_ref()))
}

/// The SHA-256 of the body, or a word that says how else the body is protected.
pub(crate) fn content_hash(request: &S3Request) -> &str {
    request.header(CONTENT_HASH).or(request.param("X-Amz-Content-Sha256")).unwrap_or(UNSIGNED)
}

fn time_of(text: Option<&str>) -> Result<(String, i64)> {
    let time = text.and_then(dates::parse_signed);
    time.ok_or_else(|| Code::AccessDenied.because("the request lacks a valid X-Amz-Date"))
}

fn require_in_time(skew: i64) -> Result<()> {
    Code::RequestTimeTooSkewed
        .unless(skew <= SKEW_MAX, "the time of the request is more than 15 minutes off: check the clocks")
}

fn sha256_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn mismatch<E>(_: E) -> Error {
    Code::SignatureDoesNotMatch
        .because("the signature is wrong: check the secret, and that no proxy changes the host")
}

impl Chain {
    pub(crate) fn new(secret: &str, time: &str, scope: &str) -> Self {
        let key = signing_key(secret, scope);
        Self { key, time_and_scope: format!("{time}\n{scope}"), previous: String::new() }
    }

    pub(crate) fn verify_chunk(&mut self, hash: digest::Digest, hex: &str) -> Result<()> {
        self.verify("-PAYLOAD", &format!("{}\n{}", sha256_hex(b""), HEXLOWER.encode(hash.as_ref())), hex)
    }

    pub(crate) fn verify_trailer(&mut self, lines: &str, hex: &str) -> Result<()> {
        self.verify("-TRAILER", &sha256_hex(lines.as_bytes()), hex)
    }

    fn verify(&mut self, kind: &str, hashes: &str, hex: &str) -> Result<()> {
        let text = format!("{ALGORITHM}{kind}\n{}\n{}{hashes}", self.time_and_scope, self.previous);
        hmac::verify(&self.key, text.as_bytes(), &HEXLOWER.decode(hex.as_bytes()).map_err(mismatch)?)
            .map_err(mismatch)?;
        self.previous = format!("{hex}\n");
        Ok(())
    }
}
