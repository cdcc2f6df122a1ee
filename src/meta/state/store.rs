//! What the view needs of a database: entries under ordered keys.
//!
//! `database` implements this with sled, and `journal` for a simulated disk. Holds: a crash of the process
//! loses only the newest writes. Not here: checksums, and writes that belong together (`engine`).

use bytes::Bytes;

/// Takes an entry or a record. An error ends the walk.
pub(super) type RecordVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>;

/// Why a call of a [`Store`] has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DatabaseError {
    /// Another handle still has the database open. A later attempt may succeed.
    #[error(transparent)]
    Locked(sled::Error),
    #[error(transparent)]
    Sled(sled::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// sled panics on some damaged files.
    #[error("sled panicked: {0}")]
    Panicked(String),
    #[error("its keys are out of order")]
    Unordered,
    /// The caller's [`RecordVisitor`] has ended a walk, for this reason.
    #[error("{0}")]
    Rejected(String),
}

/// The view treats each failure of an open store as damage, and keeps only the reason.
impl From<DatabaseError> for String {
    fn from(error: DatabaseError) -> Self {
        error.to_string()
    }
}

/// A database.
pub(super) trait Store: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError>;

    /// Visits the entries whose keys begin with `prefix`, in order.
    fn each(&self, prefix: &[u8], visit: RecordVisitor<'_>) -> Result<(), DatabaseError>;

    /// Writes an entry; `None` removes it.
    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), DatabaseError>;

    /// Reserves room on the disk for writing or removing one run; false if there is none.
    fn has_room(&self) -> bool;

    /// Bytes of the database's files.
    fn disk_bytes(&self) -> u64;

    /// Closes the database so that it survives a reboot.
    fn close(self: Box<Self>) -> Result<(), DatabaseError>;
}
