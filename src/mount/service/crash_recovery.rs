//! Mounts anew where a program has died, on all directories of its filesystem.
//!
//! Holds: only a mount that answers "not connected" is replaced, and only after the cluster has answered.
//! Each directory gets what it showed, wherever that has moved, with its flags and its submounts. One that
//! cannot have them stays dead, and does not hold up the others.
//! Not here: noticing the death (the supervisor, in `cli`).

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::submounts::{self, NotedSubmount, Shown, Submounts};
use super::{Behind, HOPELESS_CLOSE_TIMEOUT, MountOptions, Server, Service, StartError, not_stored};
use crate::client::{Client, ClientError};
use crate::fs::Backlog;
use crate::fuse::mountinfo::{self, Line, MountEntry};
use crate::fuse::{self, Connection, Errno, FS_TYPE, MountError, Request, Shows, Submount};
use crate::ipc::IpcStream;
use crate::runtime;
use crate::shared_superblock::Others;
use crate::types::{FsError, InodeId, ROOT_INODE};

/// A forced unmount ends the connection first, and leaves the table within this time.
const UNMOUNT_TIME: Duration = Duration::from_millis(200);
/// Maximum number of names in [`AtStake`].
const NAMED_MAX: usize = 100;

/// Identifies a filesystem, also after the death of its program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Served {
    connection: Connection,
    /// The directory of the cluster that is its root.
    root: OsString,
    live: Live,
}

/// What the command line does not say of a filesystem.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Live {
    cluster: String,
    root: InodeId,
    write_back: bool,
}

impl Served {
    fn device(&self) -> String {
        format!("0:{}", self.connection.minor)
    }

    /// Its entries in the table of mounts, except those that a new mount has replaced.
    pub fn mounts(&self) -> Vec<MountEntry> {
        let table = mountinfo::lines();
        let own = table.iter().filter(|line| self.shows(&table, line));
        let mounts = own.map(|line| line.entry.clone()).collect();
        if self.connection.has_its_number() { mounts } else { Vec::new() }
    }

    fn shows(&self, table: &[Line], line: &Line) -> bool {
        let replaces = |other: &Line| {
            other.parent == line.entry.id
                && other.entry.dir == line.entry.dir
                && other.entry.fs_type == FS_TYPE
        };
        line.entry.device == self.device() && line.entry.fs_type == FS_TYPE && !table.iter().any(replaces)
    }

    /// Fails all its requests, as the end of its program would.
    pub fn abort(&self) {
        self.connection.abort();
    }

    /// A new record of the mounts inside it.
    pub fn submounts(&self) -> Submounts {
        Submounts::new(self.device())
    }

    /// Its mounts that lie in no other mount of it.
    fn outermost(&self) -> Vec<Line> {
        let table = mountinfo::lines();
        let device = self.device();
        let lines = table.iter().zip(submounts::outer_mounts(&table, &device));
        let outermost = lines.filter(|(line, outer)| outer.is_none() && self.shows(&table, line));
        let outermost = outermost.map(|(line, _)| line.clone()).collect();
        if self.connection.has_its_number() { outermost } else { Vec::new() }
    }
}

/// Works out the options with which the directories of a dead filesystem come back.
struct Plan<'a> {
    client: &'a Client,
    options: &'a MountOptions,
    dead: &'a Served,
    submounts: Vec<NotedSubmount>,
}

