//! Access times, kept as Linux keeps them with `relatime`: a read sets the time if the inode has changed
//! since its last access, or if that access was at least a day ago.
//!
//! ```text
//!   read ──> table ──> the attributes that this mount shows, at once
//!              └─────> the cluster, once a second, in batches
//! ```
//!
//! Holds: no read waits for the cluster, and the table is bounded. If a program sets an access time on this
//! mount, the report of an earlier read does not overwrite that time.

use std::collections::HashMap;
use std::time::Duration;

use super::Common;
use crate::client::{Client, ClientError};
use crate::runtime::{self, SHARD_COUNT, Sharded, StopSignal};
use crate::types::{Accessed, Attr, FileKind, InodeId, Timestamp, Update};

/// Time between two reports to the cluster.
const PERIOD: Duration = Duration::from_secs(1);
/// If an access time is at least this many nanoseconds old, any read renews it.
const AGE_MAX: i64 = 86_400 * Timestamp::NANOS;
/// Maximum number of inodes in the table. While a shard is full, its other inodes get no access time.
const INODES_MAX: usize = 1 << 16;
/// How long the last report may delay the end of a mount.
const LAST_PATIENCE: Duration = Duration::from_secs(1);

/// Which reads set access times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Atime {
    /// Reads of files, symlinks and directories.
    #[default]
    All,
    /// Reads of files and symlinks.
    NoDirs,
    /// No read sets an access time.
    Off,
}

impl Atime {
    /// The name of this mode as an option of mount(8).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "relatime",
            Self::NoDirs => "nodiratime",
            Self::Off => "noatime",
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Noted {
    read: Accessed,
    /// True once a report has taken this read. The entry stays for one more period, because answers with the
    /// old access time may still be on their way.
    is_sent: bool,
}

/// The access times that the cluster may not have yet.
#[derive(Debug, Default)]
struct PendingReads {
    table: Sharded<HashMap<InodeId, Noted>>,
    /// Held while a batch is on its way.
    sending: tokio::sync::Mutex<()>,
}

/// The access time after a read at `now`, if the read sets one. The new time is later than the last change,
/// even if this machine's clock is behind.
fn after_read(attr: &Attr, atime: Timestamp, now: Timestamp) -> Option<Timestamp> {
    // Ignore a modification time in the future: it would make every read set the access time.
    let changed = if attr.mtime <= now { attr.ctime.max(attr.mtime) } else { attr.ctime };
    let is_due = atime <= changed || now.0.saturating_sub(atime.0) >= AGE_MAX;
    is_due.then(|| now.max(Timestamp(changed.0.saturating_add(1))))
}

impl PendingReads {
    /// The access time of an inode, including reads on this mount that the cluster may not know yet.
    fn of(&self, attr: &Attr) -> Timestamp {
        let table = self.table.of(attr.inode.0).lock();
        let noted = table.get(&attr.inode).filter(|noted| noted.read.before == attr.atime);
        noted.map_or(attr.atime, |noted| noted.read.at)
    }

    fn note(&self, attr: &Attr, at: Timestamp) {
        let mut table = self.table.of(attr.inode.0).lock();
        if table.len() < INODES_MAX / SHARD_COUNT || table.contains_key(&attr.inode) {
            let read = Accessed { inode: attr.inode, before: attr.atime, at };
            table.insert(attr.inode, Noted { read, is_sent: false });
        }
    }

    /// Forgets the reads of an inode whose access time is about to be set. Programs that read a file and then
    /// restore its old access time rely on this.
    async fn forget(&self, inode: InodeId) {
        let noted = self.table.of(inode.0).lock().remove(&inode);
        if noted.is_some_and(|noted| noted.is_sent) {
            drop(self.sending.lock().await);
        }
    }

    /// Begins a new period, and forgets the reads that were reported in the previous period. Returns the
    /// inodes whose reads are not reported yet.
    fn unsent(&self) -> Vec<InodeId> {
        let mut inodes = Vec::new();
        for shard in self.table.each() {
            let mut table = shard.lock();
            table.retain(|_, noted| !noted.is_sent);
            inodes.extend(table.keys().copied());
        }
        inodes
    }

