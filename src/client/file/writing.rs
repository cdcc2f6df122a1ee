//! From its first change until its close, a file counts as being written, for the feed of changes.

use super::File;

#[macros::internal]
impl File {
    /// True if the file was changed, and its writer has not closed it since.
    #[must_use]
    pub fn is_being_written(&self) -> bool {
        self.0.handle.lock().writing.as_ref().is_some_and(|writing| !writing.is_closing)
    }

    /// Counts the file as being written, until its close.
    pub fn begin_writing(&self) {
        let closes = &self.core().connection.closes;
        self.0.handle.lock().writing.get_or_insert_with(|| closes.writing(self.inode()));
    }

    /// Says that a writer has closed the file, although clones of it may stay. Watchers hear of that once the
    /// bytes are published.
    pub fn closed_by_writer(&self) {
        if let Some(writing) = &mut self.0.handle.lock().writing {
            writing.is_closing = true;
        }
        if self.overlay().is_empty() {
            self.finish_closing();
        }
    }

    /// Call this when all writes are published.
    pub(super) fn finish_closing(&self) {
        self.0.handle.lock().writing.take_if(|writing| writing.is_closing);
    }
}
