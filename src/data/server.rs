//! [`DataServer`] starts and stops all parts of a data server, in order.
//!
//! Called by `cli` and by tests. The server checks its directories, binds its socket, and only then opens the
//! store: a start that is refused changes nothing. Registration and workers follow in the background, so they
//! do not delay the start. The process may be killed at any point without losing an acknowledged write.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use super::core::{DataCore, request_memory, spread};
use super::meta_servers::MetaChannels;
use super::service::{Entrance, LateEntrance, READ_MARGIN, frame_limit};
use super::status::DataStatusSource;
use super::store::{BlockStore, CheckedDirectories, Identity, StoreConfig, StoreError, metered};
use super::{
    catch_up, directories, disk_balancer, hand_over, health_checks, history_check, membership, reclaim,
    report, scrub, skipped_replicas,
};
use crate::config::{DataConfig, KEY_IS_MISSING, is_loopback, resources};
use crate::net::{Key, Limits, Server};
use crate::runtime::disk::Disk;
use crate::runtime::{self, Tasks};
use crate::types::NodeAddress;
use crate::wire::status::StatusSource;
use crate::wire::{Hello, Role};

/// Why a data server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The server's directories cannot be used. The message names one of them and says what to do.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The server cannot listen on its address.
    #[error("{reason}")]
    Listen {
        /// The configured address.
        address: NodeAddress,
        /// A message that names the address, gives the cause, and says what to do.
        reason: String,
    },
    /// The server has lost its key.
    #[error("{KEY_IS_MISSING}")]
    Keyless,
}

/// A running data server.
pub struct DataServer {
    core: Arc<DataCore>,
    local: SocketAddr,
    tasks: Tasks,
}

impl DataServer {
    /// Opens the directories, listens, and begins to register. Returns once the server listens and serves the
    /// blocks it has, whether or not a metadata server can be reached.
    ///
    /// `watchdog` is a program to run for each directory (`runtime::disk::Watchdog`). With watchdogs, the
    /// server can end even while a directory does not answer.
    ///
    /// # Errors
    /// If the directories or the address cannot be used. The message names the one that failed, and
    /// says what to do.
    #[macros::boxed(Self)]
    pub async fn start(
        disk: Arc<dyn Disk>,
        config: DataConfig,
        key: Option<Key>,
        watchdog: Option<PathBuf>,
    ) -> Result<Self, StartError> {
        let tasks = Tasks::new();
        match Self::start_in(metered(disk), config, key, watchdog, &tasks).await {
            Ok(server) => Ok(server),
            Err(error) => {
                tasks.stop().await;
                Err(error)
            }
        }
    }

    async fn start_in(
        disk: Arc<dyn Disk>,
        mut config: DataConfig,
        key: Option<Key>,
        watchdog: Option<PathBuf>,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        config.limits = config.limits.within(resources::memory());
        let usual = StoreConfig::new(config.directories.clone());
        let store_config = StoreConfig {
            block_count_max: usual.block_count_max / usize::from(config.copies().max(1)),
            mode: spread(&config),
            reserve_bytes: config.reserve_bytes,
            create: true,
            forget_missing: config.forget_missing,
            threads: config.limits.threads.into(),
            watchdog,
            ..usual
        };
        let who = Identity { cluster: None, node: Some(config.node_id()), random: runtime::random_u128() };
        let on = disk.clone();
        let of = store_config.clone();
        let survey =
            runtime::blocking("check-store", move || CheckedDirectories::take(&on, &of, &who)).await?;
        let node = survey.node;
        let cluster = survey.cluster;

        let mut hello = Hello::new(Role::Data, config.name.clone());
        hello.node = Some(node);
        hello.cluster = cluster;
        let memory = request_memory(&config);
        let limits = Limits {
            connections_max: usize::try_from(config.limits.connection_count).unwrap_or(usize::MAX),
            in_flight_max: memory / READ_MARGIN as usize,
            in_flight_bytes_max: memory,
            rate_max: config.limits.requests_per_second,
            frame_limit,
            unix_socket: config.unix_socket,
            // The network layer need not verify payloads: each is a block or a chunk of one, and the store
            // verifies the block's checksum.
            payload_verified_by_handler: true,
            key: key.clone(),
            ..Limits::default()
        };
        // `DataCore` can be made only after the socket is bound, but requests need `DataCore`. So requests
        // are refused until `late` is set.
        let late = Arc::new(OnceLock::new());
        let listen = NodeAddress(config.listen.clone());
        let server = Server::bind(&listen, hello, LateEntrance(late.clone()), limits, tasks)
            .await
            .map_err(|e| StartError::Listen { address: listen, reason: e.to_string() })?;
        let given = config.meta_servers.iter().cloned().map(NodeAddress).collect();
        let is_open = key.is_none() && !config.allow_keyless && !is_loopback(&config.listen);
        let meta = MetaChannels::new(given, node, &config.name, cluster, key);
        let open = move || {
            BlockStore::open(disk, store_config, survey).map(|s| (s.high_water(), s.refusals(), Arc::new(s)))
        };
        // An interrupted announcement is out of date anyway.
        let (high_water, refusals, store) = tokio::select! {
            biased;
            opened = runtime::blocking("open-store", open) => opened?,
            never = health_checks::announce_start(&meta, node, &config.name), if cluster.is_some() => match never {},
        };
        if is_open && refusals.demands_keys {
            return Err(StartError::Keyless);
        }
        let local = server.local_addr();
        if config.advertise.is_empty() {
            config.advertise = local.to_string();
        }
        let address = config.address();
        let core = Arc::new(DataCore::new(config, address, store, server, meta, high_water));
        core.guard.refuse(refusals.revoked.iter().copied());
        if late.set(Entrance(core.clone())).is_err() {
            unreachable!("the entrance is set once, here");
        }

        spawn_tasks(&core, tasks);
        tasks.spawn_until_stop("revocations", super::revocations::run(core.clone(), refusals));
        logs::info!(node = %core.node, name = %core.config.name, address = %core.address,
            block_count = core.store.block_count(), "data server listens");
        Ok(Self { core, local, tasks: tasks.clone() })
    }

