//! [`KeyInfo`]: what a key says about its holder.
//!
//! The authority of a cluster signs a `KeyInfo` as part of a key's certificate, and `net` reads it from the
//! certificate of each peer. Holds: nothing here is secret; the encoding never changes, because key files
//! contain it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The kind of key that a request needs. Admins may do all that clients may, and servers all that admins may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Any key.
    Read,
    /// A key that is not read-only.
    Write,
    /// A key that is not confined. A request needs such a key if the servers do not check the request inode
    /// by inode.
    WholeRead,
    /// A key that is neither confined nor read-only.
    WholeWrite,
    /// An admin's key.
    Admin,
    /// A server's key. Consensus and all other requests between metadata servers need it.
    Server,
}

/// The random number of a key. A renewed key keeps its serial, so one revocation covers all certificates of
/// the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeySerial(pub u64);

impl fmt::Display for KeySerial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for KeySerial {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_serial = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = if is_serial { u64::from_str_radix(text, 16).ok() } else { None };
        number.map(Self).ok_or("the serial of a key has 16 hexadecimal digits")
    }
}

/// The kind of holder that a key is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum KeyRole {
    /// A machine that runs servers.
    Server,
    /// An operator.
    Admin,
    /// A machine or program that uses files.
    Client,
}

impl fmt::Display for KeyRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Server => "server",
            Self::Admin => "admin",
            Self::Client => "client",
        })
    }
}

/// The users for whom the holder of a key may act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum KeyUsers {
    /// Every user, root too.
    Any,
    /// Every user, but root counts as nobody.
    SquashRoot,
    /// Every caller counts as this user.
    Only {
        /// The user.
        uid: u32,
        /// The user's only group.
        gid: u32,
    },
}

/// What a key says about its holder. Only a client's key is bound to a path, to reading, or to users.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyInfo {
    /// Its number.
    pub serial: KeySerial,
    /// Its name, for people.
    pub name: String,
    /// The kind of holder that it is for.
    pub role: KeyRole,
    /// The directory to which it is bound, such as `/a/b`: never `/`, and without `.`, `..` or empty names.
    pub path: Option<String>,
    /// Its holder may change nothing.
    pub read_only: bool,
    /// The users for whom its holder may act.
    pub users: KeyUsers,
    /// When its certificate begins to be valid.
    pub begins: Timestamp,
    /// When its certificate ends.
    pub expires: Timestamp,
}

impl KeyInfo {
    /// A key that is bound to nothing, and valid from 1970 to 2262.
    #[must_use]
    pub fn new(serial: KeySerial, name: impl Into<String>, role: KeyRole) -> Self {
        Self {
            serial,
            name: name.into(),
            role,
            path: None,
            read_only: false,
            users: KeyUsers::Any,
            begins: Timestamp(0),
            expires: Timestamp(i64::MAX),
        }
    }

    /// True if the key expires less than 30 days after `at`.
    #[must_use]
    pub fn expires_soon(&self, at: Timestamp) -> bool {
        self.expires < at.plus_millis(30 * 86_400_000)
    }

    /// True if it is bound to a path, to reading, or to users.
    #[must_use]
    pub fn is_bound(&self) -> bool {
        self.path.is_some() || self.read_only || self.users != KeyUsers::Any
    }
}
