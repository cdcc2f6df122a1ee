//! Writes to a file that stays open become visible on another mount: at once, and through a shared mapping
//! after `msync`.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_seen_without_a_sync_or_close() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let one = share.mount("a", &[]).await;
    let other = share.mount("b", &[]).await;
    let path = one.path("log");
    let there = other.path("log");
    blocking(move || {
        let mut file = File::create(&path).unwrap();
        for (line, all) in [("one\n", "one\n"), ("two\n", "one\ntwo\n")] {
            file.write_all(line.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&there).unwrap(), all, "the first read after the write");
        }
    })
    .await;
}

#[allow(unsafe_code, reason = "no safe call maps a file")]
fn write_through_a_mapping(file: &File, bytes: &[u8]) {
    let prot = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping of a file that is long enough. It is written only within its length, and removed
    // before any other code can use it.
    unsafe {
        let at = libc::mmap(std::ptr::null_mut(), bytes.len(), prot, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(at, libc::MAP_FAILED, "{}", std::io::Error::last_os_error());
        std::ptr::copy_nonoverlapping(bytes.as_ptr(), at.cast(), bytes.len());
        assert_eq!(libc::msync(at, bytes.len(), libc::MS_SYNC), 0, "{}", std::io::Error::last_os_error());
        assert_eq!(libc::munmap(at, bytes.len()), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_through_a_mapping_are_seen_after_msync() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let one = share.mount("a", &[]).await;
    let other = share.mount("b", &[]).await;
    let path = one.path("f");
    let there = other.path("f");
    blocking(move || {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap();
        file.set_len(100_000).unwrap();
        let bytes: Vec<u8> = (0..100_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        write_through_a_mapping(&file, &bytes);
        assert!(fs::read(there).unwrap() == bytes, "the file is still open");
    })
    .await;
}
