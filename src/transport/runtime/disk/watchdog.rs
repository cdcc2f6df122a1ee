//! The watchdog: a helper process of a server that monitors one directory.
//!
//! A filesystem may stop answering, for example a mount whose program hangs. Nothing can stop a thread that
//! is in a call to such a filesystem. A process with such a thread does not end, not even by SIGKILL, and
//! keeps its sockets (decision 0024). So the server leaves its periodic check of the directory to the
//! watchdog process. The check asks for the free space, and thereby shows whether the directory answers at
//! all. The watchdog process also holds the lock file, because even closing a file waits for its filesystem.
//!
//! [`Watchdog`] is the server's side, [`watch`] is everything that the process does. They exchange lines:
//!
//! ```text
//! to the process       lock
//! to the server        space TOTAL FREE DEVICE   or   error ERRNO      twice a second
//!                      locked                    or   refused ERRNO    once, after `lock`
//! ```
//!
//! Holds: the process ends, and releases its lock, when its server ends for whatever reason. If the directory
//! is silent, the process ends as soon as the directory answers again.
//! Not here: what a server does about a silent directory (`data/store`).

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::{Disk, DiskSpace, RealDisk};
use crate::runtime::{Instant, SeenTime, now};

/// Interval between two checks of the directory.
const PERIOD: Duration = Duration::from_millis(500);
/// If the process writes no line for this long, the directory counts as silent. That is the time of six
/// checks, because a busy machine may delay some of them.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// The pause between two attempts to take the lock, and the time for all attempts. The process retries
/// because the previous holder may be about to end. On a network filesystem, each attempt takes time too.
const LOCK_PERIOD: Duration = Duration::from_millis(50);
const LOCK_PATIENCE: Duration = Duration::from_secs(3);
/// Pause between two reads of the process's output, while the server waits for the first check or for the
/// answer to `lock`.
const HEAR_PERIOD: Duration = Duration::from_millis(2);
/// How long the server waits for a killed process to end. A process that hangs in a system call takes longer;
/// the server then goes on without waiting for it.
const END_MAX: Duration = Duration::from_secs(1);

/// The result of the watchdog's last check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Space of the filesystem, or the error of the query.
    pub space: Result<DiskSpace, Errno>,
    /// Number of this check, from 0.
    pub number: u64,
}

/// The server's side of the watchdog process. Dropping this value ends the process.
#[derive(Debug)]
pub struct Watchdog {
    dir: PathBuf,
    process: Mutex<Process>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    /// `None`: the process has been told to end.
    input: Option<ChildStdin>,
    output: ChildStdout,
    /// The beginning of a line whose end has not arrived.
    unread: Vec<u8>,
    seen: Option<Probe>,
    lock: Option<Result<(), Errno>>,
    time: SeenTime,
    heard_at: Duration,
    has_ended: bool,
}

impl Process {
    /// Reads the pending output of the process.
    fn hear(&mut self) {
        let mut room = [0; 1024];
        while !self.has_ended {
            match rustix::io::read(&self.output, &mut room) {
                Ok(0) => self.has_ended = true,
                Ok(len) => self.unread.extend_from_slice(&room[..len]),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => break,
                Err(_) => self.has_ended = true,
            }
        }
        let now = self.time.passed();
        while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.unread.drain(..=end).collect();
            match Said::parse(&String::from_utf8_lossy(&line)) {
                Some(Said::Looked(space)) => {
                    let number = self.seen.map_or(0, |seen| seen.number + 1);
                    self.seen = Some(Probe { space, number });
                }
                Some(Said::Locked(result)) => self.lock = Some(result),
                None => {
                    logs::warn!(line = %String::from_utf8_lossy(&line).trim_end(), "unexpected line from a watchdog process")
                }
            }
            self.heard_at = now;
        }
    }
}

/// A line from the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    Looked(Result<DiskSpace, Errno>),
    Locked(Result<(), Errno>),
}

impl Said {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let word = words.next()?;
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let errno = |number: u64| i32::try_from(number).ok().map(Errno::from_raw_os_error);
        Some(match (word, &numbers[..]) {
            ("space", &[total, free, device]) => Self::Looked(Ok(DiskSpace { total, free, device })),
            ("error", &[number]) => Self::Looked(Err(errno(number)?)),
            ("locked", &[]) => Self::Locked(Ok(())),
            ("refused", &[number]) => Self::Locked(Err(errno(number)?)),
            _ => return None,
        })
    }
}

