//! A complete mount: client, filesystem, transport and background tasks; or a mount that joins a filesystem
//! which another program serves (`shared_superblock`).
//!
//! A start connects the client, and joins a suitable filesystem if this machine has one, so that both mounts
//! share their caches. Otherwise it mounts a new one. `handover` passes a running mount to a new program, and
//! `crash_recovery` replaces a mount whose program has died.
//!
//! The command line calls [`Service::start`], waits for [`Service::gone`], then calls [`Service::stop`].
//! Holds: after a successful start the directory answers; after a failed start nothing is mounted and no
//! session is left open; at the end everything that was written is durable, or the error names it.

pub mod crash_recovery;
mod figures;
pub mod handover;
mod notify;
pub mod submounts;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self::crash_recovery::Served;
use self::figures::Status;
use super::caches::Caches;
use super::fs::{Atime, Echoes, FsOptions, MountFs};
use super::fuse::{self, Mount, MountError, Notifier, PathWalker};
use super::ipc::IpcStream;
pub use super::options::MountOptions;
use super::shared_superblock::{self, DeviceSocket, Joined, Joiners, Others, StartTurn};
use super::status::StatusSocket;
use super::table;
use super::unmount::{self, NotStored, UnmountServer};
use crate::client::{Client, ClientError, ClientOptions};
use crate::net::UnixSocket;
use crate::runtime::{self, Tasks};
use crate::types::sessions::SessionKind;
use crate::types::snapshots::Flush;
use crate::types::{Cred, FileKind, InodeId, ROOT_INODE};

/// A mount claims the locks of a file after this many quick ones. Most programs take fewer, and a claim would
/// only cost them its two commits.
const LOCK_STREAK: u32 = 8;

/// Written bytes are published at the latest when they are this old.
const FLUSH_AGE: Duration = Duration::from_secs(5);
/// Takes the place of `FLUSH_AGE` in the write-back mode, where nothing stays unsent for more than a second.
const WRITE_BACK_AGE: Duration = Duration::from_millis(500);

/// Longest wait for the end of the session, if the cluster has just failed to store the last changes.
const HOPELESS_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why mounting failed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0}")]
    Mount(#[from] MountError),
    #[error("{}", not_connected(.0))]
    Cluster(ClientError),
    #[error("{0}")]
    Subdir(ClientError),
    #[error("{} is not a directory of the cluster", .0.display())]
    NotDirectory(PathBuf),
}

fn not_connected(error: &ClientError) -> String {
    match error {
        // This error has its own advice.
        ClientError::Rpc { last, .. } if last.is_bad_key() => last.to_string(),
        ClientError::Io(error) if error.kind() == std::io::ErrorKind::InvalidInput => error.to_string(),
        _ => format!("cannot reach the cluster: {error}; check the addresses, and `pohmelfs status`"),
    }
}

/// What was on the directory before this program.
#[derive(Debug)]
pub enum Predecessor {
    None,
    /// A program that hands its mount over.
    Running(IpcStream),
    /// A mount whose program has died, and its supervisor.
    Dead(Served, IpcStream),
}

/// A mount.
#[derive(Debug)]
pub struct Service {
    behind: Behind,
    /// A mount that has joined another mount no longer needs its own client. That client waits here until
    /// [`Service::close_spare_client`] closes it.
    spare: Option<Client>,
    warnings: Vec<String>,
}

/// Which process answers the kernel's requests for this mount.
#[derive(Debug)]
enum Behind {
    /// This process.
    Own(Box<Server>),
    /// The process of another mount of the cluster.
    Other(Joined),
}

