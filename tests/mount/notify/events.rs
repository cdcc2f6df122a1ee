//! The events that a watcher gets. These tests need no other program, so they also run on older kernels.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use pohmelfs_kit::Cluster;
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::super::write_back::WRITE_THROUGH;

/// A writer `a`, and a mount `b` with watches.
struct Pair {
    a: Mount,
    b: Mount,
    inotify: OwnedFd,
    watched: BTreeMap<i32, &'static str>,
    marker_count: u32,
}

impl Pair {
    fn watch(&mut self, path: &'static str) {
        let reads = WatchFlags::OPEN | WatchFlags::ACCESS | WatchFlags::CLOSE_NOWRITE;
        let watch = inotify::add_watch(&self.inotify, self.b.path(path), WatchFlags::ALL_EVENTS - reads);
        self.watched.insert(watch.unwrap(), path);
    }

    /// The events up to `last`. `+` marks one that has the cookie of the event before it.
    fn until(&self, last: &str) -> Vec<String> {
        let mut heard = Vec::<String>::new();
        let mut cookie = 0;
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        while !heard.iter().any(|line| line == last) || !reader.is_buffer_empty() {
            let patience = Timespec { tv_sec: 60, tv_nsec: 0 };
            let is_ready =
                || poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], Some(&patience)) == Ok(1);
            assert!(!reader.is_buffer_empty() || is_ready(), "no {last} after {heard:?}");
            let event = reader.next().unwrap();
            let kinds: Vec<_> = event.events().iter_names().map(|(name, _)| name).collect();
            let name =
                event.file_name().map(|name| format!("/{}", name.to_string_lossy())).unwrap_or_default();
            let pair = if cookie != 0 && cookie == event.cookie() { "+" } else { "" };
            cookie = event.cookie();
            heard.push(format!("{pair}{} {}{name}", kinds.join(","), self.watched[&event.wd()]));
        }
        heard.dedup_by(|one, other| one == other && one.starts_with("MODIFY"));
        heard
    }

    /// The events of all changes so far, except those of closes, which reach the cluster later.
    fn heard(&mut self) -> Vec<String> {
        self.marker_count += 1;
        fs::create_dir(self.a.path(self.marker_count.to_string())).unwrap();
        let marker = format!("CREATE,ISDIR ./{}", self.marker_count);
        self.until(&marker).into_iter().filter(|line| *line != marker).collect()
    }

    fn write(&self, path: &str) -> Vec<String> {
        fs::write(self.a.path(path), "new").unwrap();
        self.until(&format!("CLOSE_WRITE {path}"))
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.a.path(from), self.a.path(to)).unwrap();
    }
}

async fn with_pair(story: impl FnOnce(Pair) + Send + 'static) {
    if !possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    let a = Mount::start(&cluster, "a", WRITE_THROUGH).await;
    let b = Mount::start(&cluster, "b", super::NOTIFY).await;
    blocking(move || {
        let inotify = inotify::init(CreateFlags::CLOEXEC).unwrap();
        let mut pair = Pair { a, b, inotify, watched: BTreeMap::new(), marker_count: 0 };
        pair.watch(".");
        pair.heard();
        story(pair);
    })
    .await;
    assert_eq!(cluster.check().await, [""; 0]);
}

