//! Finds the [`KeyInfo`] in an X.509 certificate.
//!
//! The `KeyInfo` is one of the subject's alternative names: the URI `pohmelfs:1:HEX`. rustls verifies
//! certificates but does not expose such names, and a full parser would add a dozen crates to the client
//! library. Holds: no input causes a panic; a URI with another version than 1 gives `None`.

use crate::types::{KeyInfo, KeyRole, KeyUsers, NAME_LEN_MAX, codec};

pub(super) const URI_PREFIX: &str = "pohmelfs:1:";
const NAME_MAX: usize = 200;
const PATH_MAX: usize = 1024;

/// Tags of DER, and the identifier of the extension with the alternative names (RFC 5280).
const TAG_EXTENSIONS: u8 = 0xa3;
const TAG_URI: u8 = 0x86;
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];

/// The tags and contents of the DER values in `bytes`. Stops at a value that is truncated, or longer than 64
/// KiB.
fn values(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, len, rest) = match *bytes {
            [tag, len @ 0..=0x7f, ref rest @ ..] | [tag, 0x81, len, ref rest @ ..] => (tag, len.into(), rest),
            [tag, 0x82, high, low, ref rest @ ..] => (tag, u16::from_be_bytes([high, low]), rest),
            _ => return None,
        };
        let (contents, rest) = rest.split_at_checked(usize::from(len))?;
        bytes = rest;
        Some((tag, contents))
    })
}

fn first(bytes: &[u8]) -> Option<&[u8]> {
    values(bytes).next().map(|(_, contents)| contents)
}

/// The signed fields: version, serial, algorithm, issuer, validity, subject, public key, extensions.
fn fields(certificate: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    values(first(certificate).and_then(first).unwrap_or_default())
}

/// True if issuer and subject are the same, as in the certificate of an authority.
pub(super) fn is_self_issued(certificate: &[u8]) -> bool {
    fields(certificate).nth(3).is_some_and(|issuer| Some(issuer) == fields(certificate).nth(5))
}

/// The public key of the subject.
#[cfg(feature = "server")]
pub(super) fn public_key(certificate: &[u8]) -> Option<&[u8]> {
    // The key is a DER bit string. Its first byte counts the unused bits, and is not part of the key.
    values(fields(certificate).nth(6)?.1).nth(1)?.1.strip_prefix(&[0])
}

/// Reads the [`KeyInfo`] from a certificate. Does not verify the certificate; the caller must do that.
pub(super) fn info(certificate: &[u8]) -> Option<KeyInfo> {
    let (_, extensions) = fields(certificate).find(|(tag, _)| *tag == TAG_EXTENSIONS)?;
    let (_, extension) = values(first(extensions)?).find(|(_, one)| first(one) == Some(ALTERNATIVE_NAMES))?;
    let (_, names) = values(extension).last()?;
    let (_, uri) = values(first(names)?).find(|(tag, _)| *tag == TAG_URI)?;
    let info = codec::decode(&from_hex(uri.strip_prefix(URI_PREFIX.as_bytes())?)?).ok()?;
    check(&info).ok().map(|()| info)
}

/// Checks the description of a key. The error says what is wrong with it.
pub(super) fn check(info: &KeyInfo) -> Result<(), &'static str> {
    let is_name = info.name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && info.name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !is_name || info.name.len() > NAME_MAX {
        return Err(
            "the name of a key has up to 200 letters, digits, '-', '_' or '.', and begins with a letter \
                    or digit",
        );
    }
    let is_entry = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= NAME_LEN_MAX;
    let is_path = |path: &String| {
        let is_plain = path.len() <= PATH_MAX && !path.contains(char::is_control);
        is_plain && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_entry))
    };
    if !info.path.as_ref().is_none_or(is_path) {
        return Err("the path of a key looks like /a/b, without `..`, and has up to 1024 bytes");
    }
    if matches!(info.users, KeyUsers::Only { uid: u32::MAX, .. } | KeyUsers::Only { gid: u32::MAX, .. }) {
        return Err("4294967295 is not the id of a user or group");
    }
    if info.is_bound() && info.role != KeyRole::Client {
        return Err("only a client's key can be bound to a path, to reading, or to users");
    }
    Ok(())
}

#[cfg(feature = "server")]
pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.chunks(2).map(|pair| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok()).collect()
}
