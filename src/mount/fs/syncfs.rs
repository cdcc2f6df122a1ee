//! Makes everything durable that was written through this mount, or says what is not.
//!
//! `syncfs(2)`, unmounts and the end of the program wait here.
//! Holds: the wait covers what was written before it began, so a busy writer cannot prolong it. It ends after
//! the mount's timeout without progress, and drops nothing then.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use indicatif::HumanBytes;
use serde::{Deserialize, Serialize};

use super::Common;
use super::convert::errno;
use super::kernel::{KernelCache, Mappings};
use super::open_files::{Handles, OpenFile, OpenInodes};
use crate::client::{Client, ClientError, File, SyncMark};
use crate::fuse::{Answer, Caller, Errno};
use crate::runtime;
use crate::types::{InodeId, ROOT_INODE};

/// Pause between two looks at the progress.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// Maximum number of files flushed at a time, as in the background.
const AT_A_TIME: usize = 64;

/// How much of what was written is not durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// Changes in the write-back log.
    changes: u64,
    /// Bytes of these changes, with the contents of their files.
    len: u64,
    /// Files with unpublished writes.
    open_files: usize,
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |is_one| if is_one { "" } else { "s" };
        let logged =
            format!("{} change{} ({})", self.changes, plural(self.changes == 1), HumanBytes(self.len));
        let open = format!("writes to {} open file{}", self.open_files, plural(self.open_files == 1));
        match (self.changes, self.open_files) {
            (_, 0) => f.write_str(&logged),
            (0, _) => f.write_str(&open),
            _ => write!(f, "{logged} and {open}"),
        }
    }
}

/// Why something is not stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyncError {
    #[error("the cluster has stored nothing for {} s", .0.as_secs())]
    Stalled(Duration),
    #[error("{0}")]
    Flush(ClientError),
    #[error("cannot fetch the pages of mapped files: {0}")]
    Pages(Errno),
}

/// True if the caller is root's umount(8), whose `statfs(2)` must fail. From an answer it would take the type
/// `fuse`, and so miss the helper that waits for the backlog. After an error it reads the full type from the
/// table of mounts, as it always does for other users (decision 0052).
pub(super) fn is_umount(caller: &Caller) -> bool {
    caller.uid == 0
        && std::fs::read(format!("/proc/{}/comm", caller.pid)).is_ok_and(|name| name == b"umount\n")
}

/// Flushes every file, also after one has failed.
async fn flush_all(files: Vec<File>) -> Result<(), ClientError> {
    let flushes = stream::iter(files).map(|file| async move { file.flush().await });
    flushes.buffer_unordered(AT_A_TIME).collect::<Vec<_>>().await.into_iter().collect()
}

/// Stores the backlog of a mount, and describes it.
#[derive(Debug)]
pub(crate) struct Syncer {
    timeout: Duration,
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    mappings: Arc<Mappings>,
}

impl Syncer {
    pub(super) fn new(common: &Common, mappings: &Arc<Mappings>) -> Self {
        Self {
            timeout: common.options.timeout,
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            mappings: mappings.clone(),
        }
    }

    /// What is not durable now.
    pub(crate) fn backlog(&self) -> Backlog {
        let log = self.client.unstored();
        Backlog { changes: log.changes, len: log.len, open_files: self.inodes.unpublished().len() }
    }

    /// The files and directories of the backlog. Asks no server.
    pub(crate) fn backlog_names(&self) -> Vec<String> {
        [self.client.unstored_paths(usize::MAX), self.unpublished_names()].concat()
    }

    /// The open files of the backlog.
    pub(crate) fn unpublished_names(&self) -> Vec<String> {
        let open = self.inodes.unpublished();
        open.iter().map(File::shown_path).collect()
    }

    /// Stores all writes and changes, also the bytes that the kernel has in mapped pages.
    pub(crate) async fn store_all(&self) -> Result<(), SyncError> {
        self.while_progressing(async {
            let mut seen = BTreeSet::new();
            let mut fetched = Ok(());
            for open in self.files.all() {
                if seen.insert(open.file.inode()) {
                    fetched = fetched.and(self.mappings.fetch_mapped_writes(&open).await);
                }
            }
            self.store_received().await.and(fetched.map_err(SyncError::Pages))
        })
        .await
    }

    /// `syncfs(2)` and `sync(2)`. The kernel has already written its pages back.
    pub(super) async fn syncfs(&self) -> Result<Answer, Errno> {
        let client = &self.client;
        let mark = client.sync_mark();
        self.store_for_sync().await?;
        if client.lost_count() > 0 {
            client.sync_changes(ROOT_INODE, &mark).await.map_err(|e| errno(&e))?;
        }
        Ok(Answer::Done)
    }

    /// True if the backlog is not empty.
    pub(super) fn has_backlog(&self) -> bool {
        // In this order, because the bytes of a file move into the log.
        self.inodes.has_unpublished() || self.client.unstored().changes > 0
    }

    pub(super) async fn store_for_sync(&self) -> Result<(), Errno> {
        self.while_progressing(self.store_received()).await.map_err(|error| {
            // `sync(2)` cannot return an error.
            logs::error!(%error, files = ?self.backlog_names(), "a sync cannot store {}", self.backlog());
            match error {
                SyncError::Stalled(_) => Errno::TIMEDOUT,
                SyncError::Flush(error) => errno(&error),
                SyncError::Pages(errno) => errno,
            }
        })
    }

    /// The fsync of a directory: stores the log and what closed files have left behind, and reports losses.
    pub(super) async fn sync_closed(&self, dir: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        let client = &self.client;
        flush_all(self.inodes.left_behind()).await?;
        client.sync_directory(if dir == self.kernel.root() { ROOT_INODE } else { dir }, mark).await
    }