impl Plan<'_> {
    async fn options_of(&self, line: &Line) -> Result<MountOptions, StartError> {
        let refuse = |why: &str| StartError::Mount(MountError::Protocol(why.to_owned()));
        let looked_at = line.clone();
        let shown = runtime::blocking("look at a mount", move || Shown::of(&looked_at)).await;
        let mut fuse = self.fuse_options(&shown.ok_or_else(|| refuse("another mount hides it"))?).await?;
        fuse.source = line.entry.source.clone();
        fuse.sync = line.entry.options.split(',').any(|o| o == "sync");
        for noted in self.submounts.iter().filter(|noted| noted.outer == line.entry.id) {
            let shows = match (&noted.own, &noted.tree) {
                (Some(own), _) => Shows::Own(Box::new(self.fuse_options(own).await?)),
                (None, Some(tree)) => Shows::Tree(tree.clone()),
                (None, None) => Shows::Nothing,
            };
            fuse.submounts.push(Submount { below: noted.below.clone().into(), shows });
        }
        fuse.submounts.sort_by_key(|submount| submount.below.components().count());
        let write_back = Some(self.dead.live.write_back);
        let subdir = std::mem::replace(&mut fuse.subdir, "/".into());
        Ok(MountOptions { subdir, fuse, write_back, ..self.options.clone() })
    }

    /// The flags of `shown`, and as `subdir` its present path in the cluster.
    async fn fuse_options(&self, shown: &Shown) -> Result<fuse::Options, StartError> {
        let has = |flag: &str| shown.flags.iter().any(|own| own == flag);
        Ok(fuse::Options {
            subdir: self.path_of(shown).await.map_err(StartError::Subdir)?,
            read_only: has("ro"),
            suid: !has("nosuid"),
            dev: !has("nodev"),
            exec: !has("noexec"),
            follow_symlinks: !has("nosymfollow"),
            ..self.options.fuse.clone()
        })
    }

    async fn path_of(&self, shown: &Shown) -> Result<PathBuf, ClientError> {
        let root = Path::new("/").join(&self.dead.root);
        let live = &self.dead.live;
        let below =
            |root: &Path| root.components().chain(Path::new(&shown.root).components().skip(1)).collect();
        // The numbers of another cluster mean other directories.
        if live.cluster != self.client.map().cluster.to_string() {
            return Ok(below(&root));
        }
        // Nothing moves within a snapshot.
        if self.options.snapshot.is_some() || shown.inode == Request::ROOT {
            return Ok(below(&find(self.client, live.root, root).await?));
        }
        find(self.client, InodeId(shown.inode), below(&root)).await
    }
}

/// The path of the directory `dir`, which was `last`. That path stays if the directory is removed: a rollback
/// or a restore puts another one there. It also stays for the bind mount of a file, which names no parent.
async fn find(client: &Client, dir: InodeId, last: PathBuf) -> Result<PathBuf, ClientError> {
    if client.stat(&last).await.is_ok_and(|attr| attr.inode == dir) {
        return Ok(last);
    }
    let climb = async {
        let mut names = Vec::new();
        let mut dir = dir;
        while dir != ROOT_INODE {
            let parent = client.parent_of(dir).await?.attr.inode;
            let mut entries = client.readdir_at(parent, false);
            loop {
                let entry = entries.next().await?.ok_or(FsError::NotFound)?;
                if entry.inode == dir {
                    names.push(OsStr::from_bytes(entry.name.as_bytes()).to_owned());
                    break;
                }
            }
            dir = parent;
        }
        Ok::<_, ClientError>(Path::new("/").join(PathBuf::from_iter(names.iter().rev())))
    };
    match Box::pin(climb).await {
        Err(error) if matches!(error.fs(), Some(FsError::Stale | FsError::NotFound | FsError::NotDir)) => {
            Ok(last)
        }
        found => found,
    }
}

/// What a crash would cost now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtStake {
    pub open_files: usize,
    pub backlog: Backlog,
    /// The first files of the backlog.
    pub names: Vec<String>,
    progress: u64,
    /// Not at stake, but needed afterwards: where the metadata servers are now.
    pub servers: Vec<String>,
}

/// Fails if somebody has unmounted the dead mount on `dir`.
pub(super) async fn require_dead(dir: &Path) -> Result<(), MountError> {
    let gone = MountError::Protocol(format!("{} has no dead mount", dir.display()));
    let dir = dir.to_owned();
    runtime::blocking("look at a mount", move || fuse::dead_mount_on(&dir).map(drop).ok_or(gone)).await
}

impl Service {
    /// The filesystem, if this program serves it.
    pub fn served(&self) -> Option<Served> {
        let Behind::Own(server) = &self.behind else { return None };
        let client = server.fs.client();
        let live = Live {
            cluster: client.map().cluster.to_string(),
            root: server.fs.root(),
            write_back: client.writes_back(),
        };
        Some(Served { connection: server.mount.connection(), root: server.root_dir().into(), live })
    }

    /// The addresses under which this program knows the metadata servers now.
    pub fn servers(&self) -> Vec<String> {
        let Behind::Own(server) = &self.behind else { return Vec::new() };
        server.fs.client().meta_addresses().into_iter().map(|address| address.0).collect()
    }

