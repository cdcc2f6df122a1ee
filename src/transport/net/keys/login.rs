//! Keys for HTTP: the caller shows no certificate in TLS, and sends a login token instead.
//!
//! A token consists of an expiry time, a key's signature of that time, and the certificates of that key.
//! Holds: every server can check a token without a shared secret; a token is valid only while its key is
//! valid; a token works only for HTTP.

use std::sync::Arc;

use ring::signature::{ECDSA_P256_SHA256_ASN1, ED25519, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{ServerConfig, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::runtime::wall_clock;
use crate::types::{KeyInfo, KeyRole, Timestamp, codec};

use super::certificate::{from_hex, public_key, to_hex};
use super::contents::{explain, serving};
use super::file::KeyError;
use super::key::Key;

/// The maximum length of a token. A usual token has about 1500 hexadecimal digits.
const TOKEN_LEN_MAX: usize = 32 << 10;

#[derive(Serialize, Deserialize)]
struct Token {
    until: Timestamp,
    signature: Vec<u8>,
    chain: Vec<Vec<u8>>,
}

/// The text that a key signs for a token. The data that TLS signs begins with spaces and this text does not,
/// so a signature made for TLS is useless for a token, and the other way round.
fn message(until: Timestamp) -> Vec<u8> {
    format!("POHMELFS login until {}", until.0).into_bytes()
}

/// Refuses a confined key, because HTTP shows all names, whatever the permissions are.
fn sees_all(info: &KeyInfo) -> Result<(), KeyError> {
    if info.is_confined() {
        return Err(KeyError::new("a key that is bound to a directory or to users cannot log in"));
    }
    Ok(())
}

impl Key {
    /// A login token that the HTTP routes accept until the time `until`.
    ///
    /// # Errors
    /// If this key is confined (bound to a directory or to users), or if it cannot sign a token.
    pub fn login(&self, until: Timestamp) -> Result<String, KeyError> {
        sees_all(&self.info())?;
        self.sign_token(until)
    }

    fn sign_token(&self, until: Timestamp) -> Result<String, KeyError> {
        let own = self.contents().own.clone();
        let signer =
            own.key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::ED25519]);
        let signer = signer.ok_or_else(|| KeyError::new("this kind of key cannot sign a token"))?;
        let signature = signer.sign(&message(until)).map_err(KeyError::new)?;
        let token = Token { until, signature, chain: own.cert.iter().map(|one| one.to_vec()).collect() };
        Ok(to_hex(&codec::encode(&token).map_err(KeyError::new)?))
    }

    /// Checks a login token that the holder of another key has made.
    ///
    /// # Errors
    /// If the token is damaged or has expired, or if its key is confined or not trusted.
    pub fn check_login(&self, token: &[u8]) -> Result<(), KeyError> {
        sees_all(&self.signer_of(token)?)
    }

    /// As [`Key::check_login`], for what only an admin may see.
    ///
    /// # Errors
    /// Also if the token's key is a client's.
    pub fn check_admin_login(&self, token: &[u8]) -> Result<(), KeyError> {
        let info = self.signer_of(token)?;
        if info.role == KeyRole::Client {
            return Err(KeyError::new("this needs the token of an admin's key"));
        }
        sees_all(&info)
    }

    /// The key that has signed a valid token.
    fn signer_of(&self, token: &[u8]) -> Result<KeyInfo, KeyError> {
        let broken = || KeyError::new("this is not a whole token");
        let bytes = Some(token).filter(|token| token.len() <= TOKEN_LEN_MAX).and_then(from_hex);
        let Token { until, signature, chain } =
            codec::decode(&bytes.ok_or_else(broken)?).map_err(|_| broken())?;
        let public = chain.first().and_then(|holder| public_key(holder)).ok_or_else(broken)?;
        let signed = message(until);
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public)
            .verify(&signed, &signature)
            .or_else(|_| UnparsedPublicKey::new(&ED25519, public).verify(&signed, &signature))
            .map_err(|_| broken())?;
        let chain: Vec<CertificateDer<'_>> = chain.into_iter().map(Into::into).collect();
        let info = self
            .judge(&chain)
            .map_err(|e| KeyError::new(format!("the key of this token {}", explain(&e))))?;
        if wall_clock() > until {
            return Err(KeyError::new("this token has expired"));
        }
        Ok(info)
    }

    /// The settings for a TLS connection of a browser.
    ///
    /// # Errors
    /// If rustls refuses the settings.
    #[macros::boxed]
    pub async fn for_browsers(&self) -> Result<Arc<ServerConfig>, rustls::Error> {
        let contents = self.fresh().await;
        let mut own = (*contents.own).clone();
        if let Some((holder, short)) =
            own.cert.first_mut().zip(super::page::current(&contents.for_page, wall_clock()))
        {
            *holder = short;
        }
        serving(&Arc::new(own), WebPkiClientVerifier::no_client_auth())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Authority;
    use super::*;
    use crate::types::{KeySerial, KeyUsers};

    #[test]
    fn an_admin_login_needs_the_token_of_an_admin() {
        let authority = Authority::new().unwrap();
        let server = authority.key(&KeyInfo::new(KeySerial(1), "host", KeyRole::Server)).unwrap();
        for (role, is_admitted) in [(KeyRole::Client, false), (KeyRole::Admin, true)] {
            let key = authority.key(&KeyInfo::new(KeySerial(2), "other", role)).unwrap();
            let token = key.login(wall_clock().plus_millis(3_600_000)).unwrap();
            assert_eq!(server.check_admin_login(token.as_bytes()).is_ok(), is_admitted);
        }
    }

    #[test]
    fn a_login_token_must_be_unchanged_unexpired_and_from_an_unconfined_key() {
        let authority = Authority::new().unwrap();
        let server = authority.key(&KeyInfo::new(KeySerial(1), "host", KeyRole::Server)).unwrap();
        let client = KeyInfo::new(KeySerial(2), "laptop", KeyRole::Client);
        let key = authority.key(&client).unwrap();
        let soon = wall_clock().plus_millis(3_600_000);
        let said = |token: &str| format!("{:?}", server.check_login(token.as_bytes()));
        assert_eq!(said(&key.login(soon).unwrap().to_uppercase()), "Ok(())");

        let old = key.login(Timestamp(1)).unwrap();
        assert!(said(&old).contains("token has expired"));
        let old: Token = codec::decode(&from_hex(old.as_bytes()).unwrap()).unwrap();
        assert!(
            said(&to_hex(&codec::encode(&Token { until: soon, ..old }).unwrap())).contains("not a whole")
        );
        let foreign = Authority::new().unwrap().key(&client).unwrap();
        assert!(said(&foreign.login(soon).unwrap()).contains("another authority"));
        for (path, users) in [(Some("/a".to_owned()), KeyUsers::Any), (None, KeyUsers::SquashRoot)] {
            let bound = authority.key(&KeyInfo { path, users, ..client.clone() }).unwrap();
            assert!(said(&bound.sign_token(soon).unwrap()).contains("cannot log in"));
        }
        server.set_revoked([client.serial].into());
        assert!(said(&key.login(soon).unwrap()).contains("was revoked"));
    }
}
