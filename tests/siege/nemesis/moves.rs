//! Faults that make blocks move: a data server is drained or lost for good, or a policy changes.
//!
//! Holds: every policy used here survives the loss of one server, and needs at most three of the four data
//! servers. A server that was removed comes back empty, under a new id.

use std::time::{Duration, Instant};

use pohmelfs_base::wire::status::Health;
use pohmelfs_base::wire::status::states::WorkState;

use super::{Kind, MENDED_WITHIN, Nemesis};

const POLICIES: [&str; 7] = [
    "set / --erasure 2+1 --cold-after 0",
    "set / --erasure 2+1 --cold-after 2s --block-size 256KiB",
    "set / --erasure off",
    "set / --replicas 2",
    "set / --replicas 3",
    "set /kept --replicas 2 --erasure off",
    "unset /kept",
];

impl Nemesis {
    pub(super) fn change_policy(&mut self, draw: u64) -> Result<(), String> {
        let line = POLICIES[usize::try_from(draw % POLICIES.len() as u64).unwrap()];
        self.say(format!("    policy {line}"));
        let output = self.cluster.command(&Vec::from_iter(["policy"].into_iter().chain(line.split(' '))));
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        assert_ne!(output.status.code(), Some(2), "{said}");
        if output.status.success() { Ok(()) } else { Err(said) }
    }

    /// Starts a drain. The drain may begin even if the command fails, so the caller must always end the
    /// fault.
    pub(super) fn begin_drain(&mut self, node: u64) {
        if let Err(why) = self.command(&["drain", &node.to_string(), "--no-wait"]) {
            self.say(format!("    {why}"));
        }
    }

    /// For `DrainCalledOff`, cancels the drain. Otherwise completes the removal, and prepares a new server on
    /// the same machine. Returns the id of the server that is now on that machine.
    pub(super) async fn end_removal(&mut self, kind: Kind, node: u64) -> u64 {
        let id = node.to_string();
        let began = Instant::now();
        let cancels = kind == Kind::DrainCalledOff;
        loop {
            let words = if cancels { ["drain", &id, "--cancel"] } else { ["remove", &id, "--timeout=10"] };
            match self.command(&words) {
                Ok(_) if cancels => return node,
                Ok(_) => break,
                Err(why) if why.contains("removed already") => break,
                Err(why) if began.elapsed() > MENDED_WITHIN => {
                    self.broken.push(format!("`cluster {}` does not end: {why}", words.join(" ")));
                    return node;
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
            }
            self.supervise();
        }
        let at = self.at(node);
        let new = node + 100;
        let server = &mut self.cluster.nodes[at];
        if server.is_started() {
            server.kill();
        }
        if kind != Kind::Lost {
            server.wipe();
        }
        server.id = new;
        let host = self.host_of.remove(&node).unwrap();
        self.host_of.insert(new, host);
        self.cluster.write_configs();
        self.say(format!("    {} is removed, and joins as node {new}", self.name(new)));
        new
    }

    /// True if no group is moving. Only then does a data server that reports no missing blocks really have
    /// all blocks of its groups.
    pub(super) async fn moves_have_ended(&self) -> bool {
        let Ok(status) = self.cluster.cluster_status().await else { return false };
        let is_idle = |job| {
            status
                .recovery
                .as_ref()
                .and_then(|recovery| recovery.of(job))
                .is_some_and(|work| work.state == WorkState::Idle)
        };
        status.health != Health::Down && ["repair", "drain", "rebalance"].into_iter().all(is_idle)
    }
}
