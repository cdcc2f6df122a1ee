//! The program works as a mount helper. The tests call it as mount(8) would.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use pohmelfs_kit::mounts::{Mount, blocking, is_mounted, possible};
use pohmelfs_kit::{Cluster, until};

/// `nobody`: fusermount3 needs a user that has a name.
const USER: u32 = 65534;

/// True if users other than root can mount on this machine. Otherwise says that the test is skipped.
fn users_can_mount() -> bool {
    let has = |path, bits| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & bits == bits);
    let helper = has("/usr/bin/fusermount3", 0o4001);
    let is_open = has("/dev/fuse", 0o006);
    if !possible() || !helper || !is_open {
        eprintln!(
            "skipped: mounting without root needs fusermount3, setuid ({helper}), and a /dev/fuse for all ({is_open})"
        );
        return false;
    }
    true
}

/// The source and the options of a mounted directory, from the table of mounts.
fn mounted(dir: &Path) -> Option<(String, Vec<String>)> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = table.lines().find(|line| line.split(' ').nth(4) == dir.to_str())?;
    let (here, filesystem) = line.split_once(" - ")?;
    let source = filesystem.split(' ').nth(1)?.to_owned();
    let options = [here.split(' ').nth(5)?, filesystem.split(' ').nth(2)?];
    Some((source, options.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect()))
}

/// `mount -o remount` changes the options of a mount in use. The test calls the helper as
/// `mount.fuse.pohmelfs`, because the kernel's table of mounts shows the type `fuse.pohmelfs`, whereas fstab
/// says `pohmelfs`.
#[tokio::test(flavor = "multi_thread")]
async fn options_of_a_mount_change_while_it_is_used() {
    if !possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 0).await;
    let mount = Mount::start(&cluster, "m", &["-o", "noexec,ro,rw,long_cookies,memory=64M"]).await;
    fs::write(mount.path("file"), "text").unwrap();
    let helper = cluster.root().join("mount.fuse.pohmelfs");
    std::os::unix::fs::symlink(pohmelfs_kit::node::program_path(), &helper).unwrap();
    let remount = |options: &'static str| {
        let mut command = Command::new(&helper);
        command.arg("pohmelfs").arg(&mount.dir).args(["-o", options]);
        blocking(move || command.output().unwrap())
    };
    let told = |output: Output| String::from_utf8_lossy(&output.stderr).into_owned();
    let open = fs::File::options().append(true).open(mount.path("file")).unwrap();
    assert!(told(remount("remount,ro").await).contains("open for writing"));
    drop(open);
    // The remount may need several tries: the kernel tells the mount of a close a moment after `close(2)` has
    // returned.
    until("it to be read-only", async || {
        let output = remount("remount,ro").await;
        if output.status.success() { Ok(()) } else { Err(told(output)) }
    })
    .await;
    assert_eq!(fs::write(mount.path("file"), "more").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert_eq!(told(remount("remount,separate,long_cookies,memory=65536K,fence=process").await), "");
    let output = remount("rw,remount,timeout=7").await;
    assert!(output.status.success() && told(output).contains("does not change timeout:"));
    fs::write(mount.path("file"), "more").unwrap();

    // Remounting with `sync` takes effect: a write is published before the close.
    assert!(remount("remount,sync").await.status.success());
    let open = fs::File::create(mount.path("file")).unwrap();
    std::io::Write::write_all(&mut &open, b"at once").unwrap();
    let client = cluster.client().await;
    assert_eq!(client.stat("/file").await.unwrap().size, 7, "the file is not closed yet");
    client.close().await;
}

