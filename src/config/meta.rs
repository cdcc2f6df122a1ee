//! The configuration of a metadata server.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::mistakes::Mistakes;
use super::{
    ConfigError, check_address, check_advertised, check_given_out, check_listen, check_name, check_node,
    check_range, check_rate, http_address,
};
use crate::types::{BLOCK_LEN_MAX, Layout, MetaNode, NodeAddress, NodeId};
use crate::wire::{Program, VersionRange};

/// The maximum number of servers in `peers`. It leaves room for all members that a cluster may have, and for
/// some former members.
const PEERS_MAX: usize = 16;
/// The numbers of voters that can found a cluster.
pub(super) const FOUNDER_COUNTS: [usize; 3] = [1, 3, 5];
/// The memory of an idle server: its program, stacks and buffers.
const PROGRAM_BYTES: u64 = 48 << 20;

/// Configuration of a metadata server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MetaConfig {
    /// Raft id of this server: unique in the cluster, never reused.
    pub node: u64,
    /// Display name.
    pub name: String,
    /// IP:PORT for RPCs of clients and other servers.
    pub listen: String,
    /// Let root's local programs connect over a Unix socket, which saves CPU time. Disable it if a firewall
    /// or packet capture must see that traffic.
    #[serde(default = "super::yes")]
    pub unix_socket: bool,
    /// Advertised HOST:PORT. Empty: this server's address in `peers`, or else `listen`.
    #[serde(default)]
    pub advertise: String,
    /// IP:PORT for HTTP. Empty: no HTTP.
    #[serde(default)]
    pub http_listen: String,
    /// Advertised HOST:PORT for HTTP. Empty: `http_listen`, with the advertised host in place of a wildcard.
    #[serde(default)]
    pub http_advertise: String,
    /// Whether the dashboard lists files. Unless the server requires keys, everybody who reaches the HTTP
    /// port then sees all names, sizes and owners.
    #[serde(default)]
    pub http_files: bool,
    /// The file from `pohmelfs keys server`, absolute or relative to the configuration. Empty: no TLS, and
    /// everybody who reaches this server may do everything.
    #[serde(default)]
    #[schema(value_type = String)]
    pub key_file: PathBuf,
    /// Talk to clients and servers without a key, as while a cluster switches to TLS. Beyond loopback, a new
    /// cluster needs this or `key_file`.
    #[serde(default)]
    pub allow_keyless: bool,
    /// Where this server keeps its log, snapshots and database.
    #[schema(value_type = String)]
    pub directory: PathBuf,
    /// The initial voters, including this server. Each of them needs the same list: together they found the
    /// cluster. Later the cluster itself keeps the list of members, and `peers` only helps to find members
    /// that have moved. With `join`, the list names existing members, which this server contacts.
    pub peers: Vec<Peer>,
    /// Do not bootstrap a cluster. An empty server waits until `pohmelfs cluster add` adds it to its peers'
    /// cluster.
    #[serde(default)]
    pub join: bool,
    /// Replication factor of a new cluster, 1 to 5. `pohmelfs policy set` changes it later.
    #[serde(default = "MetaConfig::default_replicas")]
    pub replicas: u8,
    /// Write quorum of a new cluster: the durable replicas that suffice while a data server does not answer.
    #[serde(default = "MetaConfig::default_durable_min")]
    pub durable_min: u8,
    /// Make write-back the default of mounts that start afterwards. A crashing mount loses up to a second of
    /// changes that were not fsynced. Cluster-wide; `pohmelfs init` enables it.
    #[serde(default)]
    pub write_back: bool,
    /// Timers of this server.
    #[serde(default)]
    pub timers: MetaTimers,
    /// Limits of this server.
    #[serde(default)]
    pub limits: MetaLimits,
    /// The program that this server reports in its hello. The configuration file has no key for this field;
    /// tests set it.
    #[serde(skip, default = "Program::this")]
    pub program: Program,
    /// The protocol versions that this server speaks. The configuration file has no key for this field; tests
    /// set it.
    #[serde(skip, default = "MetaConfig::protocol")]
    pub versions: VersionRange,
}

