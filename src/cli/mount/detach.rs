//! The ways to take a mount off its directory. `umount` has the mount's writes stored before and afterwards.

use std::process::Command;
use std::time::Duration;

use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

use super::super::text;
use crate::mount::fuse::Errno;
use crate::mount::fuse::mountinfo::MountEntry;
use crate::mount::{status, table};
use crate::runtime;

/// How long a shutdown waits for programs that still use a mount. They are being stopped at the same time.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts to unmount a busy directory.
const BUSY_PAUSE: Duration = Duration::from_millis(200);

/// How to unmount.
#[derive(Debug)]
pub(super) enum Method {
    /// Fails if the directory is in use.
    Plain,
    Forced,
    /// Waits a while for a directory that is in use, and then forces it.
    Shutdown,
    /// By umount(8) with these flags, so that its flags, rights and messages stay as users know them.
    Umount(Vec<String>),
}

impl Method {
    /// True if the directory is unmounted even though changes are not stored.
    pub(super) fn is_forced(&self) -> bool {
        match self {
            Self::Plain => false,
            Self::Forced | Self::Shutdown => true,
            Self::Umount(flags) => flags.iter().any(|flag| flag == "-f"),
        }
    }

    /// Unmounts. The error says what to do.
    pub(super) async fn detach(&self, mounted: &MountEntry) -> Result<(), String> {
        // Somebody else may have unmounted it during the wait. The path then leads to another filesystem.
        if !is_listed(mounted) {
            return Ok(());
        }
        let is_root = rustix::process::geteuid().is_root();
        let unmounted = match self {
            Self::Umount(flags) => {
                // As in `force`: `-f` would end the other directories of the filesystem too.
                let may_abort = is_last(mounted);
                let flags = flags.iter().map(String::as_str).filter(|flag| *flag != "-f" || may_abort);
                // `-c` keeps umount(8) from accessing the mount, which may hang. Only root may give it.
                let flags = flags.chain(self.is_forced().then_some("-l")).chain(is_root.then_some("-c"));
                return run("umount", flags, mounted).await;
            }
            _ if !is_root => return as_user(mounted, self.is_forced()).await,
            Self::Plain => unmount(mounted, UnmountFlags::empty()).await,
            Self::Forced => force(mounted).await,
            Self::Shutdown => when_unused(mounted).await,
        };
        let dir = mounted.dir.display();
        unmounted.map_err(|errno| match errno {
            Errno::BUSY => format!("{dir} is in use: {}", advice_if_busy(mounted)),
            other => format!("cannot unmount {dir}: {other}"),
        })
    }
}

fn advice_if_busy(mounted: &MountEntry) -> String {
    format!("`fuser -vm {}` lists the processes; end them, or unmount with --force", mounted.dir.display())
}

fn is_listed(mounted: &MountEntry) -> bool {
    table::all_of(&mounted.device).iter().any(|entry| entry.id == mounted.id)
}

/// True if the filesystem is mounted on no other directory.
fn is_last(mounted: &MountEntry) -> bool {
    table::all_of(&mounted.device).iter().all(|entry| entry.id == mounted.id)
}

async fn unmount(mounted: &MountEntry, flags: UnmountFlags) -> Result<(), Errno> {
    // If another mount hides this one, the path would unmount that other one.
    let result = if table::at(&mounted.dir).is_some_and(|top| top.id == mounted.id) {
        let dir = mounted.dir.clone();
        runtime::blocking("umount", move || rustix::mount::unmount(&dir, flags | UnmountFlags::NOFOLLOW))
            .await
    } else {
        Err(Errno::BUSY)
    };
    result.or_else(|errno| if is_listed(mounted) { Err(errno) } else { Ok(()) })
}

async fn force(mounted: &MountEntry) -> Result<(), Errno> {
    // FORCE aborts the requests for all directories of the filesystem, so only the last one may use it. In a
    // user namespace the kernel may refuse the flag.
    if is_last(mounted) && unmount(mounted, UnmountFlags::FORCE).await.is_ok() {
        return Ok(());
    }
    unmount(mounted, UnmountFlags::DETACH).await
}

async fn when_unused(mounted: &MountEntry) -> Result<(), Errno> {
    let deadline = runtime::now() + BUSY_TIMEOUT;
    while runtime::now() < deadline {
        match unmount(mounted, UnmountFlags::empty()).await {
            Err(Errno::BUSY) => runtime::sleep(BUSY_PAUSE).await,
            other => return other,
        }
    }
    text::complain(&format!("{} is still in use: unmounting by force", mounted.dir.display()));
    force(mounted).await
}

async fn as_user(mounted: &MountEntry, is_forced: bool) -> Result<(), String> {
    let unmounted = run("fusermount3", ["-u"].into_iter().chain(is_forced.then_some("-z")), mounted).await;
    unmounted.map_err(|why| format!("{why}; if it is in use, {}", advice_if_busy(mounted)))?;
    // After fusermount3, open files would keep working. They must fail, as they do when root forces the
    // unmount. So tell the program of the mount to end.
    if is_forced
        && is_last(mounted)
        && let Ok(status) = status::ask(mounted).await
        && let Some(pid) = i32::try_from(status.pid).ok().and_then(Pid::from_raw)
        && let Err(error) = rustix::process::kill_process(pid, Signal::TERM)
    {
        logs::debug!(?pid, %error, "the program of the mount has already ended");
    }
    Ok(())
}

/// Runs a program that unmounts. It prints its own errors.
async fn run(name: &str, flags: impl Iterator<Item = &str>, mounted: &MountEntry) -> Result<(), String> {
    let mut command = Command::new(name);
    command.args(flags).arg(&mounted.dir);
    match runtime::blocking("unmount", move || command.status()).await {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("{name} could not unmount {}", mounted.dir.display())),
        Err(error) => Err(format!("cannot run {name}: {error}")),
    }
}
