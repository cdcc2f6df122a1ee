//! Fills a namespace with empty files, and measures lookups and creates in it.

use std::time::Duration;

use pohmelfs_base::types::{InodeId, Name, ROOT_INODE};
use pohmelfs_client::Client;
use rand::random_range;

use crate::calls::Calls;
use crate::machine::wait;
use crate::ours::Ours;

/// Enough callers to keep three servers busy.
pub const CALLERS: usize = 128;
/// Files in each directory: a size that is common in practice.
pub const DIR_LEN: usize = 1_000;
/// Directories that one client fills. A client can own only so many records, so a new one takes over.
const BATCH: usize = 50;

/// The directories that have been filled.
#[derive(Default)]
pub struct Names {
    pub dirs: Vec<InodeId>,
}

/// The name of a file in each filled directory.
pub fn file(index: usize) -> Name {
    Name::new(format!("file-{index:08}.dat")).unwrap()
}

impl Names {
    /// Adds full directories until the cluster has at least `inodes`. The client writes back, so that one
    /// command makes many files.
    pub fn fill(&mut self, ours: &Ours, inodes: u64) {
        let missing = usize::try_from(inodes.saturating_sub(ours.inode_count())).unwrap();
        let end = (self.dirs.len() + missing.div_ceil(DIR_LEN + 1)).max(1);
        while self.dirs.len() < end {
            wait(async {
                let client = ours.cluster.client().await;
                assert!(client.start_write_back());
                let mark = client.sync_mark();
                let first = self.dirs.len();
                let parent = client.mkdir(format!("/fill-{first}"), 0o755).await.unwrap().inode;
                for number in first..end.min(first + BATCH) {
                    let name = Name::new(number.to_string()).unwrap();
                    let dir = client.mkdir_at(parent, name, 0o755).await.unwrap().inode;
                    for index in 0..DIR_LEN {
                        client.create_at(dir, file(index), 0o644, true).await.unwrap();
                    }
                    self.dirs.push(dir);
                }
                client.sync_changes(ROOT_INODE, &mark).await.unwrap();
                client.close().await;
            });
            eprintln!("  filled {} of {end} directories", self.dirs.len());
        }
    }

    /// Looks up random files.
    pub fn lookups(&self, client: &Client, time: Duration) -> Calls {
        let client = client.clone();
        let dirs = self.dirs.clone();
        Calls::measure(CALLERS, time, move |_, _| {
            let client = client.clone();
            let dir = dirs[random_range(0..dirs.len())];
            let name = file(random_range(0..DIR_LEN));
            Box::pin(async move {
                client.lookup(dir, &name).await.unwrap();
            })
        })
    }

    /// Creates files in random ones of at most `dir_count` directories, which are spread over the namespace.
    pub fn creates(&self, client: &Client, time: Duration, dir_count: usize) -> Calls {
        let dirs: Vec<_> = self.dirs.iter().copied().step_by(self.dirs.len().div_ceil(dir_count)).collect();
        let client = client.clone();
        let stamp = rand::random::<u64>();
        Calls::measure(CALLERS, time, move |caller, number| {
            let client = client.clone();
            let dir = dirs[random_range(0..dirs.len())];
            let name = Name::new(format!("new-{stamp}-{caller}-{number}")).unwrap();
            Box::pin(async move {
                client.create_at(dir, name, 0o644, true).await.unwrap();
            })
        })
    }
}
