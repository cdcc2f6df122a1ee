//! Names, missing names and attributes stay in the kernel until another machine changes them.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Share, until};
use pohmelfs_mount::status::MountStatus;

/// The names that each directory has. `missing` stands for those that it lacks.
const NAMES: [&str; 6] = ["appended", "chmodded", "linked", "removed", "renamed", "replaced"];

/// Before Linux 6.5, only missing names get the long TTL.
fn keeps_files() -> bool {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    release.split('.').map_while(|number| number.parse::<u32>().ok()).ge([6, 5])
}

fn link_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn append(path: &Path) {
    File::options().append(true).open(path).unwrap().write_all(b"+").unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

/// Two mounts, and directories whose names the kernel of `here` keeps.
struct Machines {
    here: Mount,
    other: Mount,
    share: Share,
}

impl Machines {
    async fn with(dirs: &[String]) -> Self {
        let share = Share::writing_through().await;
        let here = share.mount("here", &[]).await;
        let other = share.mount("other", &[]).await;
        for dir in dirs.iter().map(|dir| other.path(dir)) {
            fs::create_dir_all(dir.join("links")).unwrap();
            NAMES.iter().for_each(|name| fs::write(dir.join(name), name).unwrap());
            fs::hard_link(dir.join("linked"), dir.join("links/second")).unwrap();
        }
        let machines = Self { here, other, share };
        until("names that outlive a lease", async || machines.are_kept(dirs).await).await;
        machines
    }

    /// The number of lookups so far.
    fn lookup_count(&self) -> u64 {
        let stats = self.share.command(&["stats", "--json", self.here.dir.to_str().unwrap()]);
        let stats: MountStatus = serde_json::from_slice(&stats.stdout).unwrap();
        stats.ops.iter().filter(|op| op.name == "lookup").map(|op| op.count).sum()
    }

    async fn are_kept(&self, dirs: &[String]) -> Result<(), String> {
        use rustix::fs::{AtFlags, statat};
        let dirs = Vec::from_iter(dirs.iter().map(|dir| File::open(self.here.path(dir)).unwrap()));
        let look = || {
            for dir in &dirs {
                assert!(statat(dir, "missing", AtFlags::empty()).is_err());
                assert!(
                    !keeps_files() || NAMES.iter().all(|name| statat(dir, *name, AtFlags::empty()).is_ok())
                );
            }
        };
        look();
        let before = self.lookup_count();
        tokio::time::sleep(Duration::from_millis(400)).await;
        look();
        match self.lookup_count() - before {
            0 => Ok(()),
            count => Err(format!("{count} lookups")),
        }
    }

    fn change(&self, dir: &str) {
        let path = |name| self.other.path(dir).join(name);
        append(&path("appended"));
        append(&path("links/second"));
        fs::set_permissions(path("chmodded"), Permissions::from_mode(0o400)).unwrap();
        fs::remove_file(path("removed")).unwrap();
        fs::rename(path("renamed"), path("replaced")).unwrap();
        fs::write(path("missing"), "").unwrap();
    }

    fn check(&self, dir: &str) {
        let len = |name: &str| fs::metadata(self.here.path(dir).join(name)).ok().map(|found| found.len());
        assert_eq!(NAMES.map(len), [Some(9), Some(8), Some(7), None, None, Some(7)], "{dir}");
        assert_eq!((len("missing"), mode(&self.here.path(dir).join("chmodded"))), (Some(0), 0o400), "{dir}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn names_live_long_and_hide_no_change() {
    if !possible() {
        return;
    }
    let machines = Machines::with(&["recalled", "own", "stopped", "replaced"].map(String::from)).await;
    let Machines { here, other, share } = &machines;
    let held = File::options().read(true).custom_flags(libc::O_PATH).open(here.path("recalled/chmodded"));
    let held = held.unwrap();
    machines.change("recalled");
    until("the mode of a descriptor that passes no directory", async || match mode(&link_of(&held)) {
        0o400 => Ok(()),
        old => Err(format!("{old:o}")),
    })
    .await;
    machines.check("recalled");
    assert_eq!(fs::read_link(link_of(&held)).unwrap(), here.path("recalled/chmodded"), "the name has stayed");

    // The kernel carries the long TTL to the new name, and would keep the size beyond a write.
    fs::rename(here.path("own/renamed"), here.path("own/links/moved")).unwrap();
    fs::remove_file(other.path("own/links/moved")).unwrap();
    assert!(!here.path("own/links/moved").exists());
    let open = File::open(here.path("own/appended")).unwrap();
    here.pause();
    append(&other.path("own/appended"));
    machines.change("stopped");
    let asked = std::thread::spawn(move || open.metadata().unwrap().len());
    tokio::time::sleep(Duration::from_millis(50)).await;
    here.resume();
    assert_eq!(asked.join().unwrap(), 9, "an open file has no long attributes");
    machines.check("stopped");

    let replaced = share.command(&["mount", "--replace", here.dir.to_str().unwrap()]);
    assert!(replaced.status.success(), "{replaced:?}");
    machines.change("replaced");
    machines.check("replaced");
}

/// These calls ask for the attributes of their directory while they hold the lock that an expiry needs.
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_lock_a_directory_pass_its_gate_and_outlive_the_mount() {
    if !possible() {
        return;
    }
    let dirs = Vec::from_iter((0..6).map(|n| n.to_string()));
    let mut machines = Machines::with(&dirs).await;
    let top = machines.here.dir.clone();
    let current = AtomicU32::new(0);
    let is_killed = AtomicBool::new(false);
    let churn = |name: &str| {
        let path = top.join(current.load(SeqCst).to_string()).join(name);
        fs::write(&path, "")?;
        fs::rename(&path, path.with_extension("old"))?;
        fs::remove_file(path.with_extension("old"))
    };
    std::thread::scope(|scope| {
        for name in ["one", "two"] {
            scope.spawn(|| {
                let error = std::iter::repeat_with(|| churn(name)).find_map(Result::err);
                assert!(is_killed.load(SeqCst), "{error:?}");
            });
        }
        let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for dir in &dirs {
                current.store(dir.parse().unwrap(), SeqCst);
                machines.change(dir);
                machines.check(dir);
            }
        }));
        is_killed.store(true, SeqCst);
        machines.here.kill_program();
        assert!(checked.is_ok());
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_another_machine_moves_has_its_new_parent() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let here = share.mount("here", &[]).await;
    let other = share.mount("other", &[]).await;
    fs::create_dir_all(here.path("old/build")).unwrap();
    let open = File::open(here.path("old/build")).unwrap();
    let mut place = "old/build";
    for (parent, next) in [("new/deep", "new/deep/renamed"), ("old", "old/renamed")] {
        fs::create_dir_all(other.path(parent)).unwrap();
        fs::rename(other.path(place), other.path(next)).unwrap();
        place = next;
        let found = fs::metadata(link_of(&open).join("..")).unwrap();
        assert_eq!(found.ino(), fs::metadata(other.path(parent)).unwrap().ino());
        assert_eq!(fs::read_link(link_of(&open)).unwrap(), here.path(place));
    }
}
