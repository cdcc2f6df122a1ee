//! The messages inside frames: requests to metadata servers, between metadata servers, and to data servers.
//!
//! `types::codec` encodes them into the meta part of a frame; the bytes of blocks travel next to it as
//! payload.
//! Holds: the position of a variant is its encoding, so new variants go to the end; a changed struct needs a
//! new protocol version.
//! Not here: commands. A request says what the sender wants; a command says what the leader decided.

use serde::{Deserialize, Serialize};

use crate::types::{
    BlockId, BlockRef, Claim, ClusterId, ClusterMap, Cred, Epoch, FsError, FsResult, InodeId, Level,
    LogIndex, NodeAddress, NodeId, NodeReport, NodeSpec, NodeState, PolicyOf, Query, QueryReply, Records,
    RequestId, RestoreStep, SessionId, Timestamp, Unreferenced, Update, UpdateResult,
};

use super::claims::ClaimsRequest;
pub use super::data::{DataReply, DataRequest, ReplicaState};
use super::dump::{DumpReply, DumpRequest, RestoreProgress, RestoreRefusal};
use super::members::{MembersOutcome, MembersRequest, Refusal};
pub use super::peers::{DiskRoom, HealthReply, Introduction, Process};
use super::recovery::{Duties, Home, Order, Ordered, Report};
#[doc(inline)]
pub use super::renewal::KeepAlive;
use super::rights::{RightsRequest, Trust};
pub use super::topic::Topic;

pub mod kind;

/// An update, with the numbers by which the server recognizes a resend and applies the update only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateRequest {
    /// The session that sends the update; 0 for [`Update::OpenSession`].
    pub session: SessionId,
    /// Number within the session, from 1.
    pub request: RequestId,
    /// The client has received the replies to all requests below this number.
    pub lowest_unanswered: RequestId,
    /// The user with whose rights the update runs.
    pub cred: Cred,
    /// The change itself.
    pub update: Update,
}