impl std::fmt::Display for Said {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Looked(Ok(DiskSpace { total, free, device })) => write!(f, "space {total} {free} {device}"),
            Self::Looked(Err(errno)) => write!(f, "error {}", errno.raw_os_error()),
            Self::Locked(Ok(())) => f.write_str("locked"),
            Self::Locked(Err(errno)) => write!(f, "refused {}", errno.raw_os_error()),
        }
    }
}

impl Watchdog {
    /// Starts `program` with its command `watchdog`, which calls [`watch`], to monitor `dir`. Does not wait
    /// for the first check.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(program: &Path, dir: &Path, lock: &Path) -> io::Result<Self> {
        let dir = std::path::absolute(dir)?;
        let mut child = Command::new(program)
            .arg0("pohmelfs")
            .arg("watchdog")
            .args([&*dir, &*std::path::absolute(lock)?])
            // `dir` must not be the working directory of the process: a directory in use cannot be unmounted.
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let input = child.stdin.take();
        let Some(output) = child.stdout.take() else { return Err(io::ErrorKind::BrokenPipe.into()) };
        rustix::io::ioctl_fionbio(&output, true)?;
        let process = Process {
            child,
            input,
            output,
            unread: Vec::new(),
            seen: None,
            lock: None,
            time: SeenTime::begin(),
            heard_at: Duration::ZERO,
            has_ended: false,
        };
        Ok(Self { dir, process: Mutex::new(process) })
    }

    /// The result of the last check; `None` before the first check.
    #[must_use]
    pub fn seen(&self) -> Option<Probe> {
        let mut process = self.process.lock();
        process.hear();
        process.seen
    }

    /// True if the process has written nothing for some seconds, or has ended. The server should then leave
    /// the directory alone.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        let mut process = self.process.lock();
        process.hear();
        process.has_ended || process.time.passed().saturating_sub(process.heard_at) > SILENT_AFTER
    }

    /// True if the process has ended. That should not happen while the data server runs. If it does, the
    /// server has to start a new watchdog.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.process.lock().has_ended
    }

    /// Waits for the first check. `None`: the directory is silent.
    #[must_use]
    pub fn first_look(&self) -> Option<Probe> {
        self.wait(now() + SILENT_AFTER, |process| process.seen)
    }

    /// Takes the lock.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock, `TimedOut` if the directory is silent; else any I/O
    /// error.
    pub fn lock(&self) -> io::Result<()> {
        let mut process = self.process.lock();
        process.lock = None;
        if let Some(input) = &mut process.input {
            input.write_all(b"lock\n")?;
        }
        drop(process);
        let patience = SILENT_AFTER + LOCK_PATIENCE;
        match self.wait(now() + patience, |process| process.lock) {
            Some(result) => result.map_err(Into::into),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Waits until `said` finds an answer, the process has ended, or `deadline` passes. Other callers may use
    /// the watchdog meanwhile.
    fn wait<T>(&self, deadline: Instant, said: impl Fn(&Process) -> Option<T>) -> Option<T> {
        loop {
            let mut process = self.process.lock();
            process.hear();
            if let Some(said) = said(&process) {
                return Some(said);
            }
            if process.has_ended || now() >= deadline {
                return None;
            }
            drop(process);
            std::thread::sleep(HEAR_PERIOD);
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let process = self.process.get_mut();
        // The process would end by itself once its input is closed. Kill it anyway, so that its lock is
        // released at once and the next server can take the directory.
        process.input = None;
        let _ = process.child.kill();
        let deadline = now() + END_MAX;
        while matches!(process.child.try_wait(), Ok(None)) {
            if now() >= deadline {
                logs::warn!(dir = %self.dir.display(), process = process.child.id(), "a process is stuck in a directory that does not answer; it ends when the directory answers");
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// One check of `dir`. A filesystem that has shut down or was detached still reports space, so the lock file
/// is opened too, once it is held. That wakes no sleeping disk.
fn look(dir: &Path, held: Option<&Path>) -> io::Result<DiskSpace> {
    if let Some(lock) = held {
        std::fs::File::open(lock)?;
    }
    RealDisk.space(dir)
}

/// The main function of a watchdog process: watches `dir` and holds `lock` until the data server has ended.
///
/// # Errors
/// The server no longer reads, or no thread can be started.
pub fn watch(dir: &Path, lock: &Path) -> io::Result<()> {
    let (asked, asks) = channel();
    std::thread::Builder::new().name("server".to_owned()).spawn(move || {
        // Standard input ends when the server ends. The main thread may be in a call that never returns, so
        // this thread ends the whole process.
        for _line in io::stdin().lock().bytes().map_while(Result::ok).filter(|byte| *byte == b'\n') {
            if asked.send(()).is_err() {
                break;
            }
        }
        std::process::exit(0);
    })?;
    let say = |said: Said| {
        let mut out = io::stdout().lock();
        writeln!(out, "{said}").and_then(|()| out.flush())
    };
    let errno = |error: &io::Error| Errno::from_io_error(error).unwrap_or(Errno::IO);
    let mut held = None;
    let mut trying_until: Option<Instant> = None;
    loop {
        say(Said::Looked(look(dir, held.is_some().then_some(lock)).map_err(|error| errno(&error))))?;
        if let Some(deadline) = trying_until.take() {
            match RealDisk.lock(lock) {
                Ok(lock) => {
                    held = Some(lock);
                    say(Said::Locked(Ok(())))?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && now() < deadline => {
                    trying_until = Some(deadline)
                }
                Err(error) => {
                    say(Said::Locked(Err(errno(&error))))?;
                }
            }
        }
        match asks.recv_timeout(if trying_until.is_some() { LOCK_PERIOD } else { PERIOD }) {
            Ok(()) if held.is_none() => trying_until = Some(now() + LOCK_PATIENCE),
            Ok(()) => say(Said::Locked(Ok(())))?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn lines_are_read_as_they_are_written() {
        let space = DiskSpace { total: 10, free: 7, device: 3 };
        for said in [
            Said::Looked(Ok(space)),
            Said::Looked(Err(Errno::NOTCONN)),
            Said::Locked(Ok(())),
            Said::Locked(Err(Errno::AGAIN)),
        ] {
            assert_eq!(Said::parse(&format!("{said}\n")), Some(said));
        }
        for wrong in ["", "space 1 2", "space 1 2 x", "locked 1", "other"] {
            assert_eq!(Said::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_directory_fails_its_check_if_its_held_lock_does_not_open() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join("lock");
        look(dir.path(), None).unwrap();
        look(dir.path(), Some(&lock)).unwrap_err();
        std::fs::write(&lock, "").unwrap();
        look(dir.path(), Some(&lock)).unwrap();
    }

    /// A watchdog whose program runs the shell commands `words`.
    fn watchdog(dir: &Path, words: &str) -> Watchdog {
        let program = dir.join("program");
        std::fs::write(&program, format!("#!/bin/sh\n{words}\n")).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        loop {
            match Watchdog::start(&program, dir, &dir.join("lock")) {
                // Another test forked while `program` was open for writing, and its child still has the file
                // open. Try again.
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {}
                started => return started.unwrap(),
            }
        }
    }

    #[test]
    fn the_lines_of_a_watchdog_are_read_and_its_silence_is_noticed() {
        let temp = tempfile::tempdir().unwrap();
        let space = DiskSpace { total: 10, free: 7, device: 3 };
        let watchdog = watchdog(temp.path(), "echo space 10 7 3; read word; echo refused 11; read more");
        assert_eq!(watchdog.first_look(), Some(Probe { space: Ok(space), number: 0 }));
        assert!(!watchdog.is_silent());
        assert_eq!(watchdog.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        while !watchdog.is_silent() {
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(!watchdog.has_ended(), "the process runs, and is silent");
    }

    #[test]
    fn a_watchdog_that_has_ended_is_silent() {
        let temp = tempfile::tempdir().unwrap();
        let watchdog = watchdog(temp.path(), "exit 0");
        assert_eq!(watchdog.first_look(), None);
        assert!(watchdog.has_ended() && watchdog.is_silent());
    }
}
