//! One small trait for metadata servers and data servers, so that one loop runs both.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::voter_file::VoterFile;
use crate::config::{DataConfig, Founding, MetaConfig, STATE_DIRECTORY};
use crate::data::{self, DataServer};
use crate::meta::MetaServer;
use crate::net::Key;
use crate::runtime;
use crate::runtime::disk::{Disk, RealDisk};
use crate::wire::status::StatusSource;

/// A running server.
pub(super) trait RunningServer: Send + Sync {
    /// The server's status, for the HTTP endpoints.
    fn source(&self) -> Arc<dyn StatusSource>;

    /// Keeps the remembered voters current. Returns, with the reason, when the server cannot go on.
    fn run(&self) -> BoxFuture<'_, String>;

    /// Stops gracefully, within a bounded time.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// A server with the file in which it remembers the voters.
struct Running<S> {
    server: S,
    voter_file: VoterFile,
}

/// Pause between two attempts to start on a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// Starts a metadata server; waits while its disk is full. An error says what happened and what to do.
pub(super) fn start_meta(
    config: MetaConfig,
    file: PathBuf,
    founding: Founding,
    key: Option<Key>,
) -> BoxFuture<'static, Result<Box<dyn RunningServer>, String>> {
    async move {
        let voter_file = VoterFile::of_meta(&file, &config);
        let voters = voter_file.recall().await;
        let mut is_waiting = false;
        loop {
            let disk = Arc::new(RealDisk);
            match MetaServer::start(disk, config.clone(), key.clone(), voters.clone()).await {
                Ok(server) => {
                    let server = server.with_history().with_founding(founding);
                    return Ok(Box::new(Running { server, voter_file }) as Box<dyn RunningServer>);
                }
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

impl RunningServer for Running<MetaServer> {
    fn source(&self) -> Arc<dyn StatusSource> {
        self.server.status_source()
    }

    fn run(&self) -> BoxFuture<'_, String> {
        async move {
            // Dropping a branch loses nothing: the file is replaced as a whole.
            tokio::select! {
                error = self.server.failed() => error.to_string(),
                never = self.voter_file.follow(|| self.server.voters()) => match never {},
            }
        }
        .boxed()
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        async move { self.server.stop().await }.boxed()
    }
}

/// Starts a data server. An error says what happened and what to do.
pub(super) fn start_data(
    mut config: DataConfig,
    file: PathBuf,
    founding: Founding,
    key: Option<Key>,
) -> BoxFuture<'static, Result<Box<dyn RunningServer>, String>> {
    async move {
        // Any other missing parent of a directory may stand for a disk that is not mounted.
        if config.directories.iter().any(|directory| directory.parent() == Some(Path::new(STATE_DIRECTORY))) {
            let made =
                runtime::blocking("make state directory", || RealDisk.make_dirs(Path::new(STATE_DIRECTORY)));
            made.await.map_err(|e| {
                format!("cannot make {STATE_DIRECTORY}: {e}; make it for the user of this server")
            })?;
        }
        let voter_file = VoterFile::of_data(&file, &config);
        config.meta_servers.extend(voter_file.recall().await.into_values().map(|address| address.0));
        if let Some(step) = founding.node_step {
            config.node = data::succeeding_id(&config, key.clone(), step).await.0;
        }
        // This path leads to the running program even after its file was replaced by a newer one.
        let program = PathBuf::from("/proc/self/exe");
        let server = DataServer::start(Arc::new(RealDisk), config, key, Some(program)).await;
        let server = server.map_err(|e| e.to_string())?;
        let file = std::path::absolute(&file).unwrap_or(file);
        Ok(Box::new(Running { server: server.with_config_file(file), voter_file }) as Box<dyn RunningServer>)
    }
    .boxed()
}

impl RunningServer for Running<DataServer> {
    fn source(&self) -> Arc<dyn StatusSource> {
        self.server.status_source()
    }

    /// Never returns: when directories fail, a data server goes on with the others and reports the failures
    /// in its status.
    fn run(&self) -> BoxFuture<'_, String> {
        async move { match self.voter_file.follow(|| self.server.voters()).await {} }.boxed()
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        async move { self.server.stop().await }.boxed()
    }
}