/// Requests to any metadata server. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaRequest {
    /// Change the namespace. Answered by [`MetaReply::Updated`] once a majority has it on disk.
    Update(UpdateRequest),
    /// Ask the namespace. Answered by [`MetaReply::Answered`].
    Query {
        /// The user with whose rights the query runs.
        cred: Cred,
        /// The question itself.
        query: Query,
        /// Epoch of the caller's cluster map. If that map is old, the answer has addresses of data servers.
        epoch: Epoch,
        /// How new the answer has to be.
        reading: Reading,
    },
    /// The session is still in use. Answered by [`MetaReply::KeptAlive`].
    KeepAlive(KeepAlive),
    /// A data server introduces itself. Answered by [`MetaReply::Registered`].
    Register {
        /// Identity and address of the data server.
        spec: NodeSpec,
        /// The cluster id that is stored in the server's directories; `None` if they have no id yet.
        cluster: Option<ClusterId>,
    },
    /// A data server is alive. Answered by [`MetaReply::Heartbeat`].
    Heartbeat(NodeReport),
    /// Asks for the blocks in the reclaim queue that belong to the groups of one data server. Answered by
    /// [`MetaReply::ReclaimList`].
    ReclaimList {
        /// The data server whose groups are meant.
        node: NodeId,
        /// Only blocks after this one.
        after: Option<BlockId>,
        /// Maximum number of blocks in the answer.
        limit: u32,
    },
    /// A data server has deleted its replicas of these blocks, or never had any. Answered by
    /// [`MetaReply::Done`].
    Reclaimed {
        /// The data server that sends this.
        node: NodeId,
        /// The deleted blocks, at most [`BLOCKS_MAX`].
        blocks: Vec<BlockId>,
    },
    /// Asks whether to keep or delete blocks that a data server found in its directories. Answered by
    /// [`MetaReply::Fates`].
    Fates {
        /// The blocks found, at most [`BLOCKS_MAX`].
        blocks: Vec<BlockId>,
    },
    /// Blocks that extents refer to, in order of their ids. Answered by [`MetaReply::Blocks`].
    Blocks {
        /// Only blocks whose group includes this data server. `None`: all blocks.
        node: Option<NodeId>,
        /// Only blocks after this one.
        after: Option<BlockId>,
        /// Maximum number of blocks that the server looks at; the answer may have fewer.
        limit: u32,
    },
    /// Test the invariants of the whole namespace. Answered by [`MetaReply::Checked`].
    Check,
    /// Status of the cluster as JSON, as the HTTP endpoint gives it. Answered by [`MetaReply::Status`].
    Status,
    /// Asks for the last index in the server's log, for [`Reading::Beside`]. Answered by
    /// [`MetaReply::Accepted`]. A server refuses with `NotReady` if it may have forgotten entries that it
    /// once accepted, for example because it started with an empty disk.
    Accepted,
    /// Change the set of metadata servers, or the leader. Answered by [`MetaReply::Members`].
    Members(MembersRequest),
    /// Fetch a copy of the whole state, block by block. Answered by [`MetaReply::Dump`].
    Dump(DumpRequest),
    /// A part of a dump whose state this cluster should take over. Answered by [`MetaReply::Restore`].
    Restore(RestoreStep),
    /// A data server reports how much it keeps only for the grace after a restore, and asks for the current
    /// grace. Answered by [`MetaReply::Grace`].
    Grace {
        /// The data server that sends this.
        node: NodeId,
        /// What the data server keeps; none: not counted yet.
        kept: Option<Kept>,
    },
    /// Holds its position.
    Lease(Unused),
    /// A data server reports that it still runs, although a second server has registered under the same id.
    /// Answered by [`MetaReply::Done`].
    Replaced {
        /// The id that both data servers use.
        node: NodeId,
        /// The sender's address.
        address: NodeAddress,
    },
    /// How many more files the metadata servers have room for. Answered by [`MetaReply::FilesFree`].
    FilesFree,
    /// Holds its position.
    Troubles(Unused),
    /// Get the records from which the client can answer a query itself. Answered by [`MetaReply::Records`],
    /// from the leader.
    Records(RecordsRequest),
    /// Wait for recalls. The leader answers with [`MetaReply::Watched`] once there is a recall.
    Watch {
        /// The client that keeps records.
        holder: Holder,
        /// Longest wait, in milliseconds.
        wait_ms: u32,
        /// True if the client uses the records and wants a longer lease.
        prolongs: bool,
    },
    /// An `Update` of a client that keeps records. Answered by [`MetaReply::Changed`].
    Change(ChangeRequest),
    /// A report as JSON, as the HTTP endpoints give it. Answered by [`MetaReply::Shown`].
    Show(Topic),
    /// A data server reports its background work. Answered by [`MetaReply::Duties`], from the leader.
    Report(Report),
    /// A data server asks where its stored blocks belong. Answered by [`MetaReply::Homes`].
    Homes {
        /// The data server that asks.
        node: NodeId,
        /// The blocks, at most [`BLOCKS_MAX`].
        blocks: Vec<BlockId>,
    },
    /// An operator directs the background work. Answered by [`MetaReply::Ordered`], from the leader.
    Order(Order),
    /// Watch, recall or end claims on files. Answered by [`MetaReply::Claims`], from the leader.
    Claims(ClaimsRequest),
    /// Tokens and revoked keys. Answered by [`MetaReply::Trust`] or [`MetaReply::Done`].
    Rights(RightsRequest),
    /// A question of a holder. Answered by [`MetaReply::Delegation`], from the leader.
    Delegation(super::delegations::DelegationRequest),
    /// The policy of a file or directory. Answered by [`MetaReply::Policy`].
    Policy(InodeId),
    /// A dump was written. Answered by [`MetaReply::Done`].
    Backup(super::dump::BackupRequest),
    /// A data server follows the history of the state.
    History(super::history::HistoryRequest),
    /// A client will never publish these blocks, at most [`BLOCKS_MAX`]. Answered by [`MetaReply::Done`].
    Abandon(Vec<Unreferenced>),
    /// The size and the time of a claimed file. Answered by [`MetaReply::Peeked`], from the leader.
    Peek(super::claims::Peek),
    /// A question about quotas or the trash. Any server answers.
    Space {
        cred: Cred,
        query: crate::types::space::SpaceQuery,
    },
    /// Like `Show`, for quotas, the trash and snapshots.
    Page(super::topic::PageTopic),
    /// A question about snapshots; any server answers.
    Past {
        cred: Cred,
        query: crate::types::past::PastQuery,
    },
    /// Asks the mounts to store their changes, and waits a moment for them.
    Flush(crate::types::snapshots::Flush),
    /// The format level, as far as the asked server has applied the log.
    Level,
    /// The changes below a watched directory; any server answers.
    Feed(crate::types::feed::FeedQuery),
    /// Like `Flush`, but waits for a silent mount only if it holds something in or below this directory.
    FlushBelow(InodeId, crate::types::snapshots::Flush),
    /// Like `Policy`, with the tier.
    TieredPolicy(InodeId),
    /// Answered like `Order`.
    SetTier(crate::types::TierOrder),
    /// Like `Register`, for a data server of the fast tier.
    RegisterFast {
        spec: NodeSpec,
        cluster: Option<ClusterId>,
    },
    Background(super::background::BackgroundRequest),
    /// A writer has found the data servers full. Answered by [`MetaReply::MakingRoom`].
    MakeRoom,
    /// An operator adds, maintains or retires a machine.
    Machines(crate::types::machines::MachineRequest),
    /// The configuration of the metadata server `node` differs from the settings of the cluster.
    Configured {
        node: NodeId,
        settings: crate::types::machines::Settings,
    },
    /// Is this server still working on checks and dumps?
    Progress,
    /// As `KeepAlive`. Answered by [`MetaReply::Renewed`].
    Renew(super::renewal::Renewal),
    /// Like `Feed`, with the names that any user of the key may list.
    FeedOfUsers(crate::types::feed::FeedQuery),
    Sites(super::sites::SitesRequest),
    /// An encoded `Update` or `Change`, with its origin. A gateway may state only the `via`.
    Attributed(std::sync::Arc<crate::types::audit::AuditOrigin>, bytes::Bytes),
    /// Like `Feed`, with actors and deeds.
    Audit(crate::types::feed::FeedQuery),
    /// A server has received this order during an audit.
    NoteOrder(std::sync::Arc<crate::types::audit::AuditOrigin>, String),
    /// Measure something on the server that is asked.
    Probe(super::probe::Probe),
    /// The current findings of a running data server, as a list of `health::Finding` in JSON. They replace
    /// those of its last report. Answered by [`MetaReply::Done`].
    Findings {
        node: NodeId,
        json: String,
    },
    /// The order of a `NoteOrder` has ended.
    NoteOutcome(std::sync::Arc<crate::types::audit::AuditOrigin>, String, crate::types::audit::OrderOutcome),
    /// A dump is about to be restored: an empty server may found a cluster without its former voters.
    ExpectRestore,
    /// The limits of keys and access keys.
    Limits(super::limits::LimitsRequest),
    /// A client names its busiest users. Answered by [`MetaReply::Done`], from the leader.
    Consumers(crate::types::consumers::ConsumerReport),
    /// Asks for a lease on the list of all snapshots. Answered by [`MetaReply::Watched`], whose terms have no
    /// span if the lease is refused.
    LeaseSnapshots(Holder),
    /// As `Records`, but the leader gives the lease even right after a recall.
    LeaseFirmly(RecordsRequest),
}