/// An entry of `peers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Raft id of the server.
    pub node: u64,
    /// Display name of the peer.
    pub name: String,
    /// HOST:PORT of the peer. Names are resolved at every connect, and need not resolve at startup.
    pub address: String,
    /// HOST:PORT of the peer's HTTP, if known.
    #[serde(default)]
    pub http: String,
}

/// Timers of a metadata server, in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MetaTimers {
    /// Raft heartbeat interval. At most half of `election_ms_min`.
    pub heartbeat_ms: u64,
    /// Minimum of the random backoff after a failed election.
    pub election_ms_min: u64,
    /// Election timeout: how long the leader may be silent. Also the maximum backoff after a failed election.
    pub election_ms_max: u64,
    /// Longest session timeout that a client may request.
    pub session_ttl_ms: u64,
    /// Silence after which a data server is `Suspect`.
    pub suspect_ms: u64,
    /// Silence after which a data server is `Down`.
    pub down_ms: u64,
    /// Silence after which a `Down` data server's blocks are re-replicated.
    pub repair_ms: u64,
    /// Idle time before a file is compacted or converted. A busy file waits up to ten times as long.
    pub rewrite_ms: u64,
    /// Timeout of a request that finds no leader, unless its deadline is earlier.
    pub request_ms: u64,
    /// Grace period after a restore, in which older unreferenced blocks stay in case a newer dump appears. 0:
    /// none.
    pub reclaim_grace_ms: u64,
}

impl Default for MetaTimers {
    fn default() -> Self {
        Self {
            heartbeat_ms: 50,
            election_ms_min: 200,
            election_ms_max: 400,
            session_ttl_ms: 15_000,
            suspect_ms: 1_500,
            down_ms: 10_000,
            repair_ms: 600_000,
            rewrite_ms: 60_000,
            request_ms: 10_000,
            reclaim_grace_ms: 24 * 3_600_000,
        }
    }
}

/// Limits of a metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MetaLimits {
    /// Connection limit. Further connections are refused.
    pub connection_count: u32,
    /// Limit of concurrent requests; further ones get Busy and are retried. The last quarter is reserved for
    /// connections with few requests.
    pub in_flight: u32,
    /// Memory limit for requests in flight. 0: a sixteenth of the memory, from 16 to 256 MiB.
    pub request_bytes: u64,
    /// Average rate limit per client address; excess requests are delayed. 0: no limit.
    pub requests_per_second: u32,
    /// Cluster-wide limit of sessions: mounts and library clients.
    pub sessions: u32,
    /// Write buffer of the database; updates are throttled while it is full. 0: a sixteenth of the memory, up
    /// to 512 MiB.
    pub overlay_bytes: u64,
    /// Cache in front of the database. 0: an eighth of the machine's or cgroup's memory.
    pub cache_bytes: u64,
    /// Size of the database's own cache. 0: a thirty-second of the memory, up to 64 MiB.
    pub sled_cache_bytes: u64,
    /// Log entries between two Raft snapshots.
    pub snapshot_entries: u64,
    /// Log entries kept behind a snapshot, so that a briefly absent follower needs none.
    pub keep_entries: u64,
    /// Size at which the Raft log is compacted, with a new snapshot if necessary; at most an eighth of the
    /// disk. Entries have up to 512 KiB, under load mostly 5 to 50. The log is also cut to between 64 and
    /// 256 MiB, and less when idle.
    pub log_bytes: u64,
}

impl Default for MetaLimits {
    fn default() -> Self {
        Self {
            connection_count: 32_768,
            in_flight: 8192,
            request_bytes: 0,
            requests_per_second: 0,
            sessions: 65_536,
            overlay_bytes: 0,
            cache_bytes: 0,
            sled_cache_bytes: 0,
            snapshot_entries: 100_000,
            keep_entries: 20_000,
            log_bytes: 4 << 30,
        }
    }
}

