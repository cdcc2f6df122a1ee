//! [`KeyContents`]: a key file, ready for TLS.
//!
//! ```text
//!   CERTIFICATE    of the holder
//!   CERTIFICATE    while the authority changes: the new authority, signed by the old one
//!   CERTIFICATE    each authority that the holder trusts, signed by itself
//!   PAGE           a server's certificates for browsers (`page`)
//!   PRIVATE KEY    comes last, so that a half-copied file is never taken for a whole one
//! ```
//!
//! Holds: only TLS 1.3 is spoken; no session is resumed, so each connection shows its certificate.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

use crate::runtime::wall_clock;
use crate::types::{KeyInfo, Timestamp};

use super::certificate;
use super::file::KeyError;

/// The host name in the certificates of all servers. Addresses change, so callers ask only for this name.
pub(super) const SERVER_NAME: &str = "server.pohmelfs.invalid";

pub(in crate::net) fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant is a host name")
}

/// What a key file contains.
pub(in crate::net) struct KeyContents {
    pub(in crate::net) info: Arc<KeyInfo>,
    pub(in crate::net) calling: Arc<ClientConfig>,
    pub(in crate::net) serving: Arc<ServerConfig>,
    pub(super) own: Arc<CertifiedKey>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    #[cfg(feature = "server")]
    pub(super) for_page: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl KeyContents {
    /// Reads a key file, and checks that its parts belong together. The key may have expired.
    pub(super) fn parse(text: &[u8]) -> Result<Self, KeyError> {
        // Some editors begin a file with a byte order mark.
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        // The errors of the parser are dropped, because they may quote the private key.
        let broken =
            || KeyError::new("it is not a whole key: copy the file again that `pohmelfs keys` has made");
        let all: Vec<_> =
            CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>().map_err(|_| broken())?;
        let private = PrivateKeyDer::from_pem_slice(text).map_err(|_| broken())?;
        let info = certificate::info(all.first().ok_or_else(broken)?).ok_or_else(|| {
            KeyError::new(
                "it is not a key of a server or client: `pohmelfs keys server|client NAME` makes one",
            )
        })?;
        let (authorities, chain): (Vec<_>, _) =
            all.into_iter().partition(|one| certificate::is_self_issued(one));
        let own = CertifiedKey::from_der(chain, private, &provider()).map_err(|_| {
            KeyError::new("its private key does not belong to its certificate: copy the file again")
        })?;
        let contents = Self::new(info, Arc::new(own), authorities).map_err(|_| broken())?;
        contents.verify(&contents.own.cert, contents.info.begins).map_err(|_| {
            KeyError::new("no authority in this file has signed the key: copy the file again")
        })?;
        #[cfg(feature = "server")]
        let contents = Self { for_page: super::page::parse(text), ..contents };
        Ok(contents)
    }

    fn new(
        info: KeyInfo,
        own: Arc<CertifiedKey>,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
        let roots = Arc::new(roots);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(|e| Error::General(e.to_string()))?;
        let mut calling = ClientConfig::builder_with_details(provider(), Arc::new(Clock))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
        calling.resumption = Resumption::disabled();
        calling.enable_sni = false;
        let serving = serving(&own, verifier.clone())?;
        Ok(Self {
            info: Arc::new(info),
            calling: Arc::new(calling),
            serving,
            own,
            authorities,
            #[cfg(feature = "server")]
            for_page: Vec::new(),
            verifier,
        })
    }

    /// Returns the [`KeyInfo`] in the first certificate of `chain`. The chain must be valid at the time `at`,
    /// and must lead to an authority of this key file.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>], at: Timestamp) -> Result<KeyInfo, Error> {
        let (holder, between) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        // Every key is verified as a client certificate. This also works for a server's key, which is valid
        // for making calls too.
        self.verifier.verify_client_cert(holder, between, unix_time(at))?;
        Ok(certificate::info(holder).ok_or(CertificateError::BadEncoding)?)
    }
}

/// The TLS settings of a server that presents the certificate `own`.
pub(super) fn serving(
    own: &Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(Clock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
    config.send_tls13_tickets = 0;
    // A server whose processor has no AES instructions insists on ChaCha20. Any other server lets the caller
    // choose the cipher.
    config.ignore_client_order = !has_aes();
    Ok(Arc::new(config))
}

/// The ciphers, with the fastest one for this processor first.
#[allow(deprecated, reason = "only because ring has no post-quantum key exchange")]
fn provider() -> Arc<CryptoProvider> {
    let aes = cipher_suite::TLS13_AES_128_GCM_SHA256;
    let chacha = cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
    let cipher_suites = if has_aes() { vec![aes, chacha] } else { vec![chacha, aes] };
    Arc::new(CryptoProvider { cipher_suites, ..rustls::crypto::ring::default_provider() })
}

fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// The wall clock of `runtime`, which a simulation sets.
#[derive(Debug)]
struct Clock;

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(wall_clock()))
    }
}

fn unix_time(at: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(at.secs()).unwrap_or(0)))
}

/// What is wrong with a key, and what to do. The text completes a sentence that begins with "the key".
pub(in crate::net) fn explain(error: &Error) -> &'static str {
    use rustls::AlertDescription as Alert;
    let alert = match error {
        Error::InvalidCertificate(error) => match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                return "has expired: replace it (`pohmelfs keys renew`), or correct the clock of this machine";
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                return "is not valid yet: correct the clock of this machine, or of the one that made the key";
            }
            other => other.clone().into(),
        },
        Error::AlertReceived(alert) => *alert,
        _ => Alert::BadCertificate,
    };
    match alert {
        Alert::CertificateExpired => {
            "has expired or is not valid yet by the peer's clock: compare the clocks, or replace the key \
             (`pohmelfs keys renew`)"
        }
        Alert::CertificateRevoked => "was revoked: its holder needs a new one",
        Alert::UnknownCA | Alert::DecryptError => {
            "is from another authority: the two keys belong to different clusters, or one of them was not \
             replaced when the authority changed"
        }
        Alert::UnsupportedCertificate => "is not a server's key: `pohmelfs keys server NAME` makes one",
        _ => "was not made by `pohmelfs keys`, or needs a newer program",
    }
}
