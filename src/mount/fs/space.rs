//! Answers `statfs(2)`: the space and the inodes of the cluster, or of the quota of a directory.

use std::time::Duration;

use parking_lot::Mutex;

use super::Common;
use super::convert::errno;
use crate::client::Client;
use crate::fuse::{Answer, Errno, Statfs};
use crate::runtime::{self, Instant};
use crate::types::{FsTotals, InodeId};

/// A mount that writes back repeats an answer for this long, because file servers such as Samba ask for the
/// free space many times a second. The figures leave out the mount's changes of about this time anyway.
const REPEATED_FOR: Duration = Duration::from_millis(100);

/// The smallest unit of statfs.
const STATFS_UNIT_MIN: u64 = 4096;
/// The largest count that a 32-bit program without large-file support can receive. With a larger count, the
/// program's `statfs(2)` fails.
const COUNT_32_MAX: u64 = u32::MAX as u64;
/// The number of free inodes that is reported if the metadata servers name no limit. The true number is
/// larger, but it could overflow when a program adds to it.
const FILES_FREE: u64 = 1 << 48;

/// Answers `statfs(2)`, with a cache of one answer.
#[derive(Debug)]
pub(super) struct Space {
    /// The last answer, and the moment until which the mount may repeat it.
    last: Mutex<Option<(Instant, InodeId, Statfs)>>,
    client: Client,
}

impl Space {
    pub(super) fn new(common: &Common) -> Self {
        Self { last: Mutex::default(), client: common.client.clone() }
    }

    pub(super) async fn statfs(&self, inode: InodeId) -> Result<Answer, Errno> {
        let client = &self.client;
        let asked = runtime::now();
        let last = *self.last.lock();
        if let Some((.., space)) =
            last.filter(|(until, of, _)| asked < *until && (*of == inode || client.has_no_quotas()))
        {
            return Ok(Answer::Statfs(space));
        }
        let (mut totals, mut files_free) =
            tokio::try_join!(client.statfs(), client.files_free()).map_err(|e| errno(&e))?;
        client.narrow_to_quotas(inode, &mut totals, &mut files_free).await.map_err(|e| errno(&e))?;
        let space = statfs_of(&totals, files_free);
        if client.writes_back() {
            *self.last.lock() = Some((asked + REPEATED_FOR, inode, space));
        }
        Ok(Answer::Statfs(space))
    }
}

/// The answer to `statfs(2)`. The unit is chosen so that the counts fit into 32 bits, if possible.
fn statfs_of(totals: &FsTotals, files_free: Option<u64>) -> Statfs {
    let most = totals.total.max(totals.free);
    let unit = (most / COUNT_32_MAX + 1).next_power_of_two().clamp(STATFS_UNIT_MIN, 1 << 31);
    let free = totals.free / unit;
    let unit_bytes = u32::try_from(unit).unwrap_or(u32::MAX);
    let used = totals.inode_count;
    let mut files_free = files_free.unwrap_or(FILES_FREE).min(FILES_FREE);
    // Limit the total number of inodes to 32 bits only while the used inodes fill at most half of that range.
    // With more inodes, the limit would make the filesystem look nearly full.
    if used <= COUNT_32_MAX / 2 {
        files_free = files_free.min(COUNT_32_MAX - used);
    }
    Statfs {
        blocks: totals.total / unit,
        blocks_free: free,
        blocks_available: free,
        files: used.saturating_add(files_free),
        files_free,
        block_size: unit_bytes,
        fragment_size: unit_bytes,
        name_len_max: u32::try_from(crate::types::NAME_LEN_MAX).unwrap_or(u32::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::tests::mounted;
    use pohmelfs_meta::testing::Fake;

    #[test]
    fn counts_of_statfs_fit_into_32_bits() {
        for (total, unit) in [(0, 4096), (15 << 40, 4096), (16 << 40, 8192), (1 << 62, 1 << 31)] {
            let told = statfs_of(&FsTotals { total, free: total / 2, used: 0, inode_count: 7 }, None);
            assert_eq!((u64::from(told.block_size), told.blocks), (unit, total / unit));
            assert!(told.blocks <= COUNT_32_MAX && told.files <= COUNT_32_MAX, "{told:?}");
            assert_eq!(told.files - told.files_free, 7);
        }
        let bounded = statfs_of(&FsTotals { inode_count: 7, ..FsTotals::default() }, Some(100));
        assert_eq!((bounded.files, bounded.files_free), (107, 100));
        let told = statfs_of(&FsTotals { inode_count: 1 << 40, ..FsTotals::default() }, None);
        assert_eq!((told.files - told.files_free, told.files_free), (1 << 40, FILES_FREE));
    }

    #[tokio::test]
    async fn only_a_mount_that_writes_back_repeats_a_recent_answer() {
        let fake = Fake::start(1, 0).await;
        let fs = mounted(&fake).await;
        let other = fake.client().await;
        let used = async || match fs.shared.space.statfs(crate::types::ROOT_INODE).await {
            Ok(Answer::Statfs(space)) => space.files - space.files_free,
            other => panic!("no statfs: {other:?}"),
        };
        let expire_at = |at| fs.shared.space.last.lock().as_mut().unwrap().0 = at;
        let before = used().await;
        other.write("/a", b"").await.unwrap();
        assert_eq!(used().await, before + 1);
        assert!(fs.client().start_write_back());
        assert_eq!(used().await, before + 1);
        other.write("/b", b"").await.unwrap();
        expire_at(runtime::now() + Duration::from_hours(1));
        assert_eq!(used().await, before + 1);
        expire_at(runtime::now());
        assert_eq!(used().await, before + 2);
    }
}