impl MetaConfig {
    const fn default_replicas() -> u8 {
        3
    }

    const fn default_durable_min() -> u8 {
        2
    }

    const fn protocol() -> VersionRange {
        VersionRange::OURS
    }

    /// A configuration with every key set: the pattern that keys are checked against, and a starting point
    /// for tests.
    #[must_use]
    pub fn example() -> Self {
        let peer = |i: u64| Peer {
            node: i,
            name: format!("meta-{i}"),
            address: format!("127.0.0.1:{}", 7000 + i),
            http: format!("127.0.0.1:{}", 8000 + i),
        };
        Self {
            node: 1,
            name: "meta-1".to_owned(),
            listen: "127.0.0.1:7001".to_owned(),
            unix_socket: true,
            advertise: "127.0.0.1:7001".to_owned(),
            http_listen: "127.0.0.1:8001".to_owned(),
            http_advertise: "127.0.0.1:8001".to_owned(),
            http_files: true,
            key_file: PathBuf::new(),
            allow_keyless: false,
            write_back: false,
            directory: PathBuf::from("/var/lib/pohmelfs/meta-1"),
            peers: (1..=3).map(peer).collect(),
            join: false,
            replicas: Self::default_replicas(),
            durable_min: Self::default_durable_min(),
            timers: MetaTimers::default(),
            limits: MetaLimits::default(),
            program: Program::this(),
            versions: Self::protocol(),
        }
    }

    /// The id of this server.
    #[must_use]
    pub const fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// Where others reach this server.
    #[must_use]
    pub fn address(&self) -> NodeAddress {
        let own = self.peers.iter().find(|peer| peer.node == self.node).map(|own| &own.address);
        let told = if self.advertise.is_empty() { own.unwrap_or(&self.listen) } else { &self.advertise };
        NodeAddress(told.clone())
    }

    /// Where others reach the HTTP of this server; empty if it serves none.
    #[must_use]
    pub fn http_address(&self) -> NodeAddress {
        http_address(&self.http_listen, &self.http_advertise, &self.address())
    }

    /// This server, as it describes itself to the cluster.
    #[must_use]
    pub fn own(&self) -> MetaNode {
        MetaNode {
            node: self.node_id(),
            name: self.name.clone(),
            address: self.address(),
            http: self.http_address(),
        }
    }

    /// The servers in `peers`: the initial voters as they enter the first cluster map, or the members that a
    /// new server asks.
    #[must_use]
    pub fn servers(&self) -> Vec<MetaNode> {
        let voter = |peer: &Peer| MetaNode {
            node: NodeId(peer.node),
            name: peer.name.clone(),
            address: NodeAddress(peer.address.clone()),
            http: NodeAddress(peer.http.clone()),
        };
        self.peers.iter().map(voter).collect()
    }

    /// The layout of new files.
    #[must_use]
    pub const fn layout(&self) -> Layout {
        Layout { replica_count: self.replicas, durable_min: self.durable_min, block_len: BLOCK_LEN_MAX }
    }

    /// The layout with which this server founds a cluster. `None` if the server joins a cluster: it then
    /// takes over that cluster's layout.
    #[must_use]
    pub const fn founds_with(&self) -> Option<Layout> {
        if self.join { None } else { Some(self.layout()) }
    }

