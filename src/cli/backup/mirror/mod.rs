//! `pohmelfs mirror`: keeps a directory of another cluster current, and changes the roles (decision 0117).
//!
//! `other_side` reaches that cluster as `backup` does, `run` repeats the rounds, and `roles` has the commands
//! that end soon. Not here: the order of the steps (`client/backup/mirror`).

mod locks;
mod other_side;
mod roles;
mod run;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use self::locks::LockSession;
use self::other_side::OtherSide;
use self::run::RunArgs;
use super::nightly::{Address, RemoteFlags};
use crate::cli::connect::{RateLimit, connect_as};
use crate::cli::interrupt::unless_interrupted;
use crate::cli::{Failure, Global};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::mirrors::{MirrorEnd, MirrorRefusal};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs mirror setup /home --to far:/home
  pohmelfs mirror run /home --to far:/home
  pohmelfs mirror status

Run these commands as root. promote, demote and end also need an admin's key.")]
pub(in crate::cli) struct MirrorArgs {
    #[command(subcommand)]
    command: Command,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Make a directory a source, and a new or empty one its read-only target
    #[command(after_help = "\
Examples:
  pohmelfs mirror setup /home --to far:/home
  pohmelfs mirror setup /home --to pohmelfs://far1:7000/home --to-key far.key")]
    Setup(Pair),
    /// Send the changes of the source, round after round
    #[command(after_help = "\
Examples:
  pohmelfs mirror run /home --to far:/home --interval 5s --limit 10M
  pohmelfs mirror run /home --to far:/home --once

The command may run on several machines of both sides. One of those at the source works, and the others wait.
With --once, exit code 3 means that the round lacks files that could not be read.")]
    Run(RunArgs),
    /// At the source: swap the roles without losing a change
    #[command(after_help = "\
Examples:
  pohmelfs mirror switch /home --to far:/home

The source becomes read-only, and stays so. After an interruption, the same command finishes the switch.")]
    Switch(SwitchArgs),
    /// At the target: make it writable after the source is lost
    #[command(after_help = "\
Examples:
  pohmelfs mirror promote /home

The directory becomes equal to the last complete round. Nothing stops writes to the old source until it is
demoted. At a source that an interrupted switch has left read-only, the command makes it writable again.")]
    Promote(Dir),
    /// At an old source: make it the target, and list what it never sent
    #[command(after_help = "\
Examples:
  pohmelfs mirror demote /home --to far:/home

A snapshot keeps what was never sent. Without --to, the list may also have the changes of the last round.")]
    Demote(DemoteArgs),
    /// Show the role, the lag and the alarm of each mirror
    #[command(after_help = "Examples:\n  pohmelfs mirror status\n  pohmelfs mirror status /home --json")]
    Status {
        /// Only this directory
        dir: Option<PathBuf>,
    },
    /// Make this side an ordinary directory, and keep its files
    #[command(after_help = "\
Examples:
  pohmelfs mirror end /home

Run it on both sides. Promote a target first.")]
    End(Dir),
}

#[derive(Clone, Debug, Args)]
struct Dir {
    /// The directory in this cluster
    dir: PathBuf,
}

#[derive(Clone, Debug, Args)]
struct Pair {
    /// The directory in this cluster
    dir: PathBuf,
    /// The other side: HOST:/DIR over ssh, or pohmelfs://HOST:PORT,.../DIR
    #[arg(long, value_name = "TARGET", value_parser = in_a_cluster)]
    to: Address,
    #[command(flatten)]
    remote: RemoteFlags,
}

#[derive(Clone, Debug, Args)]
struct SwitchArgs {
    #[command(flatten)]
    pair: Pair,
    #[command(flatten)]
    rate: RateLimit,
}

#[derive(Clone, Debug, Args)]
struct DemoteArgs {
    /// The directory in this cluster
    dir: PathBuf,
    /// The promoted side, which knows the last round that has arrived
    #[arg(long, value_name = "TARGET", value_parser = in_a_cluster)]
    to: Option<Address>,
    #[command(flatten)]
    remote: RemoteFlags,
}

