//! The first frame in each direction on every connection. It says who speaks, for which cluster, and in which
//! protocol versions.
//!
//! `net` sends it on both sides; the server checks it with [`Hello::admit`]. Holds: a server answers no
//! request before the hellos of both ends agree, and every peer knows [`Level::SERVED`]. A hello does not use
//! the codec of the messages. Its layout is fixed by hand, because every future version must understand it:
//!
//! ```text
//!    0      1       2       4      6       8         12         14   16        24        40
//!    | role | class | first | last | flags | credits | name len | 0  | node id | cluster | name ...
//!    | u8   | u8    | u16   | u16  | u16   | u32     | u16      |    | u64     | u128    | UTF-8
//!
//!    after the name:   | first level | last level | version len | version of the program ...
//!                      | u16         | u16        | u8          | UTF-8
//!
//!    flags: 1 a cluster is given, 2 a node id is given     first, last: protocol versions
//! ```
//!
//! Bytes after those in the drawing are ignored, so that a newer version can append more.

use std::fmt;

use bytes::Buf;

use crate::types::{ClusterId, Level, LevelRange, NodeId};

use super::{PROGRAM_VERSION_LEN_MAX, Program, RpcError, VersionRange};

/// Longest name in a hello, in bytes.
pub const HELLO_NAME_LEN_MAX: usize = 128;

/// The role of the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// A client of the filesystem.
    Client,
    /// A metadata server.
    Meta,
    /// A data server.
    Data,
    /// A command that an operator runs.
    Tool,
}

impl Role {
    const fn code(self) -> u8 {
        match self {
            Self::Client => 1,
            Self::Meta => 2,
            Self::Data => 3,
            Self::Tool => 4,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [Self::Client, Self::Meta, Self::Data, Self::Tool].into_iter().find(|role| role.code() == code)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Meta => "metadata server",
            Self::Data => "data server",
            Self::Tool => "tool",
        })
    }
}

/// What a connection carries. Each class has its own connection, so that blocks cannot delay a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Raft: votes, appended entries, heartbeats.
    Consensus,
    /// Requests about the namespace and the cluster: small and many.
    Metadata,
    /// Blocks: few and large.
    Bulk,
}

impl Class {
    const fn code(self) -> u8 {
        match self {
            Self::Consensus => 1,
            Self::Metadata => 2,
            Self::Bulk => 3,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [Self::Consensus, Self::Metadata, Self::Bulk].into_iter().find(|class| class.code() == code)
    }
}

/// What a client or server says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The role of the sender.
    pub role: Role,
    /// Protocol versions it understands.
    pub versions: VersionRange,
    /// Its cluster. `None` while it knows none (a new client, a data server before it has registered).
    pub cluster: Option<ClusterId>,
    /// Its node id, for servers that have one.
    pub node: Option<NodeId>,
    /// Its name for people and logs. On the wire it is cut to [`HELLO_NAME_LEN_MAX`] bytes.
    pub name: String,
    /// The program that it runs.
    pub program: Program,
}

impl Hello {
    /// A hello of this build, without a cluster or node id.
    #[must_use]
    pub fn new(role: Role, name: impl Into<String>) -> Self {
        let versions = VersionRange::OURS;
        let program = Program::this();
        Self { role, versions, cluster: None, node: None, name: name.into(), program }
    }

    /// Checks a caller and returns the protocol version that both will speak.
    ///
    /// # Errors
    /// [`RpcError::too_old`], [`RpcError::WrongVersion`] and [`RpcError::WrongCluster`]; each names the two
    /// sides.
    pub fn admit(&self, caller: &Self) -> Result<u16, RpcError> {
        self.accept_program(caller)?;
        caller.accept_program(self)?;
        let wrong_version = RpcError::WrongVersion { caller: caller.versions, server: self.versions };
        let version = self.versions.common(caller.versions).ok_or(wrong_version)?;
        match (caller.cluster, self.cluster) {
            (Some(caller), Some(server)) if caller != server => {
                Err(RpcError::WrongCluster { caller, server })
            }
            _ => Ok(version),
        }
    }

    /// Fails if the program of `peer` is too old for the sender of this hello.
    fn accept_program(&self, peer: &Self) -> Result<(), RpcError> {
        let knows_served = |hello: &Self| hello.program.levels.last >= Level::SERVED;
        if knows_served(peer) || !knows_served(self) {
            return Ok(());
        }
        Err(RpcError::too_old(format!(
            "the {} {:?} runs pohmelfs {}, which is too old for the {} {:?} with pohmelfs {}: upgrade the older \
             program (it must know format level {})",
            peer.role,
            peer.name,
            peer.program.version,
            self.role,
            self.name,
            self.program.version,
            Level::SERVED
        )))
    }
}