    /// Adds every value that is not allowed to `found`.
    pub(super) fn check(&self, found: &mut Mistakes) {
        found.note(check_node("node", self.node));
        found.note(check_name("name", &self.name));
        // A single server may listen on any free port, because no other server has to find it by its
        // configuration.
        let alone = self.peers.len() == 1 && !self.join;
        found.note(check_listen("listen", &self.listen, alone));
        if !self.advertise.is_empty() {
            found.note(check_given_out("advertise", &self.advertise));
        }
        if !self.http_listen.is_empty() {
            found.note(check_listen("http_listen", &self.http_listen, true));
            if self.http_listen == self.listen && !self.listen.ends_with(":0") {
                found.add(ConfigError::value("http_listen", &self.http_listen, "another port than `listen`"));
            }
        }
        if !self.http_advertise.is_empty() {
            found.note(check_given_out("http_advertise", &self.http_advertise));
        }
        if self.directory.as_os_str().is_empty() {
            found.add(ConfigError::value("directory", "\"\"", "the path of a directory"));
        }
        self.check_peers(alone, found);
        found.note(check_advertised(&self.address().0, &self.advertise));
        found.note(check_range("replicas", self.replicas, 1, Layout::REPLICAS_MAX));
        if self.durable_min < 1 || self.durable_min > self.replicas {
            let allowed = format!("1 to {} (the value of replicas)", self.replicas);
            found.add(ConfigError::value("durable_min", self.durable_min, allowed));
        }
        self.timers.check(found);
        self.limits.check(found);
    }

    fn check_peers(&self, alone: bool, found: &mut Mistakes) {
        let count = self.peers.len();
        if self.join && !(1..=PEERS_MAX).contains(&count) {
            let allowed = format!("1 to {PEERS_MAX} servers of the cluster that this one is to join");
            found.add(ConfigError::value("peers", format!("{count} entries"), allowed));
        }
        if !self.join && !FOUNDER_COUNTS.contains(&count) {
            let allowed = "a list of 1, 3 or 5 initial voters, this one among them (an even number survives no \
                           more failures than one less); or set join = true for a server that is added later";
            found.add(ConfigError::value("peers", format!("{count} entries"), allowed));
        }
        let mut ids = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for peer in &self.peers {
            found.note(check_node("peers.node", peer.node));
            found.note(check_name("peers.name", &peer.name));
            found.note(check_address("peers.address", &peer.address, alone));
            if !peer.http.is_empty() {
                found.note(check_address("peers.http", &peer.http, alone));
            }
            if !ids.insert(peer.node) {
                found.add(ConfigError::value("peers.node", peer.node, "unique: two peers have it"));
            }
            if !names.insert(&peer.name) {
                found.add(ConfigError::value("peers.name", &peer.name, "unique: two peers have it"));
            }
            if !addresses.insert(&peer.address) {
                found.add(ConfigError::value("peers.address", &peer.address, "unique: two peers have it"));
            }
        }
        match self.peers.iter().find(|p| p.node == self.node) {
            None if self.join => {}
            Some(_) if self.join && count == 1 => {
                let allowed = "other servers of the cluster that this one is to join (join = true)";
                found.add(ConfigError::value("peers", "this server alone", allowed))
            }
            None => {
                let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
                let allowed = format!(
                    "one of the ids in peers ({}): a server lists itself too, unless it is added later (join = true)",
                    ids.join(", ")
                );
                found.add(ConfigError::value("node", self.node, allowed))
            }
            Some(own) if own.name != self.name => {
                let allowed = format!("{} (the name that peers gives to node {})", own.name, self.node);
                found.add(ConfigError::value("name", &self.name, allowed))
            }
            Some(_) => {}
        }
    }
}

