//! The commands of the log. A command leaves no choice open, so that each voter computes the same bytes.

use serde::{Deserialize, Serialize};

use crate::types::pending::PendingStep;
use crate::types::sessions::SessionStep;
use crate::types::snapshots::SnapshotStep;
use crate::types::space::SpaceStep;
use crate::types::{
    BlockId, Claim, ClusterId, Cred, Group, InodeId, Layout, Level, MetaNode, NodeId, NodeReport, NodeSpec,
    NodeState, Payload, RecoveryStep, RequestId, RestoreStep, RewriteStep, RightsStep, SessionId, Timestamp,
    Unreferenced, Update, UpdateResult,
};

/// One decided change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The time that the leader gave the command (`meta/updates/prepare`). If an earlier command had a later
    /// time, `apply` uses that time instead, so time never goes back.
    pub at: Timestamp,
    /// What to do.
    pub op: Op,
}

/// What a command does. New variants go to the end, because the encoding is the position in this list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A client's update, which takes effect once per (session, request).
    Client {
        /// Session of the client; ignored for `OpenSession`.
        session: SessionId,
        /// Id of the request within its session.
        request: RequestId,
        /// The client has the replies to all requests below this id, so they may be forgotten.
        lowest_unanswered: RequestId,
        /// User and groups of the calling process.
        cred: Cred,
        /// The change that the client asks for.
        update: Update,
    },
    /// First command of a cluster: its identity, the hash seed of directory cookies, the root directory.
    Found {
        /// Identity, drawn at random by the first leader.
        cluster: ClusterId,
        /// Seed of the name hash, drawn at random.
        hash_seed: u64,
        /// Replicas, write rule and block length of new files.
        layout: Layout,
    },
    /// A metadata server reports its addresses, on start and after a change.
    PutMeta(MetaNode),
    /// A data server registers, for the first time or again. It becomes Up, unless it is being drained.
    RegisterData(NodeSpec),
    /// Space reports of data servers whose figures changed enough to be committed.
    Report(Vec<NodeReport>),
    /// The leader's opinion of a data server changed.
    SetNodeState {
        /// The data server.
        node: NodeId,
        /// Its new state.
        state: NodeState,
    },
    /// New groups, chosen by `placement`.
    PutGroups(Vec<Group>),
    /// Sessions whose keep-alives stopped: they end, and their locks and remembered replies are deleted.
    ExpireSessions(Vec<SessionId>),
    /// Orphans that no session holds: their extents are freed, at most [`Op::FREE_EXTENTS_MAX`] in one
    /// command. A partly freed orphan is marked and stays in the orphan table, and a later command continues
    /// with it.
    FreeOrphans(Vec<InodeId>),
    /// Blocks that every member of their group has deleted, or whose replicas were given up: they leave the
    /// reclaim queue.
    Reclaimed(Vec<BlockId>),
    /// A metadata server was removed from the cluster: it leaves the cluster map.
    RemoveMeta(NodeId),
    /// Raises the cluster's format level to this one. By now, all metadata servers understand that level; a
    /// program that does not cannot apply this command.
    RaiseLevel(Level),
    /// One step of filling an empty cluster with the state of a dump.
    Restore(RestoreStep),
    /// A step of the work that keeps blocks on the right data servers.
    Recovery(RecoveryStep),
    /// Claims that their clients have given back, or whose sessions have ended.
    EndClaims(Vec<Claim>),
    /// A key is revoked, or tokens get a new signing key.
    Rights(RightsStep),
    /// A step of the work that compacts files and carries out their policies.
    Rewrite(RewriteStep),
    /// A step that keeps dumps restorable, or tidies up after a restore.
    Backup(BackupStep),
    /// A data server raises its signature.
    Sign {
        /// The data server.
        node: NodeId,
        /// A lower signature than this stays unchanged.
        from: u64,
        /// The new signature.
        to: u64,
    },
    /// Blocks of failed uploads, which their writer will never publish: they enter the reclaim queue.
    Abandon(Vec<Unreferenced>),
    /// A step of the work for sums and the trash.
    Space(SpaceStep),
    /// A step of the work for snapshots.
    Snapshots(SnapshotStep),
    /// A session lapses, or loses what it has kept.
    Sessions(SessionStep),
    /// Sets the tier of a data server or of a directory.
    Tiers(crate::types::TierStep),
    /// Limits the bytes a second of each data server's background work. `None`: they follow its disks.
    LimitRate(Option<u64>),
    /// A change of the shared settings, of maintenance, or of the reserved ids.
    Machines(crate::types::machines::MachineStep),
    /// Sets the policy of packing, or records the rewriter's progress.
    Pending(PendingStep),
    /// A step of the long edit of a file.
    ContinueEdit(InodeId),
    /// A change of the two sites, or of a waiver.
    Sites(crate::types::sites::SiteStep),
    /// Tells an audit who has sent an update or an order.
    Audit(crate::types::audit::AuditStep),
    /// Begins a log entry whose commands have later times than the leader's wall clock.
    Clock {
        /// What that clock shows.
        now: Timestamp,
        /// The number of commands that follow in the entry.
        command_count: u64,
    },
    /// Replaces or lifts the limit of a key or of an access key.
    LimitKey(crate::types::limits::KeyLimit),
}

