//! A volume of GlusterFS with three replicas and default options: the peer that flushes its disks.
//!
//! Holds: it sees neither the volumes nor the sockets of a GlusterFS that runs on this machine.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use pohmelfs_kit::until;

use crate::link::Link;
use crate::machine::{HOST, has, new_dir, output, sh, shell, wait};
use crate::sides::Side;

/// It runs until the suite ends.
pub struct Gluster {
    bricks: [PathBuf; 3],
}

impl Gluster {
    /// None if it is not installed. Call this before anything else starts, because it hides /run.
    pub fn start() -> Option<Self> {
        if !["glusterd", "gluster", "glusterfs"].into_iter().all(has) {
            return None;
        }
        for dir in ["/run", "/var/lib/glusterd", "/var/log/glusterfs"] {
            sh(&format!("mkdir -p {dir} && mount -n -t tmpfs -o mode=755 tmpfs {dir}"));
        }
        output(&mut logged("glusterd"));
        let bricks = [new_dir(), new_dir(), new_dir()];
        // Without `force`, it refuses replicas on one machine.
        let mut create = logged(r#"gluster --mode=script volume create bench replica 3 "$@" force"#);
        output(create.args(bricks.iter().map(|brick| format!("{HOST}:{}", brick.display()))));
        output(&mut logged("gluster --mode=script volume start bench"));
        wait(until("three bricks of GlusterFS", async || {
            // The command may fail while the bricks start.
            let status = sh("gluster --mode=script volume status bench detail 2>&1 || true");
            let online = status.lines().filter(|line| line.split_whitespace().eq(["Online", ":", "Y"]));
            if online.count() == 3 { Ok(()) } else { Err(status) }
        }));
        Some(Self { bricks })
    }

    pub fn mount(&self, link: Option<&Link>) -> Side {
        // The first call waits for the connections, which no row should count.
        let mount = format!(r#"glusterfs --volfile-server={HOST} --volfile-id=bench "$1" && stat "$1""#);
        let side = Side::new("GlusterFS", logged(&mount), Command::new("umount"), link);
        wait(until("three replicas in GlusterFS", async || {
            let name = format!("probe-{}", rand::random::<u64>());
            fs::write(side.root.join(&name), "x").map_err(|e| e.to_string())?;
            let count = self.bricks.iter().filter(|brick| brick.join(&name).exists()).count();
            if count == 3 { Ok(()) } else { Err(format!("a new file has {count}")) }
        }));
        side
    }
}

/// A script that prints the logs if it fails, because they end with the suite. Its daemons inherit no pipe.
fn logged(script: &str) -> Command {
    shell(&format!(
        "cd /var/log/glusterfs || exit; if ({script}) >said.log 2>&1; then cat said.log; else tail *.log; false; fi"
    ))
}