    /// Names the configuration file, so that the commands in this server's advice name it too.
    #[must_use]
    pub fn with_config_file(self, file: PathBuf) -> Self {
        self.core.config_file.get_or_init(|| file);
        self
    }

    /// The voters in this server's map, with their addresses.
    #[must_use]
    pub fn voters(&self) -> std::collections::BTreeMap<crate::types::NodeId, NodeAddress> {
        self.core.map().meta.values().map(|voter| (voter.node, voter.address.clone())).collect()
    }

    /// The address that the server listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The status of this server and of the cluster.
    #[must_use]
    pub fn status_source(&self) -> Arc<dyn StatusSource> {
        Arc::new(DataStatusSource(self.core.clone()))
    }

    /// Stops all tasks, and frees the ports and directories. A put that is under way is acknowledged only if
    /// it completes. If a directory hangs, this call logs an error and returns without freeing it; the
    /// process then cannot end until that directory answers.
    #[macros::boxed]
    pub async fn stop(self) {
        self.tasks.stop().await;
        let store = self.core.store.clone();
        let close = move || {
            store.end_journals();
            store.save_indexes();
            store.close()
        };
        for dir in runtime::blocking("close-store", close).await {
            logs::error!(dir = %dir.display(),
                "this process cannot end before the data directory answers: calls to it have not returned. Its ports and its other directories are \
                 free already. To end the wait, repair the disk or the program that serves the mount, or `umount -f` the directory");
        }
    }
}

fn spawn_tasks(core: &Arc<DataCore>, tasks: &Tasks) {
    let stop = || tasks.stopping();
    tasks.spawn("membership", membership::run(core.clone(), stop()));
    let holder = core.clone();
    let stopping = stop();
    tasks.spawn("chunks", async move { holder.chunks.expire(stopping).await });
    tasks.spawn_until_stop("history-check", history_check::run(core.clone()));
    tasks.spawn("skipped", skipped_replicas::run(core.clone(), stop()));
    tasks.spawn("reclaim", reclaim::run(core.clone(), stop()));
    tasks.spawn("catch-up", catch_up::run(core.clone(), stop()));
    tasks.spawn("hand-over", hand_over::run(core.clone(), stop()));
    tasks.spawn_until_stop("report", report::run(core.clone()));
    tasks.spawn("scrub", scrub::run(core.clone(), stop()));
    tasks.spawn("disk-balancer", disk_balancer::run(core.clone(), stop()));
    tasks.spawn("health-checks", health_checks::run(core.clone(), stop()));
    tasks.spawn("free-buffers", runtime::free_idle_buffers(stop()));
    tasks.spawn_until_stop("directories", directories::run(core.clone()));
}

#[cfg(test)]
impl DataServer {
    pub(super) fn core(&self) -> &DataCore {
        &self.core
    }

    pub(super) fn config(&self) -> DataConfig {
        self.core.config.clone()
    }

    pub(super) fn stored(&self) -> Vec<crate::types::BlockId> {
        self.core.store.list(None, usize::MAX).into_iter().map(|b| b.id).collect()
    }

    /// Polls until `found` returns a value. Tests have to poll, because the server does not signal changes of
    /// its state.
    pub(super) async fn wait_for<T>(&self, what: &str, found: impl Fn(&DataCore) -> Option<T>) -> T {
        let poll = async {
            loop {
                if let Some(found) = found(&self.core) {
                    return found;
                }
                runtime::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        let patience = std::time::Duration::from_secs(30);
        runtime::timeout(patience, poll).await.unwrap_or_else(|_| panic!("{what} did not come"))
    }

    pub(super) async fn registered(&self) {
        self.wait_for("registration", |c| c.standing.lock().registered_with.clone()).await;
    }

    /// Waits until the server is registered, has got an answer to a heartbeat, and has caught up.
    pub(super) async fn caught_up(&self) {
        let caught_up = |c: &DataCore| c.standing.lock().state.is_some() && c.catch_up.is_idle();
        self.wait_for("the end of the catch-up", |c| caught_up(c).then_some(())).await;
    }

    /// Waits until the server reports a problem whose message contains `text`. On a slow machine, the server
    /// may report other problems first.
    pub(super) async fn problem(&self, text: &str) -> String {
        let problem =
            |c: &DataCore| c.standing.lock().problem.clone().filter(|problem| problem.contains(text));
        self.wait_for(text, problem).await
    }

    pub(super) async fn fetched(&self, count: u64) {
        let fetched = |c: &DataCore| c.fetched.load(std::sync::atomic::Ordering::Relaxed);
        self.wait_for("a fetched block", |c| (fetched(c) >= count).then_some(())).await;
    }
}