impl Service {
    /// Connects to the cluster and mounts it.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do. Nothing is mounted then.
    #[macros::boxed(Self)]
    pub async fn start(
        dir: &Path,
        options: MountOptions,
        predecessor: Predecessor,
    ) -> Result<Self, StartError> {
        let memory = options.memory_max;
        let client_options = ClientOptions {
            label: format!("{}{} on {}", Flush::MOUNT, dir.display(), options.host),
            cred: Cred::root(),
            call_timeout: options.timeout,
            connect_timeout: options.connect_timeout,
            session_ttl: options.session_ttl.unwrap_or(ClientOptions::default().session_ttl),
            channel_count: 2,
            // Half of the memory is for blocks in flight and dirty bytes, the other half for read-ahead
            // and the cache.
            memory_max: memory / 8 * 3,
            dirty_max: memory / 8,
            read_ahead_max: memory / 4,
            cache_max: memory / 4,
            ..ClientOptions::default()
        };
        let client =
            Client::connect_as(SessionKind::Mount, &options.cluster, client_options, options.key.clone())
                .await
                .map_err(StartError::Cluster)?;
        client.let_blocks_in_flight_grow();
        let mut options = within_key(&client, options);
        options.separate |= options.snapshot.is_some();
        let checked = client.read_from(options.read_from.as_deref());
        let checked = checked.and(options.site.as_deref().map_or(Ok(()), |site| client.set_site(site)));
        if let Err(error) = checked.and_then(|()| has_ttl(&client, options.session_ttl)) {
            if matches!(predecessor, Predecessor::None) {
                client.close().await;
                return Err(StartError::Cluster(error));
            }
            // A change of the servers since the first start must not end the mount.
            logs::warn!(%error, "an option of the mount has no effect");
        }
        client.keep_files().await;
        client.claim_locks_after(LOCK_STREAK);
        let given = [("read_from", options.read_from.is_some()), ("site", options.site.is_some())];
        let mut started = match predecessor {
            Predecessor::None => {
                let notify = notify::paths(&options.subdir, &options.notify);
                Self::mount(&client, dir, &options, &notify, false).await
            }
            Predecessor::Running(link) => Box::pin(Self::take_over(&client, options, &link)).await,
            Predecessor::Dead(dead, link) => {
                Box::pin(Self::recover(&client, &options, dir, &dead, link)).await
            }
        };
        if let Ok(Self { behind: Behind::Own(server), .. }) = &started {
            server.try_syncs_out().await;
        }
        if let Ok(Self { behind: Behind::Other(joined), warnings, .. }) = &mut started {
            let with = joined.with.display();
            for (name, _) in given.into_iter().filter(|(_, is_given)| *is_given) {
                let warning =
                    format!("-o {name} has no effect: this mount shares its filesystem with {with}");
                logs::warn!("{warning}");
                warnings.push(warning);
            }
        }
        if started.is_err() {
            client.close().await;
        }
        started
    }

    /// Closes the client of a mount that has joined another mount. Call this after [`Service::start`]. The
    /// close is not part of `start`, because a signal during the close would then cancel `start` although the
    /// directory is already mounted.
    #[macros::boxed]
    pub async fn close_spare_client(&mut self) {
        if let Some(client) = self.spare.take() {
            client.close().await;
        }
    }