/// What an [`Op::Backup`] does. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupStep {
    /// The cluster has run for `ms` more milliseconds.
    Ran { ms: u64 },
    /// A dump was written; `dump` is the time of its newest command. It is complete if its file is durable.
    DumpEnded { dump: Timestamp, is_complete: bool },
    /// Like [`RewriteStep::Release`], but blocks of the sessions below `below` are forgotten, not deleted.
    ForgetRetained { until: Timestamp, below: SessionId },
    /// Like [`Op::FreeOrphans`], but the blocks are forgotten, not deleted.
    ForgetOrphans(Vec<InodeId>),
    /// Like [`Op::RegisterData`], for a server that joined after the dump was made. It may have the name of a
    /// data server in the dump, because that server was removed meanwhile.
    Rejoin(NodeSpec),
}

impl Op {
    /// The format level that a program must know to apply this operation. A new variant gets the newest
    /// level.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.describe().0
    }

    /// About how many bytes the operation takes in the log.
    #[must_use]
    pub fn weight(&self) -> usize {
        128 + self.describe().1.weight()
    }

    /// The level and the payload. The lists of the leader's own rounds do not count: few are queued at once.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    const fn describe(&self) -> (Level, Payload<'_>) {
        let (level, len) = match self {
            Self::Client { update, .. } => return (update.level(), update.describe().payload),
            Self::Found { .. }
            | Self::PutMeta(_)
            | Self::RegisterData(_)
            | Self::Report(_)
            | Self::SetNodeState { .. }
            | Self::PutGroups(_)
            | Self::ExpireSessions(_)
            | Self::FreeOrphans(_)
            | Self::Reclaimed(_)
            | Self::RemoveMeta(_) => (Level(1), 0),
            Self::RaiseLevel(level) => (*level, 0),
            Self::Restore(RestoreStep::Part { records, .. }) => (Level(2), records.len()),
            Self::Restore(RestoreStep::Begin { .. } | RestoreStep::End { .. }) => (Level(2), 0),
            Self::Tiers(_) => (Level::TIERS, 0),
            Self::Sites(_) => (Level::SITES, 0),
            Self::Audit(step) => (step.level(), crate::types::audit::DETAIL_LEN_MAX),
            Self::Clock { .. } => (Level::PRESENT_TIME, 0),
            Self::Pending(PendingStep::ListStaged(_) | PendingStep::Backfilled(_))
            | Self::Snapshots(SnapshotStep::ListStaged(_)) => (Level::OLD_EXTENTS, 0),
            Self::Snapshots(SnapshotStep::Swap { pieces, .. }) => (Level::OLD_EXTENTS, 52 * pieces.len()),
            Self::Pending(_) => (Level::PACKS, 0),
            Self::ContinueEdit(_) => (Level::LONG_EDITS, 0),
            Self::Recovery(_) => (Level::RECOVERY, 0),
            Self::LimitRate(_) => (Level::AUTO_RATE, 0),
            Self::EndClaims(claims) => (Level::CLAIMS, size_of_val(claims.as_slice())),
            Self::Rights(_) => (Level::RIGHTS, 0),
            Self::LimitKey(_) => (Level::KEY_LIMITS, 0),
            Self::Machines(step) => (step.level(), 0),
            Self::Rewrite(RewriteStep::Swap { pieces, .. }) => (Level::POLICIES, 48 * pieces.len()),
            Self::Rewrite(RewriteStep::Order(_) | RewriteStep::Adopt(_) | RewriteStep::Release(_)) => {
                (Level::POLICIES, 0)
            }
            Self::Space(SpaceStep::GiveUp(items)) => (Level::ACCOUNTS, size_of_val(items.as_slice())),
            Self::Space(SpaceStep::Recount) => (Level::ACCOUNTS, 0),
            Self::Backup(_) | Self::Space(_) | Self::Sign { .. } | Self::Snapshots(_) => {
                (Level::SAFEGUARDS, 0)
            }
            Self::Sessions(SessionStep::Lapse { files, .. }) => {
                (Level::LAPSES, size_of_val(files.as_slice()))
            }
            Self::Sessions(SessionStep::Tested(_) | SessionStep::Forget(_)) => (Level::LAPSES, 0),
            Self::Abandon(blocks) => (Level::SAFEGUARDS, size_of_val(blocks.as_slice())),
        };
        (level, Payload::Plain(len))
    }

    /// Maximum number of extents that one command frees. The bound keeps the time of `apply` to a few
    /// milliseconds.
    pub const FREE_EXTENTS_MAX: usize = 1024;
}

/// The result of `apply`, which is returned to the caller of the request.
pub type Reply = UpdateResult;

/// The caller of an update, and the time of the update.
pub(super) struct Caller<'a> {
    pub(super) at: Timestamp,
    pub(super) session: SessionId,
    pub(super) request: RequestId,
    /// The caller's credentials. New inodes belong to this user.
    pub(super) cred: &'a Cred,
    /// The credentials against which permissions are checked: `cred`, or root's if the client has checked the
    /// caller's permissions already (see `access::rights_of`).
    pub(super) rights: &'a Cred,
    /// True if the rules of `inodes/privileges` apply. The steps of a batch take it from their sender.
    pub(super) is_confined: bool,
}
