//! Tokens are capabilities, signed with an HMAC. Each proves that a server has given the holder of a key
//! access to a file, a session or bytes of a block.
//!
//! Metadata servers sign them, clients keep them, and all servers verify them (decision 0030). Holds: a token
//! is valid only with one client's key. The token expires when the cluster has replaced its signing key
//! twice; no clock is involved. Debug output never shows a signing key.

use std::fmt;

use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{BlockId, BlockRef, GroupId, InodeId, KeySerial, SessionId};

/// What a token allows. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Using this inode in requests. The inode is not a directory.
    File(InodeId),
    /// Storing and reading blocks under the ids of this session.
    Session(SessionId),
    /// Reading a range of a block. The rest of the block may belong to other files.
    Bytes {
        /// The block.
        block: BlockId,
        /// The block's group, which says how the block is coded. The token must fix the group too. Otherwise
        /// a request could name a group with another erasure code, and the server would then read from shards
        /// that hold bytes outside the allowed range.
        group: GroupId,
        /// The first byte.
        from: u32,
        /// The first byte after the range.
        to: u32,
    },
}

impl Scope {
    /// True if the scope allows reading `len` bytes at `offset` of a block.
    #[must_use]
    pub fn lets_read(self, wanted: &BlockRef, offset: u32, len: u32) -> bool {
        match self {
            Self::File(_) => false,
            Self::Session(session) => session == wanted.id.session,
            Self::Bytes { block, group, from, to } => {
                (block, group) == (wanted.id, wanted.group)
                    && from <= offset
                    && offset.checked_add(len).is_some_and(|end| end <= to)
            }
        }
    }

    /// The bytes that are signed.
    fn text(self, key: KeySerial) -> [[u8; 8]; 7] {
        let numbers = match self {
            Self::File(inode) => [key.0, 0, inode.0, 0, 0, 0, 0],
            Self::Session(session) => [key.0, 1, session.0, 0, 0, 0, 0],
            Self::Bytes { block, group, from, to } => {
                [key.0, 2, block.session.0, block.index, group.0.into(), from.into(), to.into()]
            }
        };
        numbers.map(u64::to_be_bytes)
    }
}

/// A signed scope. A token is no secret, because it works only with the key that it was made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// What it allows.
    pub scope: Scope,
    /// Which signing key made it.
    pub generation: u64,
    /// HMAC-SHA-256 of the scope and of the serial of the holder's key.
    pub signature: [u8; 32],
}

impl Token {
    /// Maximum number of tokens in one message: one for each entry in a page of a directory.
    pub const BATCH_MAX: usize = 4096;
}

/// The random bytes with which tokens are signed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(pub [u8; 32]);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The signing keys whose tokens are valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signing {
    /// The number of the current key, from 1.
    pub generation: u64,
    /// Signs new tokens.
    pub current: SigningKey,
    /// The key before `current`. Its tokens still count, so that clients have time to renew them.
    pub previous: Option<SigningKey>,
}

impl Signing {
    /// The signing keys after a replacement. The key `current` signs from now on, and `old.current` becomes
    /// the previous key.
    #[must_use]
    pub fn after(old: Option<&Self>, current: SigningKey) -> Self {
        let generation = old.map_or(1, |old| old.generation.wrapping_add(1));
        Self { generation, current, previous: old.map(|old| old.current) }
    }

    /// A token of each scope for the holder of `key`.
    pub fn sign(&self, key: KeySerial, scopes: impl IntoIterator<Item = Scope>) -> Vec<Token> {
        let signer = hmac::Key::new(hmac::HMAC_SHA256, &self.current.0);
        let sign = |scope: Scope| {
            let mut signature = [0; 32];
            signature.copy_from_slice(hmac::sign(&signer, scope.text(key).as_flattened()).as_ref());
            Token { scope, generation: self.generation, signature }
        };
        scopes.into_iter().map(sign).collect()
    }

    /// True if the token was made for `key`, with the current signing key or the previous one.
    #[must_use]
    pub fn verifies(&self, key: KeySerial, token: &Token) -> bool {
        let signed_with = match self.generation.checked_sub(token.generation) {
            Some(0) => Some(self.current),
            Some(1) => self.previous,
            _ => None,
        };
        signed_with.is_some_and(|SigningKey(bytes)| {
            let signer = hmac::Key::new(hmac::HMAC_SHA256, &bytes);
            hmac::verify(&signer, token.scope.text(key).as_flattened(), &token.signature).is_ok()
        })
    }
}

/// Revokes a key, or replaces the signing key. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RightsStep {
    /// This key is refused from now on.
    Revoke(KeySerial),
    /// Replaces the signing key. The step changes nothing unless the current key has the generation `after`,
    /// so the step may be repeated.
    Replace {
        /// The generation of the signing key to replace; 0 if the cluster has no signing key yet.
        after: u64,
        /// The new key.
        key: SigningKey,
    },
}

impl RightsStep {
    /// Maximum number of revoked keys. The list must stay small, because each data server fetches all of it
    /// every second.
    pub const REVOKED_MAX: usize = 16_384;
}
