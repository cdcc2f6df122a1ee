//! Kinds of frames. Each range of numbers belongs to one kind of sender.

/// A [`super::MetaRequest`] to any metadata server.
pub const META: u16 = 0x100;
/// As [`META`], for a request for records from a client whose leases hold. A follower answers it from its
/// own state, or declines with an empty reply.
pub const LEASED: u16 = 0x101;
/// Consensus messages between metadata servers have the kinds from this number up to [`RAFT_LAST`].
pub const RAFT_FIRST: u16 = 0x200;
/// The highest kind that a consensus message can have.
pub const RAFT_LAST: u16 = 0x27f;
/// A [`super::PeerRequest`] from one metadata server to another.
pub const PEER: u16 = 0x280;
/// A request by which metadata servers divide the leader's work.
pub const DIVISION: u16 = 0x281;
/// A [`super::DataRequest`] to a data server.
pub const DATA: u16 = 0x300;
