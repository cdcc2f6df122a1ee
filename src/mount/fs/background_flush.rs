//! The background work of a mount: publishes written bytes when they are old or too many, frees the
//! read-ahead data of idle readers, reports lost locks, and drops pages with lost changes.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};

use super::MountFs;
use crate::client::File;
use crate::runtime::{self, StopSignal};

/// Longest pause between two checks.
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of files flushed at a time. While data servers are away, a flush can last for the whole
/// timeout of a call. Flushes run side by side, so that the other files do not wait for such a flush.
const AT_A_TIME: usize = 64;

impl MountFs {
    /// Flushes old writes until the stop signal, then all writes.
    pub async fn flush_behind(self, stop: StopSignal) {
        let mut running = FuturesUnordered::new();
        let mut busy = HashSet::new();
        let mut due = VecDeque::new();
        let period = (self.shared.options.flush_age / 2).clamp(LOOK_PERIOD / 4, LOOK_PERIOD);
        let mut next_look = runtime::now() + period;
        let mut freeing = Box::pin(self.shared.client.free_memory(|| self.shared.inodes.unpublished()));
        let mut sweeping = Box::pin(self.shared.lost_pages.sweep_lost_pages());
        let mut reporting = Box::pin(self.shared.fence_reports.run());
        loop {
            tokio::select! {
                () = stop.stopped() => break,
                () = &mut freeing => break,
                () = &mut sweeping => break,
                () = &mut reporting => break,
                Some(inode) = running.next() => {
                    busy.remove(&inode);
                }
                // If another branch ends first, no file is missed: the next check finds the same files.
                () = runtime::sleep_until(next_look) => {
                    next_look = runtime::now() + period;
                    self.shared.files.all().iter().for_each(|open| open.reader.rest());
                    self.shared.snapshots.rest_readers();
                    // Look for new due files only after all files from the previous check have begun their
                    // flush. Otherwise some files would never be flushed.
                    if due.is_empty() {
                        due = self.due();
                    }
                }
            }
            while busy.len() < AT_A_TIME
                && let Some(file) = due.pop_front()
            {
                if busy.insert(file.inode()) {
                    running.push(async move {
                        file.flush_aged().await;
                        file.inode()
                    });
                }
            }
        }
        drop((running, freeing, sweeping, reporting));
        let files = self.shared.inodes.unpublished();
        stream::iter(files).for_each_concurrent(AT_A_TIME, async |file| file.flush_behind().await).await;
    }

    /// Files with old writes, or all files with writes while too many bytes are dirty.
    fn due(&self) -> VecDeque<File> {
        let full = self.shared.client.is_dirty_full();
        let is_due = |file: &File| full || file.overlay().is_older_than(self.shared.options.flush_age);
        self.shared.inodes.unpublished().into_iter().filter(is_due).collect()
    }
}
