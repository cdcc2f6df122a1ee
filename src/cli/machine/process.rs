//! A server as a child process of `serve` or `try`.
//!
//! Holds: a server stops when its parent ends, even by `kill -9`. The server gets the signals of a terminal
//! only through its parent. If the terminal also signalled the server directly, each signal would arrive
//! twice, and the second one would end the server before it has stopped gracefully.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::cli::signals::{PARENT_ENDED, Stop};
use crate::cli::{Failure, Global, health, logging};
use crate::config::{Part, Server};
use crate::{http, runtime};

/// Time between two checks of the server processes. A delay of this length is too short for a user to notice.
pub(super) const LOOK_GAP: Duration = Duration::from_millis(100);
/// Longest wait for a server to stop: longer than the server waits for its own tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the answer to `/readyz`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// A command that runs this program, even if a newer one has replaced its file.
pub(super) fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pohmelfs").stdin(Stdio::null()).process_group(0);
    command
}

/// In the child: asks the kernel for a signal when `parent` ends.
pub(in crate::cli) fn end_with(parent: i32) -> Result<(), Failure> {
    rustix::process::set_parent_process_death_signal(Some(PARENT_ENDED))
        // Name the process. Otherwise top(1) would show it as `exe`.
        .and_then(|()| rustix::thread::set_name(c"pohmelfs"))
        .map_err(|e| Failure::new(format!("cannot make this server stop when process {parent} ends: {e}")))?;
    if Pid::as_raw(rustix::process::getppid()) != parent {
        return Err(Failure::new(format!("process {parent}, which started this server, has ended")));
    }
    Ok(())
}

/// Why a server is not ready; `None` if it is. Fails if the server does not answer.
pub(super) async fn why_not_ready(server: &Server) -> Result<Option<String>, Failure> {
    let address = server.http_listen.strip_prefix("0.0.0.0:").map(|port| format!("127.0.0.1:{port}"));
    let answer = http::get(address.as_ref().unwrap_or(&server.http_listen), "/readyz", ANSWER_TIMEOUT).await;
    let (status, body) = answer.map_err(Failure::new)?;
    Ok((status != 200).then(|| health::reason(status, &body)))
}

/// A server that can be started, again and again.
pub(super) struct ServerProcess {
    pub(super) server: Server,
    pub(super) command: Command,
    child: Option<Child>,
}

impl ServerProcess {
    pub(super) fn new(global: &Global, server: Server, file: &Path) -> Self {
        let mut process = Self::without_arguments(global, server);
        process.command.arg(process.server.part.name()).arg("--config").arg(file);
        process
    }

    pub(super) fn without_arguments(global: &Global, server: Server) -> Self {
        let mut command = this_program();
        command.stdout(Stdio::null());
        command.env("POHMELFS_PARENT", std::process::id().to_string());
        command.env(
            "POHMELFS_LOG_FORMAT",
            if global.log_format == logging::Format::Json { "json" } else { "text" },
        );
        command.envs(global.log.iter().map(|filter| ("POHMELFS_LOG", filter)));
        command.envs(global.threads.map(|count| ("POHMELFS_THREADS", count.to_string())));
        Self { server, command, child: None }
    }

    /// Starts the server and returns its process id. Only the main thread may call this. The reason: the
    /// child gets its parent-death signal as soon as the thread that started it ends, even if this process
    /// lives on.
    pub(super) fn start(&mut self) -> Result<u32, Failure> {
        let child = self
            .command
            .spawn()
            .map_err(|e| Failure::new(format!("cannot start {}: {e}", self.server.name)))?;
        Ok(self.child.insert(child).id())
    }

    /// The server's process id, while the server runs.
    pub(super) fn id(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// How the server ended, if it has ended since the last call.
    pub(super) fn ended(&mut self) -> Result<Option<ExitStatus>, Failure> {
        let status = self.child.as_mut().map_or(Ok(None), Child::try_wait)?;
        self.child.take_if(|_| status.is_some());
        Ok(status)
    }

    fn signal(&self, signal: Signal) -> Result<(), Failure> {
        let Some(child) = &self.child else { return Ok(()) };
        rustix::process::kill_process(Pid::from_child(child), signal)
            .map_err(|e| Failure::new(format!("cannot stop {}: {e}", self.server.name)))
    }
}

/// Stops all servers gracefully. Kills them if a further signal comes, or if they take too long.
pub(super) async fn stop_all(processes: &mut [ServerProcess], stop: &mut Stop) -> Result<(), Failure> {
    let in_order = async {
        // Data servers go first, so that they do not wait for metadata servers that are gone.
        for part in [Part::Data, Part::Meta] {
            for process in processes.iter().filter(|process| process.server.part == part) {
                // Send SIGCONT too, because a suspended process handles SIGTERM only after it continues.
                process.signal(Signal::TERM).and_then(|()| process.signal(Signal::CONT))?;
            }
            for process in processes.iter_mut().filter(|process| process.server.part == part) {
                while process.id().is_some() && process.ended()?.is_none() {
                    runtime::sleep(LOOK_GAP).await;
                }
            }
        }
        Ok(())
    };
    // Killing a server loses nothing that it has acknowledged.
    let why = tokio::select! {
        stopped = in_order => return stopped,
        () = stop.asked() => "a second signal came".to_owned(),
        () = runtime::sleep(STOP_TIMEOUT) => format!("they did not stop within {STOP_TIMEOUT:?}"),
    };
    processes.iter().try_for_each(|process| process.signal(Signal::KILL))?;
    Err(Failure::new(format!("the servers were killed, because {why}")))
}
