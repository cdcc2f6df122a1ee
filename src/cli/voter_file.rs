//! The file in which a server remembers the voters that its configuration does not name (decision 0101).
//!
//! `roles` reads it before a start, and keeps it current. Holds: it lies outside the server's directories, so
//! that it outlives their disks. It counts only under the configuration with which it was written, so an
//! operator's new list of servers always wins. A server runs without it if it cannot be read or written.
//! Not here: what a metadata server concludes from it (`meta/raft/former_voters`).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::{DataConfig, MetaConfig, STATE_DIRECTORY};
use crate::runtime;
use crate::runtime::disk::{Disk, RealDisk};
use crate::types::{NodeAddress, NodeId};

/// Time between two looks at the voters, which a server has in memory.
const LOOK_GAP: Duration = Duration::from_millis(200);
/// Pause after a write has failed.
const RETRY_GAP: Duration = Duration::from_secs(30);

type Voters = BTreeMap<NodeId, NodeAddress>;

/// The metadata servers that a configuration names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Configured {
    /// The server's id and those in `peers`. A new address of a peer only says that it has moved.
    Peers(BTreeSet<NodeId>),
    MetaServers(BTreeSet<String>),
}

impl Configured {
    fn names(&self, node: NodeId, address: &NodeAddress) -> bool {
        match self {
            Self::Peers(nodes) => nodes.contains(&node),
            Self::MetaServers(addresses) => addresses.contains(&address.0),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Contents {
    configured: Configured,
    voters: Vec<(NodeId, NodeAddress)>,
}

#[derive(Clone)]
pub(super) struct VoterFile {
    path: PathBuf,
    configured: Configured,
}

impl VoterFile {
    pub(super) fn of_meta(config_file: &Path, config: &MetaConfig) -> Self {
        let peers = config.peers.iter().map(|peer| NodeId(peer.node)).chain([config.node_id()]).collect();
        Self { path: path_of(config_file, config.node_id()), configured: Configured::Peers(peers) }
    }

    pub(super) fn of_data(config_file: &Path, config: &DataConfig) -> Self {
        let addresses = config.meta_servers.iter().cloned().collect();
        Self { path: path_of(config_file, config.node_id()), configured: Configured::MetaServers(addresses) }
    }

    /// The remembered voters.
    pub(super) async fn recall(&self) -> Voters {
        let this = self.clone();
        let file = self.path.display();
        let voters = runtime::blocking("read voters", move || this.read()).await.unwrap_or_else(|error| {
            logs::warn!(%file, %error, "cannot read the remembered voters: only the configured ones count");
            Voters::new()
        });
        if !voters.is_empty() {
            logs::info!(%file, ?voters, "this server remembers voters that its configuration does not name");
        }
        voters
    }

    /// Stores the `current` voters whenever they change. While the server knows none, the file stays.
    pub(super) async fn follow(&self, current: impl Fn() -> Voters) -> Infallible {
        let mut stored = Voters::new();
        let mut reported = Voters::new();
        loop {
            runtime::sleep(LOOK_GAP).await;
            let voters = current();
            if voters.is_empty() || voters == stored {
                continue;
            }
            let this = self.clone();
            let new = voters.clone();
            let Err(error) = runtime::blocking("store voters", move || this.write(new)).await else {
                stored = voters;
                continue;
            };
            if voters != reported {
                logs::warn!(
                    file = %self.path.display(), %error,
                    "cannot remember the voters: write them into this server's configuration"
                );
                reported = voters;
            }
            runtime::sleep(RETRY_GAP).await;
        }
    }

    fn read(&self) -> io::Result<Voters> {
        if !self.path.try_exists()? {
            return Ok(Voters::new());
        }
        let contents: Contents = serde_json::from_slice(&RealDisk.read(&self.path)?)?;
        if contents.configured != self.configured {
            return Ok(Voters::new());
        }
        Ok(contents.voters.into_iter().collect())
    }

    fn write(&self, mut voters: Voters) -> io::Result<()> {
        voters.retain(|node, address| !self.configured.names(*node, address));
        if voters.is_empty() {
            return if self.path.try_exists()? { RealDisk.unlink(&self.path) } else { Ok(()) };
        }
        let contents = Contents { configured: self.configured.clone(), voters: Vec::from_iter(voters) };
        RealDisk.replace(&self.path, &self.path.with_extension("tmp"), &serde_json::to_vec(&contents)?)
    }
}

/// The file lies beside the configuration, except that a service may not write below `/etc`.
fn path_of(config_file: &Path, node: NodeId) -> PathBuf {
    let beside = config_file.with_extension(format!("{node}.voters"));
    match beside.file_name() {
        Some(name) if beside.starts_with("/etc") => Path::new(STATE_DIRECTORY).join(name),
        _ => beside,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(nodes: &[u64]) -> Voters {
        nodes.iter().map(|node| (NodeId(*node), NodeAddress(format!("host{node}:7000")))).collect()
    }

    #[test]
    fn voters_are_remembered_until_the_configuration_names_others() {
        let dir = tempfile::TempDir::new().unwrap();
        let with_peers = |nodes: &[u64]| VoterFile {
            path: dir.path().join("meta.1.voters"),
            configured: Configured::Peers(voters(nodes).into_keys().collect()),
        };
        let file = with_peers(&[1]);
        file.write(voters(&[1, 2, 3])).unwrap();
        assert_eq!(file.read().unwrap(), voters(&[2, 3]));
        assert_eq!(with_peers(&[1, 4, 5]).read().unwrap(), voters(&[]));
        file.write(voters(&[1])).unwrap();
        assert!(!file.path.exists(), "the cluster has shrunk to its founder");
    }

    #[test]
    fn the_service_remembers_in_its_state_directory() {
        let of = |file: &str| path_of(Path::new(file), NodeId(1));
        assert_eq!(of("/etc/pohmelfs/pohmelfs.toml"), Path::new("/var/lib/pohmelfs/pohmelfs.1.voters"));
        assert_eq!(of("/srv/10.0.0.1.toml"), Path::new("/srv/10.0.0.1.1.voters"));
    }
}
