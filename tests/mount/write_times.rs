//! A file's times are those of its last write, or the ones that were set. The publish does not move them.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::possible;

const SET_WHILE_MAPPED: &str = "
import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 65536)
view = mmap.mmap(fd, 65536)
view[:5] = b'hello'
os.utime(sys.argv[1], (1000, 1000))
view.close()
";

/// tar compares the ctime before and after it reads a file, and make compares the mtimes of two files.
#[tokio::test(flavor = "multi_thread")]
async fn the_times_of_a_file_do_not_move_when_its_bytes_are_published() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let times = |of: fs::Metadata| (of.modified().unwrap(), of.ctime(), of.ctime_nsec());
    let other = share.mount("other", &[]).await;
    for mode in ["writeback", "nowriteback"] {
        let mount = share.mount(mode, &["-o", mode]).await;
        fs::create_dir(mount.path(mode)).unwrap();
        for len in [10, 20_000, 600_000] {
            let path = format!("{mode}/{len}");
            let mut file = File::create(mount.path(&path)).unwrap();
            let began = SystemTime::now();
            file.set_modified(began + Duration::from_secs(86_400)).unwrap();
            file.write_all(&vec![7; len]).unwrap();
            let written = times(file.metadata().unwrap());
            assert!((began..SystemTime::now()).contains(&written.0), "{path}");
            drop(file);
            assert_eq!(
                [&mount, &other].map(|on| times(fs::metadata(on.path(&path)).unwrap())),
                [written; 2],
                "{path}"
            );
        }
        let path = mount.path(mode).join("mapped");
        assert!(
            Command::new("python3").args(["-c", SET_WHILE_MAPPED]).arg(&path).status().unwrap().success()
        );
        assert!(fs::read(&path).unwrap().starts_with(b"hello"));
        assert_eq!(fs::metadata(&path).unwrap().mtime(), 1000, "{mode}");
    }
}
