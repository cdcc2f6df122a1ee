//! The process that sent a request: who owns the files it makes, and whether it is being killed.
//!
//! The kernel checks what the process may do before it sends a request (decision 0023). So the mount asks the
//! cluster as root, and needs the caller only as an owner or an author. With a key that is bound to users,
//! the mount asks with the caller's own rights instead. For that, it reads the caller's supplementary groups
//! from `/proc`. It reads them each time, because a process may change them between two calls, as a file
//! server does for each of its users.
//!
//! Holds: a handler reads only `status` and `comm` of a process. Most other files in `/proc/PID` take a lock
//! that the process may hold while it waits for the mount; [`look`] is for those.

use std::time::Duration;

use rustix::process::Signal;

use crate::fuse::{Caller, FS_TYPE, mountinfo};
use crate::runtime;
use crate::types::Cred;

/// Pause between two checks whether a process that got a signal is being killed.
const LOOK_PERIOD: Duration = Duration::from_millis(50);

/// Pause between two checks in `dying_unheard`, which notices a killed process even without an interrupt from
/// the kernel.
const UNHEARD_PERIOD: Duration = Duration::from_secs(2);

/// A user id and group id that cannot exist, because `chown(2)` reads this number as "unchanged".
pub(super) const NOBODY: u32 = u32::MAX;

/// `CAP_SYS_ADMIN` as a bit in `/proc/PID/status`.
const ADMINISTERS: u64 = 1 << 21;

/// `CAP_CHOWN` as such a bit.
const GIVES_AWAY: u64 = 1;

/// `CAP_DAC_OVERRIDE` as such a bit.
const OVERRIDES_MODES: u64 = 1 << 1;

/// `CAP_DAC_READ_SEARCH` as such a bit.
const SEARCHES_ALL: u64 = 1 << 2;

/// `CAP_FOWNER` as such a bit.
const OWNS_ALL: u64 = 1 << 3;

/// How long a handler waits for a [`look`] at its caller.
pub(super) const LOOK_MAX: Duration = Duration::from_secs(2);

/// The rights of a caller, as far as the mount can see them.
pub(super) fn cred(caller: &Caller) -> Cred {
    let groups = if caller.uid == 0 { Vec::new() } else { groups(caller) };
    Cred { uid: caller.uid, gid: caller.gid, groups }
}

/// Credentials that allow no more than the kernel allows the caller, for a call that it does not check.
pub(super) async fn exact_cred(caller: &Caller) -> Result<Cred, &'static str> {
    const ROOTS: u64 = GIVES_AWAY | OVERRIDES_MODES | OWNS_ALL;
    const UNSEEN: &str = "the mount cannot see this process";
    let pid = caller.pid;
    let status = status(caller.pid).ok_or(UNSEEN)?;
    let for_files = |name| {
        status.lines().find_map(|l| l.strip_prefix(name))?.split_ascii_whitespace().next_back()?.parse().ok()
    };
    // An overlay asks with the rights of whoever has mounted it.
    if [for_files("Uid:"), for_files("Gid:")] != [Some(caller.uid), Some(caller.gid)] {
        return Err("the call has come through another filesystem");
    }
    // In a namespace of its own, any user has all capabilities, and can change its table of mounts.
    let maps = move || proc_file(pid, "uid_map").zip(proc_file(std::process::id(), "uid_map"));
    let (theirs, ours) = look(LOOK_MAX, maps).await.ok_or(UNSEEN)?;
    if theirs != ours {
        return Err("the mount does not act for another user namespace");
    }
    if caller.uid == 0 && status_bits(&status, "CapEff:").is_none_or(|all| all & ROOTS != ROOTS) {
        return Err("the mount does not act for a root without its capabilities");
    }
    // A group may also take permissions away, so none may be left out.
    let groups = parse_groups(&status).filter(|groups| groups.len() <= Cred::GROUPS_MAX);
    Ok(Cred { groups: groups.ok_or("the mount does not act for more than 256 groups")?, ..bare_cred(caller) })
}