impl MetaRequest {
    /// True if the server holds its answer back until something happens.
    #[must_use]
    pub const fn waits(&self) -> bool {
        use super::claims::{ClaimsRequest, Peek};
        matches!(
            self,
            Self::Query { query: Query::LockWaits { .. }, .. }
                | Self::Watch { .. }
                | Self::Claims(ClaimsRequest::Watch(_) | ClaimsRequest::Recall(_))
                | Self::Flush(_)
                | Self::FlushBelow(..)
                | Self::Feed(_)
                | Self::FeedOfUsers(_)
                | Self::Audit(_)
                | Self::Peek(Peek::Ask(_))
        )
    }
}

/// Maximum number of troubles in one report of a data server.
pub const TROUBLES_MAX: usize = 64;

/// The content of a variant that only holds its position, so that later variants keep their numbers. It has
/// no value: such a message cannot be made, and fails to decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unused {}

/// Tells the leader which client keeps records, and which recalls that client has received and carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// A random id that the client chooses. The client chooses a new id whenever it forgets all its records.
    pub client: u64,
    /// The random id that the leader chose ([`Terms::life`]); 0 before the leader's first answer.
    pub life: u64,
    /// The number of the last recall that the client has carried out. All earlier recalls are done too.
    pub seen: u64,
    /// The number of the last recall that the client has received. It may be higher than `seen`: a recall
    /// counts as carried out only after the kernel's cached copies of the recalled answers have expired.
    pub told: u64,
    /// The newest format level that the client knows. A leader of release 0.7 compares it with the cluster's.
    pub level: Level,
}

