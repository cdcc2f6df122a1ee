//! `pohmelfs mount --replace`: the command, and the side of the program that is replaced.
//!
//! The command only names its own program. The old program starts that as its child, so the successor has the
//! user, namespaces, control group, limits and log of the mount.
//! Holds: only the mount's user and root can ask. After a failure, no successor is left.
//! Not here: what the two programs tell each other (`mount/service/handover`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process_group, set_child_subreaper, waitpgid};
use tokio::signal::unix::{SignalKind, signal};

use super::super::signals::Stop;
use super::super::{Failure, text};
use super::role::{Launch, MountRole};
use super::supervisor::Supervisor;
use crate::mount::fuse::mountinfo::MountEntry;
use crate::mount::ipc::IpcStream;
use crate::mount::service::Service;
use crate::mount::{status, table};
use crate::net::UnixSocket;
use crate::runtime;

/// How long the program waits for the request of a command that has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the command waits. The program gives up earlier, unless it is stopped or has long timeouts.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(5);

/// The major and minor number of the oldest release whose state this program reads. An older one is not even
/// asked, so that its mount holds no call back in vain.
const OLDEST_PREDECESSOR: [u32; 2] = [0, 7];

fn socket_of(mounted: &MountEntry) -> PathBuf {
    status::socket_of(mounted).with_extension("replace")
}

/// Replaces the program of the mount on `dir`, or those of all mounts that this user may replace.
pub(super) async fn run(dir: Option<&Path>) -> Result<ExitCode, Failure> {
    let mut mounts = match dir {
        Some(dir) => vec![table::at(dir).ok_or_else(|| {
            Failure::new(format!(
                "{} is not a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts",
                dir.display()
            ))
        })?],
        None => table::all(),
    };
    let user = rustix::process::geteuid();
    let mut devices = BTreeSet::new();
    let mut failures = Vec::new();
    mounts.retain(|mounted| {
        (dir.is_some() || user.is_root() || user.as_raw() == mounted.owner)
            && devices.insert(mounted.device.clone())
    });
    for mounted in mounts {
        let dir = mounted.dir.display();
        let version = env!("CARGO_PKG_VERSION");
        match ask(&mounted).await {
            // The other mounts are replaced even if this line cannot be printed.
            Ok(pid) => {
                drop(text::print(&format!("{dir} is served by pohmelfs {version} now (process {pid})\n")))
            }
            Err(error) => failures.push(format!("cannot replace the program of {dir}: {error}")),
        }
    }
    if failures.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(Failure::new(failures.join("\n"))) }
}

/// False if a program of `version` is older than [`OLDEST_PREDECESSOR`].
fn hands_over(version: &str) -> bool {
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    [numbers.next(), numbers.next()] >= OLDEST_PREDECESSOR.map(Some)
}

async fn ask(mounted: &MountEntry) -> io::Result<u32> {
    let running = status::ask(mounted).await.map_err(io::Error::other)?;
    if !hands_over(&running.version) {
        return Err(io::Error::other(format!(
            "version {} cannot hand a mount over to this one, and goes on: unmount, and mount again",
            running.version
        )));
    }
    let program = std::env::current_exe()?;
    if table::find(&program).is_some_and(|around| around.device == mounted.device) {
        return Err(io::Error::other("the new program lies on this mount: copy it to a local disk"));
    }
    let stream = UnixStream::connect(socket_of(mounted)).map_err(|error| {
        io::Error::other(match error.kind() {
            io::ErrorKind::PermissionDenied => {
                format!("run this command as user {}, or as root", mounted.owner)
            }
            _ => format!("it takes no such request ({error}), and goes on: unmount, and mount again"),
        })
    })?;
    let link = IpcStream::new(stream, Some(ANSWER_TIMEOUT))?;
    link.send(&OsString::from(program)).await?;
    link.receive().await
}

/// The socket on which a program is asked to hand its mount over.
pub(super) struct Requests(Option<UnixSocket>);

impl Requests {
    pub(super) fn listen(service: &Service) -> Self {
        let mounted = service.served().and_then(|served| served.mounts().pop());
        Self(mounted.and_then(|mounted| {
            let socket = UnixSocket::listen(socket_of(&mounted), 0o600);
            socket.inspect_err(|error| logs::warn!(%error, "`pohmelfs mount --replace` will not work")).ok()
        }))
    }