/// The caller's user and group, without supplementary groups. Use this only if the supplementary groups
/// cannot change the outcome of the request.
pub(super) fn bare_cred(caller: &Caller) -> Cred {
    Cred { uid: caller.uid, gid: caller.gid, groups: Vec::new() }
}

/// Credentials for making a file. The caller will own the file, and the kernel has already checked the
/// caller's permission to make it.
pub(super) fn maker(caller: &Caller) -> Cred {
    let Cred { uid, gid, groups } = cred(caller);
    Cred::vouched(uid, gid, groups)
}

/// Credentials for opening a file of another user, if the kernel has not checked that. Root passes only with
/// the capability for it.
pub(super) fn opener(caller: &Caller) -> Cred {
    let overrides = || {
        let all = status(caller.pid).and_then(|status| status_bits(&status, "CapEff:"));
        all.is_some_and(|all| all & OVERRIDES_MODES != 0)
    };
    let uid = if caller.uid == 0 && !overrides() { NOBODY } else { caller.uid };
    cred(&Caller { uid, ..caller.clone() })
}

/// Credentials for writing to a file with the permission bits `mode`. The credentials decide whether the file
/// keeps setuid and setgid. Supplementary groups matter only for a setgid file that its group may not
/// execute.
pub(super) fn writer(caller: &Caller, mode: u32) -> Cred {
    const SETGID: u32 = 0o2000;
    const GROUP_RUNS: u32 = 0o010;
    if mode & (SETGID | GROUP_RUNS) == SETGID { cred(caller) } else { bare_cred(caller) }
}

/// The identity under which a write is sent. `kills` says that the file must lose setuid and setgid. The
/// cluster always lets root keep these bits. So if `kills` is true for a root process (it lacks the
/// capability to keep them), the write is sent as `NOBODY`.
pub(super) fn without_privileges(caller: Caller, kills: bool) -> Caller {
    if kills && caller.uid == 0 { Caller { uid: NOBODY, ..caller } } else { caller }
}

/// Credentials for listing extended attributes. Names that begin with `trusted.` are for processes with
/// `CAP_SYS_ADMIN` only, and the kernel leaves this check to the filesystem. Root has the capability unless
/// `/proc` says otherwise.
pub(super) fn lister(caller: &Caller) -> Cred {
    let administers = caller.uid == 0 && status(caller.pid).is_none_or(|status| may_administer(&status));
    if administers { Cred::root() } else { Cred { uid: NOBODY, gid: NOBODY, groups: Vec::new() } }
}

/// Called for a request with root's uid. True if the request may use `CAP_SYS_ADMIN`; `status` is the `/proc`
/// status of the calling process. If that process belongs to another user, the request comes from an overlay
/// filesystem, which acts as root because root mounted it. The process's own capabilities do not matter then.
fn may_administer(status: &str) -> bool {
    let ids = status.lines().find_map(|l| l.strip_prefix("Uid:"));
    // The last number is the filesystem user id, whose rights apply to files.
    let belongs_to_root = ids.and_then(|ids| ids.split_ascii_whitespace().next_back()) == Some("0");
    !belongs_to_root || status_bits(status, "CapEff:").is_none_or(|all| all & ADMINISTERS != 0)
}

fn groups(caller: &Caller) -> Vec<u32> {
    let status = status(caller.pid).unwrap_or_default();
    let mut groups = parse_groups(&status).unwrap_or_default();
    // A new file may get the group that the kernel sent. Put that group at the front, so that it stays when a
    // long list is truncated.
    groups.splice(0..0, caller.groups.iter().copied());
    // The caller's own group is already in `gid`.
    groups.retain(|g| *g != caller.gid);
    groups.truncate(Cred::GROUPS_MAX);
    groups
}