/// The records of an inode are about to change: the client must not rely on them any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The sequence number of this recall. Each client has its own sequence.
    pub number: u64,
    /// The inode whose records change.
    pub inode: InodeId,
}

impl Recall {
    /// The id under which the list of all snapshots is leased and recalled. No inode has it, and only clients
    /// that have sent [`MetaRequest::LeaseSnapshots`] meet it.
    pub const SNAPSHOTS: InodeId = InodeId(u64::MAX);
}

/// How long a client may rely on its records, and which of them are recalled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// A random id, chosen by the leader. If the client has another value, it must forget all its records.
    pub life: u64,
    /// Length of the lease in milliseconds, counted from the moment the request was sent; 0: the lease is not
    /// extended.
    pub span_ms: u32,
    /// Recalls that the client has not confirmed yet. The client carries them out before it uses anything
    /// else of the answer.
    pub recalls: Vec<Recall>,
}

/// A request for the records behind a query, so that the client can answer it by itself the next time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsRequest {
    /// The client that keeps the records.
    pub holder: Holder,
    /// The user with whose rights the query runs.
    pub cred: Cred,
    /// The question itself.
    pub query: Query,
    /// The epoch of the client's copy of the groups. If it is the newest, the answer omits the groups.
    pub epoch: Epoch,
}

/// The records from which the answer to a question follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsReply {
    /// How long the client may rely on the records.
    pub terms: Terms,
    /// The records, as they are stored. If `refused` has an inode, the leader adds the record of the format
    /// level, which tells the client whether it may send [`MetaRequest::LeaseFirmly`].
    pub records: Records,
    /// Inodes that other clients are changing. The client may use their records only for this one question.
    pub refused: Vec<InodeId>,
    /// Log index of the state that the records come from. That state shows every update acknowledged before
    /// the question.
    pub as_of: LogIndex,
    /// Current epoch of the cluster map.
    pub epoch: Epoch,
}

/// An update of a client that keeps records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// The update.
    pub update: UpdateRequest,
    /// The client that sends the update.
    pub holder: Holder,
    /// The client promises not to use its records of these inodes until the reply arrives; at most
    /// [`ChangeRequest::OWN_MAX`] inodes. If the update touches any other inode, the records of that inode
    /// are recalled from this client too.
    pub own: Vec<InodeId>,
    /// Queries that run with the rights of root after the update, at most [`ChangeRequest::THEN_MAX`]. The
    /// reply brings the records that answer them. If the update is `Accessed`, these queries are ignored, and
    /// the reply brings the records of the accessed inodes.
    pub then: Vec<Query>,
}

impl ChangeRequest {
    /// Maximum number of inodes in `own`: as many as a holder takes at a time.
    pub const OWN_MAX: usize = crate::types::DelegationUpdate::TAKE_MAX;
    /// Maximum number of queries in `then`.
    pub const THEN_MAX: usize = 4;
}

/// How new the answer to a query must be. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reading {
    /// The answer shows every update that was acknowledged before the question. The asked server ensures this
    /// without the caller's help.
    Exact,
    /// A stale read: the server answers from its own state, without proof that this state is the newest. The
    /// answer carries the log index of that state, so the caller can compare it with the index that it needs.
    Stale,
    /// A majority read: as `Exact`, but with the caller's help. While it waits for the answer, the caller
    /// asks the listed servers how far their logs go ([`MetaRequest::Accepted`]). The asked server answers at
    /// once from its own state if it has applied its whole log, and if it forms a majority of the voters
    /// together with the listed servers. Otherwise it proceeds as for `Exact`. An immediate answer carries
    /// the log index of that state, and is exact if no log of a listed server goes beyond that index.
    Beside(Vec<NodeId>),
}

/// Maximum number of blocks in one request or reply.
pub const BLOCKS_MAX: usize = 4096;

/// Longest request to a metadata server, in bytes. A longer one makes the server close the connection.
pub const META_REQUEST_LEN_MAX: u32 = 1 << 20;