/// A hello as it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// The sender.
    pub hello: Hello,
    /// What the connection carries.
    pub class: Class,
    /// From a server: how many requests the caller may have in flight. From a caller: how many requests it
    /// would like to have in flight.
    pub credits: u32,
}

const FIXED_LEN: usize = 40;
const HAS_CLUSTER: u16 = 1;
const HAS_NODE: u16 = 2;

impl Greeting {
    /// Longest greeting, in bytes. A newer version may append fields, so this limit is higher than the length
    /// of any greeting that this build writes.
    pub const LEN_MAX: u32 = 4096;

    /// The bytes of the greeting: the meta of a hello frame.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Hello { role, versions, cluster, node, name, program: Program { version, levels } } = &self.hello;
        let name = &name.as_bytes()[..name.floor_char_boundary(HELLO_NAME_LEN_MAX)];
        let name_len = u16::try_from(name.len()).unwrap_or_default();
        let flags =
            if cluster.is_some() { HAS_CLUSTER } else { 0 } | if node.is_some() { HAS_NODE } else { 0 };
        let mut out = vec![role.code(), self.class.code()];
        out.extend_from_slice(&versions.first.to_le_bytes());
        out.extend_from_slice(&versions.last.to_le_bytes());
        out.extend_from_slice(&flags.to_le_bytes());
        out.extend_from_slice(&self.credits.to_le_bytes());
        out.extend_from_slice(&name_len.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&node.unwrap_or_default().0.to_le_bytes());
        out.extend_from_slice(&cluster.unwrap_or_default().0.to_le_bytes());
        out.extend_from_slice(name);
        out.extend_from_slice(&levels.first.0.to_le_bytes());
        out.extend_from_slice(&levels.last.0.to_le_bytes());
        let version = &version.as_bytes()[..version.floor_char_boundary(PROGRAM_VERSION_LEN_MAX)];
        out.push(u8::try_from(version.len()).unwrap_or_default());
        out.extend_from_slice(version);
        out
    }

    /// Reads a greeting.
    ///
    /// # Errors
    /// A text that says what is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (mut fixed, rest) = bytes.split_at_checked(FIXED_LEN).ok_or("a hello of less than 40 bytes")?;
        let role = Role::from_code(fixed.get_u8()).ok_or("a hello of an unknown role")?;
        let class = Class::from_code(fixed.get_u8()).ok_or("a hello of an unknown class")?;
        let versions = VersionRange { first: fixed.get_u16_le(), last: fixed.get_u16_le() };
        let flags = fixed.get_u16_le();
        let credits = fixed.get_u32_le();
        let name_len = usize::from(fixed.get_u16_le());
        fixed.advance(2);
        let node = NodeId(fixed.get_u64_le());
        let cluster = ClusterId(fixed.get_u128_le());
        let name = rest.get(..name_len).ok_or("a hello that ends within its name")?;
        if name_len > HELLO_NAME_LEN_MAX {
            return Err("a hello whose name is longer than 128 bytes");
        }
        let name = std::str::from_utf8(name).map_err(|_| "a hello whose name is not UTF-8")?.to_owned();
        let program = program(&rest[name_len..])?;
        let cluster = (flags & HAS_CLUSTER != 0).then_some(cluster);
        let node = (flags & HAS_NODE != 0).then_some(node);
        Ok(Self { hello: Hello { role, versions, cluster, node, name, program }, class, credits })
    }
}

