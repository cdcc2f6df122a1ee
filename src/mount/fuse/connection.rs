//! The kernel's connection of one filesystem.
//!
//! The kernel names a connection by the minor device number. After an unmount it gives that number to the
//! next filesystem, while the program of the old one may still run.
//! Holds: where there is a `/sys`, that program does not take the new filesystem for its own.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};

const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// A connection, told apart from later ones with the same number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The minor device number; 0 if it is unknown.
    pub minor: u32,
    /// The inode of the filesystem's directory in `/sys`. The kernel does not use it again.
    sys_inode: Option<u64>,
}

impl Connection {
    /// The connection that has the number `minor` now.
    pub fn of(minor: u32) -> Self {
        let in_sys = fs::metadata(format!("/sys/class/bdi/0:{minor}"));
        Self { minor, sys_inode: in_sys.ok().map(|dir| dir.ino()) }
    }

    /// True if the number still means this connection. Ask after looking something up by the number.
    pub fn has_its_number(self) -> bool {
        self == Self::of(self.minor)
    }

    /// Aborts the connection. Needed if requests wait for an answer, or if the mount was detached from its
    /// directory while files were open.
    pub fn abort(self) {
        let minor = self.minor;
        let file = Path::new(CONNECTIONS).join(minor.to_string()).join("abort");
        if !file.exists() && rustix::process::geteuid().is_root() && is_empty(CONNECTIONS) {
            // Distributions mount fusectl on `CONNECTIONS`, but containers do not. If this mount fails, the
            // write below fails too, and that failure is logged.
            let _ = rustix::mount::mount("fusectl", CONNECTIONS, "fusectl", MountFlags::empty(), None);
        }
        let written = fs::OpenOptions::new()
            .write(true)
            .open(file)
            .and_then(|mut f| if self.has_its_number() { f.write_all(b"1") } else { Ok(()) });
        if let Err(e) = written {
            logs::debug!(minor, error = %e, "connection not aborted: it has ended already, or fusectl is not mounted");
        }
    }
}

fn is_empty(dir: &str) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}