impl MetaTimers {
    fn check(&self, found: &mut Mistakes) {
        found.note(check_range("timers.heartbeat_ms", self.heartbeat_ms, 10, 10_000));
        if self.election_ms_min < self.heartbeat_ms.saturating_mul(2) {
            let allowed = format!(
                "at least {} (twice timers.heartbeat_ms), so that one late heartbeat does not depose a healthy leader",
                self.heartbeat_ms.saturating_mul(2)
            );
            found.add(ConfigError::value("timers.election_ms_min", self.election_ms_min, allowed));
        }
        if self.election_ms_max <= self.election_ms_min || self.election_ms_max > 120_000 {
            let allowed = format!("above timers.election_ms_min ({}), up to 120000", self.election_ms_min);
            found.add(ConfigError::value("timers.election_ms_max", self.election_ms_max, allowed));
        }
        found.note(check_range("timers.session_ttl_ms", self.session_ttl_ms, 1_000, 600_000));
        found.note(check_range("timers.suspect_ms", self.suspect_ms, 200, 600_000));
        if self.down_ms <= self.suspect_ms || self.down_ms > 3_600_000 {
            let allowed = format!("above timers.suspect_ms ({}), up to 3600000", self.suspect_ms);
            found.add(ConfigError::value("timers.down_ms", self.down_ms, allowed));
        }
        found.note(check_range("timers.rewrite_ms", self.rewrite_ms, 100, 24 * 3_600_000));
        found.note(check_range("timers.repair_ms", self.repair_ms, 1_000, 30 * 24 * 3_600_000));
        if self.request_ms <= self.election_ms_max || self.request_ms > 600_000 {
            let allowed = format!(
                "above timers.election_ms_max ({}), so that requests outlast a change of leader, up to 600000",
                self.election_ms_max
            );
            found.add(ConfigError::value("timers.request_ms", self.request_ms, allowed));
        }
        found.note(check_range("timers.reclaim_grace_ms", self.reclaim_grace_ms, 0, 365 * 24 * 3_600_000));
    }
}

impl MetaLimits {
    /// These limits for a server with `memory` bytes: each size of 0 becomes its part of the memory. The
    /// parts leave half of it free, because a batch for the database copies the overlay twice.
    #[must_use]
    pub fn within(&self, memory: u64) -> Self {
        let or = |given: u64, part: u64, least: u64, most: u64| match given {
            0 => (memory / part).clamp(least, most),
            given => given,
        };
        Self {
            request_bytes: or(self.request_bytes, 16, 16 << 20, 256 << 20),
            overlay_bytes: or(self.overlay_bytes, 16, 1 << 20, 512 << 20),
            cache_bytes: or(self.cache_bytes, 8, 1 << 20, 1 << 40),
            sled_cache_bytes: or(self.sled_cache_bytes, 32, 1 << 20, 64 << 20),
            ..self.clone()
        }
    }

    /// The memory that a server with these limits may need for them, in bytes.
    #[must_use]
    pub const fn memory_needed(&self) -> u64 {
        PROGRAM_BYTES + self.request_bytes + 3 * self.overlay_bytes + self.cache_bytes + self.sled_cache_bytes
    }

