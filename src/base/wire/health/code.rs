//! The table of health codes.
//!
//! Holds: a released code keeps its word and its meaning, because alerts and scripts select by it.

use serde::{Deserialize, Serialize};

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A remark that needs no action at once.
    Note,
    /// Something is unusual, but the cluster has its full redundancy.
    Ok,
    /// The cluster works, but one more failure may stop something.
    Degraded,
    /// Something that users need does not work.
    Down,
}

impl Severity {
    /// Its word in JSON and in metrics.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Down => "down",
        }
    }
}

macro_rules! codes {
    ($($(#[$doc:meta])+ $name:ident = $word:literal, $severity:ident;)+) => {
        /// The kind of a finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum HealthCode {
            $($(#[$doc])+ $name,)+
        }

        impl HealthCode {
            /// Every code.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Its word in the status, in JSON and in metrics.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)+
                }
            }

            pub(super) fn of_word(word: &str) -> Self {
                match word {
                    $($word => Self::$name,)+
                    _ => Self::Other,
                }
            }

            /// How bad a finding with this code is.
            #[must_use]
            pub const fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)+
                }
            }
        }
    };
}

codes! {
    // Metadata servers.
    /// No metadata leader is known.
    NoLeader = "no-leader", Down;
    /// The metadata servers that answer have empty disks, and wait for the others.
    FoundersMissing = "founders-missing", Down;
    /// So many voters have lost their disks that no leader can be elected.
    MajorityLost = "majority-lost", Down;
    /// No majority has stored an update for ten seconds.
    CommitsStalled = "commits-stalled", Down;
    /// Two metadata servers have different states at the same log index.
    StatesDiffer = "states-differ", Down;
    /// The logs of two metadata servers conflict.
    HistoriesDiffer = "histories-differ", Degraded;
    /// A data server has seen newer metadata than the cluster has.
    MetadataWentBack = "metadata-went-back", Down;
    /// The cluster is being restored from a dump.
    RestoreRunning = "restore-running", Down;
    /// The cluster has an old format level, and serves no client until `pohmelfs cluster upgrade` raises it.
    UpgradeNeeded = "upgrade-needed", Down;
    /// A metadata server does not answer.
    MetaServerDown = "meta-server-down", Degraded;
    /// A voter has started with an empty disk, and has no vote yet.
    MetaServerJoining = "meta-server-joining", Degraded;
    /// A voter lacks many log entries, or has lacked one for seconds.
    MetaServerBehind = "meta-server-behind", Degraded;
    /// A voter runs, but hears no leader.
    MetaServerCutOff = "meta-server-cut-off", Degraded;
    /// A voter runs, but cannot take over or cannot read its state.
    MetaServerNotReady = "meta-server-not-ready", Degraded;
    /// Two running voters do not reach each other.
    MetaLinkDown = "meta-link-down", Degraded;
    /// A link between metadata servers carries heartbeats, but no entries.
    MetaLinkDropsEntries = "meta-link-drops-entries", Degraded;
    /// Log entries wait for a slow link.
    MetaLinkSlow = "meta-link-slow", Degraded;
    /// The round trip between two voters is too long for the timers.
    TimersTooShort = "timers-too-short", Degraded;
    /// A write to the raft log has taken seconds.
    MetaDiskSlow = "meta-disk-slow", Degraded;
    /// A metadata disk lacks room for its reserve, a snapshot or the log's second copy.
    MetaDiskLow = "meta-disk-low", Degraded;
    /// Most metadata disks are full, so files cannot be made or written.
    MetaDisksFull = "meta-disks-full", Down;
    /// A metadata server cannot store or replace its raft snapshot.
    MetaSnapshotFailed = "meta-snapshot-failed", Degraded;
    /// The clock of a metadata server differs from those of the others.
    ClockSkew = "clock-skew", Degraded;
    /// Two servers have the same id.
    ServerRunsTwice = "server-runs-twice", Degraded;
    /// A server runs at another address than the cluster calls.
    ServerMoved = "server-moved", Degraded;

    // Data servers and their disks.
    /// A data server that groups need is suspect or down.
    DataServerDown = "data-server-down", Degraded;
    /// A data server is down, and other servers have its blocks.
    DataServerReplaced = "data-server-replaced", Ok;
    /// A data server is being emptied.
    DataServerDraining = "data-server-draining", Ok;
    /// A data server reads its directories, or has not reported to this leader yet.
    DataServerStarting = "data-server-starting", Degraded;
    /// A data server fetches blocks that it lacks, or looks for such blocks.
    DataServerCatchingUp = "data-server-catching-up", Degraded;
    /// A data server sends heartbeats, but does not answer other data servers.
    DataServerUnreachable = "data-server-unreachable", Degraded;
    /// No metadata server answers a data server. Only its own status shows this.
    DataServerCutOff = "data-server-cut-off", Degraded;
    /// A data server holds most or all of the blocks that its memory allows.
    DataServerMemory = "data-server-memory", Degraded;
    /// A data server keeps failing to fetch blocks, which may be lost.
    FetchFailing = "fetch-failing", Degraded;
    /// A data server has no room for the blocks that it lacks.
    FetchLacksRoom = "fetch-lacks-room", Degraded;
    /// A directory of a data server has failed.
    DiskFailed = "disk-failed", Degraded;
    /// A directory of a data server is missing.
    DiskMissing = "disk-missing", Degraded;
    /// A directory of a data server is read-only.
    DiskReadOnly = "disk-read-only", Degraded;
    /// A directory of a data server does not answer.
    DiskSilent = "disk-silent", Degraded;
    /// A directory has free space, but takes no blocks.
    DiskRefusesBlocks = "disk-refuses-blocks", Degraded;
    /// A directory runs out of inodes long before it runs out of space.
    DiskInodesLow = "disk-inodes-low", Degraded;
    /// A data server cannot delete files.
    DeletionsFailing = "deletions-failing", Degraded;
    /// Blocks of a data server are on fewer disks than `mirror_count` says.
    LocalCopiesMissing = "mirrors-missing", Degraded;
    /// A data server has not verified some blocks within the period.
    ScrubOverdue = "scrub-overdue", Degraded;

    // Space and redundancy.
    /// Data servers are full, and new blocks go to others.
    DataServerFull = "data-server-full", Ok;
    /// So many data servers are full that new blocks get fewer replicas.
    SpaceShort = "space-short", Degraded;
    /// So many data servers are full that writes fail.
    SpaceExhausted = "space-exhausted", Down;
    /// The cluster has fewer standard data servers than replicas.
    TooFewDataServers = "too-few-data-servers", Degraded;
    /// No group has as many running servers as the write rule asks for.
    NoWriteQuorum = "no-write-quorum", Down;
    /// Every group misses a server, so new blocks get fewer replicas.
    NoWholeGroup = "no-whole-group", Degraded;
    /// Groups have fewer members than the cluster has replicas.
    GroupsShort = "groups-short", Degraded;
    /// Too few of the servers that have the blocks of some groups are running.
    GroupsUnreadable = "groups-unreadable", Down;
    /// Writes fail in directories with a stricter write rule than the cluster's.
    PolicyWritesFail = "policy-writes-fail", Degraded;
    /// Blocks have fewer replicas or shards than their policy asks for.
    BlocksBelowPolicy = "blocks-below-policy", Degraded;
    /// Servers are away, full or behind, so one more failure would do harm.
    RedundancyExhausted = "redundancy-exhausted", Degraded;
    /// Replicas share a failure domain, whose loss would do harm.
    BlocksNotSpread = "blocks-not-spread", Degraded;
    /// The repair has blocks left, whether it runs, waits or is paused.
    RepairUnfinished = "repair-unfinished", Degraded;
    /// An operator has paused a background job.
    JobPaused = "job-paused", Ok;
    /// A background job has work that it cannot do now.
    JobWaiting = "job-waiting", Ok;
    /// Blocks of the fast tier lie on standard servers.
    FastTierSpills = "fast-tier-spills", Ok;
    /// A machine is in maintenance.
    Maintenance = "maintenance", Ok;

    // Sites.
    /// Writes go to both sites, but the loss of one would do harm now.
    SitesAtRisk = "sites-at-risk", Degraded;
    /// One site goes on alone.
    SiteAlone = "site-alone", Degraded;
    /// Older writes are being copied to the other site.
    SitesCatchingUp = "sites-catching-up", Degraded;
    /// Changes are halted, because no running site has all data.
    SitesHalted = "sites-halted", Down;
    /// No leader has told this server the state of the sites.
    SitesUnknown = "sites-unknown", Degraded;

    // Audits.
    /// An audit log does not store its events, or its writer is silent.
    AuditLogBehind = "audit-log-behind", Degraded;
    /// The writer of an audit log has stopped within the last day.
    AuditLogStopped = "audit-log-stopped", Note;

    // Mirrors.
    /// The target of a mirror may lack changes that it should have by now.
    MirrorLate = "mirror-late", Note;
    /// The last round of a mirror has failed or lacks files, or a change of its roles is not finished.
    MirrorTrouble = "mirror-trouble", Note;
    /// The source of a mirror is still writable, although its target was promoted.
    MirrorSuperseded = "mirror-superseded", Note;

    // Notes.
    /// The policies and the servers of the cluster let one failure do harm.
    ChosenRisk = "chosen-risk", Note;
    /// The cluster keeps fewer replicas than its data servers could.
    FewReplicas = "few-replicas", Note;
    /// Data servers share a disk.
    SharedDisk = "shared-disk", Note;
    /// A disk of a data server is far slower than the other disks.
    DiskSlow = "disk-slow", Note;
    /// Links of servers lose far more packets than the other links.
    LinkLossy = "link-lossy", Note;
    /// No dump of the metadata is recent.
    DumpOverdue = "dump-overdue", Note;
    /// No directory has a backup or a mirror.
    NoBackup = "no-backup", Note;
    /// A target has had no complete backup for 36 hours, or none at all.
    BackupLate = "backup-late", Note;
    /// The cluster has never had a trash, and has no schedule of snapshots.
    NoUndo = "no-undo", Note;
    /// Old blocks of rewritten files are retained for dumps.
    BlocksRetained = "blocks-retained", Note;
    /// Compaction cannot free the dead bytes that overwrites leave on the data servers.
    DeadBytesWaiting = "dead-bytes-waiting", Note;
    /// Inline writes cannot leave the metadata.
    InlineWritesWaiting = "inline-writes-waiting", Note;
    /// Blocks from before a restore are kept for a while.
    RestoreGrace = "restore-grace", Note;
    /// The repair waits for a data server that is starting.
    RepairDeferred = "repair-deferred", Note;
    /// The configuration of a metadata server differs from the cluster's values.
    ConfigDiffers = "config-differs", Note;
    /// The configuration of a voter names no other server, although the cluster has more voters.
    FoundsAlone = "founds-alone", Note;
    /// The metadata servers have different election timers.
    TimersDiffer = "timers-differ", Note;
    /// The newest time of a file is ahead of the clock.
    FileTimesAhead = "file-times-ahead", Note;
    /// Packing small files would save much room on the metadata servers.
    PackingAdvised = "packing-advised", Note;
    /// Small files are not packed, because blocks have too few replicas.
    PackingStopped = "packing-stopped", Note;
    /// A client has lost a lock, and fences its holders.
    ClientFenced = "client-fenced", Note;
    /// Some or all metadata servers know a newer format level than the cluster uses.
    UpgradeUnfinished = "upgrade-unfinished", Note;
    /// A server without a key listens on a network.
    NoKeys = "no-keys", Note;
    /// `allow_keyless` is set, or a caller makes use of it.
    KeylessAllowed = "keyless-allowed", Note;
    /// A key has expired, or will soon.
    KeyExpiring = "key-expiring", Note;
    /// The old authority of the keys still counts.
    OldAuthority = "old-authority", Note;

    // Other releases.
    /// A program of another release reports something that this one does not know.
    Other = "other", Degraded;
}

impl HealthCode {
    /// True if it says what a further failure would break.
    #[must_use]
    pub const fn is_risk(self) -> bool {
        matches!(self, Self::RedundancyExhausted | Self::BlocksNotSpread)
    }

    /// True if it tells the state of the sites. A status has at most one such finding.
    #[must_use]
    pub const fn is_about_sites(self) -> bool {
        matches!(
            self,
            Self::SitesAtRisk
                | Self::SiteAlone
                | Self::SitesCatchingUp
                | Self::SitesHalted
                | Self::SitesUnknown
        )
    }

    /// True if it is a note about the keys of a server or of its callers.
    #[must_use]
    pub const fn is_about_keys(self) -> bool {
        matches!(self, Self::NoKeys | Self::KeylessAllowed | Self::KeyExpiring | Self::OldAuthority)
    }
}