    /// With `is_dead`, `dir` has a mount whose program has died.
    async fn mount(
        client: &Client,
        dir: &Path,
        options: &MountOptions,
        notify: &[PathBuf],
        is_dead: bool,
    ) -> Result<Self, StartError> {
        if let Some(name) = &options.snapshot {
            return Box::pin(Self::mount_snapshot(client, dir, options.clone(), name, is_dead)).await;
        }
        let resolved = client.resolve(&options.subdir, true).await.map_err(StartError::Subdir)?;
        let root = resolved.found.attr;
        if root.kind != FileKind::Dir {
            return Err(StartError::NotDirectory(options.subdir.clone()));
        }
        let is_wanted = match options.write_back {
            Some(chosen) => chosen,
            None => client.cluster_writes_back().await.map_err(StartError::Cluster)?,
        };
        let write_back = is_wanted && client.start_write_back();
        let atime = if options.fuse.read_only { Atime::Off } else { options.atime };
        let options = &MountOptions { write_back: Some(write_back), atime, ..options.clone() };
        let unreached = super::reachability::warning(client).await;
        let unpinned = Box::pin(notify::pin_root(client, root.inode)).await;
        let may_share = !options.separate && rustix::process::geteuid().is_root();
        // Keep other mounts from starting until they can find this one.
        let _turn = if may_share { StartTurn::wait().await } else { None };
        let others = Others::find(client, dir, options, notify).await;
        if is_dead {
            crash_recovery::require_dead(dir).await?;
        }
        let (joined, mut warnings) = others.join(options, is_dead).await?;
        warnings.extend(unreached.into_iter().chain(unpinned));
        if write_back && !options.fuse.read_only {
            warnings.extend(unmount::missing_helper());
        }
        if is_wanted && !write_back {
            warnings.push("-o writeback has no effect: the key is read-only".into());
        }
        let behind = if let Some(joined) = joined {
            let with = joined.with.display();
            let pid = joined.pid;
            logs::info!(dir = %dir.display(), %with, pid, "mounted: joined the filesystem of another mount, whose program serves both");
            Behind::Other(joined)
        } else {
            let starting =
                Server::start_notifying(client, dir, options, root.inode, notify, is_dead, &mut warnings);
            let server = Box::pin(starting).await?;
            Behind::Own(Box::new(server))
        };
        warnings.iter().for_each(|warning| logs::warn!("{warning}"));
        let spare = matches!(behind, Behind::Other(_)).then(|| client.clone());
        Ok(Self { behind, spare, warnings })
    }

    /// Starts the caches of a new mount.
    #[macros::boxed]
    pub async fn start_caches(&mut self, caches: Caches) {
        let warning = match &self.behind {
            Behind::Own(server) => caches.start(server.fs.client(), &server.tasks).await,
            Behind::Other(joined) => caches.disk.map(|_| {
                format!("-o cache has no effect: this mount shares the caches of {}", joined.with.display())
            }),
        };
        self.warnings.extend(warning.inspect(|warning| logs::warn!("{warning}")));
    }

    async fn mount_snapshot(
        client: &Client,
        dir: &Path,
        mut options: MountOptions,
        name: &str,
        is_dead: bool,
    ) -> Result<Self, StartError> {
        let part = client.snapshot_part(&options.subdir, name).await.map_err(StartError::Subdir)?;
        if !part.is_dir() {
            return Err(StartError::NotDirectory(options.subdir));
        }
        if is_dead {
            crash_recovery::require_dead(dir).await?;
        }
        options.fuse.read_only = true;
        options.write_back = Some(false);
        options.atime = Atime::Off;
        let server =
            Server::serve(client, dir, &options, part.inode(), Path::new("/"), Some(part.snapshot().number))
                .await?;
        Ok(Self { behind: Behind::Own(Box::new(server)), spare: None, warnings: Vec::new() })
    }

    /// The directory on which it is mounted.
    #[must_use]
    pub fn dir(&self) -> &Path {
        match &self.behind {
            Behind::Own(server) => server.mount.dir(),
            Behind::Other(joined) => joined.dir(),
        }
    }

    /// If the process of another mount serves this mount too, returns the directory of that other mount. This
    /// mount then stays after the current process has ended.
    #[must_use]
    pub fn shares_with(&self) -> Option<&Path> {
        match &self.behind {
            Behind::Own(_) => None,
            Behind::Other(joined) => Some(&joined.with),
        }
    }

    /// Warnings for the user.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns when the directory is unmounted. If this process serves several directories, waits until all
    /// of them are unmounted.
    #[macros::boxed]
    pub async fn gone(&self) {
        match &self.behind {
            Behind::Own(server) => tokio::select! {
                () = server.mount.gone() => {}
                () = server.unmount.given_up() => {}
            },
            Behind::Other(joined) => joined.gone().await,
        }
    }

