//! [`Authority`]: signs the keys of one cluster.
//!
//! `pohmelfs keys` keeps the authority in a file that no server needs. Holds: each key file gets a new
//! private key; a key cannot sign other keys; only a server's key is valid for answering calls.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber, SignatureAlgorithm,
};

use crate::runtime::{random_u64, random_u128, wall_clock};
use crate::types::{KeyInfo, KeyRole, KeySerial, Timestamp, codec};

use super::certificate::{self, URI_PREFIX};
use super::contents::SERVER_NAME;
use super::file::KeyError;
use super::key::Key;
use super::page;

const BEGIN: &str = "-----BEGIN ";
/// Maximum number of host names of a server, and maximum length of one name. These limits keep a handshake
/// within its maximum length.
const HOSTS_MAX: usize = 32;
const HOST_LEN_MAX: usize = 253;

/// The certificate authority of a cluster.
pub struct Authority {
    /// The authority's own certificate. All certificates here are PEM.
    own: String,
    /// Set while this authority replaces an old one. The first string is this authority's certificate, signed
    /// by the old authority. The second is the old authority's own certificate.
    former: Option<(String, String)>,
    issuer: Issuer<'static, KeyPair>,
}

impl From<rcgen::Error> for KeyError {
    fn from(error: rcgen::Error) -> Self {
        Self::new(format!("cannot make a certificate: {error}"))
    }
}

impl Authority {
    /// A new authority. It signs with ECDSA on the curve P-256, which browsers accept too.
    ///
    /// # Errors
    /// If the system gives no random bytes.
    pub fn new() -> Result<Self, KeyError> {
        Self::make(&rcgen::PKCS_ECDSA_P256_SHA256, None)
    }

    /// A new authority that signs with Ed25519. All its signatures have the same length, so a simulation is
    /// reproducible.
    ///
    /// # Errors
    /// As [`Authority::new`].
    pub fn for_simulation() -> Result<Self, KeyError> {
        Self::make(&rcgen::PKCS_ED25519, None)
    }

    /// A new authority to replace this one. The keys of both authorities trust each other.
    ///
    /// # Errors
    /// As [`Authority::new`].
    pub fn successor(&self) -> Result<Self, KeyError> {
        Self::make(self.issuer.key().algorithm(), Some(self))
    }

    /// True if the keys that this authority makes also trust the old authority.
    #[must_use]
    pub fn has_former(&self) -> bool {
        self.former.is_some()
    }

    /// Returns this authority without the old one: the keys that it makes from now on do not trust the old
    /// authority.
    #[must_use]
    pub fn without_former(self) -> Self {
        Self { former: None, ..self }
    }

    fn make(algorithm: &'static SignatureAlgorithm, former: Option<&Self>) -> Result<Self, KeyError> {
        let pair = KeyPair::generate_for(algorithm)?;
        let name = format!("POHMELFS authority {:016x}", random_u64());
        let mut params = params(&name, Timestamp(0), Timestamp(i64::MAX));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let former = match former {
            Some(former) => Some((params.signed_by(&pair, &former.issuer)?.pem(), former.own.clone())),
            None => None,
        };
        Ok(Self { own: params.self_signed(&pair)?.pem(), former, issuer: Issuer::new(params, pair) })
    }

    /// Parses the text that [`Authority::to_text`] produces.
    ///
    /// # Errors
    /// If the text is not the file of an authority.
    pub fn from_text(text: &[u8]) -> Result<Self, KeyError> {
        let broken =
            || KeyError::new("it is damaged, or is not the authority that `pohmelfs keys init` has made");
        let text = String::from_utf8_lossy(text);
        let blocks: Vec<String> = text.split(BEGIN).skip(1).map(|rest| format!("{BEGIN}{rest}")).collect();
        let (own, former, private) = match &blocks[..] {
            [own, private] => (own, None, private),
            [own, bridge, former, private] => (own, Some((bridge.clone(), former.clone())), private),
            _ => return Err(broken()),
        };
        let pair = KeyPair::from_pem(private).map_err(|_| broken())?;
        // Check the signature first, because rcgen panics on some certificates whose issuer name is damaged.
        if !is_self_signed(own) {
            return Err(broken());
        }
        let issuer = Issuer::from_ca_cert_pem(own, pair).map_err(|_| broken())?;
        let authority = Self { own: own.clone(), former, issuer };
        authority.key(&KeyInfo::new(KeySerial(0), "probe", KeyRole::Client)).map_err(|_| broken())?;
        Ok(authority)
    }

    /// The text of the authority's file, which contains its private key.
    #[must_use]
    pub fn to_text(&self) -> String {
        let (bridge, former) = self.former.clone().unwrap_or_default();
        let own = &self.own;
        let private = self.issuer.key().serialize_pem();
        format!("# The authority of a POHMELFS cluster. Keep it secret.\n{own}{bridge}{former}{private}")
    }

