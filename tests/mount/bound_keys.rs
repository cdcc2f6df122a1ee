//! Mounts with bound keys: programs work within the bounds, and get the usual errors beyond them.

use std::fs::{self, Permissions};
use std::io::Read;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pohmelfs_base::types::limits::{KeyLimit, LimitedKey};
use pohmelfs_base::types::{KeyInfo, KeyUsers, SetAttr};
use pohmelfs_client::Client;
use pohmelfs_kit::keyed::{Keyed, key_for};
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, until};

use super::write_back::{WRITE_THROUGH, stats};

/// Runs a script in `dir` as a user. Returns what it printed, or its errors.
fn sh(dir: &Path, uid: u32, script: &str) -> Result<String, String> {
    let mut command = Command::new("sh");
    let output =
        command.args(["-ec", script]).env("LC_ALL", "C").current_dir(dir).uid(uid).gid(uid).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

const WORK: &str = "umask 077; mkdir -p w/x; cd w; seq 900000 > x/a; cp x/a b; ln b c; ln -s c d; mv b x/b; cmp d x/a
    echo end >> c; truncate -s 70000 c; chmod 400 c; touch x/a; flock c true; ls -lR > list; cp /bin/true t; ./t
    exec 3< x/a; rm -r x; tail -n 1 <&3; stat -c %u c; cd ..; rm -rf w";

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_keeps_to_the_bounds_of_its_key() {
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    sh(keyed.cluster.root(), 0, "chmod 755 .").unwrap();
    admin.mkdir_all("/home/photos", 0o1777).await.unwrap();
    let mount = async |name, read_only, users| {
        let key = KeyInfo { read_only, users, ..key_for("/home/photos") };
        let flags: &[&str] = if name == "holder" { &["-o", "writeback"] } else { &[] };
        Mount::start_at(&keyed.place(&key), &keyed.cluster, name, flags).await
    };
    let any = mount("any", false, KeyUsers::Any).await;
    let reader = mount("reader", true, KeyUsers::Any).await;
    let squashed = mount("squashed", false, KeyUsers::SquashRoot).await;
    let one = mount("one", false, KeyUsers::Only { uid: 1000, gid: 1000 }).await;
    let holder = mount("holder", false, KeyUsers::SquashRoot).await;
    for (mount, uid, owner) in [
        (&holder, 2000, 2000),
        (&holder, 0, 65534),
        (&any, 0, 0),
        (&squashed, 2000, 2000),
        (&squashed, 0, 65534),
        (&one, 0, 1000),
    ] {
        assert_eq!(sh(&mount.dir, uid, WORK), Ok(format!("900000\n{owner}")), "{}", mount.dir.display());
    }

    sh(&any.dir, 2000, "umask 077; seq 9000 > private; mkdir closed").unwrap();
    assert_eq!(admin.stat("/home/photos/private").await.unwrap().uid, 2000);
    assert_eq!(sh(&reader.dir, 0, "tail -n 1 private").unwrap(), "9000");
    assert!(sh(&reader.dir, 0, "touch new").unwrap_err().contains("Read-only file system"));
    for mount in [&squashed, &holder, &one] {
        for script in [
            "cat private",
            "echo >> private",
            "ls closed",
            "chmod 666 private",
            "chown 0 private",
            "rm -f private",
        ] {
            let said = sh(&mount.dir, 0, script).expect_err(script);
            assert!(said.contains("Permission denied") || said.contains("not permitted"), "{script}: {said}");
        }
    }
    sh(&any.dir, 0, "mkdir -m 744 listed; mkdir listed/d; echo text > listed/f").unwrap();
    admin.create_snapshot("/home/photos", "s").await.unwrap();
    for (mount, uid) in [(&squashed, 0), (&squashed, 2000), (&holder, 2000), (&one, 0), (&one, 1000)] {
        for script in ["ls listed", "ls .snapshot/s/listed"] {
            assert_eq!(sh(&mount.dir, uid, script).expect(script), "d\nf");
        }
        for script in ["stat listed/f", "cat listed/f", "ls listed/d", "cat .snapshot/s/listed/f"] {
            assert!(sh(&mount.dir, uid, script).expect_err(script).contains("Permission denied"));
        }
    }
    // One mount reads what another has written to a file that is still open.
    assert_eq!(sh(&any.dir, 0, "exec 3> open; echo seen >&3; cat ../reader/open").unwrap(), "seen");
    no_privileges_are_created([&any, &holder], &admin).await;
    a_chmod_closes_the_snapshots_too([&any, &squashed, &one], &admin).await;
    root_passes_no_closed_directory_by_a_cached_name(&squashed);
    a_refused_lookup_harms_no_other_user(&keyed).await;
    the_last_of_many_groups_count(&any, &squashed);
    root_links_only_what_its_mapped_user_may(&any, [&squashed, &holder, &one], &admin).await;
    an_unpacked_file_costs_two_updates(&keyed.cluster, &squashed).await;
}

async fn chmod(admin: &Client, path: &str, mode: u32) {
    admin.setattr(path, SetAttr { mode: Some(mode), ..SetAttr::default() }, true).await.unwrap();
}

/// A setuid program or a device would work on other machines, beyond the bounds of the key.
async fn no_privileges_are_created(mounts: [&Mount; 2], admin: &Client) {
    for mount in mounts {
        sh(&mount.dir, 0, "mkdir p; chmod g+s p; cd p; touch a b c d e f g h").unwrap();
        for script in ["chmod u+s p/h", "chmod g+s p/h", "mknod p/disk b 8 0"] {
            assert!(sh(&mount.dir, 0, script).expect_err(script).contains("not permitted"));
        }
        chmod(admin, "/home/photos/p/h", 0o6755).await;
        assert_eq!(sh(&mount.dir, 0, "echo >> p/h; sync p/h; stat -c %a p/h; rm -r p").unwrap(), "755");
    }
}

/// Ann cannot remove the snapshot that has caught her mistake.
async fn a_chmod_closes_the_snapshots_too(mounts: [&Mount; 3], admin: &Client) {
    let ann = |script| sh(&mounts[0].dir, 3000, script).expect(script);
    ann(
        "mkdir -m755 diary; cd diary; echo secret > file; chmod 644 file; cp /bin/true program; chmod 755 program",
    );
    chmod(admin, "/home/photos/diary/program", 0o4755).await;
    admin.create_snapshot("/home/photos", "open").await.unwrap();
    let read = "cat .snapshot/open/diary/file";
    let readers = || mounts.map(|mount| sh(&mount.dir, 1000, read).is_ok());
    for path in ["diary/file", "diary"] {
        assert_eq!(readers(), [true; 3]);
        sh(&mounts[0].dir, 3000, &format!("chmod go= {path}")).unwrap();
        assert_eq!(readers(), [false; 3], "{path}");
        assert_eq!(ann(read), "secret");
        ann("chmod go+rX diary diary/file");
    }
    assert!(
        sh(&mounts[0].dir, 1000, ".snapshot/open/diary/program").unwrap_err().contains("Permission denied")
    );
}

/// The writer may change the file, but cannot create a conflict copy beside it.
#[tokio::test(flavor = "multi_thread")]
async fn writes_in_conflict_are_saved_in_the_directory_of_the_mapped_user() {
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    admin.mkdir_all("/home", 0o1777).await.unwrap();
    let mount = async |name, users| {
        Mount::start_at(&keyed.place(&KeyInfo { users, ..key_for("/home") }), &keyed.cluster, name, &[]).await
    };
    let any = mount("any", KeyUsers::Any).await;
    for (name, users, uid) in
        [("squashed", KeyUsers::SquashRoot, 65534), ("one", KeyUsers::Only { uid: 1000, gid: 1000 }, 1000)]
    {
        sh(&any.dir, 0, &format!("mkdir -m 755 {name}; cd {name}; echo old >f; chmod 666 f; sync ."))
            .unwrap();
        let bound = mount(name, users).await;
        let file = fs::File::options().write(true).open(bound.path(name).join("f")).unwrap();
        file.lock().unwrap();
        file.write_all_at(b"late", 0).unwrap();
        bound.pause();
        admin.write(format!("/home/{name}/f"), b"other").await.unwrap();
        bound.resume();
        file.sync_all().unwrap_err();
        let both = format!("cat {name}/f lost+found.{uid}/f.conflict-*.partial");
        assert_eq!(sh(&any.dir, 0, &both).unwrap(), "otherlate");
    }
}

/// Only a supplementary group lets the writer into the key's directory.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of writes_in_conflict_are_saved_in_the_directory_of_the_mapped_user"]
async fn writes_in_conflict_are_saved_in_the_directory_of_a_team() {
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    sh(keyed.cluster.root(), 0, "chmod 755 .").unwrap();
    admin.mkdir_all("/team", 0o755).await.unwrap();
    let mount = async |name, users| {
        Mount::start_at(&keyed.place(&KeyInfo { users, ..key_for("/team") }), &keyed.cluster, name, &[]).await
    };
    let any = mount("any", KeyUsers::Any).await;
    let bound = mount("bound", KeyUsers::SquashRoot).await;
    sh(&any.dir, 0, "chgrp 5000 .; chmod 2775 .; echo old >f; chmod 660 f; sync .").unwrap();
    let mut writer = Command::new("setpriv")
        .args(["--reuid=2000", "--regid=2000", "--groups=5000", "python3", "-uc", WRITER])
        .env("PATH", "/usr/bin:/bin")
        .arg(bound.path("f"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    bound.pause();
    admin.write("/team/f", b"other").await.unwrap();
    bound.resume();
    assert!(!writer.wait().unwrap().success());
    assert_eq!(sh(&any.dir, 0, "cat f f.conflict-*.partial").unwrap(), "otherlate");
}

/// Writes under a lock, prints a line, and syncs when its input ends.
const WRITER: &str = "import fcntl, os, sys
file = os.open(sys.argv[1], os.O_WRONLY)
fcntl.flock(file, fcntl.LOCK_EX)
os.write(file, b'late')
print()
sys.stdin.read()
os.fsync(file)";

fn the_last_of_many_groups_count(any: &Mount, squashed: &Mount) {
    let prepare = "mkdir -m 755 teams; cd teams; mkdir -m 770 a a/d b other; echo text > a/f; chmod 660 a/f
        chgrp 5400 a; chgrp 5399 a/d; chgrp 5398 a/f; chgrp 5401 b other; setfacl -m g:5397:rwx b";
    sh(&any.dir, 0, prepare).unwrap();
    let member = |script: &str| {
        let user = "setpriv --reuid 2000 --regid 2000 --groups $(seq -s, 5001 5400)";
        sh(&squashed.path("teams"), 0, &format!("{user} sh -ec '{script}'"))
    };
    let work = "cat a/f; echo > a/f; ln a/f b/f; mv a/d b; touch b/new; chgrp 5396 b/new; rm a/f; ls b";
    assert_eq!(member(work).unwrap(), "text\nd\nf\nnew");
    assert!(member("ls other").unwrap_err().contains("Permission denied"));
}

async fn root_links_only_what_its_mapped_user_may(any: &Mount, bound: [&Mount; 3], admin: &Client) {
    let is_protected = fs::read_to_string("/proc/sys/fs/protected_hardlinks").unwrap().trim() != "0";
    let prepare = "mkdir -m 777 links; cd links; for m in 600 644 666; do : >$m; chmod $m $m; done
        touch 4777 2777; mkfifo -m 666 fifo; sync .";
    sh(&any.dir, 0, prepare).unwrap();
    chmod(admin, "/home/photos/links/4777", 0o4777).await;
    chmod(admin, "/home/photos/links/2777", 0o2777).await;
    for (number, mount) in bound.into_iter().enumerate() {
        for source in ["600", "644", "666", "4777", "2777", "fifo"] {
            let linked = sh(&mount.path("links"), 0, &format!("ln {source} {source}-{number}"));
            let is_refused = linked.as_ref().is_err_and(|said| said.contains("not permitted"));
            assert_eq!(is_refused, is_protected && source != "666", "{source}: {linked:?}");
        }
    }
}

fn root_passes_no_closed_directory_by_a_cached_name(mount: &Mount) {
    sh(&mount.dir, 0, "umask 022; mkdir d; touch d/f").unwrap();
    assert!((0..20).all(|_| mount.path("d/f").exists()));
    fs::set_permissions(mount.path("d"), Permissions::from_mode(0o600)).unwrap();
    assert!(!mount.path("d/f").exists());
    for script in ["touch f; stat f f; mv f closed", "stat closed/f closed/f"] {
        sh(&mount.dir, 2000, script).unwrap();
        assert!(!mount.path("closed/f").exists(), "{script}");
    }
}

/// `setarch` makes the mount take any kernel for one that needs the workaround.
async fn a_refused_lookup_harms_no_other_user(keyed: &Keyed) {
    let mut place = keyed.place(&KeyInfo { users: KeyUsers::SquashRoot, ..key_for("/home/photos") });
    place.launcher = vec!["setarch".into(), "--uname-2.6".into()];
    let mount = Mount::start_at(&place, &keyed.cluster, "older", &[]).await;
    let script = include_str!("refused_lookups.py");
    sh(&mount.dir, 0, &format!("unshare --mount python3 - <<'END'\n{script}END")).unwrap();
}

/// The time travels with the bytes. A busy machine may send an update twice, so one good round is enough.
async fn an_unpacked_file_costs_two_updates(cluster: &Cluster, mount: &Mount) {
    let updates =
        async || cluster.nodes[0].status().await.unwrap().traffic.unwrap().total.0["update"].count();
    sh(&mount.dir, 2000, "mkdir t; seq 20 | split -l 1 - t/; tar --mtime=@7 -cf t.tar t").unwrap();
    until("two updates for each file", async || {
        sh(&mount.dir, 2000, "rm -r t").unwrap();
        let before = updates().await;
        assert_eq!(sh(&mount.dir, 2000, "tar -xf t.tar; stat -c %Y t/aa").unwrap(), "7");
        let count = updates().await - before;
        if count <= 46 { Ok(()) } else { Err(format!("{count} updates")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_mount_shows_its_limit_and_lets_an_fsync_pass_the_calls_that_wait() {
    const CALLERS: usize = 16;
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    admin.mkdir_all("/home", 0o777).await.unwrap();
    let key = key_for("/home");
    let mount = Mount::start_at(&keyed.place(&key), &keyed.cluster, "limited", WRITE_THROUGH).await;
    // The kernel lets only one caller at a time change a directory.
    let dirs = Vec::from_iter((0..CALLERS).map(|number| mount.dir.join(number.to_string())));
    for dir in &dirs {
        fs::create_dir(dir).unwrap();
    }
    let file = fs::File::create(mount.dir.join("file")).unwrap();
    file.write_all_at(&vec![7; 300_000], 0).unwrap();

    let lifted = KeyLimit::lifted(LimitedKey::Key(key.serial));
    admin.set_key_limit(KeyLimit { requests: NonZeroU64::new(1), ..lifted.clone() }).await.unwrap();
    until("the mount to show its limit", async || {
        let output = keyed.cluster.command(&["stats", mount.dir.to_str().unwrap()]);
        let text = String::from_utf8(output.stdout).unwrap();
        if text.contains("may use 1 request/s") { Ok(()) } else { Err(text) }
    })
    .await;
    let mkdir = |dir: PathBuf| std::thread::spawn(move || fs::create_dir(dir.join("new")).unwrap());
    let callers = Vec::from_iter(dirs.into_iter().map(mkdir));
    let waiting = || usize::try_from(stats(&keyed.cluster, &mount).in_flight).unwrap();
    until("the calls to wait", async || (waiting() >= CALLERS / 2).then_some(()).ok_or("few".into())).await;

    file.sync_all().unwrap();
    assert!(callers.iter().any(|caller| !caller.is_finished()));
    admin.set_key_limit(lifted).await.unwrap();
    for caller in callers {
        caller.join().unwrap();
    }
}
