//! Several mounts of a cluster on one machine: a file has the same device and inode number through each of
//! them.
//!
//! Otherwise `cp` and `mv` of a file from one mount onto the same file in the other would see two files, and
//! would empty and remove it.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use pohmelfs_kit::mounts::{blocking, is_mounted, possible};
use pohmelfs_kit::node::program;
use pohmelfs_kit::{Cluster, until};
use rustix::process::{Pid, Signal, kill_process};

/// A directory of the test; Drop unmounts it.
struct Place(PathBuf);

impl Place {
    fn new(cluster: &Cluster, name: &str) -> Self {
        let dir = cluster.root().join(name);
        fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }

    /// Device and inode number of a file, by which programs identify it.
    fn id_of(&self, name: &str) -> (u64, u64) {
        let found = fs::metadata(self.0.join(name)).unwrap();
        (found.dev(), found.ino())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        while is_mounted(&self.0) && Command::new("umount").arg("-l").arg(&self.0).status().unwrap().success()
        {
        }
    }
}

fn command(cluster: &Cluster, place: &Place, options: &str) -> Command {
    let mut command = cluster.program();
    command.arg("mount");
    command.arg("--log-file").arg(place.0.with_extension("log"));
    // `rw` changes nothing. It only gives `-o` a value when `options` is empty.
    command.arg("-o").arg(format!("rw,{options}")).arg(&place.0);
    command
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The text from standard error, without the warning of a machine that lacks the helper of umount(8).
fn warnings(output: &Output) -> String {
    let lacks_helper = !Path::new("/sbin/umount.fuse.pohmelfs").exists();
    let is_expected = |line: &str| lacks_helper && line.starts_with("pohmelfs: umount(8) will not wait");
    text(output).split_inclusive('\n').filter(|line| !is_expected(line)).collect()
}

/// Mounts in the background, as users do; returns the [`warnings`].
async fn mount(cluster: &Cluster, place: &Place, options: &str) -> String {
    let mut command = command(cluster, place, options);
    let output = blocking(move || command.output().unwrap()).await;
    assert!(output.status.success(), "{}", text(&output));
    warnings(&output)
}

async fn run(name: &str, arguments: &[&Path]) -> Output {
    let mut command = Command::new(name);
    command.args(arguments);
    blocking(move || command.output().unwrap()).await
}

async fn pohmelfs(arguments: &[&str], place: &Place) -> String {
    let mut command = program();
    command.args(arguments).arg(&place.0);
    let output = blocking(move || command.output().unwrap()).await;
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

async fn status_of(place: &Place) -> serde_json::Value {
    serde_json::from_str(&pohmelfs(&["stats", "--json"], place).await).unwrap()
}

async fn ended(program: &serde_json::Value) {
    let process = format!("/proc/{program}");
    until("the end of the program", async || {
        let is_gone = !Path::new(&process).exists();
        if is_gone {
            Ok(())
        } else {
            Err(fs::read_to_string(format!("{process}/status")).unwrap_or_default())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_survives_being_copied_and_moved_onto_itself() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| Place::new(&cluster, name));
    assert_eq!(mount(&cluster, &a, "").await, "");
    assert_eq!(mount(&cluster, &b, "").await, "");
    let here = a.0.join("file");
    let there = b.0.join("file");
    fs::write(&here, "precious").unwrap();
    for command in ["cp", "mv"] {
        let refused = run(command, &[&here, &there]).await;
        assert!(text(&refused).contains("same file"), "{command}: {}", text(&refused));
        assert_eq!(fs::read_to_string(&here).unwrap(), "precious", "{command}");
    }

    // Each mount has its own values of the options that the kernel implements, such as `ro`. A file has the
    // same identity through a mount of a subdirectory as through a mount of the root.
    fs::create_dir_all(a.0.join("x/y")).unwrap();
    fs::write(a.0.join("x/y/file"), "deep").unwrap();
    std::os::unix::fs::symlink("/x/y", a.0.join("link")).unwrap();
    mount(&cluster, &c, "ro,subdir=/link,fsname=deep").await;
    assert_eq!(c.id_of("file"), a.id_of("x/y/file"));
    assert_eq!(fs::write(c.0.join("file"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    fs::write(a.0.join("x/y/file"), "deeper").unwrap();
    assert_eq!(fs::read_to_string(c.0.join("file")).unwrap(), "deeper");
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(table.lines().any(|l| l.contains(c.0.to_str().unwrap()) && l.contains(" fuse.pohmelfs deep ")));

    // If one mount is unmounted, even by force, the others go on.
    let mut open = fs::File::create(b.0.join("open")).unwrap();
    pohmelfs(&["umount"], &a).await;
    pohmelfs(&["umount", "--force"], &b).await;
    assert!(!is_mounted(&a.0) && !is_mounted(&b.0));
    open.write_all(b"goes on").unwrap();
    drop(open);
    assert_eq!(fs::read_to_string(c.0.join("file")).unwrap(), "deeper");

    // One program serves all these mounts. It keeps running until the last of them is unmounted.
    mount(&cluster, &d, "").await;
    assert_eq!(fs::read_to_string(d.0.join("open")).unwrap(), "goes on");
    let told = status_of(&d).await;
    assert_eq!(told["dirs"], serde_json::json!([c.0, d.0]));
    pohmelfs(&["umount"], &d).await;
    pohmelfs(&["umount"], &c).await;
    ended(&told["pid"]).await;

    // On the first SIGTERM the program unmounts only its first directory, and serves the others. On the
    // second it unmounts all.
    mount(&cluster, &a, "").await;
    mount(&cluster, &b, "").await;
    let told = status_of(&b).await;
    let pid = Pid::from_raw(told["pid"].as_i64().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    until("the first to be unmounted", async || (!is_mounted(&a.0)).then_some(()).ok_or_else(String::new))
        .await;
    assert_eq!(fs::read_to_string(b.0.join("open")).unwrap(), "goes on");
    kill_process(pid, Signal::TERM).unwrap();
    ended(&told["pid"]).await;
    assert!(!is_mounted(&b.0));
}

/// Callers have the same rights through each mount of the filesystem.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of callers_have_the_same_rights_as_on_a_local_disk"]
async fn callers_have_the_same_rights_through_each_mount() {
    const USER: u32 = 65534;
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    fs::set_permissions(cluster.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let [first, whole, part] = ["first", "whole", "part"].map(|name| Place::new(&cluster, name));
    mount(&cluster, &first, "").await;
    fs::create_dir(first.0.join("dir")).unwrap();
    fs::write(first.0.join("dir/secret"), "text").unwrap();
    fs::set_permissions(first.0.join("dir/secret"), fs::Permissions::from_mode(0o600)).unwrap();
    mount(&cluster, &whole, "").await;
    mount(&cluster, &part, "subdir=/dir").await;
    let files = [first.0.join("dir/secret"), whole.0.join("dir/secret"), part.0.join("secret")];
    for is_open in [false, true] {
        if is_open {
            fs::set_permissions(&files[2], fs::Permissions::from_mode(0o604)).unwrap();
        }
        for file in &files {
            let mut cat = Command::new("cat");
            cat.uid(USER).gid(USER).arg(file);
            let output = blocking(move || cat.output().unwrap()).await;
            assert_eq!(output.status.success(), is_open, "{}: {}", file.display(), text(&output));
        }
    }
}

/// Mounts of `/photos`, `/music` and `/` are one filesystem. The first two have no files in common, but both
/// are part of the third.
#[tokio::test(flavor = "multi_thread")]
async fn mounts_of_sibling_directories_are_one_filesystem() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let client = cluster.client().await;
    for name in ["photos", "music"] {
        client.mkdir(format!("/{name}"), 0o755).await.unwrap();
        client.put(&b"x"[..], format!("/{name}/file"), Default::default()).await.unwrap();
    }
    client.close().await;
    let [photos, music, all] = ["photos", "music", "all"].map(|name| Place::new(&cluster, name));
    for (place, options) in [(&photos, "subdir=/photos"), (&music, "subdir=/music"), (&all, "")] {
        assert_eq!(mount(&cluster, place, options).await, "");
    }
    assert_eq!(all.id_of("photos/file"), photos.id_of("file"));
    assert_eq!(all.id_of("music/file"), music.id_of("file"));
}

/// The order of the mounts does not matter: at boot the lines of fstab are mounted at the same time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of mounts_of_sibling_directories_are_one_filesystem"]
async fn the_order_of_mounts_does_not_matter() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let client = cluster.client().await;
    client.mkdir("/photos", 0o755).await.unwrap();
    client.put(&b"x"[..], "/photos/file", Default::default()).await.unwrap();
    client.close().await;
    let [photos, all, hidden] = ["photos", "all", "hidden"].map(|name| Place::new(&cluster, name));
    mount(&cluster, &photos, "ro,subdir=photos").await;
    let first = photos.id_of("file");
    // A new mount joins the filesystem of an earlier mount, even if that mount is hidden under a tmpfs.
    assert!(run("mount", &[Path::new("-ttmpfs"), Path::new("none"), &photos.0]).await.status.success());
    assert_eq!(mount(&cluster, &all, "").await, "");
    assert_eq!(all.id_of("photos/file"), first);
    fs::write(all.0.join("photos/file"), "the first one was read-only, and this is not").unwrap();
    drop((photos, all));

    let places: Vec<Place> = (0..4).map(|n| Place::new(&cluster, &format!("at-once-{n}"))).collect();
    let subdirs = ["nosupervisor,subdir=/", "nosupervisor,subdir=/photos"].repeat(2);
    let commands = places.iter().zip(subdirs).map(|(place, subdir)| mount(&cluster, place, subdir));
    let said = futures::future::join_all(commands).await;
    assert_eq!(said, vec![String::new(); 4]);
    let ids = places.iter().zip(["photos/file", "file"].into_iter().cycle()).map(|(p, name)| p.id_of(name));
    let ids: Vec<_> = ids.collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");

    // If the program that serves the mounts was killed, the next mount must not try to join it.
    let pid = status_of(&places[0]).await["pid"].as_i64().unwrap();
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    assert_eq!(mount(&cluster, &hidden, "").await, "");
    assert!(hidden.0.join("photos/file").exists());
}

/// The helper `mount.pohmelfs` succeeds if the directory already has this mount. This is needed for a line of
/// fstab that names a subdirectory of a cluster: `mount -a` does not recognize such a line as mounted, and
/// calls the helper again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of the_helper_mounts_what_fstab_says"]
async fn a_line_of_fstab_can_be_mounted_twice() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let client = cluster.client().await;
    client.mkdir("/photos", 0o755).await.unwrap();
    client.close().await;
    let place = Place::new(&cluster, "photos");
    let helper = cluster.root().join("mount.pohmelfs");
    std::os::unix::fs::symlink(pohmelfs_kit::node::program_path(), &helper).unwrap();
    let source = format!("{}:/photos", cluster.meta()[0].address);
    for _ in 0..2 {
        let mut command = Command::new(&helper);
        command.envs(cluster.variables()).arg(&source).arg(&place.0).args(["-o", "rw,nofail"]);
        command.arg("-o").arg(format!("log={}", place.0.with_extension("log").display()));
        let output = blocking(move || command.output().unwrap()).await;
        // mount(8) prints nothing on success.
        assert!(
            output.status.success() && output.stdout.is_empty() && warnings(&output).is_empty(),
            "{output:?}"
        );
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert_eq!(table.lines().filter(|l| l.contains(&format!(" {} ", place.0.display()))).count(), 1);
    }
}

/// A second mount with its own timeout once got only a warning, and `cp` then emptied a file.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_device_for_writable_files_must_be_asked_for() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let client = cluster.client().await;
    for dir in ["/a", "/b"] {
        client.mkdir(dir, 0o755).await.unwrap();
    }
    client.symlink("b/../a", "/link").await.unwrap();
    client.close().await;
    let [first, second, third] = ["first", "second", "third"].map(|name| Place::new(&cluster, name));
    let refusal = async |place: &Place, options: &str| {
        let mut command = command(&cluster, place, options);
        let output = blocking(move || command.output().unwrap()).await;
        assert!(!output.status.success() && text(&output).contains("-o separate"), "{options}: {output:?}");
        text(&output)
    };
    mount(&cluster, &first, "subdir=/a").await;
    for (options, reason) in [("timeout=7", "timeout=30"), ("ro,subdir=/link,sync", "sync=no")] {
        assert!(refusal(&second, options).await.contains(reason) && !is_mounted(&second.0), "{options}");
    }
    let said = mount(&cluster, &second, "separate").await;
    assert!(said.contains(first.0.to_str().unwrap()), "{said}");
    assert_ne!(second.id_of("a"), first.id_of("."));
    // One of the two has asked, whichever comes first.
    mount(&cluster, &third, "subdir=/b,timeout=7").await;
    pohmelfs(&["umount"], &second).await;
    // The root could join only one of these two filesystems.
    refusal(&second, "").await;

    // Read-only mounts destroy nothing, while they stay so.
    pohmelfs(&["mount", "--cluster", "unused:1", "-o", "remount,ro"], &first).await;
    assert_eq!(mount(&cluster, &second, "ro,subdir=/a,timeout=9").await, "");
    refusal(&first, "remount").await;
}

/// `mount --foreground` runs for as long as its directory is mounted, even if another process serves the
/// directory. Service managers start a mount in this way.
#[tokio::test(flavor = "multi_thread")]
async fn a_foreground_mount_runs_as_long_as_its_directory_is_mounted() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let [first, other] = ["first", "other"].map(|name| Place::new(&cluster, name));
    mount(&cluster, &first, "").await;
    fs::write(first.0.join("file"), "").unwrap();
    for by_signal in [true, false] {
        let mut command = command(&cluster, &other, "");
        let log = other.0.with_extension("log");
        drop(fs::remove_file(&log));
        let mut child: Child = command.arg("--foreground").stderr(Stdio::null()).spawn().unwrap();
        // The kernel shows the mount a moment before the program has begun to serve it.
        let has_begun = || fs::read_to_string(&log).is_ok_and(|log| log.contains("mounted: joined"));
        until("the mount", async || has_begun().then_some(()).ok_or_else(String::new)).await;
        assert!(is_mounted(&other.0));
        assert_eq!(other.id_of("file"), first.id_of("file"));
        if by_signal {
            // The signal cannot come too early: the program listens for signals before it mounts.
            kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        } else {
            pohmelfs(&["umount"], &other).await;
        }
        let status = blocking(move || child.wait().unwrap()).await;
        assert!(status.success() && !is_mounted(&other.0) && is_mounted(&first.0), "{status}");
    }

    // If the program that serves the directory is killed, `mount --foreground` ends with an error, so its
    // service manager learns of it.
    let mut command = command(&cluster, &other, "");
    let mut child = command.arg("--foreground").stderr(Stdio::null()).spawn().unwrap();
    until("the mount", async || is_mounted(&other.0).then_some(()).ok_or_else(String::new)).await;
    let pid = status_of(&first).await["pid"].as_i64().unwrap();
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    let status = blocking(move || child.wait().unwrap()).await;
    assert!(!status.success() && !is_mounted(&other.0), "{status}");
}
