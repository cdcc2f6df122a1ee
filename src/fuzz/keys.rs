//! Decoders of key files, of the certificates in them, of handshakes, and of login tokens.

use std::sync::LazyLock;

use crate::net::{Authority, Key, handshake_fuzz};
use crate::types::{KeyInfo, KeyRole, KeySerial, Timestamp};

static AUTHORITY: LazyLock<Authority> =
    LazyLock::new(|| Authority::new().and_then(|old| old.successor()).expect("an authority can be made"));
static SERVER: LazyLock<Key> = LazyLock::new(|| {
    AUTHORITY.key(&KeyInfo::new(KeySerial(1), "host", KeyRole::Server)).expect("the key is valid")
});

fn client() -> KeyInfo {
    KeyInfo { path: Some("/a".into()), ..KeyInfo::new(KeySerial(2), "laptop", KeyRole::Client) }
}

pub(super) fn key_file(input: &[u8]) {
    if let Ok(key) = Key::from_text(input) {
        assert_eq!(*key.info(), client(), "a changed certificate is refused");
    }
    if let Ok(authority) = Authority::from_text(input) {
        authority.key(&client()).expect("an authority that was read can sign");
    }
}

pub(super) fn key_file_seeds() -> Vec<Vec<u8>> {
    vec![AUTHORITY.issue(&client(), &[]).expect("the key is valid").into(), AUTHORITY.to_text().into()]
}

pub(super) fn handshake(input: &[u8]) {
    handshake_fuzz::both_ends(&SERVER, input);
}

pub(super) fn handshake_seeds() -> Vec<Vec<u8>> {
    handshake_fuzz::recorded(&SERVER)
}

pub(super) fn login(input: &[u8]) {
    // Also try the input mapped to hex digits: most mutations would only make the token invalid hexadecimal.
    let digit = |byte: &u8| {
        if byte.is_ascii_hexdigit() { *byte } else { b"0123456789abcdef"[usize::from(byte % 16)] }
    };
    for token in [input, &input.iter().map(digit).collect::<Vec<_>>()] {
        assert!(SERVER.check_login(token).is_err(), "no change makes an expired token valid");
    }
}

pub(super) fn login_seeds() -> Vec<Vec<u8>> {
    vec![SERVER.login(Timestamp(1 << 60)).expect("a server may log in").into()]
}
