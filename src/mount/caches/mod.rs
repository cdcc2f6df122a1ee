//! Where a mount keeps the contents that it has read: in as much memory as the machine can spare (`memory`),
//! and on a local disk (`disk`, `folder`).
//!
//! Holds: these caches keep blocks, which never change, so they are exact. (Decision 0046.)
//! Not here: the kernel's pages (`fs/page_cache`).

mod disk;
mod folder;
mod memory;

use std::path::PathBuf;
use std::sync::Arc;

use self::disk::DiskCache;
use crate::client::Client;
use crate::runtime::Tasks;

/// The entry in the `settings` of a mount's status with the present limit of its memory cache, in bytes.
pub const MEMORY_LIMIT: &str = "cache_memory";

/// The caches that the options of a mount ask for.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Caches {
    /// True if no option limits the memory.
    pub follows_memory: bool,
    /// A directory on a local disk, and the number of bytes to use there.
    pub disk: Option<(PathBuf, u64)>,
}

impl Caches {
    /// Gives `client` these caches. Returns a warning if the disk cannot be used now.
    pub(crate) async fn start(self, client: &Client, tasks: &Tasks) -> Option<String> {
        if self.follows_memory {
            tasks.spawn("mount-memory", memory::follow(client.clone(), tasks.stopping()));
        }
        let (dir, len_max) = self.disk?;
        let cache = Arc::new(DiskCache::new(dir.join(client.map().cluster.to_string()), len_max));
        client.attach_local_cache(cache.clone());
        let error = cache.open().await.err()?;
        Some(format!("-o cache={}: {error}; the mount works without it, and keeps trying", dir.display()))
    }
}
