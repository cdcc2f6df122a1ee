//! The directory of `pohmelfs try`.
//!
//! ```text
//! meta-1/  meta-1.toml  meta-1.log  meta-1.pid     the same for each server
//! mnt/                                             a place to mount on
//! pohmelfs-keys/                                   the authority and its keys
//! try.new                                          exists until the first start has succeeded
//! try.pid                                          locked while the cluster runs
//! ```
//!
//! Holds: the directory is deleted only if this module made it as a temporary one. Files on a mount are never
//! deleted.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::files::{self, cannot};
use crate::cli::Failure;
use crate::cli::keys::folder::{ADMIN, FOLDER, KeyFolder};
use crate::config::{Machine, Part, Plan, Server};
use crate::{net, runtime};

/// The range from which ports are drawn at random. Linux uses higher ports for outgoing connections. So no
/// such connection can occupy a drawn port before the next start of the cluster.
const PORTS: std::ops::Range<u64> = 10_000..32_000;
/// Maximum number of attempts to pick free ports at random. This many are enough even if a tenth of all ports
/// is in use.
const DRAWS_MAX: usize = 100;
/// The name of the key that all servers share.
const SERVERS: &str = "servers";

pub(super) struct TrialDir {
    pub(super) path: PathBuf,
    pub(super) is_temporary: bool,
    lock: File,
}