/// Reads the part after the name.
fn program(mut bytes: &[u8]) -> Result<Program, &'static str> {
    const SHORT: &str = "a hello that ends within the version of its program";
    if bytes.len() < 5 {
        return Err(SHORT);
    }
    let levels = LevelRange { first: Level(bytes.get_u16_le()), last: Level(bytes.get_u16_le()) };
    let len = usize::from(bytes.get_u8());
    if len > PROGRAM_VERSION_LEN_MAX {
        return Err("a hello whose program has a version longer than 64 bytes");
    }
    let version = bytes.get(..len).ok_or(SHORT)?;
    let version = std::str::from_utf8(version).map_err(|_| "a hello whose program's version is not UTF-8")?;
    Ok(Program { version: version.to_owned(), levels })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> Greeting {
        let hello = Hello {
            cluster: Some(ClusterId(0xabcd)),
            node: Some(NodeId(3)),
            versions: VersionRange { first: 1, last: 2 },
            program: Program {
                version: "1.2".into(),
                levels: LevelRange { first: Level(1), last: Level(3) },
            },
            ..Hello::new(Role::Data, "data-3")
        };
        Greeting { hello, class: Class::Bulk, credits: 64 }
    }

    #[test]
    fn the_bytes_of_a_hello_never_change() {
        let hex: String = sample().encode().iter().map(|b| format!("{b:02x}")).collect();
        let expected = concat!(
            "03",
            "03",
            "0100",
            "0200",
            "0300",
            "40000000",
            "0600",
            "0000",
            "0300000000000000",
            "cdab0000000000000000000000000000",
            "646174612d33",
            "01000300",
            "03",
            "312e32",
        );
        assert_eq!(hex, expected);
    }

    #[test]
    fn a_hello_is_decoded_even_if_a_newer_version_appends_to_it() {
        let mut bytes = sample().encode();
        bytes.extend_from_slice(b"what a newer version appends");
        assert_eq!(Greeting::decode(&bytes), Ok(sample()));
        let nobody = Greeting { hello: Hello::new(Role::Client, ""), class: Class::Metadata, credits: 0 };
        assert_eq!(Greeting::decode(&nobody.encode()), Ok(nobody));
        let name_end = 40 + sample().hello.name.len();
        for cut in 0..=7 {
            assert!(Greeting::decode(&sample().encode()[..name_end + cut]).is_err(), "{cut} bytes of it");
        }
    }

    #[test]
    fn a_long_name_is_cut_at_a_character() {
        let long = Greeting { hello: Hello::new(Role::Tool, "\u{e9}".repeat(100) + "x"), ..sample() };
        assert_eq!(Greeting::decode(&long.encode()).unwrap().hello.name, "\u{e9}".repeat(64));
    }

    #[test]
    fn only_the_same_cluster_and_a_common_version_are_admitted() {
        let server = Hello { program: Program::this(), ..sample().hello };
        let of = |cluster, first, last| Hello {
            cluster,
            versions: VersionRange { first, last },
            ..Hello::new(Role::Client, "c")
        };
        assert_eq!(server.admit(&of(server.cluster, 1, 1)), Ok(1), "the older of two is spoken");
        assert_eq!(server.admit(&of(server.cluster, 1, 2)), Ok(2));
        assert_eq!(server.admit(&of(None, 0, 7)), Ok(2));
        assert_eq!(Hello::new(Role::Meta, "new").admit(&of(Some(ClusterId(5)), 1, 2)), Ok(2));
        assert_eq!(
            server.admit(&of(Some(ClusterId(5)), 1, 1)),
            Err(RpcError::WrongCluster { caller: ClusterId(5), server: ClusterId(0xabcd) })
        );
        for (first, last) in [(0, 0), (3, 9), (1, 0)] {
            std::assert_matches!(server.admit(&of(None, first, last)), Err(RpcError::WrongVersion { .. }));
        }
    }

    #[test]
    fn a_program_without_the_served_level_is_refused_at_either_end() {
        let ours = Hello::new(Role::Meta, "meta-1");
        for role in [Role::Client, Role::Meta, Role::Data, Role::Tool] {
            let knowing = |last| {
                let levels = LevelRange { first: Level::FIRST, last: Level(last) };
                Hello { program: Program { version: "0.6.0".into(), levels }, ..Hello::new(role, "other") }
            };
            let refusal = ours.admit(&knowing(7)).unwrap_err();
            let told = refusal.to_string();
            assert!(told.starts_with(&format!("the {role} \"other\" runs pohmelfs 0.6.0")), "{told}");
            assert_eq!(refusal.retry(), crate::types::RetryClass::Never);
            assert_eq!(knowing(7).admit(&ours), Err(refusal));
            assert_eq!((ours.admit(&knowing(8)), knowing(8).admit(&ours)), (Ok(2), Ok(2)));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_hello_or_an_error(bytes: Vec<u8>, seed in 0usize..60) {
            let _ = Greeting::decode(&bytes);
            let mut near = sample().encode();
            if let (Some(byte), Some(&new)) = (near.get_mut(seed), bytes.first()) {
                *byte = new;
            }
            let _ = Greeting::decode(&near);
        }
    }
}