    /// If this process serves several directories, unmounts only the directory with which it started. Returns
    /// false and does nothing if it serves no other directory.
    #[macros::boxed]
    pub async fn let_go(&self) -> bool {
        let Behind::Own(server) = &self.behind else { return false };
        let number = server.mount.number();
        let dir = server.mount.dir();
        if table::all_of(&number).iter().all(|entry| entry.dir == dir) {
            return false;
        }
        // The directory may be unmounted already, or hidden by another mount.
        if table::at(dir).is_some_and(|entry| entry.device == number)
            && let Err(error) = shared_superblock::let_go(dir.to_owned()).await
        {
            logs::warn!(dir = %dir.display(), %error, "cannot unmount the directory");
        }
        true
    }

    /// Stores what was written so far. False if this process still has writes that the cluster does not take;
    /// the log names them.
    #[macros::boxed]
    pub async fn store(&self) -> bool {
        let Behind::Own(server) = &self.behind else { return true };
        !matches!(server.unmount.store().await, Err(NotStored::Unsent { .. }))
    }

    /// Stores what was written, unmounts the directory and ends the session.
    ///
    /// # Errors
    /// When something is not stored, or the directory cannot be unmounted. Everything of this process is
    /// stopped even then.
    #[macros::boxed]
    pub async fn stop(self) -> Result<(), MountError> {
        match self.behind {
            Behind::Own(server) => server.stop().await,
            Behind::Other(joined) => leave(joined).await,
        }
    }
}

/// Ends a mount that another program serves. If that program cannot store, the directory stays mounted.
async fn leave(joined: Joined) -> Result<(), MountError> {
    let Some(mut program) = joined.connect().await else { return joined.stop().await };
    let waiting = |backlog| logs::info!("waiting for the cluster to store {backlog}");
    let stored = program.store(waiting).await;
    if let Err(left @ NotStored::Unsent { .. }) = stored {
        return Err(not_stored(left));
    }
    joined.stop().await?;
    program.store(waiting).await.and(stored).map_err(not_stored)
}

fn not_stored(left: NotStored) -> MountError {
    MountError::Protocol(left.to_string())
}

/// Adapts the options to the client's key. The mount shows the key's directory unless the options name
/// another directory, and is read-only if the key is read-only.
fn within_key(client: &Client, mut options: MountOptions) -> MountOptions {
    if let Some(key) = client.key().map(|key| key.info()) {
        options.fuse.read_only |= key.read_only;
        if let Some(path) = key.path.as_ref()
            && options.subdir == Path::new("/")
        {
            options.subdir = path.into();
        }
    }
    options
}

/// Fails if the cluster has granted a shorter session than the mount was told to have.
fn has_ttl(client: &Client, asked: Option<Duration>) -> Result<(), ClientError> {
    let Some((granted, _)) = client.session_ttl().zip(asked).filter(|(granted, asked)| granted < asked)
    else {
        return Ok(());
    };
    let why = format!(
        "-o session_ttl: the cluster allows {} s at most; raise timers.session_ttl_ms on all metadata servers",
        granted.as_secs()
    );
    Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, why).into())
}

fn fs_options(options: &MountOptions, root: InodeId) -> FsOptions {
    FsOptions {
        root,
        timeout: options.timeout,
        direct_io: options.fuse.direct_io,
        flush_age: if options.write_back == Some(true) { WRITE_BACK_AGE } else { FLUSH_AGE },
        long_cookies: options.long_cookies,
        atime: options.atime,
    }
}

fn fuse_options(options: &MountOptions) -> fuse::Options {
    fuse::Options { ring_memory_max: options.memory_max / 8, ..options.fuse.clone() }
}

