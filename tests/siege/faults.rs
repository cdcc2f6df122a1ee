//! The kinds of faults, which servers they hit, and what the machine must be able to do for them.
//!
//! `nemesis` picks faults at random from this list. Not here: how a fault is made and ended.

use super::hosts::Abilities;

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Killed with SIGKILL, and started again after a while.
    Kill,
    /// Killed with SIGKILL, and started again before other servers notice.
    Bounce,
    /// Stopped with SIGSTOP, then resumed with SIGCONT.
    Pause,
    /// Ended with SIGTERM, and started again.
    Stop,
    /// Leadership moves on request.
    Transfer,
    /// A server on another machine replaces a metadata server, whether that one runs or not.
    Replace,
    /// The disk is replaced by an empty one.
    Wipe,
    /// A data server is lost for good, so other servers take its place. Then a new server joins.
    Lost,
    /// A data server is drained and wiped; then a new one joins.
    Drain,
    /// A drain begins. If it has not finished after a while, it is cancelled.
    DrainCalledOff,
    /// Files get another number of replicas, or are coded.
    Policy,
    /// Bits flip in blocks at rest.
    BitRot,
    /// The power fails: writes that were not synced are lost or torn.
    PowerCut,
    /// Syncs are acknowledged but not done; then the power fails.
    ForgottenSyncs,
    /// The disk has no more room.
    DiskFull,
    /// Three faults: reads, writes or syncs fail with EIO.
    ReadErrors,
    WriteErrors,
    SyncErrors,
    /// Each write and sync takes long.
    SlowDisk,
    /// No read, write or sync is answered.
    HungDisk,
    /// No packets pass between the victim and the other servers.
    Isolated,
    /// The victim receives nothing, but the others receive what it sends.
    Deaf,
    /// The victim receives from the others, but they do not receive what it sends.
    Mute,
    /// Some of the packets to the victim are lost.
    Lossy,
    /// Packets from the victim are slow.
    SlowLink,
    /// The wall clock of the victim jumps by minutes.
    ClockJump,
    /// The directory of a server goes back to a copy that is some seconds old.
    OldImage,
    /// A metadata server is started again with election timers of its own.
    OtherTimers,
    /// A dump cannot be written.
    FailedDump,
    /// All servers are hit at once.
    AllKilled,
    AllPowerCut,
    /// No packets pass between any two metadata servers.
    AllApart,
}

/// Which servers a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victims {
    /// One metadata server.
    Meta,
    /// One data server.
    Data,
    /// All servers.
    All,
}

impl Kind {
    pub const EVERY: [Self; 32] = [
        Self::Kill,
        Self::Bounce,
        Self::Pause,
        Self::Stop,
        Self::Transfer,
        Self::Replace,
        Self::Wipe,
        Self::Lost,
        Self::Drain,
        Self::DrainCalledOff,
        Self::Policy,
        Self::BitRot,
        Self::PowerCut,
        Self::ForgottenSyncs,
        Self::DiskFull,
        Self::ReadErrors,
        Self::WriteErrors,
        Self::SyncErrors,
        Self::SlowDisk,
        Self::HungDisk,
        Self::Isolated,
        Self::Deaf,
        Self::Mute,
        Self::Lossy,
        Self::SlowLink,
        Self::ClockJump,
        Self::OldImage,
        Self::OtherTimers,
        Self::FailedDump,
        Self::AllKilled,
        Self::AllPowerCut,
        Self::AllApart,
    ];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "killed (kill -9)",
            Self::Bounce => "killed and back at once",
            Self::Pause => "silent (SIGSTOP)",
            Self::Stop => "planned stop (SIGTERM)",
            Self::Transfer => "leadership transferred",
            Self::Replace => "member replaced",
            Self::Wipe => "disk lost",
            Self::Lost => "lost for good",
            Self::Drain => "drained",
            Self::DrainCalledOff => "drain called off",
            Self::Policy => "policy changed",
            Self::BitRot => "bits flipped in blocks",
            Self::PowerCut => "power cut, writes torn",
            Self::ForgottenSyncs => "fsync ignored, then power cut",
            Self::DiskFull => "disk full",
            Self::ReadErrors => "EIO on reads",
            Self::WriteErrors => "EIO on writes",
            Self::SyncErrors => "EIO on fsync",
            Self::SlowDisk => "slow disk",
            Self::HungDisk => "disk hangs",
            Self::Isolated => "cut off from the servers",
            Self::Deaf => "cut off one way: hears nobody",
            Self::Mute => "cut off one way: not heard",
            Self::Lossy => "packets lost",
            Self::SlowLink => "slow link",
            Self::ClockJump => "clock jump",
            Self::OldImage => "put back to an image",
            Self::OtherTimers => "other election timers",
            Self::FailedDump => "dump failed",
            Self::AllKilled => "all servers killed at once",
            Self::AllPowerCut => "power cut of all servers at once",
            Self::AllApart => "no two metadata servers connected",
        }
    }

    /// True if this machine can produce the fault.
    pub fn is_possible(self, abilities: Abilities) -> bool {
        match self {
            Self::PowerCut
            | Self::ForgottenSyncs
            | Self::DiskFull
            | Self::ReadErrors
            | Self::WriteErrors
            | Self::SyncErrors
            | Self::SlowDisk
            | Self::HungDisk
            | Self::AllPowerCut => abilities.disks,
            Self::Isolated | Self::Deaf | Self::Mute | Self::Lossy | Self::SlowLink | Self::AllApart => {
                abilities.network
            }
            Self::ClockJump => abilities.clocks,
            _ => true,
        }
    }

    /// True if the fault may hit these servers.
    ///
    /// `ForgottenSyncs` hits only data servers. A metadata server whose disk loses synced writes cannot know
    /// that it has forgotten votes or log entries. If another server were lost before the victim has caught
    /// up, the cluster could not keep its promises.
    pub fn may_hit(self, victims: Victims) -> bool {
        match self {
            Self::Transfer | Self::Replace | Self::OtherTimers | Self::FailedDump => victims == Victims::Meta,
            Self::BitRot | Self::ForgottenSyncs => victims == Victims::Data,
            Self::Lost | Self::Drain | Self::DrainCalledOff | Self::Policy => victims == Victims::Data,
            Self::AllKilled | Self::AllPowerCut | Self::AllApart => victims == Victims::All,
            _ => victims != Victims::All,
        }
    }

    /// True if the victim is a new process afterwards, or may end by itself and be started again.
    pub fn ends_process(self) -> bool {
        !matches!(
            self,
            Self::Pause
                | Self::Transfer
                | Self::Policy
                | Self::FailedDump
                | Self::BitRot
                | Self::SlowDisk
                | Self::Isolated
                | Self::Deaf
                | Self::Mute
                | Self::Lossy
                | Self::SlowLink
                | Self::ClockJump
                | Self::AllApart
        )
    }

    /// True if the fault destroys acknowledged data on one disk. Such a fault may strike only while all other
    /// servers have their data. The victim must get its data back before the next such fault.
    pub fn loses_something(self) -> bool {
        matches!(
            self,
            Self::Wipe | Self::Lost | Self::BitRot | Self::ForgottenSyncs | Self::Replace | Self::OldImage
        )
    }
}
