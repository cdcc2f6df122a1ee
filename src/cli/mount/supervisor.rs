//! The supervisor: a small process beside a mount in the background, which mounts anew after a crash.
//!
//! The program tells its supervisor each second what is at stake and where the servers are, and dismisses it
//! before a planned end.
//! Holds: the supervisor has no descriptor of the device, so calls fail after a crash instead of hanging. It
//! never mounts a directory that somebody has unmounted.

use std::convert::Infallible;
use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use super::super::Failure;
use super::daemon::MountOutcome;
use super::role::{self, Launch, MountRole};
use crate::mount::ipc::IpcStream;
use crate::mount::service::Service;
use crate::mount::service::crash_recovery::{AtStake, Served};
use crate::mount::service::submounts::Submounts;
use crate::runtime::{self, Backoff};

/// Pause between two reports.
pub(super) const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// Pause before each attempt. A script that kills the program and unmounts is done before the first.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// The program's side.
#[derive(Default)]
pub(super) struct Supervisor {
    link: Option<IpcStream>,
    told: AtStake,
}

impl Supervisor {
    pub(super) fn start(service: &Service, launch: &Launch) -> Self {
        let Some(served) = service.served() else { return Self::default() };
        let start = || {
            let (ours, theirs) = UnixStream::pair()?;
            let mut command = launch.command(
                &std::env::current_exe()?,
                &MountRole::Supervisor(served),
                &service.servers(),
            )?;
            command.arg0("pohmelfs-supervisor").stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?;
            IpcStream::new(ours, Some(REPORT_PERIOD))
        };
        let link =
            start().inspect_err(|error| logs::warn!(%error, "no supervisor: after a crash, mount again"));
        Self { link: link.ok(), told: AtStake::default() }
    }

    pub(super) async fn report(&mut self, service: &Service) {
        let Some(link) = &self.link else { return };
        let now = service.at_stake(&self.told);
        if now != self.told
            && let Err(error) = link.send(&Some(&now)).await
        {
            logs::warn!(%error, "the supervisor is gone: after a crash, mount again");
            self.link = None;
        }
        self.told = now;
    }

    pub(super) async fn dismiss(&self) {
        if let Some(link) = &self.link
            && let Err(error) = link.send(&None::<AtStake>).await
        {
            logs::debug!(%error, "the supervisor has already ended");
        }
    }
}

/// The supervisor's side.
pub(super) async fn run(launch: &Launch, served: &Served) -> Result<ExitCode, Failure> {
    // Ask now: after an upgrade, the answer would name a deleted file.
    let program = std::env::current_exe().map_err(Failure::new)?;
    let link = role::parent().map_err(Failure::new)?;
    let submounts = served.submounts();
    let last = tokio::select! {
        biased;
        last = last_report(&link) => last,
        never = submounts.follow() => match never {},
        never = free_dying_program(served) => match never {},
    };
    let Some(last) = last else { return Ok(ExitCode::SUCCESS) };
    submounts.look(true).await;
    logs::error!(
        open_files = last.open_files,
        files = ?last.names,
        "the program of the mount has died. Its open files and locks are lost. Not stored at its last report: {}; \
         unsynced writes of the last second may be lost too",
        last.backlog
    );
    if !rustix::process::geteuid().is_root() {
        // fusermount3 refuses a dead directory. After an unmount, programs would write into the local one.
        logs::error!(
            "only root's mounts come back by themselves: stop its programs, unmount, and mount again"
        );
        return Ok(ExitCode::SUCCESS);
    }
    let mut pause = PAUSE.min;
    loop {
        runtime::sleep(pause).await;
        if served.mounts().is_empty() {
            logs::warn!("the directory is unmounted, and is not mounted anew");
            return Ok(ExitCode::SUCCESS);
        }
        let command = launch.command(&program, &MountRole::Reviver(served.clone()), &last.servers);
        match async { recover(command?, &submounts).await }.await {
            Ok(()) => {
                logs::warn!("mounted anew: programs must open their files and enter their directories again")
            }
            Err(error) => logs::error!(%error, "cannot mount anew yet"),
        }
        if served.mounts().is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        // Some directories are still dead. Let go of what the others had.
        submounts.look(true).await;
        pause = PAUSE.after(pause);
    }
}

/// A notification may wait in the kernel for the answer to a request. If the program is killed then, that
/// thread keeps the device open, and nobody answers. Only an abort ends its wait.
async fn free_dying_program(served: &Served) -> Infallible {
    let status = format!("/proc/{}/status", parent_id());
    let is_dying = || std::fs::read_to_string(&status).is_ok_and(|text| text.contains("\nState:\tZ"));
    loop {
        let was_dying = is_dying();
        runtime::sleep(REPORT_PERIOD).await;
        if was_dying && is_dying() {
            served.abort();
        }
    }
}

/// Returns when the program has ended. `None` if it has dismissed its supervisor.
async fn last_report(link: &IpcStream) -> Option<AtStake> {
    let mut last = AtStake::default();
    while let Ok(report) = link.receive::<Option<AtStake>>().await {
        last = report?;
    }
    Some(last)
}

async fn recover(mut command: Command, submounts: &Submounts) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    let link = IpcStream::new(ours, None)?;
    let mut child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::piped()).spawn()?;
    // The command has the child's end of the link, and would keep a send to a dead child waiting.
    drop(command);
    if let Err(error) = submounts.send(&link).await {
        logs::debug!(%error, "the new program has not taken the submounts");
    }
    drop(link);
    runtime::blocking("mount anew", move || {
        let mut said = String::new();
        if let Some(out) = child.stdout.take() {
            BufReader::new(out).read_line(&mut said)?;
        }
        match serde_json::from_str(&said) {
            Ok(MountOutcome { failure: None, .. }) => Ok(()),
            // The child has logged its reason.
            _ => Err(io::Error::other(child.wait()?.to_string())),
        }
    })
    .await
}
