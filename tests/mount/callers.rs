//! Permissions on a mount. The tests cover processes with fewer rights than their user has, processes with
//! more rights, and directories that users share.
//!
//! The rules are those of a local disk (docs/reference/consistency.md, "Permissions").

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::node::Place;
use pohmelfs_kit::{Cluster, Share};
use rustix::fs::{XattrFlags, setxattr};

use super::record_lock::{Family, Want, holder, set};

/// Runs `script` in `dir` under setpriv(1), with the arguments `setpriv`. Returns the script's output.
fn says(setpriv: &[&str], dir: &Path, script: &str) -> String {
    let mut command = Command::new("setpriv");
    command.args(setpriv).args(["sh", "-c", script]).current_dir(dir);
    let output = command.stderr(Stdio::null()).output().unwrap();
    String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn file(path: &Path, text: &str, mode: u32, uid: u32, gid: u32) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    chown(path, Some(uid), Some(gid)).unwrap();
}

fn dir(path: &Path, mode: u32, uid: u32) {
    fs::create_dir(path).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    chown(path, Some(uid), Some(uid)).unwrap();
}

/// User 0 without capabilities, as in a container, has only the rights of an ordinary user.
fn root_without_capabilities(root: &Path) {
    let place = root.join("bare");
    dir(&place, 0o755, 4321);
    file(&place.join("secret"), "secret", 0o600, 4321, 4321);
    file(&place.join("own"), "own", 0o600, 0, 0);
    file(&place.join("program"), "program", 0o755, 0, 0);
    fs::set_permissions(place.join("program"), Permissions::from_mode(0o4755)).unwrap();
    let without = ["--bounding-set", "-all", "--inh-caps", "-all", "--ambient-caps", "-all"];
    let script = "cat own; cat secret; echo x >> secret && echo wrote; chown 0 secret && echo owned; chmod 777 secret && echo changed; \
                  rm -f secret && echo removed; touch new && echo made; echo more >> program";
    assert_eq!(says(&without, &place, script), "own");
    let mode = fs::metadata(place.join("program")).unwrap().mode();
    assert_eq!(mode & 0o7777, 0o755, "a write without the capability to keep it takes setuid");
}

/// `says_in_namespace` makes a user namespace with the users 0 to 65535. Its user `n` is user `FIRST + n`
/// outside the namespace.
const FIRST: u32 = 100_000;

