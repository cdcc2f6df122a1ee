//! Starts mounts, each in its own process.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use pohmelfs_base::types::KeyRole;
use rustix::process::{Pid, Signal};

use super::node::{Place, program_at};
use super::{Cluster, until};

/// True if this machine can mount; otherwise prints why not.
pub fn possible() -> bool {
    let root = rustix::process::geteuid().is_root();
    let device = Path::new("/dev/fuse").exists();
    if !root || !device {
        crate::skip(format!("mounting needs root ({root}) and /dev/fuse ({device})"));
    }
    root && device
}

/// A mounted directory and its process. Drop ends both.
pub struct Mount {
    /// The directory.
    pub dir: PathBuf,
    /// Its standard error.
    pub log: PathBuf,
    child: Child,
}

impl Mount {
    /// Mounts the cluster on a new directory called `name`, with additional `flags`. Each mount is a separate
    /// filesystem, as on different machines.
    pub async fn start(cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        Self::start_at(&Place::default(), cluster, name, flags).await
    }

    /// As [`Mount::start`], but `place` says where and how the program runs.
    pub async fn start_at(place: &Place, cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        let variables = [cluster.variables_for(KeyRole::Client), place.variables.clone()].concat();
        Self::start_in(&Place { variables, ..place.clone() }, cluster.root(), name, flags).await
    }

    /// The variables of `place` lead to the cluster. The mount point and the log are in `root`.
    pub(crate) async fn start_in(place: &Place, root: &Path, name: &str, flags: &[&str]) -> Self {
        let dir = root.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let log = root.join(format!("{name}.log"));
        let out = OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let mut child = program_at(place)
            .args(["mount", "--foreground", "-o", "separate"])
            .args(flags)
            .arg(&dir)
            .stdout(Stdio::null())
            .stderr(out)
            .spawn()
            .unwrap();
        let text = || std::fs::read_to_string(&log).unwrap_or_default();
        until(&format!("{name} to be mounted"), async || {
            if let Some(status) = child.try_wait().unwrap() {
                panic!("{name}: {status}\n{}", text());
            }
            if is_mounted(&dir) { Ok(()) } else { Err(text()) }
        })
        .await;
        // The directory is in the table of mounts before the mount answers; this call waits for the answer.
        std::fs::metadata(&dir).unwrap();
        Self { dir, log, child }
    }

    /// A path in the mounted directory.
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.join(name)
    }

    /// The id of the process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Stops the process (SIGSTOP): calls on the mount wait.
    pub fn pause(&self) {
        crate::wait::pause(Pid::from_child(&self.child));
    }

    /// Continues the process (SIGCONT).
    pub fn resume(&self) {
        rustix::process::kill_process(Pid::from_child(&self.child), Signal::CONT).unwrap();
    }

    /// Kills the process (kill -9); the directory stays mounted.
    pub fn kill_program(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process (kill -9), and unmounts the directory.
    pub fn kill(&mut self) {
        self.kill_program();
        detach(&self.dir);
    }

    /// Ends the process with SIGTERM, and waits for its end.
    pub async fn terminate(&mut self) {
        rustix::process::kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let log = self.log.clone();
        let status = until("the end of the mount", async || {
            self.child.try_wait().unwrap().ok_or_else(|| std::fs::read_to_string(&log).unwrap_or_default())
        })
        .await;
        assert!(status.success(), "{status}");
        assert!(!is_mounted(&self.dir));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!(
                "=== {}:\n{}\n",
                self.dir.display(),
                lines[lines.len().saturating_sub(60)..].join("\n")
            );
        }
        self.kill();
    }
}

/// True if the directory is in the table of mounts.
pub fn is_mounted(dir: &Path) -> bool {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let dir = dir.to_str().unwrap();
    table.lines().any(|line| line.split(' ').nth(4) == Some(dir))
}

fn detach(dir: &Path) {
    if is_mounted(dir) {
        let _ = Command::new("umount").arg("-l").arg(dir).stderr(Stdio::null()).status();
    }
}

/// Runs a function that may block on a mount, away from the threads of the test's runtime.
pub async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(f).await {
        Ok(value) => value,
        Err(e) => std::panic::resume_unwind(e.into_panic()),
    }
}