impl TrialDir {
    /// Makes and locks the given directory, or a temporary one.
    pub(super) fn open(given: Option<&Path>) -> Result<Self, Failure> {
        let temporary =
            std::env::temp_dir().join(format!("pohmelfs-try-{:06x}", runtime::random_below(1 << 24)));
        let named = given.unwrap_or(&temporary);
        let path: PathBuf = std::path::absolute(named).map_err(cannot("use", named))?.components().collect();
        let is_temporary = given.is_none();
        let mode = if is_temporary { 0o700 } else { 0o755 };
        fs::DirBuilder::new()
            .recursive(!is_temporary)
            .mode(mode)
            .create(&path)
            .map_err(cannot("make the directory", &path))?;
        let file = path.join("try.pid");
        let mut lock = runtime::private::append(&file).map_err(cannot("write", &file))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(cannot("lock", &file)(error)),
            Err(TryLockError::WouldBlock) => {
                let id = fs::read_to_string(&file).map_err(cannot("read", &file))?;
                return Err(Failure::new(format!(
                    "the cluster in {} runs already: `kill {}` stops it",
                    path.display(),
                    id.trim()
                )));
            }
        }
        lock.set_len(0)
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .map_err(cannot("write", &file))?;
        Ok(Self { path, is_temporary, lock })
    }

    /// The path of a file of the server `name`. `ending` is `toml`, `log` or `pid`.
    pub(super) fn file(&self, name: &str, ending: &str) -> PathBuf {
        self.path.join(format!("{name}.{ending}"))
    }

    pub(super) fn admin_key(&self) -> PathBuf {
        KeyFolder::file(&self.path.join(FOLDER), ADMIN)
    }

    pub(super) fn mount_point(&self) -> PathBuf {
        self.path.join("mnt")
    }

    /// The file that marks the cluster as new. The first start deletes this file after it has given the
    /// cluster's root directory to the user. If that start is interrupted, the file stays, and the next start
    /// does the work.
    pub(super) fn new_mark(&self) -> PathBuf {
        self.file("try", "new")
    }

    /// The configuration files of one kind of server, sorted by the number in the file name. The numbers may
    /// have gaps.
    fn configurations(&self, part: Part) -> Vec<PathBuf> {
        let paths = (1..=u8::MAX).map(|number| self.file(&format!("{}-{number}", part.name()), "toml"));
        paths.filter(|file| file.exists()).collect()
    }

    /// The servers that are configured here, the metadata servers first. If there are none, configures new
    /// ones.
    pub(super) fn servers(
        &self,
        count: Option<u8>,
        port: Option<u16>,
        has_keys: bool,
    ) -> Result<Vec<Server>, Failure> {
        if self.configurations(Part::Meta).is_empty() {
            self.configure(count.unwrap_or(1), port, has_keys)?;
        }
        let mut servers = Vec::new();
        for part in [Part::Meta, Part::Data] {
            for file in self.configurations(part) {
                let machine = Machine { fast: None, ..files::load(&file, &[])? };
                for server in machine.servers() {
                    self.check(&file, &server)?;
                    servers.push(server);
                }
            }
        }
        let has = servers.iter().filter(|server| server.part == Part::Data).count();
        let at = servers.first().map_or("", |first| &first.listen);
        if count.is_some_and(|count| usize::from(count) != has)
            || port.is_some_and(|port| !at.ends_with(&format!(":{port}")))
        {
            return Err(Failure::usage(format!(
                "the cluster in {} was made with --servers {has}, at {at}: leave out --servers and --port, or name another directory",
                self.path.display()
            )));
        }
        Ok(servers)
    }

    fn check(&self, file: &Path, server: &Server) -> Result<(), Failure> {
        let here = self.path.canonicalize().map_err(cannot("use", &self.path))?;
        let is_here = |dir: &Path| {
            dir.parent().is_some_and(|above| above.canonicalize().is_ok_and(|above| above == here))
        };
        // Refuse storage directories outside the trial's directory. Otherwise a cluster that is started from
        // a copy of the trial's directory would change the files of the original cluster.
        if let Some(outside) = server.directories.iter().find(|dir| !is_here(dir)) {
            return Err(Failure::usage(format!(
                "{} names {}, which is outside this directory: if the directory was moved or copied, correct the paths in its .toml files",
                file.display(),
                outside.display()
            )));
        }
        check_ports(server)
    }

    fn configure(&self, count: u8, port: Option<u16>, has_keys: bool) -> Result<(), Failure> {
        let machines = self.plan(count, port)?;
        fs::write(self.new_mark(), "").map_err(cannot("write", &self.new_mark()))?;
        let mut key = PathBuf::new();
        if has_keys {
            KeyFolder::init(&self.path.join(FOLDER), &[SERVERS.parse().map_err(Failure::new)?])?;
            key = KeyFolder::file(Path::new(FOLDER), SERVERS);
        }
        for Machine { meta, data, .. } in machines.into_iter().map(|machine| machine.with_key(&key)) {
            for single in [Machine { meta, ..Machine::default() }, Machine { data, ..Machine::default() }] {
                single.servers().try_for_each(|server| {
                    files::write(&self.file(&server.name, "toml"), &single, &Default::default())
                })?;
            }
        }
        Ok(())
    }

    fn plan(&self, count: u8, port: Option<u16>) -> Result<Vec<Machine>, Failure> {
        for _ in 0..DRAWS_MAX {
            let first =
                port.map_or_else(|| PORTS.start + runtime::random_below(PORTS.end - PORTS.start), u64::from);
            let hosts: Result<_, String> =
                (first..first + u64::from(count)).map(|port| format!("127.0.0.1:{port}").parse()).collect();
            let machines =
                Plan::new(hosts.map_err(Failure::usage)?, &self.path).machines().map_err(Failure::usage)?;
            let free = machines.iter().flat_map(Machine::servers).try_for_each(|server| check_ports(&server));
            if free.is_ok() || port.is_some() {
                return free.map(|()| machines);
            }
        }
        Err(Failure::new("found no free ports on 127.0.0.1: is the loopback device up?"))
    }

    /// Deletes a temporary directory.
    pub(super) fn close(self) -> Result<(), Failure> {
        if !self.is_temporary {
            // Remove the process id from `try.pid`, because another process may get this process id later.
            return self.lock.set_len(0).map_err(cannot("empty try.pid in", &self.path));
        }
        // Remove the mount point first. If something is still mounted there, this removal fails, and the
        // function returns before it can delete any files on that mount.
        match fs::remove_dir(self.mount_point()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(cannot("delete", &self.mount_point())(error))
            }
            _ => fs::remove_dir_all(&self.path).map_err(cannot("delete", &self.path)),
        }
    }
}

fn check_ports(server: &Server) -> Result<(), Failure> {
    match [&server.listen, &server.http_listen].into_iter().find(|address| !net::is_free(address)) {
        Some(taken) => Err(Failure::new(format!(
            "{} needs {taken}, which is in use: stop the program that listens there, or make a new cluster \
             on other ports",
            server.name
        ))),
        None => Ok(()),
    }
}
