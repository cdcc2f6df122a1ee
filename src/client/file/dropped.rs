//! Stores the writes of a file or a cursor that a program has dropped without a flush.
//!
//! A drop cannot wait, so a task of the client does the flush, and [`Client::close`](crate::Client::close)
//! waits for that task.
//! Holds: written bytes are stored, or a call has returned an error for them, or a message names their loss.

use std::io::Write;

use bytes::Bytes;

use super::{File, Inner};
use crate::types::InodeId;

/// Reports a loss when it is dropped with a reason, as when the runtime ends before the flush.
struct LossReport {
    inode: InodeId,
    reason: Option<String>,
}

impl LossReport {
    fn settle(mut self, reason: Option<String>) {
        self.reason = reason;
    }
}

impl Drop for LossReport {
    fn drop(&mut self) {
        const LOSS: &str = "a file was dropped without a flush, and its last writes are lost";
        let Some(reason) = &self.reason else { return };
        let inode = self.inode.0;
        if logs::are_errors_read() {
            logs::error!(inode, reason, "{LOSS}");
        } else {
            // Nothing is left to report a failure of this write.
            drop(writeln!(std::io::stderr(), "pohmelfs: {LOSS} (inode {inode}): {reason}"));
        }
    }
}

impl File {
    /// Flushes in the background, after a `last` write at its offset.
    pub(super) fn flush_dropped(self, last: Option<(u64, Bytes)>) {
        let core = self.core().clone();
        let reason = Some("its client or its program has ended first".to_owned());
        let report = LossReport { inode: self.inode(), reason };
        let file = Reported(self);
        let _home = core.connection.home.enter();
        core.dropped_files.spawn("client-dropped-file", async move {
            let stored = async {
                if let Some((offset, data)) = last {
                    file.0.write_at(offset, data).await?;
                }
                file.0.clone().close().await
            };
            report.settle(stored.await.err().map(|error| error.to_string()));
        });
    }
}

/// A file whose loss has its report, so that its own drop begins no further flush.
struct Reported(File);

impl Drop for Reported {
    fn drop(&mut self) {
        self.0.0.overlay.lock().was_told();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let mut state = std::mem::take(self.state.get_mut());
        self.client.core.transfers.count_dirty(std::mem::take(&mut state.counted), 0);
        if state.is_published() || *self.is_scratch.get_mut() {
            return;
        }
        let overlay = *self.overlay.get_mut();
        // A mount reports its own losses. A program that has had an error may be writing the bytes anew.
        if self.shared || !overlay.is_untold() {
            logs::warn!(inode = self.inode.0, "file dropped after a failed flush: its last writes are lost");
            return;
        }
        let old = self.handle.get_mut();
        let mut handle = old.session().hold(self.inode);
        handle.writing = old.writing.take();
        // The claim names this value as its holder.
        state.claim = None;
        let heir = self.client.new_file(handle, self.options, false, state);
        *heir.0.overlay.lock() = overlay;
        heir.flush_dropped(None);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt;

    use crate::OpenOptions;
    use crate::testing::{Fake, Fault};

    #[tokio::test]
    async fn a_dropped_cursor_or_file_is_stored_by_the_close_of_its_client() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client().await;
        let sizes = [5, 300_000, 3 << 20];
        for len in sizes {
            client.create(format!("/{len}")).await.unwrap().write_all(&vec![7; len]).await.unwrap();
        }
        client.open("/file", OpenOptions::writing()).await.unwrap().write_at(0, "text".into()).await.unwrap();
        client.close().await;
        let reader = fake.client().await;
        for len in sizes {
            assert!(reader.read(format!("/{len}")).await.unwrap() == vec![7; len], "{len}");
        }
        assert_eq!(reader.read("/file").await.unwrap(), b"text");
    }

    #[tokio::test]
    async fn the_bytes_of_a_failed_close_do_not_land_on_the_next_attempt() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client_within(Duration::from_secs(1)).await;
        let mut cursor = client.create("/f").await.unwrap();
        cursor.write_all(&[7; 9_000]).await.unwrap();
        fake.data.values().for_each(|server| server.set(Fault::Full));
        cursor.close().await.unwrap_err();
        fake.data.values().for_each(|server| server.set(Fault::None));
        client.write("/f", b"again").await.unwrap();
        client.close().await;
        assert_eq!(fake.client().await.read("/f").await.unwrap(), b"again");
    }
}