    /// The next command. Dropping the future loses nothing.
    pub(super) async fn next(&self) -> IpcStream {
        let Some(socket) = &self.0 else { return std::future::pending().await };
        loop {
            let stream = socket.next_connection().await.into_std();
            match stream.and_then(|stream| IpcStream::new(stream, Some(REQUEST_TIMEOUT))) {
                Ok(link) => return link,
                Err(error) => logs::warn!(%error, "cannot take a request to replace this program"),
            }
        }
    }
}

/// The program that is replaced.
pub(super) struct Old<'a> {
    pub(super) service: &'a Service,
    pub(super) launch: &'a Launch,
    pub(super) supervisor: &'a Supervisor,
    /// True if somebody waits for this very process.
    pub(super) is_awaited: bool,
}

impl Old<'_> {
    /// Answers a command. Returns only if this program goes on.
    pub(super) async fn hand_over(&self, command: &IpcStream) {
        let Err(error) = self.try_to_end(command).await;
        self.service.go_on().await;
        logs::warn!(%error, "the mount is not handed over: this program goes on");
        command.fail(format!("{error}; the old program goes on")).await;
    }

    async fn try_to_end(&self, command: &IpcStream) -> io::Result<std::convert::Infallible> {
        let program = PathBuf::from(command.receive::<OsString>().await?);
        logs::info!(program = %program.display(), "handing the mount over");
        let started = self.start(&program);
        let (mut child, link) =
            started.map_err(|e| io::Error::other(format!("cannot start {}: {e}", program.display())))?;
        let offered = match self.service.offer(&link).await {
            Ok(offered) => offered,
            Err(error) => {
                child.kill()?;
                runtime::blocking("wait for the successor", move || child.wait()).await?;
                return Err(error);
            }
        };
        if let Err(error) = offered.complete(&link).await {
            logs::error!(%error, killed = ?child.kill(), "the new program has failed in the last step");
            command
                .fail(format!("{error} in the last step, which counts as a crash: see the mount's log"))
                .await;
            std::process::exit(1);
        }
        self.supervisor.dismiss().await;
        if let Err(error) = command.send(&child.id()).await {
            logs::debug!(%error, "the command has left");
        }
        if self.is_awaited {
            let role = MountRole::StandIn(Pid::from_child(&child).as_raw_nonzero().get());
            let error =
                self.launch.command(&program, &role, &[]).map_or_else(|e| e, |mut command| command.exec());
            logs::error!(%error, "cannot wait for the new program: it goes on in the background");
        }
        std::process::exit(i32::from(self.is_awaited))
    }

    fn start(&self, program: &Path) -> io::Result<(Child, IpcStream)> {
        let (ours, theirs) = UnixStream::pair()?;
        let link = IpcStream::new(ours, None)?;
        let mut command = self.launch.command(program, &MountRole::Successor, &self.service.servers())?;
        if self.is_awaited {
            // All later successors stay in this group, and become children of this process.
            set_child_subreaper(Some(getpid()))?;
            command.process_group(0);
        }
        Ok((command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?, link))
    }
}

/// Keeps the process of a foreground mount alive: passes signals on, and ends as the last successor does.
pub(super) async fn stand_in(group: i32) -> Result<ExitCode, Failure> {
    let group = Pid::from_raw(group.max(0)).ok_or_else(|| Failure::usage("no such process group"))?;
    let mut stop = Stop::listen()?;
    let _hang_up = signal(SignalKind::hangup()).map_err(Failure::new)?;
    let mut ended = Box::pin(runtime::blocking("wait for the successors", move || {
        let mut code = ExitCode::SUCCESS;
        loop {
            match waitpgid(group, WaitOptions::empty()) {
                Ok(Some((_, status))) if status.exit_status() != Some(0) => code = ExitCode::FAILURE,
                Ok(_) | Err(Errno::INTR) => {}
                Err(_) => return code,
            }
        }
    }));
    loop {
        // Neither branch loses anything when it is dropped.
        tokio::select! {
            code = &mut ended => return Ok(code),
            () = stop.asked() => {}
        }
        if let Err(error) = kill_process_group(group, Signal::TERM) {
            logs::debug!(%error, "the program of the mount has already ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_whose_state_is_readable_is_asked_for_its_mount() {
        for version in ["0.7.0", "0.10.2", "1.0.0-rc.1", env!("CARGO_PKG_VERSION")] {
            assert!(hands_over(version), "{version}");
        }
        for version in ["0.6.0", "0.1.0", ""] {
            assert!(!hands_over(version), "{version}");
        }
    }
}
