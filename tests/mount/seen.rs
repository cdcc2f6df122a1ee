//! Writes to a file that stays open become visible on another mount: by themselves after a while, and through
//! a shared mapping after `msync`.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;

use pohmelfs_kit::mounts::{blocking, possible};
use pohmelfs_kit::{Share, until};

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_seen_without_a_sync_or_close() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let (one, other) = (share.mount("a", &[]).await, share.mount("b", &[]).await);
    let (path, there) = (one.path("log"), other.path("log"));
    let open = blocking(move || {
        let file = File::create(&path).unwrap();
        std::io::Write::write_all(&mut &file, b"a line").unwrap();
        file
    })
    .await;
    until("the other mount to see it", async || {
        let seen = fs::read(&there).map_err(|e| e.to_string())?;
        if seen == b"a line" { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    drop(open);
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
    let (one, other) = (share.mount("a", &[]).await, share.mount("b", &[]).await);
    let (path, there) = (one.path("f"), other.path("f"));
    blocking(move || {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap();
        file.set_len(100_000).unwrap();
        let bytes: Vec<u8> = (0..100_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        write_through_a_mapping(&file, &bytes);
        assert!(fs::read(there).unwrap() == bytes, "the file is still open");
    })
    .await;
}