    fn take(&self, inodes: &[InodeId]) -> Vec<Accessed> {
        let take = |inode: &InodeId| {
            let mut table = self.table.of(inode.0).lock();
            let noted = table.get_mut(inode)?;
            noted.is_sent = true;
            Some(noted.read)
        };
        inodes.iter().filter_map(take).collect()
    }
}

/// Notes the reads on a mount, and reports them to the cluster.
#[derive(Debug)]
pub(super) struct AccessTimes {
    pending: PendingReads,
    atime: Atime,
    client: Client,
}

impl AccessTimes {
    pub(super) fn new(common: &Common) -> Self {
        Self { pending: PendingReads::default(), atime: common.options.atime, client: common.client.clone() }
    }

    fn keeps_access_time(&self, kind: FileKind) -> bool {
        match self.atime {
            Atime::All => true,
            Atime::NoDirs => kind != FileKind::Dir,
            Atime::Off => false,
        }
    }

    /// Notes a read of the inode that has these attributes. True if that sets its access time.
    pub(super) fn note_read(&self, attr: &Attr) -> bool {
        let pending = &self.pending;
        self.keeps_access_time(attr.kind)
            && after_read(attr, pending.of(attr), runtime::wall_clock())
                .map(|at| pending.note(attr, at))
                .is_some()
    }

    /// Notes a read of a directory or a symlink. An error in fetching the attributes is ignored: the read
    /// itself reports it.
    pub(super) async fn note_read_of(&self, inode: InodeId, kind: FileKind) {
        if self.keeps_access_time(kind)
            && let Ok(attr) = self.client.getattr(inode).await
        {
            self.note_read(&attr);
        }
    }

    /// Reports access times until the stop signal, and then once more.
    pub(super) async fn report_reads(&self, stop: StopSignal) {
        let reporting = async {
            loop {
                runtime::sleep(PERIOD).await;
                if let Err(error) = self.report(false).await {
                    logs::debug!(%error, "some access times are not stored");
                }
            }
        };
        stop.until(reporting).await;
        if !matches!(runtime::timeout(LAST_PATIENCE, self.report(true)).await, Ok(Ok(()))) {
            logs::debug!("the last access times are not stored");
        }
    }

    /// Sends the reads that are not reported yet. If an inode is delegated (write-back), reporting a read
    /// would release that inode. So such a read is reported only after the mount has released the inode for
    /// another reason, or when the mount ends.
    pub(super) async fn report(&self, is_last: bool) -> Result<(), ClientError> {
        let pending = &self.pending;
        let client = &self.client;
        let mut inodes = pending.unsent();
        inodes.retain(|inode| is_last || !client.is_delegated(*inode));
        // Sort, because inodes with neighbouring numbers share pages of the servers' databases.
        inodes.sort_unstable();
        for inodes in inodes.chunks(Update::ACCESSED_MAX) {
            let _sending = pending.sending.lock().await;
            client.report_reads(pending.take(inodes)).await?;
        }
        Ok(())
    }

    /// See [`PendingReads::of`].
    pub(super) fn of(&self, attr: &Attr) -> Timestamp {
        self.pending.of(attr)
    }

    /// See [`PendingReads::forget`].
    pub(super) async fn forget(&self, inode: InodeId) {
        self.pending.forget(inode).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Version;

    #[test]
    fn a_read_sets_the_access_time_after_a_change_or_after_a_day() {
        let after = |atime, mtime, ctime, now| {
            let attr = Attr {
                inode: InodeId(2),
                kind: FileKind::File,
                mode: 0,
                nlink: 1,
                uid: 0,
                gid: 0,
                rdev: 0,
                size: 0,
                used: 0,
                atime: Timestamp(atime),
                mtime: Timestamp(mtime),
                ctime: Timestamp(ctime),
                btime: Timestamp(0),
                version: Version(1),
            };
            after_read(&attr, attr.atime, Timestamp(now)).map(|at| at.0)
        };
        assert_eq!(after(5, 5, 5, 9), Some(9), "a new file");
        assert_eq!(after(6, 5, 5, 9), None);
        assert_eq!(after(6, 1, 7, 9), Some(9), "after chmod");
        assert_eq!(after(6, 8, 5, 9), Some(9));
        assert_eq!(after(6, 5, 5, 5 + AGE_MAX), None);
        assert_eq!(after(6, 5, 5, 6 + AGE_MAX), Some(6 + AGE_MAX));
        assert_eq!(after(5, 5, 5, 2), Some(6), "this clock is behind");
        assert_eq!(after(6, 99, 5, 9), None, "modified in the future");
    }
}