    fn check(&self, found: &mut Mistakes) {
        found.note(check_range("limits.connection_count", self.connection_count, 8, 1_000_000));
        found.note(check_range("limits.in_flight", self.in_flight, 8, 1_000_000));
        found.note(check_rate(self.requests_per_second));
        found.note(check_range("limits.sessions", self.sessions, 8, 1_000_000));
        let sizes = [
            ("limits.request_bytes", self.request_bytes, 16 << 20),
            ("limits.overlay_bytes", self.overlay_bytes, 1 << 20),
            ("limits.cache_bytes", self.cache_bytes, 1 << 20),
            ("limits.sled_cache_bytes", self.sled_cache_bytes, 1 << 20),
        ];
        for (key, size, least) in sizes.into_iter().filter(|(_, size, _)| *size != 0) {
            found.note(check_range(key, size, least, 1 << 40));
        }
        found.note(check_range("limits.snapshot_entries", self.snapshot_entries, 100, 1_000_000_000));
        found.note(check_range("limits.keep_entries", self.keep_entries, 0, 1_000_000_000));
        found.note(check_range("limits.log_bytes", self.log_bytes, 256 << 20, 1 << 40));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl MetaConfig {
        pub(crate) fn validate(&self) -> Result<(), ConfigError> {
            let mut found = Mistakes::default();
            self.check(&mut found);
            found.result()
        }
    }

    fn refused(change: impl FnOnce(&mut MetaConfig)) -> String {
        let mut config = MetaConfig::example();
        change(&mut config);
        config.validate().unwrap_err().to_string()
    }

    fn refused_for(key: &str, change: impl FnOnce(&mut MetaConfig)) {
        let told = refused(change);
        assert!(told.starts_with(&format!("{key} = ")), "wanted a refusal of {key}, got: {told}");
    }

    #[test]
    fn the_example_is_fine() {
        MetaConfig::example().validate().unwrap();
    }

    #[test]
    fn ids_names_and_addresses_are_unique() {
        refused_for("peers.node", |c| c.peers[1].node = 3);
        refused_for("peers.name", |c| c.peers[1].name = "meta-3".into());
        refused_for("peers.address", |c| c.peers[1].address = c.peers[2].address.clone());
        refused_for("peers.node", |c| c.peers[1].node = 0);
    }

    #[test]
    fn a_server_lists_itself() {
        let told = refused(|c| c.node = 9);
        let wanted = "node = 9: must be one of the ids in peers (1, 2, 3): a server lists itself too";
        assert!(told.starts_with(wanted) && told.contains("join = true"), "{told}");
        refused_for("name", |c| c.name = "meta-2".into());
        refused_for("node", |c| c.node = 0);
        refused_for("name", |c| c.name = "a b".into());
    }

    #[test]
    fn voters_are_odd_in_number() {
        refused_for("peers", |c| c.peers.clear());
        let told = refused(|c| drop(c.peers.pop()));
        assert!(told.starts_with("peers = 2 entries: must be a list of 1, 3 or 5"), "{told}");
    }

    #[test]
    fn a_server_that_is_added_later_lists_others() {
        let with = |change: fn(&mut MetaConfig)| {
            let mut config =
                MetaConfig { node: 9, name: "meta-9".into(), join: true, ..MetaConfig::example() };
            change(&mut config);
            config.validate().map_err(|e| e.to_string())
        };
        assert_eq!(with(|_| {}), Ok(()));
        assert_eq!(with(|c| drop(c.peers.pop())), Ok(()), "two servers to ask are enough");
        assert_eq!(with(|c| (c.node, c.name) = (3, "meta-3".into())), Ok(()), "it rejoins with a new disk");
        assert!(with(|c| c.peers.clear()).is_err());
        let told = with(|c| {
            c.peers.truncate(1);
            c.node = 1;
            c.name = "meta-1".into();
        });
        assert!(told.unwrap_err().contains("this server alone"));
    }

    #[test]
    fn replicas_and_the_write_rule_fit() {
        refused_for("replicas", |c| c.replicas = 0);
        refused_for("replicas", |c| c.replicas = 6);
        refused_for("durable_min", |c| c.durable_min = 0);
        refused_for("durable_min", |c| c.durable_min = 4);
    }

    #[test]
    fn timers_leave_room_for_each_other() {
        refused_for("timers.heartbeat_ms", |c| c.timers.heartbeat_ms = 0);
        refused_for("timers.election_ms_min", |c| c.timers.election_ms_min = c.timers.heartbeat_ms);
        refused_for("timers.election_ms_min", |c| c.timers.heartbeat_ms = 5_000);
        refused_for("timers.election_ms_max", |c| c.timers.election_ms_max = c.timers.election_ms_min);
        refused_for("timers.session_ttl_ms", |c| c.timers.session_ttl_ms = 0);
        refused_for("timers.down_ms", |c| c.timers.down_ms = c.timers.suspect_ms);
        refused_for("timers.request_ms", |c| c.timers.request_ms = c.timers.election_ms_max);
        refused_for("timers.reclaim_grace_ms", |c| c.timers.reclaim_grace_ms = u64::MAX);
    }

    #[test]
    fn invalid_addresses_are_refused() {
        refused_for("listen", |c| c.listen = "7001".into());
        refused_for("listen", |c| c.listen = "meta-1:7001".into());
        refused_for("listen", |c| c.listen = "127.0.0.1:70001".into());
        refused_for("advertise", |c| c.advertise = ":7001".into());
        refused_for("advertise", |c| c.advertise = "meta-1:0".into());
        refused_for("advertise", |c| c.advertise = "0.0.0.0:7001".into());
        refused_for("advertise", |c| c.advertise = "[::]:7001".into());
        refused_for("http_advertise", |c| c.http_advertise = "0.0.0.0:8001".into());
        refused_for("http_listen", |c| c.http_listen = "x".into());
        refused_for("http_listen", |c| c.http_listen = c.listen.clone());
        refused_for("peers.address", |c| c.peers[0].address = "meta-1".into());
        refused_for("peers.address", |c| c.peers[0].address = "a:b:1".into());
        refused_for("directory", |c| c.directory = PathBuf::new());
    }

    /// If a server listens on all addresses, its entry in `peers` gives its advertised address, and also the
    /// host of its HTTP address. A server that joins is not in `peers`, so it has to say where it is reached.
    #[test]
    fn a_server_that_listens_on_all_addresses_is_reached_where_peers_say() {
        let everywhere = |c: &mut MetaConfig| {
            c.listen = "0.0.0.0:7001".into();
            c.advertise = String::new();
            c.http_listen = "0.0.0.0:8001".into();
            c.http_advertise = String::new();
        };
        let mut fine = MetaConfig::example();
        fine.peers[0].address = "host1:7001".into();
        everywhere(&mut fine);
        fine.validate().unwrap();
        assert_eq!(fine.address().0, "host1:7001");
        assert_eq!(fine.http_address().0, "host1:8001");
        fine.advertise = "host9:7001".into();
        assert_eq!(fine.address().0, "host9:7001");
        refused_for("advertise", |c| {
            everywhere(c);
            c.node = 9;
            c.name = "meta-9".into();
            c.join = true;
        });
    }

    #[test]
    fn only_a_single_server_may_listen_on_any_free_port() {
        let told = refused(|c| c.listen = "127.0.0.1:0".into());
        assert!(told.starts_with("listen = 127.0.0.1:0: must be a port from 1 to 65535"), "{told}");
        let mut alone = MetaConfig::example();
        alone.peers.truncate(1);
        alone.listen = "127.0.0.1:0".into();
        alone.advertise = String::new();
        alone.http_listen = "127.0.0.1:0".into();
        alone.validate().unwrap();
    }

    #[test]
    fn sizes_that_are_not_set_fit_the_memory() {
        for memory in [128 << 20, 512 << 20, 4 << 30, 1 << 40] {
            assert!(MetaLimits::default().within(memory).memory_needed() < memory, "{memory}");
        }
        let large = MetaLimits::default().within(64 << 30);
        assert_eq!(
            [large.request_bytes, large.overlay_bytes, large.sled_cache_bytes],
            [256, 512, 64].map(|n| n << 20)
        );
        let given = MetaLimits { overlay_bytes: 512 << 20, ..MetaLimits::default() }.within(512 << 20);
        assert!(given.overlay_bytes == 512 << 20 && given.memory_needed() > 512 << 20);
    }

    #[test]
    fn limits_are_bounded() {
        refused_for("limits.connection_count", |c| c.limits.connection_count = 0);
        refused_for("limits.in_flight", |c| c.limits.in_flight = 0);
        refused_for("limits.request_bytes", |c| c.limits.request_bytes = 1);
        refused_for("limits.requests_per_second", |c| c.limits.requests_per_second = 1);
        refused_for("limits.sessions", |c| c.limits.sessions = 0);
        refused_for("limits.overlay_bytes", |c| c.limits.overlay_bytes = 5);
        refused_for("limits.snapshot_entries", |c| c.limits.snapshot_entries = 0);
        refused_for("limits.log_bytes", |c| c.limits.log_bytes = 0);
    }
}
