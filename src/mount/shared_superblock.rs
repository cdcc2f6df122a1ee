//! Makes all mounts of a cluster on one machine the same filesystem.
//!
//! Programs identify files by device and inode number. If the same file appeared on two devices, `cp` or `mv`
//! of the file onto itself would empty or remove it. So a new mount looks for another mount of the same
//! cluster, receives the `/dev/fuse` descriptor from the program that serves it, and mounts the same
//! filesystem once more. That program ends with the last of these mounts. Called by `service` (decision
//! 0052).
//!
//! Holds: only root receives the descriptor, because it gives access to everything that is written to the
//! filesystem; mounts on one machine start one after the other, so two that start at the same time find each
//! other; a mount that clashes with a filesystem (`overlap`) joins it, or is refused.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};

use super::fs::Atime;
use super::fuse::mountinfo::{Changes, MountEntry, mounts};
use super::fuse::{self, Errno, MountError};
use super::ipc::send_descriptor;
use super::options::MountOptions;
use super::overlap::{MountView, MountedFs, SEPARATE};
use super::status;
use super::unmount::{self, Program};
use crate::client::Client;
use crate::net::{ROOT_SOCKETS, UnixSocket, make_own};
use crate::runtime::{self, StopSignal};

/// How long the program of another mount may take to send its descriptor.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum wait for another mount that is starting. A start takes less time, unless the other program or
/// the kernel hangs.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause between two attempts to lock the file that lets only one mount start at a time ([`StartTurn`]).
const TURN_PERIOD: Duration = Duration::from_millis(20);

/// A mount's turn to start: a lock on a file. While the lock is held, other mounts that root starts on this
/// machine wait.
#[derive(Debug)]
pub(super) struct StartTurn(#[expect(dead_code, reason = "holds the lock")] File);

impl StartTurn {
    /// Waits until no other mount is starting. Returns `None` if the lock file cannot be created or the wait
    /// takes too long; the mount then starts anyway.
    pub(super) async fn wait() -> Option<Self> {
        let open = || {
            make_own(Path::new(ROOT_SOCKETS))?;
            runtime::private::append(&Path::new(ROOT_SOCKETS).join("mounting.lock"))
        };
        let given_up = |error: io::Error| {
            logs::warn!(%error, "cannot take the mount lock: mounts that start at the same time may become separate filesystems");
        };
        let file = open().map_err(given_up).ok()?;
        let deadline = runtime::now() + TURN_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Some(Self(file)),
                Err(TryLockError::WouldBlock) if runtime::now() < deadline => {
                    runtime::sleep(TURN_PERIOD).await;
                }
                Err(error) => {
                    given_up(error.into());
                    return None;
                }
            }
        }
    }
}

/// The socket on which the program of a mount sends its descriptor.
fn device_socket(mounted: &MountEntry) -> PathBuf {
    status::socket_of(mounted).with_extension("device")
}

/// The connections of the mounts that have joined a filesystem. They do not block.
pub(super) type Joiners = Arc<Mutex<Vec<Arc<OwnedFd>>>>;

/// The socket on which a mount sends its `/dev/fuse` descriptor to new mounts. Only root gets the descriptor.
#[derive(Debug)]
pub(super) struct DeviceSocket(UnixSocket);

impl DeviceSocket {
    pub(super) fn listen(mounted: &MountEntry) -> io::Result<Self> {
        UnixSocket::listen(device_socket(mounted), 0o600).map(Self)
    }

    /// Serves until the stop signal. The connections stay open, so the other mounts notice when this program
    /// ends.
    pub(super) async fn serve(self, device: Arc<OwnedFd>, joiners: Joiners, stop: StopSignal) {
        // If the stop signal wins, a connection that is being accepted is closed.
        while let Some(stream) = stop.until(self.0.next_connection()).await {
            match send_descriptor(&stream, &device).and_then(|()| stream.into_std()) {
                Ok(stream) => {
                    logs::info!("another mount on this machine joined this filesystem");
                    let mut connected = joiners.lock();
                    connected.push(Arc::new(OwnedFd::from(stream)));
                    // Drop the connections that the other side has closed.
                    connected.retain(|stream| rustix::io::read(stream, &mut [0_u8]) == Err(Errno::AGAIN));
                }
                Err(error) => {
                    logs::warn!(%error, "cannot send the descriptor of /dev/fuse to another mount");
                }
            }
        }
    }
}

