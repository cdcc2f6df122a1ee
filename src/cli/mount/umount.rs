//! `pohmelfs umount DIR`, which is also the helper of umount(8), and the unmounts of a shutdown.
//!
//! Holds: after exit code 0, everything is durable that a living program had accepted. If something cannot be
//! stored, the directory stays mounted, unless the unmount is forced.
//! Not here: the call that removes the mount (`detach`).

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;

use super::super::{Failure, Global, progress, text, tool};
use super::detach::Method;
use super::helper;
use crate::mount::fs::Backlog;
use crate::mount::fuse::mountinfo::MountEntry;
use crate::mount::fuse::{Errno, detach_uncovered};
use crate::mount::unmount::{self, NotStored, Program, Stored};
use crate::mount::{status, table};
use crate::runtime;

/// Longest wait for the program to end its session, after everything is stored. The wait spares other clients
/// a pause. It is short, because the program goes on if another mount namespace has the filesystem.
const END_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the fsync of a directory: an open and an fsync with the default timeout.
const FSYNC_TIMEOUT: Duration = Duration::from_secs(65);
/// The exit code of umount(8) for a failed unmount.
const UMOUNT_FAILED: u8 = 32;

/// Unmount a directory.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Examples:\n  pohmelfs umount /mnt/pohmelfs\n  pohmelfs umount --force /mnt/pohmelfs\n\n\
The command returns when everything that was written is durable. After the mount's timeout without progress, it \
names what is not stored and fails, and the directory stays mounted."
)]
pub(crate) struct UmountArgs {
    /// The directory to unmount
    #[arg(value_name = "DIR", required_unless_present = "shutdown")]
    dir: Option<PathBuf>,
    /// Unmount even while files on it are open, or if changes cannot be stored. Calls on these files then
    /// fail and these changes are lost, unless the filesystem is also mounted on another directory
    #[arg(long, short = 'f')]
    force: bool,
    /// Used by pohmelfs-mounts.service: end all mounts of this machine, by force if necessary
    #[arg(long, hide = true, conflicts_with = "dir")]
    shutdown: bool,
    /// Used by pohmelfs-store.service, with --shutdown: only wait until everything is stored
    #[arg(long, hide = true, requires = "shutdown")]
    keep: bool,
    /// Used by the helper: let umount(8) unmount, with this flag
    #[arg(long, hide = true, value_name = "FLAG")]
    pass: Vec<String>,
    /// `umount -N`: the mount namespace of the directory
    #[arg(long, hide = true, value_name = "FILE")]
    namespace: Option<PathBuf>,
}

/// Runs `pohmelfs umount`.
pub(crate) fn run(global: &Global, args: &UmountArgs) -> Result<ExitCode, Failure> {
    helper::enter(args.namespace.as_deref())?;
    let Some(dir) = &args.dir else { return tool(global, shut_down(args.keep)) };
    let shown = dir.display();
    let Some(mounted) = table::at(dir) else {
        return Err(Failure::new(match table::find(dir) {
            Some(around) => format!(
                "nothing is mounted on {shown}: this directory is inside the mount on {}",
                around.dir.display()
            ),
            None => format!("{shown} is not a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts"),
        }));
    };
    let (method, code) = match (args.pass.is_empty(), args.force) {
        (false, _) => (Method::Umount(args.pass.clone()), UMOUNT_FAILED),
        (true, true) => (Method::Forced, 1),
        (true, false) => (Method::Plain, 1),
    };
    tool(global, async {
        unmount(&mounted, &method)
            .await
            .map(|()| ExitCode::SUCCESS)
            .map_err(|message| Failure { message, code })
    })
}

/// Ends all mounts side by side, so that their timeouts do not add up. With `keep`, they only store.
async fn shut_down(keep: bool) -> Result<ExitCode, Failure> {
    let mounts = table::all();
    let mut outcomes = join_all(mounts.iter().map(|mounted| end_one(mounted, keep))).await;
    let is_listed =
        |socket: &PathBuf| keep && mounts.iter().any(|mounted| unmount::socket_of(mounted) == *socket);
    let unlisted =
        unmount::sockets_of_root().into_iter().filter(|socket| !is_listed(socket)).map(|socket| async move {
            // A killed program leaves its socket behind.
            let Ok(mut program) = Program::connect(&socket).await else { return Ok(()) };
            let name = "a detached mount";
            program.store(show_progress(name)).await.map_err(|left| format!("{name}: {left}"))
        });
    outcomes.extend(join_all(unlisted).await);
    let failures: Vec<String> = outcomes.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(Failure::new(failures.join("\n"))) }
}