/// The parts that answer the kernel.
#[derive(Debug)]
struct Server {
    mount: Mount,
    fs: MountFs,
    options: MountOptions,
    joiners: Joiners,
    echoes: Echoes,
    tasks: Tasks,
    unmount: Arc<UnmountServer>,
    /// Answers unmounts. It outlives `tasks` and the session, so that an unmount can wait for their end.
    last_task: Tasks,
}

impl Server {
    async fn start(
        client: &Client,
        dir: &Path,
        options: &MountOptions,
        root: InodeId,
    ) -> Result<Self, StartError> {
        let is_confined = client.key().is_some_and(|key| key.info().is_confined());
        if root != ROOT_INODE && !is_confined && rustix::process::geteuid().is_root() {
            // Serve the root of the cluster and mount only the subdirectory, so that later mounts can join
            // for any directory.
            match Self::serve(client, dir, options, ROOT_INODE, &options.subdir, None).await {
                Err(StartError::Mount(MountError::Subdir(error))) => {
                    logs::info!(
                        %error,
                        "other mounts can join this filesystem only if their subdir is the same or lies \
                         below it"
                    );
                }
                started => return started,
            }
        }
        Self::serve(client, dir, options, root, Path::new("/"), None).await
    }

    /// Serves the directory `root` of the cluster, and mounts `subdir`, a path below `root`.
    async fn serve(
        client: &Client,
        dir: &Path,
        options: &MountOptions,
        root: InodeId,
        subdir: &Path,
        snapshot: Option<u32>,
    ) -> Result<Self, StartError> {
        let notifier = Notifier::default();
        let fs = MountFs::new(client.clone(), fs_options(options, root), notifier.clone());
        fs.set_fence(options.fence());
        if let Some(number) = snapshot {
            fs.snapshots().show_snapshot(number);
        }
        let top = if root == ROOT_INODE { Path::new("/") } else { &options.subdir };
        let fuse = fuse_options(options).rooted_at(top, subdir);
        let mount = Mount::start(Arc::new(fs.clone()), notifier, dir, fuse).await?;
        Ok(Self::around(mount, fs, options))
    }

    /// Finds out whether a sync waits, while the cluster is known to answer.
    async fn try_syncs_out(&self) {
        if self.fs.client().writes_back() && !self.mount.holds_syncs().await {
            logs::info!("sync(2) and syncfs(2) do not wait for this mount: flush it with `sync DIR`");
        }
    }

    /// The path of the served directory in the cluster.
    fn root_dir(&self) -> &Path {
        if self.fs.root() == ROOT_INODE { Path::new("/") } else { &self.options.subdir }
    }

    /// Starts the background tasks and the sockets.
    fn around(mount: Mount, fs: MountFs, options: &MountOptions) -> Self {
        fs.mounted_as(mount.minor());
        let tasks = Tasks::new();
        tasks.spawn("mount-flush", fs.clone().flush_behind(tasks.stopping()));
        tasks.spawn("mount-kernel", fs.clone().watch_kernel(PathWalker::of(&mount), tasks.stopping()));
        tasks.spawn("mount-access-times", fs.clone().report_reads(tasks.stopping()));
        tasks.spawn("mount-snapshot", fs.clone().use_snapshots(tasks.stopping()));
        tasks.spawn_until_stop("mount-sealings", fs.clone().answer_sealings());
        tasks.spawn_until_stop("mount-consumers", fs.clone().report_consumers());
        tasks.spawn("mount-control", fs.clone().sweep_control_requests(tasks.stopping()));
        tasks.spawn("free-buffers", runtime::free_idle_buffers(tasks.stopping()));
        let mut server = Self {
            mount,
            unmount: UnmountServer::new(fs.clone()),
            fs,
            options: options.clone(),
            joiners: Joiners::default(),
            echoes: Echoes::default(),
            tasks,
            last_task: Tasks::new(),
        };
        // These descriptors would keep the submounts busy.
        server.options.fuse.submounts.clear();
        server.tell(options, server.root_dir());
        if server.fs.client().map().groups.is_empty() {
            logs::warn!(
                "the cluster has no group of data servers yet: only small files can be written; see `pohmelfs status`"
            );
        }
        let mount = &server.mount;
        logs::info!(
            dir = %mount.dir().display(),
            transport = mount.negotiated().transport.name(),
            io_len_max = mount.negotiated().io_len_max,
            "mounted"
        );
        server
    }