fn path_of(file: &File) -> PathBuf {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap()
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_another_mount_raise_their_events_and_own_changes_only_one() {
    with_pair(|mut p| {
        assert_eq!(p.write("./f"), ["CREATE ./f", "MODIFY ./f", "CLOSE_WRITE ./f"]);
        set_mode(&p.a.path("f"), 0o4750);
        fs::create_dir(p.a.path("d")).unwrap();
        assert_eq!(p.heard(), ["ATTRIB ./f", "CREATE,ISDIR ./d"]);
        p.watch("d");
        p.rename("f", "d/g");
        assert_eq!(p.heard(), ["MOVED_FROM ./f", "+MOVED_TO d/g"]);

        // From here on, the kernel has the real file.
        let before = fs::metadata(p.b.path("d/g")).unwrap();
        let mut writer = File::options().append(true).open(p.a.path("d/g")).unwrap();
        writer.write_all(b"er").unwrap();
        let written = writer.metadata().unwrap();
        assert_eq!(p.until("MODIFY d/g"), ["MODIFY d/g"]);
        drop(writer);
        assert_eq!(p.until("CLOSE_WRITE d/g"), ["MODIFY d/g", "CLOSE_WRITE d/g"]);
        let after = fs::metadata(p.b.path("d/g")).unwrap();
        assert_eq!((after.len(), after.permissions()), (5, before.permissions()));
        assert_eq!(after.modified().unwrap(), written.modified().unwrap());
        fs::remove_dir_all(p.a.path("d")).unwrap();
        assert_eq!(p.heard(), ["DELETE d/g", "DELETE_SELF d", "IGNORED d", "DELETE,ISDIR ./d"]);

        fs::write(p.b.path("own"), "new").unwrap();
        fs::remove_file(p.b.path("own")).unwrap();
        assert_eq!(p.heard(), ["CREATE ./own", "MODIFY ./own", "CLOSE_WRITE ./own", "DELETE ./own"]);
        assert_eq!(p.heard(), [""; 0]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_watch_of_a_file_ends_only_with_its_last_name() {
    with_pair(|mut p| {
        p.write("./f");
        fs::hard_link(p.a.path("f"), p.a.path("g")).unwrap();
        assert!(p.heard().contains(&"CREATE ./g".into()));
        p.watch("f");
        fs::remove_file(p.a.path("f")).unwrap();
        let heard = p.heard();
        assert!(heard.contains(&"DELETE ./f".into()) && heard.contains(&"ATTRIB f".into()), "{heard:?}");
        let heard = [p.write("./g"), p.heard()].concat();
        assert!(heard.contains(&"CLOSE_WRITE f".into()), "{heard:?}");
        p.write("./new");
        p.rename("new", "g");
        assert_eq!(
            p.heard(),
            ["MOVED_FROM ./new", "+MOVED_TO ./g", "ATTRIB f", "DELETE_SELF f", "IGNORED f"]
        );
    })
    .await;
}

/// An echo that made such a name anew would show open files as deleted, and detach mounts.
#[tokio::test(flavor = "multi_thread")]
async fn names_that_are_in_use_before_their_echo_stay() {
    with_pair(|mut p| {
        let local = tempfile::tempdir().unwrap();
        fs::write(local.path().join("kept"), "").unwrap();
        fs::create_dir_all(p.a.path("d/inner")).unwrap();
        p.write("./f");
        let file = File::open(p.b.path("f")).unwrap();
        let dir = File::open(p.b.path("d")).unwrap();
        mount_bind(local.path(), p.b.path("d/inner")).unwrap();

        // All echoes come after the names are right again.
        p.b.pause();
        p.rename("d", "away");
        p.rename("away", "d");
        for (from, to) in [("f", "g"), ("g", "f")] {
            fs::hard_link(p.a.path(from), p.a.path(to)).unwrap();
            fs::remove_file(p.a.path(from)).unwrap();
        }
        fs::create_dir(p.a.path("d/inner/hidden")).unwrap();
        p.b.resume();
        let heard = p.heard();
        assert!(
            heard.contains(&"ATTRIB ./f".into()) && heard.contains(&"MOVED_TO,ISDIR ./d".into()),
            "{heard:?}"
        );
        assert_eq!(path_of(&dir), p.b.path("d"));
        assert_eq!(path_of(&file), p.b.path("f"));
        assert!(p.b.path("d/inner/kept").exists() && !local.path().join("hidden").exists());

        // Open files and mounts follow a rename, also into a directory that the kernel has never seen.
        fs::create_dir(p.a.path("unseen")).unwrap();
        p.rename("d", "unseen/e");
        p.rename("f", "h");
        let moves = ["CREATE,ISDIR ./unseen", "MOVED_FROM,ISDIR ./d", "MOVED_FROM ./f", "+MOVED_TO ./h"];
        assert_eq!(p.heard(), moves);
        assert_eq!(path_of(&file), p.b.path("h"));

        // A directory skips a name that it has left already: a lookup of that would detach the mount.
        p.b.pause();
        p.rename("unseen", "x");
        p.rename("x", "y");
        p.b.resume();
        assert_eq!(p.heard()[..2], ["MOVED_FROM,ISDIR ./unseen", "+MOVED_TO,ISDIR ./y"]);
        unmount(p.b.path("y/e/inner"), UnmountFlags::empty()).unwrap();
    })
    .await;
}