    /// After [`Service::gone`]: true if nobody has unmounted, and the kernel has ended the connection.
    #[macros::boxed]
    pub async fn is_aborted(&self) -> bool {
        let is_mounted = || self.served().is_some_and(|served| !served.mounts().is_empty());
        if !fuse::may_abort() || !is_mounted() {
            return false;
        }
        runtime::sleep(UNMOUNT_TIME).await;
        is_mounted()
    }

    /// Stores what was written, and leaves the dead directories to the supervisor. The process must then end.
    #[macros::boxed]
    pub async fn abandon(self) -> Result<(), MountError> {
        let Behind::Own(server) = self.behind else { return Ok(()) };
        let Server { mount, fs, tasks, unmount, .. } = *server;
        // A drop would unmount.
        std::mem::forget(mount);
        // This closes the sockets, so that the next program does not try to join this filesystem.
        tasks.stop().await;
        let stored = unmount.store().await;
        if runtime::timeout(HOPELESS_CLOSE_TIMEOUT, fs.client().clone().close()).await.is_err() {
            logs::info!("the session is left to expire");
        }
        stored.map_err(not_stored)
    }

    /// What a crash of this program would cost now.
    pub fn at_stake(&self, before: &AtStake) -> AtStake {
        let Behind::Own(server) = &self.behind else { return AtStake::default() };
        let fs = &server.fs;
        let log = server.fs.client().unstored();
        // Paths are costly to find, and those of a log that moves are outdated at once.
        let is_stuck = log.changes > 0 && log.progress == before.progress;
        let mut names = if is_stuck { fs.syncer().backlog_names() } else { fs.syncer().unpublished_names() };
        names.truncate(NAMED_MAX);
        let open_files = fs.open_counts().0;
        let servers = self.servers();
        AtStake { open_files, backlog: fs.syncer().backlog(), names, progress: log.progress, servers }
    }

    pub(super) async fn recover(
        client: &Client,
        options: &MountOptions,
        own_dir: &Path,
        dead: &Served,
        supervisor: IpcStream,
    ) -> Result<Self, StartError> {
        let submounts = submounts::receive(&supervisor).await;
        let submounts = submounts.map_err(|e| MountError::system("hear the supervisor", e))?;
        let plan = Plan { client, options, dead, submounts };
        let mut failure = StartError::from(MountError::Protocol("the dead mount is gone".into()));
        let mut fail = |dir: &Path, error: StartError| {
            logs::error!(dir = %dir.display(), %error, "this directory is not mounted anew");
            failure = error;
        };
        let mut places = Vec::new();
        for line in dead.outermost() {
            match Box::pin(plan.options_of(&line)).await {
                Ok(options) => places.push((options, line.entry.dir)),
                Err(error) => fail(&line.entry.dir, error),
            }
        }
        // With a confined key, other mounts can join only below the first one.
        places.sort_by_key(|(options, _)| (options.subdir.components().count(), options.fuse.read_only));
        // The mounted directory may have another path in the cluster by now.
        let own = places.iter().find(|(_, dir)| dir == own_dir).map_or(options, |(options, _)| options);
        let notify = super::notify::paths(&own.subdir, &options.notify);
        let mut service: Option<Self> = None;
        for (options, dir) in places {
            let recovered = match &service {
                Some(first) => first.recover_also(client, &dir, options).await,
                None => Self::mount(client, &dir, &options, &notify, true).await.map(|s| service = Some(s)),
            };
            recovered.unwrap_or_else(|error| fail(&dir, error));
        }
        service.ok_or(failure)
    }

    async fn recover_also(
        &self,
        client: &Client,
        dir: &Path,
        options: MountOptions,
    ) -> Result<(), StartError> {
        let Behind::Own(server) = &self.behind else {
            let others = Others::find(client, dir, &options, &[]).await;
            require_dead(dir).await?;
            let (joined, warnings) = others.join(&options, true).await?;
            return joined.map(drop).ok_or_else(|| MountError::Protocol(warnings.join("; ")).into());
        };
        let below =
            options.subdir.strip_prefix(server.root_dir()).map_err(|_| MountError::Subdir(Errno::XDEV))?;
        let fuse = options.fuse.rooted_at(server.root_dir(), below);
        let device =
            server.mount.device().try_clone().map_err(|e| MountError::system("share the device", e))?;
        require_dead(dir).await?;
        let dir = dir.to_owned();
        Ok(runtime::blocking("join a mount", move || fuse::join(&dir, device, &fuse).map(drop)).await?)
    }
}