fn in_a_cluster(text: &str) -> Result<Address, String> {
    let forms = "a mirror needs another cluster: give HOST:/DIR for ssh, or pohmelfs://HOST:PORT/DIR";
    match Address::parse(text) {
        Ok(Address::Local(_)) => Err(forms.into()),
        Err(_) if !text.contains("://") => Err(forms.into()),
        parsed => parsed,
    }
}

pub(in crate::cli) async fn run(global: &Global, args: &MirrorArgs) -> Result<ExitCode, Failure> {
    let other = match &args.command {
        Command::Setup(pair) => Some(OtherSide::new(global, &pair.to, &pair.remote, RateLimit::NONE)?),
        Command::Run(RunArgs { pair, rate, .. }) | Command::Switch(SwitchArgs { pair, rate }) => {
            Some(OtherSide::new(global, &pair.to, &pair.remote, *rate)?)
        }
        Command::Demote(DemoteArgs { to: Some(to), remote, .. }) => {
            Some(OtherSide::new(global, to, remote, RateLimit::NONE)?)
        }
        _ => None,
    };
    let client = connect_as(global, "mirror", ClientOptions::default()).await?;
    let session = LockSession::new(global);
    let done = unless_interrupted(Box::pin(dispatch(&session, &client, other.as_ref(), args))).await;
    session.close().await;
    if let Some(other) = other {
        other.close().await;
    }
    client.close().await;
    done?
}

async fn dispatch(
    session: &LockSession<'_>,
    client: &Client,
    other: Option<&OtherSide<'_>>,
    MirrorArgs { command, json }: &MirrorArgs,
) -> Result<ExitCode, Failure> {
    let required = || other.ok_or_else(|| Failure::usage("give --to"));
    let report = match command {
        Command::Run(args) => return Box::pin(run::run(session, client, required()?, args, *json)).await,
        Command::Setup(pair) => Box::pin(roles::set_up(client, &pair.dir, required()?)).await?,
        Command::Switch(args) => Box::pin(roles::switch(session, client, args, required()?)).await?,
        Command::Promote(Dir { dir }) => Box::pin(roles::promote(client, dir)).await?,
        Command::Demote(args) => Box::pin(roles::demote(client, &args.dir, other)).await?,
        Command::Status { dir } => Box::pin(roles::status(client, dir.as_deref())).await?,
        Command::End(Dir { dir }) => Box::pin(roles::end(client, dir)).await?,
    };
    report.print(*json)
}

/// The ends at `path`: those of removed sources that had the path, and then that of the present directory.
/// Fails if there is none.
async fn ends_at(client: &Client, path: &Path) -> Result<Vec<FoundEnd>, ClientError> {
    let whole = Path::new("/").join(path);
    let mut found = Vec::new();
    for end in client.mirror_ends().await?.into_iter().filter(|end| Path::new(&end.path) == whole) {
        let is_removed = match client.getattr(end.dir).await {
            Err(error) if error.fs().is_none() => return Err(error),
            dir => dir.map_or(true, |dir| dir.nlink == 0),
        };
        found.extend(is_removed.then_some(FoundEnd { end, is_removed }));
    }
    match client.stat(path).await {
        Ok(dir) => {
            found.extend(client.mirror_end(dir.inode).await?.map(|end| FoundEnd { end, is_removed: false }));
        }
        Err(error) if found.is_empty() || error.fs().is_none() => return Err(error),
        Err(_) => {}
    }
    if found.is_empty() { Err(ClientError::from(MirrorRefusal::Unknown).at(path)) } else { Ok(found) }
}

struct FoundEnd {
    end: MirrorEnd,
    is_removed: bool,
}

/// The end of the present directory at `path`.
async fn find_end(client: &Client, path: &Path) -> Result<MirrorEnd, ClientError> {
    let present = ends_at(client, path).await?.into_iter().find(|found| !found.is_removed);
    present.map(|found| found.end).ok_or_else(|| {
        let words =
            "the source of this mirror was removed: run `pohmelfs mirror end`, and set up another one";
        ClientError::from(io::Error::new(io::ErrorKind::InvalidInput, words)).at(path)
    })
}
