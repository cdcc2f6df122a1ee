//! Mounts come and go under the faults, as in containers that run `mount; cp; umount`.
//!
//! Holds: if the writes and the unmount succeed, the files are stored, although the mount is killed at once.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use pohmelfs_kit::content_of;
use pohmelfs_kit::node::program;

/// Inline, packed with others, and a block of its own.
const LENS: [usize; 6] = [100, 3_000, 9_000, 30_000, 70_000, 1_500_000];
const PAUSE: Duration = Duration::from_secs(3);

/// Mounts on `point` again and again for the time `span`, and writes below `top`. Returns the path and the
/// length of each file that must be stored. Does nothing if this machine cannot mount.
pub fn run(servers: &str, point: &Path, top: &str, span: Duration) -> Vec<(String, usize)> {
    let can_mount = rustix::process::geteuid().is_root() && Path::new("/dev/fuse").exists();
    let began = Instant::now();
    let mut promised = Vec::new();
    std::fs::create_dir_all(point).unwrap();
    let inside = |path: &str| point.join(path.trim_start_matches('/'));
    for round in (0..).take_while(|_| can_mount && began.elapsed() < span) {
        let mut mount = program();
        mount.args(["--cluster", servers, "mount", "--foreground", "-o", "separate,writeback"]).arg(point);
        let mut mount = mount.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        while !inside(top).exists() && mount.try_wait().unwrap().is_none() && began.elapsed() < span {
            std::thread::sleep(Duration::from_millis(20));
        }
        let dir = format!("{top}/mount-{round}");
        let files = LENS.map(|len| (format!("{dir}/{len}"), len));
        let is_stored = std::fs::create_dir(inside(&dir)).is_ok()
            && files.iter().all(|(path, len)| write(&inside(path), &content_of(path, *len)))
            && program().arg("umount").arg(point).output().unwrap().status.success();
        mount.kill().unwrap();
        mount.wait().unwrap();
        if is_stored {
            promised.extend(files);
        } else {
            // This fails if the mount never came to be.
            let _ = rustix::mount::unmount(point, rustix::mount::UnmountFlags::DETACH);
        }
        std::thread::sleep(PAUSE);
    }
    promised
}

/// True if the file was written and closed. `tee` does that, because `std` ignores the errors of a close.
fn write(path: &Path, bytes: &[u8]) -> bool {
    let mut tee = std::process::Command::new("tee");
    let mut tee = tee.arg(path).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let sent = std::io::Write::write_all(&mut tee.stdin.take().unwrap(), bytes);
    tee.wait().unwrap().success() && sent.is_ok()
}
