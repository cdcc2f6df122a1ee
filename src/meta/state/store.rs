//! What the view needs of a database: entries under ordered keys.
//!
//! `database` implements this with sled, and `journal` for a simulated disk. Holds: a crash of the process
//! loses only the newest writes. Not here: checksums, and writes that belong together (`engine`).

use bytes::Bytes;

/// Takes an entry or a record. An error ends the walk.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>;

/// A database. Errors are texts for people.
pub(super) trait Store: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, String>;

    /// Visits the entries whose keys begin with `prefix`, in order.
    fn each(&self, prefix: &[u8], visit: Visit<'_>) -> Result<(), String>;

    /// Writes an entry; `None` removes it.
    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), String>;

    /// Reserves room on the disk for writing or removing one run; false if there is none.
    fn has_room(&self) -> bool;

    /// Bytes of the database's files.
    fn disk_bytes(&self) -> u64;

    /// Closes the database so that it survives a reboot.
    fn close(self: Box<Self>) -> Result<(), String>;
}