/// The text of `/proc/PID/status`. `None` if the process is gone or cannot be seen from here (another PID
/// namespace).
fn status(pid: u32) -> Option<String> {
    let bytes = (pid != 0).then(|| std::fs::read(format!("/proc/{pid}/status")))?.ok()?;
    // The name of the program may be any bytes.
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The process of a thread, and the name of its program.
pub(super) fn process(thread: u32) -> Option<(u32, Vec<u8>)> {
    let id = status(thread)?.lines().find_map(|l| l.strip_prefix("Tgid:"))?.trim().parse().ok()?;
    Some((id, std::fs::read(format!("/proc/{id}/comm")).ok()?))
}

/// The process of a thread, and the parent of that process. `None` for a process that has ended.
pub(super) fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    let status = status(thread)
        .filter(|status| !status.contains("\nState:\tZ") || !status.contains("\nThreads:\t1\n"))?;
    let id = |name| status.lines().find_map(|l| l.strip_prefix(name))?.trim().parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

pub(super) fn parse_groups(status: &str) -> Option<Vec<u32>> {
    let line = status.lines().find_map(|l| l.strip_prefix("Groups:"))?;
    Some(line.split_ascii_whitespace().filter_map(|g| g.parse().ok()).collect())
}

/// True for a thread that is seen to have a pending signal which will end it.
pub(super) fn is_dying(pid: u32) -> bool {
    status(pid).is_some_and(|status| has_fatal_signal(&status))
}

/// The kernel turns most fatal signals into SIGKILL at once. It does not if they dump a core, or if another
/// signal is pending already.
fn has_fatal_signal(status: &str) -> bool {
    let set = |signals: &[Signal]| signals.iter().fold(0_u64, |set, signal| set | 1 << (signal.as_raw() - 1));
    let bits = |name| status_bits(status, name).unwrap_or(0);
    let harmless = if bits("TracerPid:") == 0 {
        let stopping = set(&[Signal::STOP, Signal::TSTP, Signal::TTIN, Signal::TTOU]);
        let ignored = set(&[Signal::CHILD, Signal::CONT, Signal::URG, Signal::WINCH]) | bits("SigIgn:");
        stopping | ignored | bits("SigBlk:") | bits("SigCgt:")
    } else {
        // A debugger may discard any other signal.
        !set(&[Signal::KILL])
    };
    (bits("SigPnd:") | bits("ShdPnd:")) & !harmless != 0
}

/// The value of a line that holds a set of bits as a hexadecimal number.
fn status_bits(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|l| l.strip_prefix(name))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

/// True for a thread of the kernel, which has no memory of its own, and for a process that cannot be seen
/// from here.
pub(super) fn may_be_kernel(pid: u32) -> bool {
    pid == 0 || status(pid).is_some_and(|status| !status.contains("\nVmSize:"))
}

/// False if the process is seen to lack the capability to act as the owner of other users' files.
pub(super) fn may_own_all(pid: u32) -> bool {
    status(pid).and_then(|status| status_bits(&status, "CapEff:")).is_none_or(|all| all & OWNS_ALL != 0)
}

/// True if the process is seen to have a capability to search all directories of its user namespace.
pub(super) fn searches_all(pid: u32) -> bool {
    let all = status(pid).and_then(|status| status_bits(&status, "CapEff:"));
    all.is_some_and(|all| all & (OVERRIDES_MODES | SEARCHES_ALL) != 0)
}

/// Runs `read`, which reads files in `/proc/PID`, in a thread that serves no requests. `None` if it takes
/// longer than `patience`: the process may hold its lock until this very request is answered.
pub(super) async fn look<T: Send + 'static>(
    patience: Duration,
    read: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    runtime::timeout(patience, runtime::blocking("mount-look", read)).await.ok().flatten()
}

/// The text of a file in `/proc/PID`. Call this only within [`look`].
pub(super) fn proc_file(pid: u32, name: &str) -> Option<String> {
    std::fs::read(format!("/proc/{pid}/{name}"))
        .ok()
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// The system call in which a thread waits for the mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SystemCall {
    pub(super) number: libc::c_long,
    pub(super) args: [u64; 4],
    /// The flags, if the call is `pwritev2(2)`.
    pub(super) write_flags: Option<u64>,
    /// True for a worker of io_uring. It has no place in the program, and no call of its own.
    pub(super) is_of_worker: bool,
}