    /// Opens the sockets for the status, for unmounts, and for mounts that join this filesystem.
    fn tell(&self, options: &MountOptions, root: &Path) {
        let mount = &self.mount;
        let tasks = &self.tasks;
        let Some(mounted) = table::all_of(&mount.number()).pop() else {
            logs::warn!("the mount is missing in the table of mounts: `pohmelfs stats` will not work");
            return;
        };
        match UnixSocket::listen(unmount::socket_of(&mounted), 0o600) {
            Ok(socket) => {
                self.last_task
                    .spawn("mount-unmount", self.unmount.clone().serve(socket, self.last_task.stopping()));
            }
            Err(error) => {
                logs::warn!(%error, "cannot open the socket for unmounts: they will show no progress")
            }
        }
        let mut shares = false;
        if !options.separate && rustix::process::geteuid().is_root() {
            match DeviceSocket::listen(&mounted) {
                Ok(socket) => {
                    shares = true;
                    tasks.spawn(
                        "mount-share",
                        socket.serve(mount.device(), self.joiners.clone(), tasks.stopping()),
                    );
                }
                Err(error) => {
                    logs::warn!(%error, "other mounts of the cluster cannot join this one and become separate filesystems")
                }
            }
        }
        let mut settings = shared_superblock::settings(options);
        settings.extend(shared_superblock::ttl_setting(self.fs.client()));
        settings.extend(
            shared_superblock::key_serial(self.fs.client())
                .map(|serial| (shared_superblock::KEY.to_owned(), serial)),
        );
        settings.insert("transport".to_owned(), mount.negotiated().transport.name().to_owned());
        settings.extend(
            self.fs
                .snapshots()
                .shown_snapshot()
                .map(|n| (super::overlap::SNAPSHOT.to_owned(), n.to_string())),
        );
        let status = Status {
            stats: mount.stats(),
            fs: self.fs.clone(),
            dir: mount.dir().display().to_string(),
            device: mounted.device.clone(),
            cluster: options.cluster.iter().map(|a| a.0.clone()).collect(),
            root: root.display().to_string(),
            shares,
            settings,
            memory_max: options.memory_max as u64,
            since: runtime::now(),
        };
        match StatusSocket::listen(&mounted) {
            Ok(socket) => tasks.spawn("mount-status", socket.serve(move || status.now(), tasks.stopping())),
            Err(error) => {
                logs::warn!(%error, "cannot open the status socket: `pohmelfs stats` will not work")
            }
        }
    }

    async fn stop(self) -> Result<(), MountError> {
        let _paused = self.echoes.pause().await;
        // Store first: an unmount by force drops what the kernel has in mapped pages.
        let before = self.unmount.store().await;
        let unmounted = self.mount.unmount().await;
        // Programs could write until now. But a cluster that has just failed gets no second timeout.
        let stored = match before {
            Err(NotStored::Unsent { reason, .. }) => Err(self.unmount.unsent(reason)),
            _ => self.unmount.store().await,
        };
        self.unmount.end_with(&stored);
        let closing = async {
            self.tasks.stop().await;
            self.fs.client().clone().close().await;
        };
        if !matches!(stored, Err(NotStored::Unsent { .. })) {
            closing.await;
        } else if runtime::timeout(HOPELESS_CLOSE_TIMEOUT, closing).await.is_err() {
            logs::info!("the session is left to expire");
        }
        self.last_task.stop().await;
        stored.map_err(not_stored).and(unmounted)
    }
}