    /// Stores what the mount has received. Files come first, because their flushes may add to the log.
    pub(super) async fn store_received(&self) -> Result<(), SyncError> {
        let flushed = flush_all(self.inodes.unpublished()).await;
        // A log without changes may still have steps that give inodes back. They are not worth a wait.
        if self.client.unstored().changes > 0 {
            self.client.store_changes().await;
        }
        flushed.map_err(SyncError::Flush)
    }

    async fn while_progressing(
        &self,
        work: impl Future<Output = Result<(), SyncError>>,
    ) -> Result<(), SyncError> {
        let client = &self.client;
        let timeout = self.timeout;
        let look = || (client.unstored().progress, self.inodes.unpublished().len());
        let mut work = pin!(work);
        let mut moved = runtime::now();
        let (mut sent, mut files_min) = look();
        while moved.elapsed() < timeout {
            if let Ok(done) = runtime::timeout(LOOK_PERIOD, &mut work).await {
                return done;
            }
            let (now_sent, files) = look();
            if now_sent != sent || files < files_min || client.is_moving() {
                sent = now_sent;
                files_min = files.min(files_min);
                moved = runtime::now();
            }
        }
        Err(SyncError::Stalled(timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::FsOptions;
    use crate::fs::MountFs;
    use crate::fs::tests::mounted;
    use crate::fuse::Notifier;
    use pohmelfs_meta::testing::{Fake, Fault};

    const READ_WRITE: u32 = 2;
    const LEN: usize = 10_000;

    /// Writes `/a` and closes it while the data servers are away. The session ends before they are back.
    async fn closed_in_an_outage(fake: &Fake) -> (MountFs, InodeId) {
        let options = FsOptions::clone(&mounted(fake).await.shared.options);
        let fs = MountFs::new(fake.client_within(Duration::from_secs(1)).await, options, Notifier::default());
        let made = fs.create(Caller::default(), ROOT_INODE, "a".into(), 0o100_644, 0, READ_WRITE).await;
        let Ok(Answer::Create(entry, opened)) = made else { panic!("not made: {made:?}") };
        let inode = InodeId(entry.inode);
        fs.shared.inodes.get(inode).unwrap().write_at(0, vec![7; LEN].into()).await.unwrap();
        fake.data.values().for_each(|server| server.set(Fault::Refuses));
        fs.shared.closer.flush(opened.handle, 1).await.unwrap_err();
        fs.shared.closer.release(opened.handle, None).await.unwrap();
        for _ in 0..3 {
            fs.shared.syncer.sync_closed(ROOT_INODE, &fs.client().sync_mark()).await.unwrap_err();
        }
        fake.expire_sessions();
        (fs, inode)
    }

    async fn until_forgotten(fs: &MountFs, inode: InodeId) {
        while fs.shared.inodes.get(inode).is_some() {
            runtime::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn a_closed_file_is_stored_after_an_outage_of_any_length() {
        let fake = Fake::start(1, 3).await;
        let (fs, inode) = closed_in_an_outage(&fake).await;
        fake.data.values().for_each(|server| server.set(Fault::None));
        until_forgotten(&fs, inode).await;
        assert!(fake.client().await.read("/a").await.unwrap() == [7; LEN]);
        assert_eq!(fs.shared.syncer.syncfs().await, Ok(Answer::Done));
    }

    #[tokio::test]
    async fn a_closed_file_that_another_client_has_rewritten_is_a_loss_that_syncs_report() {
        let fake = Fake::start(1, 3).await;
        let (fs, inode) = closed_in_an_outage(&fake).await;
        let other = fake.client().await;
        other.write("/a", b"other").await.unwrap();
        until_forgotten(&fs, inode).await;
        assert_eq!((other.read("/a").await.unwrap(), fs.client().lost_count()), (b"other".into(), 1));
        assert_eq!(
            (fs.shared.syncer.syncfs().await, fs.shared.syncer.syncfs().await),
            (Err(Errno::IO), Ok(Answer::Done))
        );
    }

    #[tokio::test]
    async fn a_closed_file_that_is_removed_is_dropped_without_a_loss() {
        let fake = Fake::start(1, 3).await;
        let (fs, inode) = closed_in_an_outage(&fake).await;
        let other = fake.client().await;
        // An inode that is freed cannot be told from one that a restore has taken away, which is a loss.
        let _open = other.share(inode).await.unwrap();
        other.unlink("/a").await.unwrap();
        until_forgotten(&fs, inode).await;
        assert_eq!(fs.shared.syncer.syncfs().await, Ok(Answer::Done));
    }

    /// Few kernels send this request, so no test with a real mount covers it.
    #[tokio::test]
    async fn syncfs_stores_the_writes_to_open_files() {
        let fake = Fake::start(1, 0).await;
        let fs = mounted(&fake).await;
        let made = fs.create(Caller::default(), ROOT_INODE, "a".into(), 0o100_644, 0, READ_WRITE).await;
        let Ok(Answer::Create(_, opened)) = made else { panic!("not made: {made:?}") };
        fs.shared
            .writer
            .write(Caller::default(), opened.handle, 0, "text".into(), READ_WRITE, false)
            .await
            .unwrap();
        assert_eq!(fs.shared.syncer.backlog().to_string(), "writes to 1 open file");
        assert_eq!(fs.shared.syncer.syncfs().await, Ok(Answer::Done));
        assert_eq!(fs.shared.syncer.backlog(), Backlog::default());
        assert_eq!(fake.client().await.stat("/a").await.unwrap().size, 4);
    }
}