/// The entry in the `settings` that says whether the filesystem writes back now.
pub(super) const WRITE_BACK: &str = "writeback";

pub(super) fn yes(is_on: bool) -> String {
    if is_on { "yes" } else { "no" }.to_owned()
}

/// The options that all mounts of one filesystem share, by name.
pub(super) fn settings(options: &MountOptions) -> BTreeMap<String, String> {
    let seconds = |time: Duration| time.as_secs().to_string();
    let all = [
        ("timeout", seconds(options.timeout)),
        ("memory", options.memory_max.to_string()),
        ("transport", options.fuse.transport.name().to_owned()),
        ("sync", yes(options.fuse.sync)),
        ("long_cookies", yes(options.long_cookies)),
        ("direct_io", options.fuse.direct_io.map_or_else(|| "auto".to_owned(), yes)),
        ("fence", options.fence().name().to_owned()),
        ("atime", options.atime.name().to_owned()),
        (WRITE_BACK, yes(options.write_back == Some(true))),
        (SEPARATE, yes(options.separate)),
    ];
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The entry in the `settings` of a mount's status that holds the serial of the mount's key.
pub(super) const KEY: &str = "key";

/// The serial of a client's key. Only mounts with the same key share a program, because the program's key
/// decides what its mounts may do, and they all end when that key is revoked or expires.
pub(super) fn key_serial(client: &Client) -> Option<String> {
    client.key().map(|key| key.info().serial.to_string())
}

/// The entry in the `settings` that has the ttl of the session, in seconds.
const SESSION_TTL: &str = "session_ttl";

pub(super) fn ttl_setting(client: &Client) -> Option<(String, String)> {
    client.session_ttl().map(|ttl| (SESSION_TTL.to_owned(), ttl.as_secs().to_string()))
}

/// The entry in the `settings` that lists the directories of `-o notify`, separated by newlines.
const NOTIFY: &str = "notify";

pub(super) fn notify_setting(dirs: &[PathBuf]) -> Option<(String, String)> {
    let dirs: Vec<_> = dirs.iter().map(|dir| dir.to_string_lossy()).collect();
    (!dirs.is_empty()).then(|| (NOTIFY.to_owned(), dirs.join("\n")))
}

/// The entry in the `settings` with which a program of the last release says that its reads may be stale.
const STALE_PAGES: &str = "pagecache";

/// A filesystem on this machine that shows the same cluster.
struct Other {
    mounted: MountedFs,
    has_same_key: bool,
    /// The [`ttl_setting`] of the mount that wants to join.
    own_ttl: Option<(String, String)>,
    /// True if its `-o notify` covers the directories that the new mount names.
    notifies: bool,
}

/// A new mount, and all filesystems of the same cluster that this process can see.
pub(super) struct Others {
    new: MountView,
    all: Vec<Other>,
}

impl Others {
    pub(super) async fn find(
        client: &Client,
        dir: &Path,
        options: &MountOptions,
        notify: &[PathBuf],
    ) -> Self {
        let cluster = client.map().cluster.to_string();
        let key = key_serial(client);
        let mut all = Vec::new();
        for mut mounted in MountedFs::all().await.into_iter().filter(|one| one.status.cluster_id == cluster) {
            let settings = &mounted.status.settings;
            let theirs = settings.get(NOTIFY).map_or("", String::as_str);
            let notifies = notify.iter().all(|dir| theirs.lines().any(|top| dir.starts_with(top)));
            let has_same_key = settings.get(KEY) == key.as_ref();
            // The kernel knows the true path below the root of a filesystem.
            if mounted.status.root != "/" {
                for view in &mut mounted.views {
                    view.resolve(client).await;
                }
            }
            all.push(Other { mounted, has_same_key, own_ttl: ttl_setting(client), notifies });
        }
        let mut new = MountView::of_new(dir, options);
        if !all.is_empty() {
            new.resolve(client).await;
        }
        Self { new, all }
    }

    /// Mounts one of these filesystems, if possible. Also returns a warning for each filesystem that was not
    /// joined and shows the same files. A mount that `returns` after a crash is never refused.
    pub(super) async fn join(
        &self,
        options: &MountOptions,
        returns: bool,
    ) -> Result<(Option<Joined>, Vec<String>), MountError> {
        let new = &self.new;
        let clashes =
            self.all.iter().map(|other| (if returns { None } else { other.mounted.clash(new) }, other));
        let mut all = Vec::from_iter(clashes);
        // Only one filesystem can be joined, so one that must be joined comes first.
        all.sort_by_key(|(clash, _)| clash.is_none());
        if let Some((Some(same), other)) = all.get(1) {
            return Err(new.refusal(same, &other.why_apart(options)));
        }
        let mut joined = None;
        let mut warnings = Vec::new();
        for (clash, other) in all {
            let attempt = if joined.is_some() {
                Err(other.why_apart(options))
            } else {
                other.join(&new.dir, options).await
            };
            match (attempt, clash) {
                (Ok(done), _) => {
                    joined = Some(done);
                    warnings.extend(other.ignored_atime(options));
                }
                (Err(reason), Some(same)) => return Err(new.refusal(same, &reason)),
                (Err(reason), None) => {
                    warnings.extend(other.mounted.overlap(new).map(|same| new.warning(same, &reason)));
                }
            }
        }
        Ok((joined, warnings))
    }
}

impl Other {
    /// A mount that joins this filesystem gets the filesystem's `atime` setting. Returns a warning if the
    /// mount asked for a different setting in order to update access times less often.
    fn ignored_atime(&self, options: &MountOptions) -> Option<String> {
        let ours = options.atime.name();
        let theirs = self.mounted.status.settings.get("atime")?;
        let is_asked = options.atime != Atime::All && !options.fuse.read_only;
        (is_asked && theirs != ours).then(|| {
            format!(
                "-o {ours} has no effect: this mount shares its filesystem with {}, which has {theirs}",
                self.mounted.status.dir
            )
        })
    }

    /// Why a mount that joins another filesystem is no part of this one.
    fn why_apart(&self, options: &MountOptions) -> String {
        self.obstacle(options).unwrap_or_else(|| "they are separate filesystems already".to_owned())
    }

    /// Why a mount with these options cannot join this filesystem.
    fn obstacle(&self, options: &MountOptions) -> Option<String> {
        let other = self.mounted.first.dir.display();
        let owner = self.mounted.first.owner;
        if options.separate {
            return Some("the option separate was given".to_owned());
        }
        if !rustix::process::geteuid().is_root() {
            return Some("only root can mount one filesystem on several directories".to_owned());
        }
        if owner != 0 {
            return Some(format!("user {owner} mounted {other}"));
        }
        if !self.has_same_key {
            return Some("they were not mounted with the same key".to_owned());
        }
        if !self.mounted.status.shares {
            return Some(format!(
                "the program of {other} serves that directory alone (it was mounted with the option separate, or by an older version)"
            ));
        }
        if self.mounted.status.settings.get(STALE_PAGES).is_some_and(|value| value == "yes") {
            return Some(format!(
                "{other} runs an older version with -o pagecache, whose reads may be stale"
            ));
        }
        if !self.notifies {
            return Some(format!("{other} was not mounted with -o notify for these directories"));
        }
        let mut ours = settings(options);
        ours.extend(self.own_ttl.clone());
        // Another fence than the usual one is never inherited.
        let fence = self.mounted.status.settings.contains_key("fence").then_some(&"fence");
        let differs = options
            .asked
            .iter()
            .chain(fence)
            .find(|name| ours.get(**name) != self.mounted.status.settings.get(**name));
        differs.map(|name| {
            let value = |of: &BTreeMap<String, String>| of.get(*name).cloned().unwrap_or_default();
            format!("{other} has {name}={}, not {}", value(&self.mounted.status.settings), value(&ours))
        })
    }

    async fn join(&self, dir: &Path, options: &MountOptions) -> Result<Joined, String> {
        if let Some(obstacle) = self.obstacle(options) {
            return Err(obstacle);
        }
        let first = &self.mounted.first;
        let root = Path::new("/").join(&self.mounted.status.root);
        let wanted = Path::new("/").join(&options.subdir);
        let Ok(below) = wanted.strip_prefix(&root) else {
            return Err(format!("{} shows only {} of the cluster", first.dir.display(), root.display()));
        };
        let fuse = options.fuse.rooted_at(&root, below);
        let socket = device_socket(first);
        let dir = dir.to_owned();
        let joined = runtime::blocking("join a mount", move || {
            let ask = || -> io::Result<UnixStream> {
                let stream = UnixStream::connect(socket)?;
                stream.set_read_timeout(Some(DEVICE_TIMEOUT))?;
                Ok(stream)
            };
            let program = ask().map_err(|e| MountError::system("ask the program of the other mount", e))?;
            let device = fuse::receive(&program)?;
            Ok::<_, MountError>((fuse::join(&dir, device, &fuse)?, program))
        });
        let (entry, program) = joined.await.map_err(|error| match error {
            MountError::System { errno: Errno::INVAL, .. } | MountError::Subdir(Errno::INVAL) => {
                "this kernel cannot join mounts (Linux 5.15 and newer can)".to_owned()
            }
            error => error.to_string(),
        })?;
        Ok(Joined { entry, with: first.dir.clone(), pid: self.mounted.status.pid, program })
    }
}

/// A mount that is served by the program of another mount.
#[derive(Debug)]
pub(super) struct Joined {
    entry: MountEntry,
    /// The directory of the other mount.
    pub(super) with: PathBuf,
    /// The process id of the program that serves both mounts.
    pub(super) pid: u32,
    /// An open connection to the serving program; it is closed when the program ends.
    program: UnixStream,
}

impl Joined {
    pub(super) fn dir(&self) -> &Path {
        &self.entry.dir
    }

    /// The entry of this mount in the table of mounts, if it is still mounted, and whether another mount
    /// hides this one.
    fn place(&self) -> Option<(MountEntry, bool)> {
        let table = mounts()?;
        let own = table.iter().find(|e| e.id == self.entry.id && e.device == self.entry.device)?;
        let top = table.iter().rfind(|other| other.dir == own.dir);
        Some((own.clone(), top.is_some_and(|top| top.id != own.id)))
    }

    /// Returns when the directory is unmounted, or when the program that serves it ends.
    pub(super) async fn gone(&self) {
        let unmounted = async {
            let changes = Changes::watch()?;
            while self.place().is_some() {
                changes.next().await?;
            }
            io::Result::Ok(())
        };
        let ended = async { status::closed(self.program.try_clone()?).await };
        let watched = tokio::select! {
            watched = unmounted => watched,
            watched = ended => watched,
        };
        if let Err(error) = watched {
            logs::warn!(
                %error,
                "cannot watch the mount: after unmounting the directory, end this program yourself"
            );
            std::future::pending::<()>().await;
        }
    }

    /// A connection to the serving program. `None` if it has ended.
    pub(super) async fn connect(&self) -> Option<Program> {
        Program::connect(&unmount::socket_of(&self.entry)).await.ok()
    }

    /// Unmounts this directory only.
    ///
    /// # Errors
    /// When the directory cannot be unmounted, or when the program that served it had already ended.
    pub(super) async fn stop(self) -> Result<(), MountError> {
        let Some((own, false)) = self.place() else { return Ok(()) };
        // The program never sends anything more, so a read would block unless the program has ended.
        self.program
            .set_nonblocking(true)
            .map_err(|e| MountError::system("watch the program of the mount", e))?;
        let is_served = (&self.program).read(&mut [0]).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
        let_go(own.dir.clone()).await?;
        if is_served { Ok(()) } else { Err(MountError::Abandoned { dir: own.dir, pid: self.pid }) }
    }
}

/// Unmounts one directory of a filesystem that is also mounted elsewhere. Files that are open there stay
/// open.
pub(super) async fn let_go(dir: PathBuf) -> Result<(), MountError> {
    let unmount = |dir: &Path, flags| unmount(dir, flags).and_then(|()| fuse::detach_uncovered(dir));
    let unmounted = runtime::blocking("unmount", move || match unmount(&dir, UnmountFlags::NOFOLLOW) {
        Err(Errno::BUSY) => {
            logs::warn!(
                dir = %dir.display(),
                "detaching the busy directory: files that are open there stay open"
            );
            unmount(&dir, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)
        }
        other => other,
    });
    unmounted.await.map_err(|errno| MountError::System { what: "unmount", errno })
}
