//! `pohmelfs umount DIR`.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Args;
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

use super::super::Failure;
use crate::mount::{status, table};
use crate::runtime;

/// Longest wait for the program of a mount to flush and end after the directory was unmounted.
const END_TIMEOUT: Duration = Duration::from_secs(20);

/// Unmount a directory.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:\n  pohmelfs umount /mnt/pohmelfs\n  pohmelfs umount --force /mnt/pohmelfs")]
pub(crate) struct UmountArgs {
    /// The directory to unmount
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Unmount even while files on it are open. Calls on these files fail from then on, unless the filesystem
    /// is also mounted on another directory
    #[arg(long, short = 'f')]
    force: bool,
}

/// Runs `pohmelfs umount`.
pub(crate) async fn run(args: &UmountArgs) -> Result<ExitCode, Failure> {
    let shown = args.dir.display();
    let Some(mounted) = table::at(&args.dir) else {
        return Err(Failure::new(match table::find(&args.dir) {
            Some(around) => format!(
                "nothing is mounted on {shown}: this directory is inside the mount on {}",
                around.dir.display()
            ),
            None => format!("{shown} is not a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts"),
        }));
    };
    let dir = mounted.dir.clone();
    let socket = status::socket_of(&mounted);
    // Whether the same filesystem is still mounted on other directories.
    let others = || table::all_of(&mounted.device).into_iter().any(|entry| entry.id != mounted.id);
    let is_last = !others();
    if rustix::process::geteuid().is_root() {
        let force = args.force;
        let unmounted = runtime::blocking("umount", move || {
            if force {
                // First abort waiting requests, then detach the directory even if it is in use. The
                // filesystem may be mounted on several directories, and the kernel aborts the requests for
                // all of these directories. So abort only if the filesystem is mounted nowhere else.
                if is_last {
                    let _ = rustix::mount::unmount(&dir, UnmountFlags::FORCE);
                }
                match rustix::mount::unmount(&dir, UnmountFlags::DETACH) {
                    Err(rustix::io::Errno::INVAL) => Ok(()),
                    other => other,
                }
            } else {
                rustix::mount::unmount(&dir, UnmountFlags::empty())
            }
        });
        unmounted.await.map_err(|errno| match errno {
            rustix::io::Errno::BUSY => Failure::new(format!(
                "{shown} is in use: `fuser -vm {shown}` lists the processes; end them, or unmount with --force"
            )),
            other => Failure::new(format!("cannot unmount {shown}: {other}")),
        })?;
    } else {
        let mut helper = Command::new("fusermount3");
        helper.arg("-u").args(args.force.then_some("-z")).arg(&dir);
        let ended = runtime::blocking("fusermount3", move || helper.status()).await;
        match ended {
            // fusermount3 has unmounted the directory, but files that are open would keep working. With
            // `--force` they must stop working, as they do when root unmounts. So tell the program of the
            // mount to end, unless the program serves other directories too.
            Ok(status) if status.success() && args.force && is_last => {
                end(status::ask(&mounted).await.ok().map(|status| status.pid))
            }
            Ok(status) if status.success() => {}
            Ok(_) => {
                return Err(Failure::new(format!(
                    "fusermount3 could not unmount {shown}: if it is in use, `fuser -vm {shown}` lists the processes; end them, or unmount with --force"
                )));
            }
            Err(e) => return Err(Failure::new(format!("cannot run fusermount3 (package fuse3): {e}"))),
        }
    }
    // All closed files are durable by now. But the program of the mount may still be flushing bytes that were
    // written through memory mappings. So wait for the program to end, unless it serves other directories
    // too.
    let deadline = runtime::now() + END_TIMEOUT;
    while !others() && socket.exists() && runtime::now() < deadline {
        if !status::answers(&socket).await {
            break;
        }
        runtime::sleep(Duration::from_millis(20)).await;
    }
    Ok(ExitCode::SUCCESS)
}

/// Tells the program of a mount to end. `program` is its process id; `None` means that the program has
/// already ended.
fn end(program: Option<u32>) {
    let pid = program.and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid
        && let Err(e) = rustix::process::kill_process(pid, Signal::TERM)
    {
        tracing::debug!(?pid, error = %e, "the program of the mount has already ended");
    }
}
