//! A mount falls silent for longer than its session lives, or is evicted.
//!
//! It gets back what nobody else has asked for. A program that has really lost a lock is fenced, and others
//! go on (`docs/reference/outages.md` and `locks.md`).

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use pohmelfs_base::wire::status::clients::{Clients, Locks, SessionStatus};
use pohmelfs_base::wire::status::states::{ListedLockState, SessionState};
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, Shape, until};

use super::mappings::Mapping;

/// A shell in a directory of a mount. It is no ancestor of the test, and runs one line at a time.
pub(super) struct Shell(Child, BufReader<ChildStdout>);

impl Shell {
    pub(super) fn in_dir(dir: &Path) -> Self {
        let mut child = Command::new("bash")
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Self(child, out)
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(super) fn succeeds(&mut self, line: &str) -> bool {
        writeln!(self.0.stdin.as_ref().unwrap(), "{{ {line}; }} >/dev/null; echo $?").unwrap();
        let mut status = String::new();
        self.1.read_line(&mut status).unwrap();
        status.trim().parse::<u8>().unwrap() == 0
    }

    pub(super) fn run(&mut self, line: &str) {
        assert!(self.succeeds(line), "{line}");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

pub(super) fn report<T: serde::de::DeserializeOwned>(cluster: &Cluster, words: &[&str]) -> T {
    let told = cluster.command(&[words, &["--json"]].concat());
    serde_json::from_slice(&told.stdout).unwrap_or_else(|_| panic!("{told:?}"))
}

fn sessions_of(cluster: &Cluster, mount: &Mount) -> Vec<SessionStatus> {
    let mut all = report::<Clients>(cluster, &["clients"]).clients;
    all.retain(|client| client.name.contains(&format!("{} on ", mount.dir.display())));
    all
}

/// Evicts a dead mount, so that the removed files that it may have had open are freed.
pub(super) fn evict(cluster: &Cluster, mount: &Mount) {
    for session in sessions_of(cluster, mount) {
        let told = cluster.command(&["clients", "evict", &session.id.to_string()]);
        assert!(told.status.success(), "{told:?}");
    }
}

pub(super) async fn until_state(cluster: &Cluster, mount: &Mount, state: SessionState) -> SessionStatus {
    until(&format!("the mount to be {state}"), async || match &sessions_of(cluster, mount)[..] {
        [only] if only.state == state => Ok(only.clone()),
        other => Err(format!("{other:?}")),
    })
    .await
}

/// The mount lapses, and comes back after `meanwhile`.
pub(super) async fn outage(cluster: &Cluster, mount: &Mount, meanwhile: impl FnOnce()) {
    mount.pause();
    until_state(cluster, mount, SessionState::Lapsed).await;
    meanwhile();
    mount.resume();
    until_state(cluster, mount, SessionState::Active).await;
}

fn names(dir: &Path) -> Vec<String> {
    let mut names = Vec::from_iter(
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()),
    );
    names.sort();
    names
}

pub(super) async fn cluster() -> Cluster {
    let cluster = Cluster::of(Shape::default().with_short_sessions()).await;
    cluster.at_newest_level().await;
    cluster
}

/// Holds a removed file and unsent bytes until its input ends. The test cannot hold them itself: each program
/// that it starts would close them, and so wait for the paused mount.
const WRITER: &str = r#"
import os, sys
contents = bytes([7]) * 300_000
removed = os.open("removed", os.O_CREAT | os.O_RDWR)
os.write(removed, contents)
os.fsync(removed)
os.unlink("removed")
os.fsync(os.open(".", os.O_RDONLY))
unsent = os.open("unsent", os.O_CREAT | os.O_WRONLY)
os.write(unsent, contents)
print(flush=True)
sys.stdin.read()
os.write(removed, b"x")
os.fsync(removed)
os.fsync(unsent)
assert os.pread(removed, 400_000, 0) == contents + b"x"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_mount_keeps_all_that_nobody_asks_for() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut holder = Shell::in_dir(&a.dir);
    let mut other = Shell::in_dir(&b.dir);
    holder.run("mkdir d && exec 9>d/lock && flock 9");
    let mut writer = Command::new("python3");
    writer.args(["-c", WRITER]).current_dir(&a.dir).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut writer = writer.spawn().unwrap();
    BufReader::new(writer.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    outage(&cluster, &a, || {
        let client = sessions_of(&cluster, &a).remove(0);
        let locks = report::<Locks>(&cluster, &["locks", "/d"]).locks;
        assert_eq!(
            (client.locked_count, client.removed_count, &*client.version),
            (1, 1, env!("CARGO_PKG_VERSION"))
        );
        assert_eq!(
            (locks.len(), locks[0].state, locks[0].path.as_deref()),
            (1, ListedLockState::Lapsed, Some("/d/lock"))
        );
        other.run("cat unsent d/lock && chmod 600 unsent && sleep 1");
    })
    .await;
    assert!(!other.succeeds("flock -n d/lock true"), "the lock is back");
    holder.run("echo more >d/file && echo pid >&9");
    assert!(writer.wait().unwrap().success());
    assert!(fs::read(b.path("unsent")).unwrap() == [7; 300_000]);
    assert_eq!(names(&b.dir), ["d", "unsent"]);
    assert_eq!(cluster.check().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_fences_its_file_and_whom_the_option_names() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let b = Mount::start(&cluster, "b", &[]).await;
    for (scope, holder_goes_on, others_go_on) in
        [("process", false, true), ("file", true, true), ("mount", false, false)]
    {
        let a = Mount::start(&cluster, scope, &["-o", &format!("fence={scope}")]).await;
        fs::create_dir(a.path(scope)).unwrap();
        let [mut holder, mut bystander, mut rival] =
            [&a, &a, &b].map(|mount| Shell::in_dir(&mount.path(scope)));
        holder.run("echo old >data && echo text >lock && sync . && exec 9>>lock && flock 9");
        outage(&cluster, &a, || rival.run("flock lock sh -c 'echo new >data'")).await;
        for change in ["echo x >>mine", "sh -c 'mkdir child'", "touch data", "mv data moved && mv moved data"]
        {
            assert_eq!(holder.succeeds(change), holder_goes_on, "{scope}: {change}");
        }
        assert_eq!(bystander.succeeds("echo x >theirs"), others_go_on, "{scope}");
        assert!(!bystander.succeeds("cat lock") && !bystander.succeeds("echo x >>lock"), "{scope}");
        holder.run("grep -q new data");
        let names_both =
            |log: String| log.contains(&format!("pid={}", holder.0.id())) && log.contains("/lock");
        until("the report", async || {
            fs::read_to_string(&a.log).is_ok_and(names_both).then_some(()).ok_or_else(String::new)
        })
        .await;
        holder.run("flock -u 9 && echo y >>mine && grep -q text lock");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_lost_lock_fences_its_file_and_whom_the_option_names"]
async fn a_lost_lock_fences_cached_pages_too() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut readable = Vec::new();
    for option in ["nodirect_io", "rw"] {
        let a = Mount::start(&cluster, option, &["-o", option]).await;
        fs::create_dir(a.path(option)).unwrap();
        let [mut holder, mut rival] = [&a, &b].map(|mount| Shell::in_dir(&mount.path(option)));
        rival.run("seq 9 >lock && touch -d @1 lock && sync .");
        holder.run("exec 9<lock && flock 9 && read -u 9");
        outage(&cluster, &a, || rival.run("flock lock true")).await;
        // A `stat` must not let the kernel keep the attributes.
        readable.extend(
            holder.succeeds("read -u 9 || { test -s lock -a -s lock; read -u 9; }").then_some(option),
        );
        holder.run("test -s lock && flock 9 && read -u 9");
    }
    assert_eq!(readable, [""; 0]);
}

/// The mount stops right after the changes, so some of them are still in its memory.
#[tokio::test(flavor = "multi_thread")]
async fn unsent_changes_arrive_unless_they_overlap_or_their_lock_is_lost() {
    if !possible() {
        return;
    }
    let mut cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    fs::create_dir(a.path("d")).unwrap();
    // The rival enters the directory later, because that recalls it.
    let [mut holder, mut bystander, mut rival] =
        [&a.path("d"), &a.path("d"), &b.dir].map(|dir| Shell::in_dir(dir));
    holder.run("exec 9>lock 8>guarded && flock 9");
    bystander.run("for n in 1 2 3 4 5 6; do echo $n >>log; done; echo old >saved; sync .");
    cluster.nodes.iter_mut().for_each(|node| node.pause());
    bystander.run("echo new >saved");
    holder.run("echo late >&8; echo stale >journal");
    // No append may wait here, although the kernel places it by a size from an earlier open.
    bystander.run("echo 7 >>log; echo 8 >>log; echo 9 >>log");
    a.pause();
    // Servers that went on would find changes in their sockets, and might store them before the lock is lost.
    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    outage(&cluster, &a, || rival.run("cd d && flock lock true && echo rival >>log && chmod 600 saved"))
        .await;
    bystander.succeeds("sync .");
    assert!(!holder.succeeds("sync guarded"));
    let read = |name: &str| fs::read_to_string(b.path("d").join(name)).unwrap();
    let mut lines = Vec::from_iter(read("log").lines().map(str::to_owned));
    lines.sort();
    assert_eq!(lines, ["1", "2", "3", "4", "5", "6", "7", "8", "9", "rival"]);
    assert_eq!(
        (read("saved"), fs::metadata(b.path("d/saved")).unwrap().permissions().mode() & 0o777),
        ("new\n".into(), 0o600)
    );
    let all = names(&b.path("d"));
    let copy_of =
        |name: &str| read(all.iter().find(|copy| copy.starts_with(&format!("{name}.conflict-"))).unwrap());
    assert!(!all.contains(&"journal".into()) && read("guarded").is_empty(), "{all:?}");
    assert_eq!(
        (copy_of("journal"), copy_of("guarded"), all.len()),
        ("stale\n".into(), "late\n".into(), 6),
        "{all:?}"
    );
}

/// A program that locked again and still saw its fenced changes would undo the work of the holder in between.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_lost_lock_fences_its_file_and_whom_the_option_names"]
async fn fenced_changes_vanish_before_the_next_lock() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut mounts = Vec::new();
    for (way, options) in [
        ("unlock", "nowriteback"),
        ("close", "writeback"),
        ("early-unlock", "writeback"),
        ("early-lock", "nowriteback"),
        ("lock", "writeback,nodirect_io"),
    ] {
        mounts.push((way, Mount::start(&cluster, way, &["-o", options]).await));
    }
    let runs = Vec::from_iter(mounts.iter().map(|(way, a)| {
        let mut script = Command::new("python3");
        script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/lapses.py"));
        script.args([a.path(way), b.path(way)]).arg(a.pid().to_string()).arg(way).spawn().unwrap()
    }));
    assert_eq!(Vec::from_iter(runs.into_iter().map(|mut run| run.wait().unwrap().success())), [true; 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_mount_regains_nothing_and_waits_out_its_time() {
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(3, 3).await;
    cluster.at_newest_level().await;
    let a = Mount::start(&cluster, "a", &["--timeout", "2"]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut holder = Shell::in_dir(&a.dir);
    let mut rival = Shell::in_dir(&b.dir);
    holder.run("exec 9>lock && flock 9");
    rival.run("flock lock touch served &  true");
    let locks = until("the waiter", async || {
        let locks = report::<Locks>(&cluster, &["locks"]).locks;
        if locks.len() == 2 { Ok(locks) } else { Err(format!("{locks:?}")) }
    })
    .await;
    assert_eq!([locks[0].state, locks[1].state], [ListedLockState::Held, ListedLockState::Waiting]);
    let id = locks[0].client.to_string();
    assert!(cluster.command(&["clients", "evict", &id, "--for", "1h"]).status.success());
    assert!(sessions_of(&cluster, &a)[0].barred_until.is_some());
    rival.run("wait && test -e served");
    assert!(fs::create_dir(a.path("barred")).is_err());
    assert!(cluster.command(&["clients", "evict", &id]).status.success());
    until_state(&cluster, &a, SessionState::Active).await;
    until("the mount to work", async || fs::create_dir(a.path("back")).map_err(|e| e.to_string())).await;
    assert!(!holder.succeeds("mkdir fenced"));
    let unknown = cluster.command(&["clients", "evict", "999999"]);
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("no client has the ID"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_fsync_covers_other_mounts_and_old_pages_undo_no_truncate() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let mut a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    for (index, kept) in [0, 6, 70_001].into_iter().enumerate() {
        let name = format!("mapped-{index}");
        let file = OpenOptions::new().create_new(true).read(true).write(true).open(a.path(&name)).unwrap();
        file.write_all_at(&[1; 81_920], 0).and_then(|()| file.sync_all()).unwrap();
        let mapping = Mapping::new(&file, 81_920);
        mapping.store(70_000, b"xy");
        let other = OpenOptions::new().write(true).open(b.path(&name)).unwrap();
        other.set_len(kept).and_then(|()| other.sync_all()).unwrap();
        drop(mapping);
        file.sync_all().unwrap();
        assert_eq!(fs::read(b.path(&name)).unwrap().len() as u64, kept);
    }
    let syncer = File::create(b.path("shared")).unwrap();
    let writer = OpenOptions::new().write(true).open(a.path("shared")).unwrap();
    writer.write_all_at(&[2; 100_000], 0).and_then(|()| syncer.sync_all()).unwrap();
    a.kill();
    drop(writer);
    assert!(fs::read(b.path("shared")).unwrap() == [2; 100_000]);
}

/// Large writes of two mounts get claims on ranges, which a query of the size recalls together.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of writes_through_a_mapping_under_a_lock_are_not_lost"]
async fn mapped_pages_are_stored_while_two_mounts_write_ranges_of_their_file() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &["--timeout", "600"]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let part = vec![1; 256 << 10];
    File::create(a.path("f")).unwrap().set_len(1 << 20).unwrap();
    let [here, there] =
        [&a, &b].map(|mount| OpenOptions::new().read(true).write(true).open(mount.path("f")).unwrap());
    let mapping = Mapping::new(&here, 1 << 20);
    // A later page fault would read, and so end the claims.
    mapping.store(400_000, b"xy");
    for (file, offset) in [(&there, 768 << 10), (&here, 0), (&there, 768 << 10)] {
        file.write_all_at(&part, offset).unwrap();
    }
    // This doubles the claimed range, so that it covers the page.
    here.write_all_at(&part[..8192], 256 << 10).unwrap();
    let syncing = std::thread::spawn(move || here.sync_all().map(|()| drop(mapping)));
    until("the fsync", async || syncing.is_finished().then_some(()).ok_or_else(String::new)).await;
    syncing.join().unwrap().unwrap();
    assert_eq!(fs::read(b.path("f")).unwrap()[400_000..][..2], *b"xy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_as_long_as_the_option_says_or_the_mount_fails() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &["-o", "session_ttl=3"]).await;
    assert_eq!(sessions_of(&cluster, &a)[0].ttl_ms, 3000);
    let dir = cluster.root().join("long");
    fs::create_dir(&dir).unwrap();
    let refused = cluster.command(&["mount", "-o", "session_ttl=5min", dir.to_str().unwrap()]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("timers.session_ttl_ms"), "{refused:?}");
}
