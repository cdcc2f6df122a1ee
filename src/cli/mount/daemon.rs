//! The background mode of `pohmelfs mount`. This program starts itself as a child process, and the child
//! mounts in the foreground mode. The child reports the outcome of the mount through a pipe.
//!
//! The child is a new process, not a fork, because a process with threads cannot be forked safely. The parent
//! starts the child before it starts any threads.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use serde::{Deserialize, Serialize};

use super::super::text;
use super::Failure;

/// The outcome of a mount, which the child writes as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MountOutcome {
    /// Why nothing is mounted. `None`: the mount succeeded, and the directory answers.
    pub(super) failure: Option<String>,
    /// Set if the new mount is served by the process of an existing mount. Names the directory of that
    /// existing mount.
    pub(super) shares_with: Option<String>,
    /// Warnings for the person who mounts.
    pub(super) warnings: Vec<String>,
}

/// Starts the child, and returns once the directory is mounted or the mount has failed.
pub(super) fn start(dir: &Path, log_file: Option<PathBuf>) -> Result<ExitCode, Failure> {
    let log_file = log_file.unwrap_or_else(|| default_log(dir));
    let log = open(&log_file).map_err(|e| {
        Failure::new(format!(
            "cannot write the log to {}: {e}; choose another file with --log-file",
            log_file.display()
        ))
    })?;
    let program = std::env::current_exe()
        .map_err(|e| Failure::new(format!("cannot find this program to start it in the background: {e}")))?;
    let arguments = std::env::args_os().skip(1).filter(|a| a != "--foreground" && a != "-f");
    let of_helper = super::helper::args_of_helper();
    // A mount helper prints nothing on success.
    let is_silent = of_helper.is_some();
    let arguments: Vec<_> = of_helper.map_or_else(|| arguments.collect(), |a| a.collect());
    let mut child = Command::new(program)
        .args(arguments)
        .args(["--foreground", "--tell"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::from(log))
        .spawn()
        .map_err(|e| Failure::new(format!("cannot start in the background: {e}")))?;
    let mut said = String::new();
    if let Some(out) = child.stdout.take() {
        // If the child ends without writing a line, `said` stays empty, which is handled below.
        let _ = BufReader::new(out).read_line(&mut said);
    }
    let Ok(outcome) = serde_json::from_str::<MountOutcome>(&said) else {
        return Err(Failure::new(format!("the mount ended without a message: see {}", log_file.display())));
    };
    if let Some(why) = outcome.failure {
        // Wait for the child, so that it does not outlive this process.
        let _ = child.wait();
        return Err(Failure::new(why));
    }
    outcome.warnings.iter().for_each(|warning| text::complain(warning));
    if !is_silent {
        let dir = dir.display();
        let more = match outcome.shares_with {
            Some(with) => format!("it shares one filesystem with {with}, and one program serves both"),
            None => format!("its log is {}", log_file.display()),
        };
        // The directory is mounted, even if this message cannot be printed.
        let _ = text::print(&format!("{dir} is mounted; {more}\n"));
    }
    Ok(ExitCode::SUCCESS)
}

/// In the child: calls setsid(2), so that signals of the terminal do not reach the child.
pub(super) fn detach() {
    if let Err(error) = rustix::process::setsid() {
        logs::warn!(%error, "cannot detach from the terminal: its signals reach this program");
    }
    // A process whose working directory is on a mount would prevent unmounting it.
    let _ = rustix::process::chdir("/");
}

/// In the child: reports the outcome. If the parent is gone, there is nothing to do.
pub(super) fn tell(outcome: &MountOutcome) {
    let line = serde_json::to_string(outcome).unwrap_or_default();
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

fn open(path: &Path) -> std::io::Result<File> {
    if let Some(dir) = path.parent() {
        crate::runtime::private::dir().recursive(true).create(dir)?;
    }
    crate::runtime::private::append(path)
}

fn default_log(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let name: String = dir
        .to_string_lossy()
        .trim_matches('/')
        .chars()
        .map(|c| if c.is_alphanumeric() || c == '.' || c == '_' { c } else { '-' })
        .collect();
    let base = if rustix::process::geteuid().is_root() {
        PathBuf::from("/var/log/pohmelfs")
    } else {
        std::env::temp_dir().join(format!("pohmelfs-{}", rustix::process::geteuid().as_raw()))
    };
    base.join(format!("mount-{name}.log"))
}
