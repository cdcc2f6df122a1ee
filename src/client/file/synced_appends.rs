//! Recognizes a program that syncs each append.
//!
//! An append is published before its sync comes, so `append` must guess whether to treat it as a synced
//! write. Other appends are quicker in the holder's log. Holds: only speed depends on this file.

/// After this many appends in a row that each had their own sync, the next append expects one too.
const SYNCED_MIN: u32 = 3;

/// The latest appends to a file.
#[derive(Debug, Default)]
pub(super) struct SyncedAppends {
    is_last_unsynced: bool,
    synced_count: u32,
}

impl SyncedAppends {
    pub(super) const fn expects_sync(&self) -> bool {
        self.synced_count >= SYNCED_MIN
    }

    pub(super) fn note_append(&mut self) {
        if std::mem::replace(&mut self.is_last_unsynced, true) {
            self.synced_count = 0;
        }
    }

    pub(super) fn note_sync(&mut self) {
        if std::mem::take(&mut self.is_last_unsynced) {
            self.synced_count = self.synced_count.saturating_add(1);
        }
    }
}
