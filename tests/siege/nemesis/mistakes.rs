//! Faults that operators make: a server goes back to an image or gets timers of its own, and a dump fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::{MENDED_WITHIN, Nemesis};

/// The shortest election timeout, in milliseconds; the longest is twice as long.
const ELECTION_MS: [u64; 3] = [150, 200, 900];

impl Nemesis {
    fn image(&self, at: usize) -> PathBuf {
        self.cluster.root().join(format!("{}.image", self.cluster.nodes[at].name))
    }

    /// Copies the directory of a server, which is down meanwhile.
    pub fn take_image(&mut self, at: usize) {
        self.halt(at);
        copy(&self.cluster.nodes[at].dir, &self.image(at));
        self.start(at);
    }

    /// Ends a server, and replaces its directory by its image.
    pub fn put_image_back(&mut self, at: usize) {
        self.halt(at);
        self.cluster.nodes[at].wipe();
        copy(&self.image(at), &self.cluster.nodes[at].dir);
        fs::remove_dir_all(self.image(at)).unwrap();
        if let Some(disk) = &self.hosts.all[self.host_of[&self.cluster.nodes[at].id]].disk {
            disk.write_back().unwrap();
        }
    }

    /// Waits until the running servers have committed an update. From then on a majority has everything that
    /// a stopped voter has forgotten.
    pub(super) async fn await_commit(&mut self) {
        let began = Instant::now();
        while !self.cluster.command(&["cluster", "label", "siege"]).status.success() {
            assert!(began.elapsed() < MENDED_WITHIN, "two of three servers commit nothing");
            self.supervise();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Starts a metadata server again with other election timers, which it keeps.
    pub(super) fn change_timers(&mut self, at: usize, draw: u64) {
        let min = ELECTION_MS[usize::try_from((draw >> 8) % ELECTION_MS.len() as u64).unwrap()];
        self.halt(at);
        let timers =
            [("POHMELFS_TIMERS__ELECTION_MS_MIN", min), ("POHMELFS_TIMERS__ELECTION_MS_MAX", 2 * min)];
        self.cluster.nodes[at]
            .place
            .variables
            .extend(timers.map(|(name, ms)| (name.into(), ms.to_string().into())));
        self.start(at);
    }

    /// Makes a dump whose output has no room.
    pub(super) fn fail_dump(&mut self, at: usize) {
        let mut dump = pohmelfs_kit::node::program();
        dump.args(["--cluster", &self.cluster.nodes[at].address, "dump", "-"]);
        let output = dump.stdout(fs::File::create("/dev/full").unwrap()).output().unwrap();
        if output.status.code() != Some(1) {
            self.broken.push(format!("a dump without room does not fail: {output:?}"));
        }
    }

    fn halt(&mut self, at: usize) {
        if self.cluster.nodes[at].is_started() {
            self.cluster.nodes[at].kill();
        }
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-rT").args([from, to]).status().unwrap().success());
}