impl SystemCall {
    /// `None` if the mount may not trace the thread, or cannot see it.
    pub(super) async fn of(thread: u32) -> Option<Self> {
        let began = runtime::now();
        while thread != 0 && began.elapsed() < LOOK_MAX {
            let line = look(LOOK_MAX, move || proc_file(thread, "syscall")).await?;
            // The thread has sent its request, and is not asleep yet.
            if !line.starts_with("running") {
                return Self::parse(&line);
            }
            runtime::sleep(Duration::from_millis(1)).await;
        }
        None
    }

    /// True for `write(2)` and its variants. Their first argument is the descriptor.
    pub(super) fn is_write(self) -> bool {
        [libc::SYS_write, libc::SYS_writev, libc::SYS_pwrite64, libc::SYS_pwritev, libc::SYS_pwritev2]
            .contains(&self.number)
    }

    /// True for calls that open, make, rename or remove a name. No call of 32-bit programs with one of these
    /// numbers returns attributes either.
    pub(super) fn shows_no_attrs(self) -> bool {
        #[cfg(target_arch = "x86_64")]
        if [libc::SYS_open, libc::SYS_mkdir, libc::SYS_rename, libc::SYS_renameat, libc::SYS_unlink]
            .contains(&self.number)
        {
            return true;
        }
        #[cfg(target_arch = "aarch64")]
        if self.number == libc::SYS_renameat {
            return true;
        }
        [libc::SYS_openat, libc::SYS_mkdirat, libc::SYS_renameat2, libc::SYS_unlinkat].contains(&self.number)
    }

    /// True for calls on a path that may lock a directory before they check its permissions. The kernel
    /// repeats them after ESTALE.
    pub(super) fn locks_dir(self) -> bool {
        let creates = |flags: u64| flags & libc::O_CREAT as u64 != 0;
        match self.number {
            libc::SYS_openat => creates(self.args[2]),
            libc::SYS_utimensat => self.args[1] != 0,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => creates(self.args[1]),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_creat
            | libc::SYS_mkdir
            | libc::SYS_mknod
            | libc::SYS_link
            | libc::SYS_symlink
            | libc::SYS_rename
            | libc::SYS_rmdir
            | libc::SYS_unlink => true,
            #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
            libc::SYS_renameat => true,
            libc::SYS_openat2
            | libc::SYS_mkdirat
            | libc::SYS_mknodat
            | libc::SYS_linkat
            | libc::SYS_symlinkat
            | libc::SYS_renameat2
            | libc::SYS_unlinkat
            | libc::SYS_setxattr
            | libc::SYS_lsetxattr
            | libc::SYS_removexattr
            | libc::SYS_lremovexattr => true,
            _ => false,
        }
    }

    /// True for calls on a descriptor that check its permissions under its lock, and use no name.
    pub(super) const fn changes_descriptor(self) -> bool {
        matches!(self.number, libc::SYS_fsetxattr | libc::SYS_fremovexattr)
            || (self.number == libc::SYS_utimensat && self.args[1] == 0)
    }

    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let number = words.next()?.parse().ok()?;
        let mut arg = || u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok();
        let is_of_worker = line.trim_end().ends_with(" 0x0");
        let args = if is_of_worker { [0; 4] } else { [arg()?, arg()?, arg()?, arg()?] };
        let number = if is_of_worker { -1 } else { number };
        // The fifth argument is the upper half of the offset.
        let write_flags = if number == libc::SYS_pwritev2 { arg().and_then(|_| arg()) } else { None };
        Some(Self { number, args, write_flags, is_of_worker })
    }
}

/// A descriptor that a caller has of a file on a mount.
#[derive(Clone, Copy, Debug)]
pub(super) struct Descriptor {
    /// The file position before the current call.
    pub(super) position: u64,
    /// The major and minor number of the filesystem.
    pub(super) device: (u32, u32),
}

