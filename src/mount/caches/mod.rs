//! A read cache with two tiers: as much memory as the machine can spare (`memory`), and a local disk (`disk`,
//! `folder`).
//!
//! Holds: both tiers keep parts of blocks. Blocks never change, so the cache needs no invalidation (decision
//! 0046).
//!
//! Not here: the kernel's pages (`fs/kernel/page_cache`).

mod disk;
mod folder;
mod memory;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use self::disk::DiskCache;
use crate::client::Client;
use crate::runtime::{self, Tasks};

/// How long, and how often, a new program asks for the disk cache while the old program ends.
const HANDOVER_MAX: Duration = Duration::from_secs(10);
const HANDOVER_PAUSE: Duration = Duration::from_millis(50);

/// The entry in the `settings` of a mount's status with the present limit of its memory cache, in bytes.
pub const MEMORY_LIMIT: &str = "cache_memory";

/// The caches that the options of a mount ask for.
#[derive(Clone, Debug, Default)]
pub struct Caches {
    /// True if no option limits the memory.
    pub follows_memory: bool,
    /// A directory on a local disk, and the number of bytes to use there.
    pub disk: Option<(PathBuf, u64)>,
    /// True if the program that this one replaces still has the directory.
    pub is_inherited: bool,
}

impl Caches {
    /// Gives `client` these caches. Returns a warning if the disk cannot be used now.
    pub(crate) async fn start(self, client: &Client, tasks: &Tasks) -> Option<String> {
        client.set_record_memory(client.cache_max());
        if self.follows_memory {
            tasks.spawn("mount-memory", memory::follow(client.clone(), tasks.stopping()));
        }
        let (dir, len_max) = self.disk?;
        let cache = Arc::new(DiskCache::new(dir.join(client.map().cluster.to_string()), len_max));
        let warning = move |error| {
            format!("-o cache={}: {error}; the mount works without it, and keeps trying", dir.display())
        };
        if !self.is_inherited {
            client.attach_local_cache(cache.clone());
            return cache.open().await.err().map(warning);
        }
        let client = client.clone();
        let stop = tasks.stopping();
        let deadline = runtime::now() + HANDOVER_MAX;
        tasks.spawn("mount-cache", async move {
            while let Err(error) = cache.open().await {
                if runtime::now() >= deadline {
                    logs::warn!("{}", warning(error));
                    break;
                }
                if runtime::timeout(HANDOVER_PAUSE, stop.stopped()).await.is_ok() {
                    return;
                }
            }
            client.attach_local_cache(cache);
        });
        None
    }
}