async fn end_one(mounted: &MountEntry, keep: bool) -> Result<(), String> {
    if !keep {
        return unmount(mounted, &Method::Shutdown).await;
    }
    store(mounted).await.1.map_err(|left| format!("{}: {left}", mounted.dir.display()))
}

async fn unmount(mounted: &MountEntry, method: &Method) -> Result<(), String> {
    let dir = mounted.dir.display().to_string();
    let (mut program, mut stored) = store(mounted).await;
    if let Err(left) = &stored
        && !method.is_forced()
    {
        let advice = match left {
            NotStored::Lost(_) => "check these files, and unmount again",
            _ => "see `pohmelfs status` and try again, or give the changes up with --force",
        };
        return Err(format!("{left}\n{dir} stays mounted: {advice}"));
    }
    method.detach(mounted).await.map_err(|why| match &stored {
        Ok(()) => why,
        Err(left) => format!("{left}\n{why}"),
    })?;
    let place = mounted.dir.clone();
    let uncovered = runtime::blocking("umount", move || detach_uncovered(&place)).await;
    uncovered.map_err(|errno| format!("cannot unmount the dead mount on {dir}: {errno}"))?;
    let is_last = table::all_of(&mounted.device).is_empty();
    if let Some(program) = &mut program {
        stored = match stored {
            // Programs could write until the directory was unmounted.
            Ok(()) | Err(NotStored::Lost(_)) => program.store(show_progress(&dir)).await.and(stored),
            Err(NotStored::Unsent { .. }) if is_last => program.give_up().await.and(stored),
            failed => failed,
        };
        if is_last && runtime::timeout(END_TIMEOUT, program.ended()).await.is_err() {
            logs::debug!("the program of the mount goes on");
        }
    }
    let more = if is_last { "" } else { "; its program goes on for the other directories" };
    stored.map_err(|left| format!("{left}\n{dir} is unmounted all the same{more}"))
}

/// Has everything stored that was written so far. Also returns the connection to the mount's program.
pub(super) async fn store(mounted: &MountEntry) -> (Option<Program>, Stored) {
    match Program::connect(&unmount::socket_of(mounted)).await {
        Ok(mut program) => {
            let stored = program.store(show_progress(&mounted.dir.to_string_lossy())).await;
            (Some(program), stored)
        }
        Err(error) => (None, store_without_socket(mounted, error.kind()).await),
    }
}

/// Prints the first report of a wait, and then every fifth. Lines reach the journal too, unlike a bar.
fn show_progress(name: &str) -> impl FnMut(Backlog) {
    let mut count = 0_u64;
    move |backlog| {
        if count.is_multiple_of(5) {
            text::complain(&format!("{name}: waiting for the cluster to store {backlog}"));
        }
        count += 1;
    }
}

/// For a program that cannot be asked: it is dead, or sees another `/run`. An fsync of the directory waits
/// for its write-back log. `refusal` says why its socket did not connect.
async fn store_without_socket(mounted: &MountEntry, refusal: ErrorKind) -> Stored {
    let dead = || {
        let dir = mounted.dir.display();
        text::complain(&format!("the program of {dir} has died: changes that it had not stored are lost"));
        Ok(())
    };
    match status::ask(mounted).await {
        Ok(status) if status.unsent_changes == 0 && status.lost_changes == 0 => return Ok(()),
        Err(_) if refusal == ErrorKind::ConnectionRefused => return dead(),
        _ => {}
    }
    let dir = mounted.dir.clone();
    let syncing = runtime::blocking("fsync", move || std::fs::File::open(dir)?.sync_all());
    match runtime::timeout(FSYNC_TIMEOUT, progress::waiting("storing the last changes", syncing)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) if matches!(Errno::from_io_error(&e), Some(Errno::NOTCONN | Errno::CONNABORTED)) => dead(),
        Ok(Err(e)) => Err(NotStored::Unknown(format!("an fsync of the directory failed: {e}"))),
        Err(_) => Err(NotStored::Unknown("an fsync of the directory does not end".to_owned())),
    }
}