/// Answers of a metadata server. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaReply {
    /// To `Update`.
    Updated {
        /// The result of the update; the same for every resend.
        result: UpdateResult,
        /// Current epoch of the cluster map.
        epoch: Epoch,
    },
    /// To `Query`.
    Answered {
        /// The answer.
        result: FsResult<QueryReply>,
        /// Current epoch of the cluster map.
        epoch: Epoch,
        /// Addresses of the data servers named in the answer; empty if the caller's map is the newest.
        addresses: Vec<(NodeId, NodeAddress)>,
        /// The answer shows every update up to this log index. For [`Reading::Beside`], `None` means that the
        /// answer is exact. `Some` means that the caller must check: the answer is exact if the logs of all
        /// listed servers end at or before this index.
        as_of: Option<LogIndex>,
    },
    /// To `KeepAlive`.
    KeptAlive {
        /// Orphans that the session may have open. In its next keep-alive, the client says which of them are
        /// open.
        ask: Vec<InodeId>,
        /// Current epoch of the cluster map.
        epoch: Epoch,
    },
    /// The session has expired or never existed.
    SessionGone,
    /// To `Register`.
    Registered {
        /// The cluster's id, which the data server writes into its directories.
        cluster: ClusterId,
        /// The whole cluster map.
        map: Box<ClusterMap>,
    },
    /// To `Register` and `Heartbeat`: the reason for a refusal.
    Refused(FsError),
    /// To `Heartbeat`.
    Heartbeat {
        /// The sender's state in the cluster map; none: the data server must register (again).
        state: Option<NodeState>,
        /// Current epoch of the cluster map.
        epoch: Epoch,
        /// True if the reclaim queue has blocks of the sender's groups: it should ask for them at once.
        reclaimable: bool,
    },
    /// To `ReclaimList`.
    ReclaimList(Vec<Unreferenced>),
    /// To `Fates`, in the order of the request.
    Fates(Vec<BlockFate>),
    /// To `Blocks`.
    Blocks {
        /// The blocks, in order of their ids.
        blocks: Vec<BlockRef>,
        /// The value of `after` for the next page. `None`: this was the last page.
        next: Option<BlockId>,
    },
    /// To `Check`.
    Checked {
        /// The broken invariants, worded for people, at most 1,000; empty if all is well.
        violations: Vec<String>,
        /// Log index of the state that was checked.
        at: LogIndex,
        /// Number of inodes.
        inode_count: u64,
        /// Number of blocks that extents refer to.
        block_count: u64,
    },
    /// To `Status`.
    Status(String),
    /// To requests whose answer carries no data.
    Done,
    /// To `Accepted`.
    Accepted {
        /// The server that answers.
        node: NodeId,
        /// The end of its log, whether committed or not.
        index: LogIndex,
        /// The leader, as far as this server knows. Updates take effect soonest there.
        leader: Option<NodeId>,
    },
    /// To `Members`.
    Members(Result<MembersOutcome, Refusal>),
    /// To `Dump`.
    Dump(DumpReply),
    /// To `Restore`: the progress, or the reason for a refusal.
    Restore(Result<RestoreProgress, RestoreRefusal>),
    /// To `Grace`: the current grace, if there is one.
    Grace(Option<Grace>),
    /// Holds its position.
    Leased(Unused),
    /// To `FilesFree`: the approximate number; none: not known yet.
    FilesFree(Option<u64>),
    /// To `Records`.
    Records(RecordsReply),
    /// To `Watch`.
    Watched(Terms),
    /// To `Change`.
    Changed {
        /// The result of the update; the same for every resend.
        result: UpdateResult,
        /// Current epoch of the cluster map.
        epoch: Epoch,
        /// The records that answer the queries in `then`, if the update took effect.
        then: Option<RecordsReply>,
    },
    /// To `Show`.
    Shown {
        /// The HTTP status: 200 for a report, another one for an error.
        http: u16,
        /// The report or the error.
        json: String,
    },
    /// To `Report`.
    Duties(Duties),
    /// To `Homes`, in the order of the request.
    Homes(Vec<Home>),
    /// To `Order`.
    Ordered(Ordered),
    /// To `Claims`.
    Claims(Vec<Claim>),
    /// To `Query`, in place of `Answered`, if the answer includes claimed files and the caller supports
    /// claims.
    Claimed {
        /// The answer. It lacks the writes that the holders of `claims` have not published yet.
        reply: QueryReply,
        /// The claims on the files in the answer.
        claims: Vec<Claim>,
        /// Current epoch of the cluster map.
        epoch: Epoch,
        /// Has the same meaning as `as_of` in [`MetaReply::Answered`].
        as_of: Option<LogIndex>,
    },
    /// To `Rights`.
    Trust(Box<Trust>),
    /// To `Delegation`, and to a `Query` that meets delegated inodes.
    Delegation(super::delegations::DelegationReply),
    /// To `Policy`.
    Policy(PolicyOf),
    /// To `History`.
    History(super::history::HistoryReply),
    /// To `Peek`: what the writer has told in time.
    Peeked(Option<super::claims::Written>),
    /// Answer to `Space`.
    Space(crate::types::FsResult<crate::types::space::SpaceAnswer>),
    /// The answer about snapshots.
    Past {
        result: crate::types::FsResult<crate::types::past::PastAnswer>,
        epoch: Epoch,
    },
    /// How far the round has come.
    Flush(crate::types::snapshots::Flush),
    /// To `Level`.
    Level(Level),
    /// To `Feed`.
    Feed(FsResult<crate::types::feed::FeedAnswer>),
    /// The encoded reply to an update or a keep-alive, with watched files whose close the session owes.
    Unclosed {
        files: Vec<InodeId>,
        reply: bytes::Bytes,
    },
    TieredPolicy(crate::types::StoragePolicyOf),
    Background(super::background::BackgroundReply),
    /// To `MakeRoom`: true if space may be freed soon, so that another attempt is worthwhile.
    MakingRoom(bool),
    /// The id of a new server, and the settings of the cluster.
    Reserved {
        node: NodeId,
        settings: crate::types::machines::Settings,
    },
    /// The bytes that this server has gone through for checks and dumps since it started.
    Progress(u64),
    /// To `Renew`.
    Renewed(super::renewal::Renewed),
    Sites(super::sites::SitesReply),
    /// As `Trust`, for a data server, while versions of objects are locked.
    TrustUnderLocks(Box<super::rights::Trust>),
    /// To `Probe`.
    Probed(super::probe::Probed),
    /// To `Limits`: all limits.
    Limits(Vec<crate::types::limits::KeyLimit>),
    /// To `Limits`: credit.
    Drawn(super::limits::Drawn),
    /// An encoded reply, with the limits that its receiver has to enforce.
    Limited {
        limits: Vec<crate::types::limits::KeyLimit>,
        reply: bytes::Bytes,
    },
}

