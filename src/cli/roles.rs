//! One small trait for metadata servers and data servers, so that one loop runs both.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use crate::config::{DataConfig, Founding, MetaConfig, STATE_DIRECTORY};
use crate::data::{self, DataServer};
use crate::meta::MetaServer;
use crate::net::Key;
use crate::runtime;
use crate::runtime::disk::{Disk, RealDisk};
use crate::wire::status::StatusSource;

/// A running server.
pub(super) trait Role: Send + Sync {
    /// The server's status, for the HTTP endpoints.
    fn source(&self) -> Arc<dyn StatusSource>;

    /// Returns, with the reason, when the server cannot go on.
    fn failed(&self) -> BoxFuture<'_, String>;

    /// Stops gracefully, within a bounded time.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// Pause between two attempts to start on a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// Starts a metadata server; waits while its disk is full. An error says what happened and what to do.
pub(super) fn start_meta(
    config: MetaConfig,
    founding: Founding,
    key: Option<Key>,
) -> BoxFuture<'static, Result<Box<dyn Role>, String>> {
    async move {
        let mut is_waiting = false;
        loop {
            match MetaServer::start_with_key(Arc::new(RealDisk), config.clone(), key.clone()).await {
                Ok(server) => return Ok(Box::new(server.with_history().with_founding(founding)) as Box<dyn Role>),
                Err(error) if error.is_full => {
                    if !std::mem::replace(&mut is_waiting, true) {
                        logs::error!(%error, "the disk is full: this server starts as soon as there is space");
                    }
                    runtime::sleep(FULL_PAUSE).await;
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    }
    .boxed()
}

impl Role for MetaServer {
    fn source(&self) -> Arc<dyn StatusSource> {
        self.status_source()
    }

    fn failed(&self) -> BoxFuture<'_, String> {
        async move { Self::failed(self).await.to_string() }.boxed()
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        async move { Self::stop(*self).await }.boxed()
    }
}

/// Starts a data server. An error says what happened and what to do.
pub(super) fn start_data(
    mut config: DataConfig,
    file: PathBuf,
    founding: Founding,
    key: Option<Key>,
) -> BoxFuture<'static, Result<Box<dyn Role>, String>> {
    async move {
        // Any other missing parent of a directory may stand for a disk that is not mounted.
        if config.directories.iter().any(|directory| directory.parent() == Some(Path::new(STATE_DIRECTORY))) {
            let made =
                runtime::blocking("make state directory", || RealDisk.make_dirs(Path::new(STATE_DIRECTORY)));
            made.await.map_err(|e| {
                format!("cannot make {STATE_DIRECTORY}: {e}; make it for the user of this server")
            })?;
        }
        if let Some(step) = founding.node_step {
            config.node = data::succeeding_id(&config, key.clone(), step).await.0;
        }
        // This path leads to the running program even after its file was replaced by a newer one.
        let program = PathBuf::from("/proc/self/exe");
        let server = DataServer::start_kept(program, config, key).await.map_err(|e| e.to_string())?;
        let file = std::path::absolute(&file).unwrap_or(file);
        Ok(Box::new(server.with_config_file(file)) as Box<dyn Role>)
    }
    .boxed()
}

impl Role for DataServer {
    fn source(&self) -> Arc<dyn StatusSource> {
        self.status_source()
    }

    /// Never returns: when directories fail, a data server goes on with the others and reports the failures
    /// in its status.
    fn failed(&self) -> BoxFuture<'_, String> {
        futures::future::pending().boxed()
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        async move { Self::stop(*self).await }.boxed()
    }
}
