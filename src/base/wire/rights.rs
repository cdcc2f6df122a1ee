//! Messages about tokens and revoked keys, the transport of tokens, and the errors for requests that a key
//! does not allow.
//!
//! In a request, tokens follow the encoded message in the frame's meta; in a reply, they are the frame's
//! payload. So the messages themselves are the same with and without keys.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Applied, RpcError};
use crate::types::{KeyInfo, KeySerial, RetryClass, SessionId, Signing, Token, codec};

/// A request about tokens or keys; each may be repeated. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RightsRequest {
    /// Asks for the token of the caller's own session. The request may carry tokens of files; the server
    /// renews those tokens too.
    Tokens(SessionId),
    /// Which keys are revoked.
    Revoked,
    /// Which keys are revoked, and the signing keys. Only a server may ask.
    Signing,
    /// Refuse this key from now on.
    Revoke(KeySerial),
    /// Replace the signing key, if it still has this generation.
    Replace(u64),
}

impl RightsRequest {
    /// True if the request changes the state, and so goes through the raft log.
    #[must_use]
    pub const fn changes(&self) -> bool {
        matches!(self, Self::Revoke(_) | Self::Replace(_))
    }
}

/// The revoked keys and the signing keys: together they say which keys and tokens are valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The revoked keys, in order.
    pub revoked: Vec<KeySerial>,
    /// The generation of the signing key; 0 if there is none.
    pub generation: u64,
    /// The signing keys. Only a server gets them.
    pub signing: Option<Signing>,
}

/// Appends tokens to an encoded request.
///
/// # Errors
/// There are too many tokens for the codec.
pub fn attach(mut request: Vec<u8>, tokens: &[Token]) -> Result<Vec<u8>, codec::CodecError> {
    if !tokens.is_empty() {
        codec::encode_into(&tokens, &mut request)?;
    }
    Ok(request)
}

/// Decodes a request and the tokens that follow it.
///
/// # Errors
/// [`RpcError::Refused`] if the bytes are neither a plain request nor a request followed by tokens.
pub fn detach<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Vec<Token>), RpcError> {
    codec::decode(bytes).map(|request| (request, Vec::new())).or_else(|error| {
        let carrying = codec::decode::<(T, Vec<Token>)>(bytes).ok();
        carrying
            .filter(|(_, tokens)| (1..=Token::BATCH_MAX).contains(&tokens.len()))
            .ok_or_else(|| RpcError::Refused { reason: error.to_string() })
    })
}

/// Why a key was refused, with the code of the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Denial {
    /// The key may not do this.
    Forbidden = 2015,
    /// The key may change nothing.
    ReadOnly = 2016,
    /// No valid token came with a request for a block. A new token may help.
    NoToken = 2017,
}

impl Denial {
    /// The error for the holder of `key`. `why` continues the sentence "the key NAME".
    #[must_use]
    pub fn of(self, key: &KeyInfo, why: impl std::fmt::Display) -> RpcError {
        let text = format!("the key {} {why}", key.name);
        RpcError::Other { code: self as u16, text, retry: RetryClass::Never, applied: Applied::No }
    }
}

impl RpcError {
    /// The reason why the caller's key may not make the request; `None` for any other error.
    #[must_use]
    pub fn denial(&self) -> Option<Denial> {
        [Denial::Forbidden, Denial::ReadOnly, Denial::NoToken].into_iter().find(|d| *d as u16 == self.code())
    }

    /// True if a key was refused, for this request or for the whole connection.
    #[must_use]
    pub fn is_about_key(&self) -> bool {
        self.denial().is_some() || self.is_bad_key()
    }
}
