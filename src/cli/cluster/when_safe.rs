//! `pohmelfs cluster when-safe`: runs a command that restarts this machine's servers, once the cluster can
//! spare them.
//!
//! Holds: machines take turns. The turn is a lock in the cluster, which lasts until the restarted servers
//! have caught up, so that two machines never both rely on the other one.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Args;
use futures::future::join_all;

use super::operator::Operator;
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, margin, text};
use crate::client::{Client, ClientOptions};
use crate::config::{MACHINE_FILE, Machine, Source};
use crate::types::{FsError, Lock, LockKind, LockOwner, LockRange, NodeId, ROOT_INODE, Unlock};
use crate::{http, runtime};

/// The offset of the lock on the root directory. Snapshots and backups lock lower ones.
const TURN: u64 = 1 << 40;
const LOOK_GAP: Duration = Duration::from_millis(300);
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Servers that are not ready for so long serve nobody. An election takes less.
const IDLE_MIN: Duration = Duration::from_secs(10);
/// Restarted servers keep the turn at most this long. By then the status shows what they lack.
const RETURN_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
pub(super) struct WhenSafeArgs {
    /// The command, with its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
    /// The configuration of this machine's servers
    #[arg(long, value_name = "FILE", default_value = MACHINE_FILE)]
    config: PathBuf,
    /// Give up after this time
    #[arg(long, default_value = "120", value_name = "SECONDS", value_parser = text::seconds)]
    timeout: Duration,
}

/// The servers of this machine.
struct OwnServers {
    nodes: Vec<NodeId>,
    /// Where each serves HTTP; empty if it does not.
    http: Vec<String>,
}

impl WhenSafeArgs {
    pub(super) async fn run(&self, global: &Global, operator: &mut Operator) -> Result<ExitCode, Failure> {
        let machine = Machine::load(&Source::file_and_env(&self.config)).map_err(Failure::new)?;
        let own = OwnServers::of(&machine);
        if own.are_idle().await {
            return self.run_command().await;
        }
        let client = connect(global, ClientOptions::default()).await?;
        let done = Box::pin(self.in_turn(&client, operator, &own)).await;
        client.close().await;
        done
    }

    async fn in_turn(
        &self,
        client: &Client,
        operator: &mut Operator,
        own: &OwnServers,
    ) -> Result<ExitCode, Failure> {
        let deadline = runtime::now() + self.timeout;
        let mut told = None;
        while let Some(objection) = take_turn(client, operator, &own.nodes).await? {
            if runtime::now() >= deadline {
                return Err(Failure::new(format!("this machine's servers must keep running: {objection}")));
            }
            if told.as_ref() != Some(&objection) {
                text::complain(&format!("waiting until this machine's servers may stop: {objection}"));
            }
            told = Some(objection);
            runtime::sleep(LOOK_GAP).await;
        }
        let code = self.run_command().await?;
        let until = runtime::now() + RETURN_MAX;
        while code == ExitCode::SUCCESS && runtime::now() < until && !own.are_back(operator).await {
            runtime::sleep(LOOK_GAP).await;
        }
        Ok(code)
    }

    async fn run_command(&self) -> Result<ExitCode, Failure> {
        let (program, arguments) =
            self.command.split_first().ok_or_else(|| Failure::usage("give a command"))?;
        let mut command = Command::new(program);
        command.args(arguments);
        let ended = runtime::blocking("command", move || command.status()).await;
        let ended =
            ended.map_err(|error| Failure::new(format!("cannot run {}: {error}", program.display())))?;
        Ok(ended.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
    }
}

/// Takes the turn if `nodes` may stop. Otherwise says why not, and leaves the turn to a machine that may.
async fn take_turn(
    client: &Client,
    operator: &mut Operator,
    nodes: &[NodeId],
) -> Result<Option<String>, Failure> {
    let owner = LockOwner { kind: LockKind::Posix, id: 0 };
    let range = LockRange { first: TURN, last: TURN };
    let lock = Lock { inode: ROOT_INODE, owner, pid: std::process::id(), range, write: true, wait: false };
    match client.lock(lock).await {
        Err(error) if error.fs() == Some(FsError::WouldBlock) => {
            return Ok(Some("another machine restarts its servers".into()));
        }
        locked => locked?,
    }
    let objection = margin::objection_to_stop(&operator.look().await?, nodes);
    if objection.is_some() {
        client.unlock(Unlock { inode: ROOT_INODE, owner, range }).await?;
    }
    Ok(objection)
}

impl OwnServers {
    fn of(machine: &Machine) -> Self {
        let data = machine.data.iter().chain(&machine.fast).map(|server| server.node);
        let nodes = machine.meta.iter().map(|server| server.node).chain(data).map(NodeId).collect();
        Self { nodes, http: machine.servers().map(|server| server.http.0).collect() }
    }

    /// Whether each server is ready. One without HTTP counts as ready.
    async fn readiness(&self) -> Vec<bool> {
        let is_ready = async |address: &String| {
            address.is_empty() || matches!(http::get(address, "/readyz", ANSWER_MAX).await, Ok((200, _)))
        };
        join_all(self.http.iter().map(is_ready)).await
    }

    /// A restart may be just what such servers need, and no cluster may be there to allow it.
    async fn are_idle(&self) -> bool {
        let began = runtime::now();
        while !self.nodes.is_empty() && began.elapsed() < IDLE_MIN {
            if self.readiness().await.contains(&true) {
                return false;
            }
            runtime::sleep(LOOK_GAP).await;
        }
        true
    }

    /// The servers are asked first, because the status may still show a data server as it was before.
    async fn are_back(&self, operator: &mut Operator) -> bool {
        !self.readiness().await.contains(&false)
            && operator
                .look()
                .await
                .is_ok_and(|status| self.nodes.iter().all(|node| margin::arrears(&status, *node).is_none()))
    }
}