/// A user other than root can mount on a directory of their own, without any change of the system. Both this
/// user and root can ask the mount for its statistics.
#[tokio::test(flavor = "multi_thread")]
async fn users_can_mount_on_their_own_directories() {
    if !users_can_mount() {
        return;
    }
    let cluster = Cluster::keyless(1, 0).await;
    fs::set_permissions(cluster.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let dir = cluster.root().join("own");
    let log = cluster.root().join("own.log");
    fs::create_dir(&dir).unwrap();
    std::os::unix::fs::chown(&dir, Some(USER), Some(USER)).unwrap();
    fs::write(&log, "").unwrap();
    std::os::unix::fs::chown(&log, Some(USER), Some(USER)).unwrap();
    // The built program may be in a directory that other users cannot enter.
    let program = cluster.root().join("pohmelfs");
    fs::copy(pohmelfs_kit::node::program_path(), &program).unwrap();
    let servers = cluster.meta()[0].address.clone();
    let run = |user: u32, arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.uid(user).gid(user).env("POHMELFS_CLUSTER", &servers).args(arguments);
        blocking(move || command.output().unwrap())
    };
    let well = |output: Output| {
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    // The root directory of the cluster belongs to root, so the user needs another directory to write in.
    let client = cluster.client().await;
    client.mkdir("/own", 0o777).await.unwrap();
    client.close().await;
    let dir = dir.to_str().unwrap();
    let log = log.to_str().unwrap();
    well(run(USER, &["mount", "--log-file", log, "-o", "subdir=/own", dir]).await);
    let mut touch = Command::new("touch");
    touch.uid(USER).gid(USER).arg(format!("{dir}/file"));
    well(blocking(move || touch.output().unwrap()).await);
    for user in [USER, 0] {
        assert!(well(run(user, &["stats", "--json", dir]).await).contains("\"create\""), "asked by {user}");
    }
    well(run(USER, &["umount", dir]).await);
    assert!(!is_mounted(Path::new(dir)));
}

/// One filesystem is mounted on two directories. If a user unmounts one directory by force, the program goes
/// on serving the other.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of users_can_mount_on_their_own_directories"]
async fn a_forced_unmount_by_a_user_leaves_the_other_directory_mounted() {
    if !users_can_mount() {
        return;
    }
    let cluster = Cluster::keyless(1, 0).await;
    fs::set_permissions(cluster.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let [first, second, log] = ["first", "second", "own.log"].map(|name| cluster.root().join(name));
    fs::create_dir(&first).unwrap();
    fs::create_dir(&second).unwrap();
    fs::write(&log, "").unwrap();
    for path in [&first, &second, &log] {
        std::os::unix::fs::chown(path, Some(USER), Some(USER)).unwrap();
    }
    // The built program may be in a directory that other users cannot enter.
    let program = cluster.root().join("pohmelfs");
    fs::copy(pohmelfs_kit::node::program_path(), &program).unwrap();
    let servers = cluster.meta()[0].address.clone();
    let as_user = |arguments: &[&str], dir: &Path| {
        let mut command = Command::new(&program);
        command.uid(USER).gid(USER).env("POHMELFS_CLUSTER", &servers).args(arguments).arg(dir);
        command
    };
    let succeeds = |mut command: Command| blocking(move || command.status().unwrap().success());
    let arguments = ["mount", "--foreground", "--log-file", log.to_str().unwrap()];
    let mut child = as_user(&arguments, &first).spawn().unwrap();
    until("the mount to answer", async || {
        succeeds(as_user(&["stats"], &first)).await.then_some(()).ok_or_else(String::new)
    })
    .await;
    // Only root can mount the filesystem on a second directory.
    let mut bind = Command::new("mount");
    bind.arg("--bind").arg(&first).arg(&second);
    assert!(succeeds(bind).await);

    assert!(succeeds(as_user(&["umount", "--force"], &second)).await);
    assert!(!is_mounted(&second));
    assert!(succeeds(as_user(&["stats"], &first)).await);
    assert!(succeeds(as_user(&["umount"], &first)).await);
    assert!(blocking(move || child.wait().unwrap()).await.success());
    let logged = fs::read_to_string(&log).unwrap();
    assert!(!logged.contains("asked to stop"), "{logged}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_helper_mounts_what_fstab_says() {
    if !possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 0).await;
    let dir = cluster.root().join("dir");
    std::fs::create_dir(&dir).unwrap();
    let helper = cluster.root().join("mount.pohmelfs");
    std::os::unix::fs::symlink(pohmelfs_kit::node::program_path(), &helper).unwrap();
    let options = format!("rw,_netdev,log={}", cluster.root().join("mount.log").display());
    let source = format!("{}:/", cluster.meta()[0].address);
    let call = |flags: &'static [&'static str]| {
        let mut command = Command::new(&helper);
        command.arg(&source).arg(&dir).args(flags).args(["-o", &options]);
        blocking(move || command.output().unwrap())
    };
    let well = |output: Output| {
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };

    // `mount -f` does everything except the mount itself.
    well(call(&["-f", "-n"]).await);
    assert!(!is_mounted(&dir));
    well(call(&["-n"]).await);
    // The mount must show the same source as fstab: that is how a second `mount -a` recognizes it.
    let (shown, options) = mounted(&dir).unwrap();
    assert_eq!(shown, source);
    // Privileges that another machine has given to a file work only where `suid` or `dev` asks for that.
    assert!(
        ["nosuid", "nodev"].iter().all(|flag| options.iter().any(|option| option == flag)),
        "{options:?}"
    );
    std::fs::write(dir.join("file"), "text").unwrap();
    let mut umount = Command::new("umount");
    umount.arg(&dir);
    well(blocking(move || umount.output().unwrap()).await);
    assert!(!is_mounted(&dir));
}