impl Descriptor {
    /// `None` unless the descriptor `fd` of `thread` is seen to be one of the inode with this number.
    pub(super) async fn of(thread: u32, fd: u64, number: u64) -> Option<Self> {
        let read = move || {
            let info = proc_file(thread, &format!("fdinfo/{fd}"))?;
            let field = |name: &str| {
                info.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
            };
            field("ino:").filter(|ino| *ino == number)?;
            let id = field("mnt_id:")?;
            let mounts = mountinfo::parse(proc_file(thread, "mountinfo")?.as_bytes());
            let mount = mounts.iter().find(|mount| mount.id == id && mount.fs_type == FS_TYPE)?;
            let (major, minor) = mount.device.split_once(':')?;
            Some(Self { position: field("pos:")?, device: (major.parse().ok()?, minor.parse().ok()?) })
        };
        look(LOOK_MAX, read).await
    }
}

/// Returns when the process is being killed, or when `is_over` is true. This function polls, because the
/// kernel reports only the first signal, and a later one may be fatal.
pub(super) async fn dying(pid: u32, is_over: impl Fn() -> bool) {
    while !is_dying(pid) && !is_over() {
        runtime::sleep(LOOK_PERIOD).await;
    }
}

/// Returns when the process is being killed although the kernel has sent no interrupt. Over io_uring, the
/// kernel does not report a signal that came before the mount took the request.
pub(super) async fn dying_unheard(pid: u32) {
    loop {
        runtime::sleep(UNHEARD_PERIOD).await;
        if is_dying(pid) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_signals_are_read_from_the_status() {
        let status = "Name:\tx\nGroups:\t4 24 1000 \nSigPnd:\t0000000000000100\nShdPnd:\t0000000000000000\n";
        assert_eq!(parse_groups(status), Some(vec![4, 24, 1000]));
        assert!(has_fatal_signal(status));
        assert!(has_fatal_signal("ShdPnd:\t2002\nSigCgt:\t2000\n"), "Ctrl-C after a timer");
        for spared in ["SigCgt:\t2", "SigBlk:\t2", "TracerPid:\t77"] {
            assert!(!has_fatal_signal(&format!("SigPnd:\t10000\nShdPnd:\t2\n{spared}\n")), "{spared}");
        }
        assert_eq!(parse_groups("Name:\tx\n"), None);
        assert_eq!(parse_groups("Groups:\t\n"), Some(vec![]));
    }

    #[test]
    fn root_keeps_setuid_only_with_the_capability_for_it() {
        let root = Caller::default();
        assert_eq!(without_privileges(root.clone(), false).uid, 0);
        assert_eq!(without_privileges(root.clone(), true).uid, NOBODY);
        let user = Caller { uid: 5, gid: 6, pid: 0, groups: vec![7] };
        assert_eq!(without_privileges(user.clone(), true), user);
        assert_eq!((writer(&user, 0o2755).groups, writer(&user, 0o2745).groups), (vec![], vec![7]));
        assert!(lister(&root).is_root() && !lister(&user).is_root());
        assert_eq!(status_bits("CapEff:\t00000000a80425fb\n", "CapEff:"), Some(0xa804_25fb));
    }

    #[test]
    fn an_overlay_asks_as_root_in_the_process_of_any_user() {
        let status = |uid: u32, all: u64| format!("Uid:\t{uid}\t{uid}\t{uid}\t{uid}\nCapEff:\t{all:016x}\n");
        assert!(may_administer(&status(0, ADMINISTERS)) && !may_administer(&status(0, 0)));
        assert!(may_administer(&status(1000, 0)));
    }

    #[test]
    fn a_system_call_has_a_number_and_arguments() {
        let call = SystemCall::parse("72 0x3 0x26 0x7f00 0x0 0x0 0x0 0x7ffc 0x7f2a\n");
        assert_eq!(
            call,
            Some(SystemCall {
                number: 72,
                args: [3, 0x26, 0x7f00, 0],
                write_flags: None,
                is_of_worker: false
            })
        );
        assert_eq!(SystemCall::parse("-1 0x7ffc 0x7f2a\n"), None, "a page fault");
    }

    #[test]
    fn this_process_is_not_dying() {
        assert!(!is_dying(std::process::id()));
        assert!(!is_dying(0));
        assert!(!may_be_kernel(std::process::id()) && may_be_kernel(0));
    }
}
