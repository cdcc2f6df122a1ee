//! The certificates that a server shows to browsers.
//!
//! Apple's systems refuse a server certificate that lasts more than 825 days, but a server whose key expires
//! is cut off. So a long-lived key file also has a row of short certificates for the same private key.
//! Holds: they have a PEM label of their own; none outlasts the key.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::certificate;
use crate::types::{KeyInfo, KeyRole, Timestamp};

const DAY_MS: u64 = 86_400_000;
const LIFE_MS: u64 = 820 * DAY_MS;
/// Two certificates overlap by this much. The server changes over in the middle, so clocks may be wrong.
const OVERLAP_MS: u64 = 30 * DAY_MS;
/// Enough for eight years. More could make a key file with many host names too long.
const COUNT_MAX: u64 = 4;

/// The description of each short certificate that a key needs from `now` on.
pub(super) fn periods(key: &KeyInfo, now: Timestamp) -> impl Iterator<Item = KeyInfo> {
    let is_too_long = key.role == KeyRole::Server && key.expires > key.begins.plus_millis(LIFE_MS);
    (0..if is_too_long { COUNT_MAX } else { 0 })
        .map(|number| key.begins.plus_millis(number * (LIFE_MS - OVERLAP_MS)))
        .map(|begins| KeyInfo {
            begins,
            expires: begins.plus_millis(LIFE_MS).min(key.expires),
            ..key.clone()
        })
        .filter(move |period| period.begins.max(now) < period.expires)
}

/// Gives a certificate in PEM the label of these certificates.
pub(super) fn labelled(pem: &str) -> String {
    pem.replace(" CERTIFICATE-----", " PAGE-----")
}

/// The short certificates in the text of a key file, oldest first. A damaged one is left out, because the
/// key works without it.
pub(super) fn parse(text: &[u8]) -> Vec<CertificateDer<'static>> {
    let text = String::from_utf8_lossy(text).replace(" CERTIFICATE-----", " OTHER-----");
    let text = text.replace(" PAGE-----", " CERTIFICATE-----");
    CertificateDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok).collect()
}

/// The certificate to show at the time `now`, if any is valid.
pub(super) fn current(all: &[CertificateDer<'static>], now: Timestamp) -> Option<CertificateDer<'static>> {
    let lasts = |until| {
        all.iter()
            .find(|one| certificate::info(one).is_some_and(|info| info.begins <= now && until < info.expires))
    };
    lasts(now.plus_millis(OVERLAP_MS / 2)).or_else(|| lasts(now)).cloned()
}
