//! The cache on a local disk, behind a circuit breaker: a disk that fails or hangs is left alone for a while.
//!
//! Holds: no call waits longer than [`PATIENCE`], and a hung disk keeps at most [`CALLS_MAX`] threads.
//! Not here: the files (`folder`).

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::folder::CacheFolder;
use crate::client::LocalCache;
use crate::runtime::{self, Failures, Handle, Instant};
use crate::types::BlockRef;

/// Longest wait for the disk.
const PATIENCE: Duration = Duration::from_secs(1);
/// The pause after a failure. So a hung disk costs readers a tenth of their time at most.
const PAUSE: Duration = Duration::from_secs(10);
/// Calls to the disk at a time; each holds up to one block.
const CALLS_MAX: usize = 8;

pub(super) struct DiskCache {
    path: PathBuf,
    len_max: u64,
    /// `None` before the first call and after an error. Only threads that may block take this lock.
    folder: Arc<Mutex<Option<Arc<CacheFolder>>>>,
    calls: Arc<Semaphore>,
    /// The end of this runtime does not wait for hung threads.
    home: Handle,
    failed: Mutex<Option<Instant>>,
    failures: Failures,
}

impl DiskCache {
    pub(super) fn new(path: PathBuf, len_max: u64) -> Self {
        let (folder, failed, failures) = Default::default();
        Self {
            path,
            len_max,
            folder,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            home: Handle::current(),
            failed,
            failures,
        }
    }

    pub(super) async fn open(&self) -> io::Result<()> {
        self.call(|_| Ok(())).await
    }

    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CacheFolder) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let slot = self.folder.clone();
        let path = self.path.clone();
        let len_max = self.len_max;
        let calling = async {
            let permit = self.calls.clone().acquire_owned().await.ok()?;
            let job = runtime::blocking("mount-cache", move || {
                let _permit = permit;
                let folder = match &mut *slot.lock() {
                    Some(folder) => folder.clone(),
                    none => none.insert(Arc::new(CacheFolder::open(&path, len_max)?)).clone(),
                };
                // The directory may have been removed, or its disk replaced.
                work(&folder).inspect_err(|_| *slot.lock() = None)
            });
            let task = {
                let _home = self.home.enter();
                runtime::spawn("mount-cache", job)
            };
            task.await
        };
        let answer = runtime::timeout(PATIENCE, calling).await.ok().flatten();
        answer.unwrap_or_else(|| Err(io::Error::other("its disk is busy or does not answer")))
    }

    async fn unless_failed<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CacheFolder) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        if self.failed.lock().is_some_and(|at| at.elapsed() < PAUSE) {
            return None;
        }
        let error = match self.call(work).await {
            Ok(done) => return Some(done),
            Err(error) => error,
        };
        *self.failed.lock() = Some(runtime::now());
        if let Some(failures) = self.failures.failed(&error) {
            logs::warn!(dir = %self.path.display(), %error, failures, "the disk cache is left out for a while");
        }
        None
    }
}

impl LocalCache for DiskCache {
    fn get(&self, block: BlockRef, from: u32, end: u32) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move { self.unless_failed(move |folder| folder.read(&block, from, end)).await? })
    }

    fn put(&self, block: BlockRef, from: u32, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.unless_failed(move |folder| folder.write(&block, from, &bytes)).await;
        })
    }
}