#[allow(unsafe_code, reason = "no safe call starts a program in a user namespace with more than one user")]
fn says_in_namespace(dir: &Path, script: &str) -> String {
    let (mut asks, asked) = std::io::pipe().unwrap();
    let (answered, mut answers) = std::io::pipe().unwrap();
    let out = asked.as_raw_fd();
    let into = answered.as_raw_fd();
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(dir).stderr(Stdio::null());
    // SAFETY: between fork and exec the child makes only system calls, with descriptors that stay open and
    // buffers on its own stack.
    unsafe {
        command.pre_exec(move || {
            let done = |result: libc::c_long| {
                if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
            };
            done(libc::unshare(libc::CLONE_NEWUSER).into())?;
            let pid = libc::getpid().to_ne_bytes();
            done(libc::write(out, pid.as_ptr().cast(), pid.len()) as libc::c_long)?;
            let mut mapped = [0_u8];
            done(libc::read(into, mapped.as_mut_ptr().cast(), 1) as libc::c_long)?;
            done(libc::setgroups(0, std::ptr::null()).into())?;
            done(libc::setgid(0).into())?;
            done(libc::setuid(0).into())
        });
    }
    let maps = std::thread::spawn(move || {
        let mut pid = [0; 4];
        asks.read_exact(&mut pid).unwrap();
        for map in ["uid_map", "gid_map"] {
            let map = format!("/proc/{}/{map}", i32::from_ne_bytes(pid));
            fs::write(map, format!("0 {FIRST} 65536")).unwrap();
        }
        answers.write_all(b"x").unwrap();
    });
    let output = command.output().unwrap();
    maps.join().unwrap();
    drop((asked, answered));
    String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Root of a user namespace may do everything with the files of the users in its range, but has no special
/// rights over other files. Rootless containers need this to unpack images with files of many users.
fn root_of_a_user_namespace(root: &Path) {
    let place = root.join("namespace");
    dir(&place, 0o755, FIRST);
    dir(&place.join("private"), 0o700, FIRST + 33);
    dir(&place.join("outside"), 0o700, 33);
    let script = "touch made && chown 33:33 made && chmod 4750 made && echo given; \
                  exec 3>open && chown 33 /proc/self/fd/3 && chmod 600 /proc/self/fd/3 && echo open; \
                  touch private/made && echo private; mkdir private/dir && chown 34 private/dir && echo dir; \
                  cp /bin/true true && { ! command -v setcap >/dev/null || setcap cap_net_raw+ep true; } && echo capable; \
                  touch outside/made && echo outside; chown 0 outside && echo stolen";
    assert_eq!(says_in_namespace(&place, script), "given open private dir capable");
    let of = |name: &str| {
        let meta = fs::metadata(place.join(name)).unwrap();
        (meta.uid() - FIRST, meta.gid() - FIRST, meta.mode() & 0o7777)
    };
    assert_eq!(of("made"), (33, 33, 0o4750));
    assert_eq!((of("private/made").0, of("private/dir").0, of("open").0), (0, 34, 33));
}

/// All groups of a caller count, even if there are more than 256. A group can also take access away: with
/// mode 0604, others may read a file, but the members of its group may not.
fn groups(root: &Path) {
    let place = root.join("groups");
    dir(&place, 0o777, 0);
    file(&place.join("members"), "members", 0o640, 0, 5300);
    file(&place.join("others"), "others", 0o604, 0, 5300);
    dir(&place.join("shared"), 0o770, 0);
    chown(place.join("shared"), None, Some(5300)).unwrap();
    let many = (5001..=5300).map(|gid| gid.to_string()).collect::<Vec<_>>().join(",");
    let script = "cat members; cat others; touch shared/made && echo made";
    let with = |groups: &str| {
        let arguments = ["--reuid", "4321", "--regid", "4321", "--groups", groups];
        says(&arguments, &place, script)
    };
    assert_eq!(with(&many), "membersmade");
    assert_eq!(with("5001"), "others");
}

/// Turns on the settings `fs.protected_*`; the earlier values are restored on drop.
struct Protects(Vec<(String, String)>);

impl Protects {
    /// Turns the protections on, if this machine allows it.
    fn all() -> Self {
        let names = ["symlinks", "hardlinks", "regular"].map(|name| format!("/proc/sys/fs/protected_{name}"));
        let value = |name: &String| fs::read_to_string(name).unwrap_or_default();
        let before: Vec<(String, String)> =
            names.into_iter().map(|name| (name.clone(), value(&name))).collect();
        for (name, _) in &before {
            if let Err(e) = fs::write(name, "1") {
                eprintln!("{name} is not changed: {e}");
            }
        }
        Self(before)
    }

    fn is_on(&self, which: usize) -> bool {
        fs::read_to_string(&self.0[which].0).is_ok_and(|now| now.trim() != "0")
    }
}

impl Drop for Protects {
    fn drop(&mut self) {
        for (name, before) in &self.0 {
            let _ = fs::write(name, before);
        }
    }
}

/// In a shared directory the kernel protects users from each other's links and files (`fs.protected_*`). This
/// works only if the kernel sees the sticky bit.
fn sticky_directory(root: &Path) {
    let place = root.join("around");
    let sticky = root.join("around/sticky");
    dir(&place, 0o755, 0);
    dir(&sticky, 0o1777, 4001);
    file(&place.join("target"), "target", 0o644, 0, 0);
    file(&place.join("private"), "private", 0o600, 4002, 4002);
    symlink("../target", sticky.join("link")).unwrap();
    lchown(sticky.join("link"), Some(4002), Some(4002)).unwrap();
    file(&sticky.join("theirs"), "theirs", 0o666, 4002, 4002);
    let protects = Protects::all();
    let other = ["--reuid", "4003", "--regid", "4003", "--clear-groups"];
    for (which, script) in ["cat link", "ln ../private hard && echo linked", "echo x >> theirs && echo wrote"]
        .into_iter()
        .enumerate()
    {
        let told = says(&other, &sticky, script);
        assert!(!protects.is_on(which) || told.is_empty(), "{script}: {told}");
    }
    let told = says(&other, &sticky, "rm -f theirs && echo removed; mv theirs x && echo moved; echo no more");
    assert_eq!(told, "no more");
}

/// After another mount has changed the owner of a file, the earlier owner cannot change its mode through a
/// descriptor that is still open. The kernel does not ask for the owner of an open file again.
fn given_away_by_another_mount(root: &Path, elsewhere: &Path) {
    dir(&root.join("given"), 0o777, 0);
    let path = root.join("given/file");
    file(&path, "text", 0o600, 4321, 4321);
    let script = "exec 3<file; echo open; read go; chmod 666 /proc/self/fd/3 && echo changed; chown :4322 /proc/self/fd/3 && echo given; \
                  cat /proc/self/fd/3 >/dev/null && echo read";
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "4321", "--regid", "4321", "--groups", "4322", "sh", "-c", script]);
    command
        .current_dir(root.join("given"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut [0; 5]).unwrap();
    chown(elsewhere.join("given/file"), Some(0), Some(0)).unwrap();
    child.stdin.take().unwrap().write_all(b"go\n").unwrap();
    let mut told = String::new();
    out.read_to_string(&mut told).unwrap();
    child.wait().unwrap();
    assert_eq!(told, "");
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
}