impl MetaReply {
    /// Takes a reply out of its [`MetaReply::Limited`], if it is in one. A wrapper that cannot be opened
    /// stays, and the caller reports it as unexpected.
    #[must_use]
    pub fn split_limits(self) -> (Self, Vec<crate::types::limits::KeyLimit>) {
        let Self::Limited { limits, reply } = self else { return (self, Vec::new()) };
        match crate::types::codec::decode(&reply) {
            Ok(inner) => (inner, limits),
            Err(_) => (Self::Limited { limits, reply }, Vec::new()),
        }
    }
}

/// The time after a restore during which older blocks are kept although nothing refers to them, in case a
/// newer dump is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grace {
    /// Blocks of sessions with a lower id than this were written before the restore.
    pub below: SessionId,
    /// When it ends.
    pub until: Timestamp,
}

impl Grace {
    /// True if `block` was written before the restore.
    #[must_use]
    pub fn covers(&self, block: BlockId) -> bool {
        block.session < self.below
    }
}

/// The amount that a data server keeps only because of the grace after a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// Number of blocks.
    pub block_count: u64,
    /// Bytes in these blocks.
    pub len: u64,
}

/// Whether a stored block is still needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockFate {
    /// An extent refers to it.
    Referenced,
    /// Nothing refers to the block, but it must be kept for now. Either the session that wrote the block is
    /// alive and may still publish it, or the block was written before a restore whose grace is not over.
    Pending,
    /// The block is in the reclaim queue.
    Queued,
    /// Nothing refers to the block, and nothing ever will: delete it.
    Garbage,
}

/// Requests from one metadata server to another. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// An encoded [`MetaRequest`] that only the leader can answer, forwarded unchanged. Answered by the
    /// encoded [`MetaReply`].
    Forward(bytes::Bytes),
    /// The log index that a linearizable read must wait for. Answered by a [`LogIndex`].
    ReadIndex,
    /// Status of the asked server itself as JSON. Answered by [`MetaReply::Status`].
    Status,
    /// Asks for the last index in the server's log, committed or not. Answered by a [`LogIndex`]. A server
    /// refuses with `NotReady` if it may have forgotten entries that it once accepted, for example because it
    /// started with an empty disk.
    Accepted,
    /// Identity of the asked server. Answered by an [`Introduction`]. A server answers even if it belongs to
    /// no cluster yet.
    Introduce,
    /// The asked server's current condition. Answered by a [`HealthReply`].
    Health(Process),
}