    /// The certificates with which a browser verifies the servers. They are not secret.
    #[must_use]
    pub fn certificates(&self) -> String {
        format!("{}{}", self.own, self.former.as_ref().map_or("", |(_, former)| former))
    }

    /// A new key in memory.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn key(&self, info: &KeyInfo) -> Result<Key, KeyError> {
        Key::from_text(self.issue(info, &[])?)
    }

    /// The text of a new key file. Browsers reach a server under the names or IP addresses in `hosts`.
    ///
    /// # Errors
    /// If the name or the path in `info` is not allowed, or if `hosts` has too many names or an invalid one.
    pub fn issue(&self, info: &KeyInfo, hosts: &[String]) -> Result<String, KeyError> {
        certificate::check(info).map_err(KeyError::new)?;
        if hosts.len() > HOSTS_MAX || hosts.iter().any(|host| host.len() > HOST_LEN_MAX) {
            return Err(KeyError::new(format!(
                "a key can name at most {HOSTS_MAX} hosts, each with at most {HOST_LEN_MAX} bytes"
            )));
        }
        let KeyInfo { name, role, serial, .. } = info;
        let pair = KeyPair::generate_for(self.issuer.key().algorithm())?;
        let holder = self.certify(info, hosts, &pair)?;
        let private = pair.serialize_pem();
        let short = page::periods(info, wall_clock()).map(|period| self.certify(&period, hosts, &pair));
        let short = page::labelled(&short.collect::<Result<String, _>>()?);
        let bridge = self.former.as_ref().map_or("", |(bridge, _)| bridge);
        let trusted = self.certificates();
        let head = format!("# POHMELFS {role} key {name}, serial {serial}. Keep it secret.");
        Ok(format!("{head}\n{holder}{bridge}{trusted}{short}{private}"))
    }

    /// A certificate for `pair`, in PEM.
    fn certify(&self, info: &KeyInfo, hosts: &[String], pair: &KeyPair) -> Result<String, KeyError> {
        let KeyInfo { role, serial, .. } = info;
        let mut params = params(&format!("POHMELFS {role} {serial}"), info.begins, info.expires);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if *role == KeyRole::Server {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let names = [hosts, &[SERVER_NAME.to_owned()]].concat();
            params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        }
        let said = certificate::to_hex(&codec::encode(info).map_err(KeyError::new)?);
        params.subject_alt_names.push(SanType::URI(format!("{URI_PREFIX}{said}").try_into()?));
        Ok(params.signed_by(pair, &self.issuer)?.pem())
    }
}

/// True if the certificate in `pem` carries a valid signature of its own key, so no byte of it has changed.
fn is_self_signed(pem: &str) -> bool {
    x509_parser::pem::parse_x509_pem(pem.as_bytes())
        .is_ok_and(|(_, pem)| pem.parse_x509().is_ok_and(|own| own.verify_signature(None).is_ok()))
}

fn params(name: &str, begins: Timestamp, expires: Timestamp) -> CertificateParams {
    let date = |at: Timestamp| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(at.secs()).unwrap_or(0))
    };
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date(begins);
    params.not_after = date(expires);
    // Setting the highest bit gives all serial numbers the same length.
    params.serial_number = Some(SerialNumber::from_slice(&(random_u128() | (1 << 127)).to_be_bytes()));
    params.use_authority_key_identifier_extension = true;
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_get_a_certificate_of_at_most_825_days_on_each_day_of_a_key() {
        let begins = wall_clock();
        let day = |number: u64| begins.plus_millis(number * 86_400_000);
        let info =
            KeyInfo { begins, expires: day(1828), ..KeyInfo::new(KeySerial(1), "host", KeyRole::Server) };
        let contents = Authority::new().unwrap().key(&info).unwrap().contents();
        assert_eq!((contents.own.cert.len(), contents.info.expires), (1, info.expires));
        for now in (0..1828).map(day) {
            let shown = page::current(&contents.for_page, now).unwrap();
            let validity = x509_parser::parse_x509_certificate(&shown).unwrap().1.validity().clone();
            assert!(validity.not_after.timestamp() - validity.not_before.timestamp() < 825 * 86_400);
            contents.verify(&[shown], now).unwrap();
        }
        assert_eq!(page::current(&contents.for_page, day(1829)), None);
    }

    #[test]
    fn a_damaged_name_in_the_file_of_an_authority_is_refused() {
        let text = Authority::new().unwrap().to_text().into_bytes();
        assert!(Authority::from_text(&text).is_ok());
        // The first four lines of the certificate hold the names of its issuer and its subject.
        let first = text.windows(6).position(|part| part == b"-----\n").unwrap() + 6;
        for at in (first..first + 4 * 65).filter(|at| text[*at] != b'\n') {
            for letter in (b'A'..=b'Z').chain(b'a'..=b'z').filter(|letter| *letter != text[at]) {
                let mut damaged = text.clone();
                damaged[at] = letter;
                assert!(Authority::from_text(&damaged).is_err(), "{} at {at}", char::from(letter));
            }
        }
    }
}
