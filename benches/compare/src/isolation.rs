//! Runs a suite in Linux namespaces of its own, for processes, mounts and the network.
//!
//! Holds: however a suite ends, the kernel ends its servers and mounts; no server reaches another machine or
//! takes a port of this one. The suite's directory stays only if this process gets SIGKILL.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{self, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};

use crate::machine::wait;

/// Starts this program again for one suite, with a new directory in `parent` as its `TMPDIR`.
/// False if the suite has panicked; an error if it has refused or was interrupted.
pub fn run(suite: &str, args: Vec<OsString>, parent: &Path) -> Result<bool, String> {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let mut signals = wait(async { kinds.map(|kind| signal(kind).unwrap()) });
    let failed = |e| format!("{}: {e}", parent.display());
    let dir = tempfile::Builder::new().prefix(".cluster-bench-").tempdir_in(parent).map_err(failed)?;
    process::set_child_subreaper(Some(process::getpid())).unwrap();
    let began = Instant::now();
    let mut child = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
        .args((!process::geteuid().is_root()).then_some("--map-root-user"))
        // Process 1 is a shell, because it must be able to die at once: it has no file open on a mount.
        .args(["sh", "-c", r#""$@"; exit"#, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(args)
        .env("TMPDIR", dir.path())
        .stdin(Stdio::null())
        .spawn()
        .map_err(|e| format!("setpriv, of util-linux: {e}"))?;
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        let any = futures::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())));
        if wait(async { tokio::time::timeout(Duration::from_millis(200), any).await.is_ok() }) {
            child.kill().unwrap();
        }
    };
    // If `unshare` was killed, process 1 is our child now. It ends after all others of its namespace.
    while process::wait(WaitOptions::empty()).is_ok() {}
    dir.close().map_err(failed)?;
    eprintln!("bench: {suite} took {:.0?}", began.elapsed());
    match status.code() {
        Some(0 | 101) => Ok(status.success()),
        _ => Err(format!("{suite} did not finish ({status})")),
    }
}