/// After another mount has changed a mode or an owner, the next call obeys the change.
fn modes_of_another_mount(root: &Path, elsewhere: &Path) {
    let place = root.join("modes");
    dir(&place, 0o777, 0);
    file(&place.join("file"), "text", 0o644, 4001, 4001);
    let other = |dir: &Path, script: &str| {
        says(&["--reuid", "4003", "--regid", "4003", "--clear-groups"], dir, script)
    };
    let chmod = |name: &str, mode| {
        fs::set_permissions(elsewhere.join(name), Permissions::from_mode(mode)).unwrap();
    };
    for (mode, told) in [(0o600, ""), (0o644, "text"), (0o600, "")] {
        chmod("modes/file", mode);
        assert_eq!(other(&place, "cat file"), told, "{mode:o}");
    }
    chmod("modes", 0o1777);
    assert_eq!(other(&place, "rm -f file && echo removed"), "", "the directory is sticky");
    chown(elsewhere.join("modes"), None, Some(4005)).unwrap();
    chmod("modes", 0o2777);
    let told = other(&place, "touch new && stat -c %g new; rm -f file && echo removed");
    assert_eq!(told, "4005 removed", "the directory is setgid, and not sticky any more");
    chmod("modes", 0o700);
    assert_eq!(other(root, "cat modes/new && echo read"), "", "the directory is closed");
}

/// After another mount has changed an access list, the next call obeys the change.
fn lists_of_another_mount(root: &Path, elsewhere: &Path) {
    dir(&root.join("lists"), 0o770, 0);
    file(&root.join("lists/file"), "text", 0o640, 0, 0);
    let reads = |user: &str| {
        let arguments = ["--reuid", user, "--regid", user, "--clear-groups"];
        says(&arguments, root, "cat lists/file")
    };
    let list = |permissions: u16| {
        let entry = |(tag, permissions, id): (u16, u16, u32)| {
            [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
        };
        let all = [
            (1, 7, u32::MAX),
            (2, permissions, 5001),
            (4, 0, u32::MAX),
            (16, 7, u32::MAX),
            (32, 0, u32::MAX),
        ];
        2_u32.to_le_bytes().into_iter().chain(all.into_iter().flat_map(entry)).collect::<Vec<_>>()
    };
    for (permissions, told) in [(5, "text"), (0, ""), (5, "text")] {
        for path in ["lists", "lists/file"] {
            let value = list(permissions);
            setxattr(elsewhere.join(path), "system.posix_acl_access", &value, XattrFlags::empty()).unwrap();
        }
        assert_eq!((reads("5001").as_str(), reads("5002").as_str()), (told, ""));
    }
}

/// For a lock that is held through another mount, `F_GETLK` reports process id 0.
fn holder_elsewhere(root: &Path, elsewhere: &Path) {
    fs::write(root.join("lock"), "").unwrap();
    let open = |path: PathBuf| File::options().read(true).write(true).open(path).unwrap();
    let here = open(root.join("lock"));
    let there = open(elsewhere.join("lock"));
    set(&there, Family::Process, Want::Write, &(0..10)).unwrap();
    assert_eq!(holder(&here, Want::Write, &(0..10)).unwrap(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_have_the_same_rights_as_on_a_local_disk() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    fs::set_permissions(share.root(), Permissions::from_mode(0o755)).unwrap();
    let a = share.mount("a", &["-o", "suid"]).await;
    let b = share.mount("b", &[]).await;
    let here = a.dir.clone();
    let there = b.dir.clone();
    blocking(move || {
        root_without_capabilities(&here);
        root_of_a_user_namespace(&here);
        groups(&here);
        sticky_directory(&here);
        given_away_by_another_mount(&here, &there);
        modes_of_another_mount(&here, &there);
        lists_of_another_mount(&here, &there);
        holder_elsewhere(&here, &there);
    })
    .await;
    assert_eq!(share.check().await, Vec::<String>::new());
}

/// The groups of callers are known even if the mount program runs in a container, where `/proc` does not show
/// the callers. Drivers of container engines run the mount program in this way.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of callers_have_the_same_rights_as_on_a_local_disk"]
async fn a_mount_program_in_a_container_knows_the_groups_of_its_callers() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    cluster.at_newest_level().await;
    fs::set_permissions(cluster.root(), Permissions::from_mode(0o755)).unwrap();
    let launcher = ["unshare", "--pid", "--fork", "--kill-child"].map(OsString::from).to_vec();
    let mount = Mount::start_at(&Place { launcher, ..Place::default() }, &cluster, "a", &[]).await;
    let root = mount.dir.clone();
    blocking(move || groups(&root)).await;
    assert_eq!(fs::metadata(mount.path("none")).unwrap_err().kind(), ErrorKind::NotFound);
}
