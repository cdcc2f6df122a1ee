//! Why a directory cannot be used, and at which step a write has failed. The store decides by these types,
//! and shows their texts.

/// Why a directory stays out of use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unusable {
    /// It has not answered in time.
    #[error("does not answer: check its disk, or the program that serves its mount")]
    Silent,
    /// It cannot be locked, but its blocks can be read.
    #[error("is read-only: mount it writable")]
    ReadOnly,
    #[error("{0}")]
    Other(String),
}

impl From<Unusable> for String {
    fn from(reason: Unusable) -> Self {
        reason.to_string()
    }
}

/// A step in the write of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStep {
    Create,
    Write,
    Sync,
    Rename,
    SyncFolder,
    WriteJournal,
    SyncJournal,
}

impl WriteStep {
    /// True for an fsync that other writes share.
    pub(super) const fn is_shared_sync(self) -> bool {
        matches!(self, Self::SyncFolder | Self::SyncJournal)
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Write => "write",
            Self::Sync => "fsync",
            Self::Rename => "rename",
            Self::SyncFolder => "fsync of the folder",
            Self::WriteJournal => "write to the journal",
            Self::SyncJournal => "fsync of the journal",
        }
    }
}
