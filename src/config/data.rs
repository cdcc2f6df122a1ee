//! The configuration of a data server.

use std::collections::BTreeSet;
use std::path::{Component, PathBuf};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::mistakes::Mistakes;
use super::{
    ConfigError, check_address, check_advertised, check_given_out, check_listen, check_name, check_node,
    check_range, check_rate, http_address,
};
use crate::types::{DomainLabel, NodeAddress, NodeId, Tier};

/// Configuration of a data server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DataConfig {
    /// Id, unique among all servers of the cluster. A permanent replacement takes over id and name.
    pub node: u64,
    /// Display name, unique in the cluster.
    pub name: String,
    /// IP:PORT for block transfers. Port 0 registers any free port, and needs an empty `advertise`.
    pub listen: String,
    /// Let root's local programs connect over a Unix socket, which saves CPU time. Disable it if a firewall
    /// or packet capture must see that traffic.
    #[serde(default = "super::yes")]
    pub unix_socket: bool,
    /// Advertised HOST:PORT. Empty: `listen`.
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
    /// HOST:PORT of the metadata servers. Names are resolved at every connect, and need not resolve at
    /// startup.
    pub meta_servers: Vec<String>,
    /// Block storage: 1 to 120 local or remote-mounted directories.
    #[schema(value_type = Vec<String>)]
    pub directories: Vec<PathBuf>,
    /// How this server uses several directories.
    #[serde(default)]
    pub mode: DirectoryMode,
    /// Local copies of each block with mode `mirror`; otherwise 0.
    #[serde(default)]
    pub mirror_count: u8,
    /// Failure domain; a block's replicas go to different ones. Empty: this server's name.
    #[serde(default)]
    pub domain: String,
    /// `fast` reserves this server for directories with `policy set --tier fast`. Data servers on one machine
    /// need the same `domain`.
    #[serde(default)]
    pub tier: Tier,
    /// Give up missing directories permanently, so that new ones may replace them. Set it for one start only.
    /// Otherwise an empty directory counts as an unmounted disk.
    #[serde(default)]
    pub forget_missing: bool,
    /// Space that writers leave free on each directory's filesystem. Rewrites that free space may borrow
    /// half, up to 32 MiB.
    #[serde(default = "DataConfig::default_reserve_bytes")]
    pub reserve_bytes: u64,
    /// Timers of this server.
    #[serde(default)]
    pub timers: DataTimers,
    /// Limits of this server.
    #[serde(default)]
    pub limits: DataLimits,
}

/// How a data server uses several directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DirectoryMode {
    /// Each block is kept in one directory.
    #[default]
    Spread,
    /// Each block is kept in `mirror_count` directories.
    Mirror,
}

/// Timers of a data server, in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DataTimers {
    /// Heartbeat interval.
    pub heartbeat_ms: u64,
    /// Idle timeout for fetching a block from another data server.
    pub request_ms: u64,
    /// Scrub period, in which every block's checksum is verified. 0: never.
    pub scrub_ms: u64,
}

impl Default for DataTimers {
    fn default() -> Self {
        Self { heartbeat_ms: 300, request_ms: 20_000, scrub_ms: 7 * 24 * 3_600_000 }
    }
}

/// Limits of a data server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DataLimits {
    /// Connection limit. Further connections are refused.
    pub connection_count: u32,
    /// Limit of concurrent requests, each buffering up to a block; further ones get Busy and are retried. A
    /// read counts by its length, down to 1/32. The last quarter is reserved for idle connections. 0: what
    /// fits in a quarter of the memory, from 8 to 128.
    pub in_flight: u32,
    /// Average rate limit per client address; excess requests are delayed. 0: no limit.
    pub requests_per_second: u32,
    /// Threads per directory for short reads and writes. Bulk work has as many. While reads wait for a disk
    /// that answers within a millisecond, they get up to eight times as many.
    pub threads: u16,
}

impl Default for DataLimits {
    fn default() -> Self {
        Self { connection_count: 4096, in_flight: 0, requests_per_second: 0, threads: 8 }
    }
}

impl DataLimits {
    /// These limits for a server with `memory` bytes.
    #[must_use]
    pub fn within(&self, memory: u64) -> Self {
        let blocks = u32::try_from(memory / 4 / u64::from(crate::types::BLOCK_LEN_MAX)).unwrap_or(u32::MAX);
        let in_flight = if self.in_flight == 0 { blocks.clamp(8, 128) } else { self.in_flight };
        Self { in_flight, ..self.clone() }
    }
}

impl DataConfig {
    /// The most directories of one server: more than the largest enclosures have bays.
    pub const DIRECTORIES_MAX: usize = 120;

    const fn default_reserve_bytes() -> u64 {
        256 << 20
    }

    /// A configuration with every key set: the pattern that keys are checked against, and a starting point
    /// for tests.
    #[must_use]
    pub fn example() -> Self {
        Self {
            node: 101,
            name: "data-1".to_owned(),
            listen: "127.0.0.1:7101".to_owned(),
            unix_socket: true,
            advertise: "127.0.0.1:7101".to_owned(),
            http_listen: "127.0.0.1:8101".to_owned(),
            http_advertise: "127.0.0.1:8101".to_owned(),
            http_files: true,
            key_file: PathBuf::new(),
            allow_keyless: false,
            meta_servers: (1..=3).map(|i| format!("127.0.0.1:{}", 7000 + i)).collect(),
            directories: vec![PathBuf::from("/var/lib/pohmelfs/data-1")],
            mode: DirectoryMode::Spread,
            mirror_count: 0,
            domain: "data-1".to_owned(),
            tier: Tier::Standard,
            forget_missing: false,
            reserve_bytes: Self::default_reserve_bytes(),
            timers: DataTimers::default(),
            limits: DataLimits::default(),
        }
    }

    /// The id of this server.
    #[must_use]
    pub const fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// The address at which others reach this server. If `listen` has port 0, the caller must first replace
    /// the 0 with the port that the server got.
    #[must_use]
    pub fn address(&self) -> NodeAddress {
        NodeAddress(if self.advertise.is_empty() { &self.listen } else { &self.advertise }.clone())
    }

    /// Where others reach the HTTP of this server; empty if it serves none.
    #[must_use]
    pub fn http_address(&self) -> NodeAddress {
        http_address(&self.http_listen, &self.http_advertise, &self.address())
    }

    /// The failure domain of this server.
    #[must_use]
    pub fn domain_label(&self) -> DomainLabel {
        DomainLabel(if self.domain.is_empty() { &self.name } else { &self.domain }.clone())
    }

    /// Number of directories that each block is kept in: 1 with mode `spread`.
    #[must_use]
    pub const fn copies(&self) -> u8 {
        match self.mode {
            DirectoryMode::Spread => 1,
            DirectoryMode::Mirror => self.mirror_count,
        }
    }

    /// Adds every value that is not allowed to `found`.
    pub(super) fn check(&self, found: &mut Mistakes) {
        found.note(check_node("node", self.node));
        found.note(check_name("name", &self.name));
        found.note(check_listen("listen", &self.listen, self.advertise.is_empty()));
        found.note(check_advertised(&self.listen, &self.advertise));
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
        if !self.domain.is_empty() {
            found.note(check_name("domain", &self.domain));
        }
        if self.meta_servers.is_empty() {
            found.add(ConfigError::value(
                "meta_servers",
                "[]",
                "a list with the address of at least one metadata server",
            ));
        }
        let mut seen = BTreeSet::new();
        for address in &self.meta_servers {
            found.note(check_address("meta_servers", address, false));
            if !seen.insert(address) {
                found.add(ConfigError::value("meta_servers", address, "unique: it is listed twice"));
            }
        }
        self.check_directories(found);
        found.note(check_range("reserve_bytes", self.reserve_bytes, 0, 1 << 50));
        found.note(check_range("timers.heartbeat_ms", self.timers.heartbeat_ms, 50, 60_000));
        found.note(check_range("timers.request_ms", self.timers.request_ms, 1_000, 600_000));
        if self.timers.scrub_ms != 0 {
            found.note(check_range("timers.scrub_ms", self.timers.scrub_ms, 1_000, 365 * 24 * 3_600_000));
        }
        found.note(check_range("limits.connection_count", self.limits.connection_count, 8, 1_000_000));
        if self.limits.in_flight != 0 {
            found.note(check_range("limits.in_flight", self.limits.in_flight, 4, 100_000));
        }
        found.note(check_rate(self.limits.requests_per_second));
        found.note(check_range("limits.threads", self.limits.threads, 1, 256));
    }

    fn check_directories(&self, found: &mut Mistakes) {
        if self.directories.is_empty() || self.directories.len() > Self::DIRECTORIES_MAX {
            let value = format!("{} entries", self.directories.len());
            let allowed = format!("a list of 1 to {} directories", Self::DIRECTORIES_MAX);
            found.add(ConfigError::value("directories", value, allowed));
        }
        let mut seen: BTreeSet<PathBuf> = BTreeSet::new();
        for directory in &self.directories {
            if directory.as_os_str().is_empty() {
                found.add(ConfigError::value("directories", "\"\"", "paths that are not empty"));
                continue;
            }
            // `/a`, `/a/` and `/a/./` are the same directory: two mirrors of a block there would really be
            // one copy.
            let plain: PathBuf = directory.components().filter(|c| *c != Component::CurDir).collect();
            if let Some(other) = seen.iter().find(|s| s.starts_with(&plain) || plain.starts_with(s)) {
                let allowed = format!("neither listed twice nor inside another one ({})", other.display());
                found.add(ConfigError::value("directories", directory.display(), allowed));
            }
            seen.insert(plain);
        }
        let count = self.directories.len();
        match self.mode {
            DirectoryMode::Spread if self.mirror_count > 1 => {
                found.add(ConfigError::value("mirror_count", self.mirror_count, "0 with mode = \"spread\""))
            }
            DirectoryMode::Mirror if self.mirror_count < 2 || usize::from(self.mirror_count) > count => {
                let allowed = if count < 2 {
                    "2 or more, with at least as many directories (there is only one)".to_owned()
                } else {
                    format!("2 to {count} (the number of directories) with mode = \"mirror\"")
                };
                found.add(ConfigError::value("mirror_count", self.mirror_count, allowed))
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl DataConfig {
        pub(crate) fn validate(&self) -> Result<(), ConfigError> {
            let mut found = Mistakes::default();
            self.check(&mut found);
            found.result()
        }
    }

    #[test]
    fn requests_fit_the_memory_unless_their_number_is_set() {
        let of = |in_flight, mib: u64| {
            DataLimits { in_flight, ..DataLimits::default() }.within(mib << 20).in_flight
        };
        assert_eq!([of(0, 64), of(0, 512), of(0, 1 << 20), of(200, 512)], [8, 32, 128, 200]);
    }

    fn refused_for(key: &str, change: impl FnOnce(&mut DataConfig)) {
        let mut config = DataConfig::example();
        change(&mut config);
        let told = config.validate().unwrap_err().to_string();
        assert!(told.starts_with(&format!("{key} = ")), "wanted a refusal of {key}, got: {told}");
    }

    #[test]
    fn the_example_is_fine() {
        DataConfig::example().validate().unwrap();
    }

    #[test]
    fn directories_are_distinct() {
        refused_for("directories", |c| c.directories.clear());
        refused_for("directories", |c| c.directories = vec!["/a".into(), "/a/".into()]);
        refused_for("directories", |c| c.directories = vec!["/a".into(), "/b".into(), "/a/./c".into()]);
        refused_for("directories", |c| c.directories = vec!["".into()]);
        let mut fine = DataConfig::example();
        fine.directories = vec!["/a".into(), "/ab".into()];
        fine.validate().unwrap();
    }

    #[test]
    fn mirrors_fit_the_directories() {
        refused_for("mirror_count", |c| c.mirror_count = 2);
        refused_for("mirror_count", |c| c.mode = DirectoryMode::Mirror);
        refused_for("mirror_count", |c| (c.mode, c.mirror_count) = (DirectoryMode::Mirror, 2));
        let mut fine = DataConfig::example();
        fine.directories = vec!["/a".into(), "/b".into()];
        fine.mode = DirectoryMode::Mirror;
        fine.mirror_count = 2;
        fine.validate().unwrap();
        assert_eq!(fine.copies(), 2);
        fine.mirror_count = 3;
        assert!(fine.validate().is_err());
    }

    #[test]
    fn metadata_servers_are_listed_once_each() {
        refused_for("meta_servers", |c| c.meta_servers.clear());
        refused_for("meta_servers", |c| c.meta_servers = vec!["a:1".into(), "a:1".into()]);
        refused_for("meta_servers", |c| c.meta_servers = vec!["a:0".into()]);
        refused_for("meta_servers", |c| c.meta_servers = vec!["a".into()]);
    }

    /// A server that listens on all addresses has to say where it is reached. Otherwise it would register as
    /// 0.0.0.0, where each client finds its own machine.
    #[test]
    fn a_server_that_listens_on_all_addresses_says_where_it_is_reached() {
        refused_for("advertise", |c| (c.listen, c.advertise) = ("0.0.0.0:7101".into(), String::new()));
        refused_for("advertise", |c| (c.listen, c.advertise) = ("[::]:7101".into(), String::new()));
        let mut fine = DataConfig::example();
        fine.listen = "0.0.0.0:7101".into();
        fine.advertise = "host1:7101".into();
        fine.http_listen = "0.0.0.0:8101".into();
        fine.http_advertise = String::new();
        fine.validate().unwrap();
        assert_eq!(fine.http_address().0, "host1:8101");
        fine.http_advertise = "web:80".into();
        assert_eq!(fine.http_address().0, "web:80");
    }

    /// A wildcard address such as 0.0.0.0 cannot be advertised, even if the configuration sets it explicitly.
    #[test]
    fn the_unspecified_address_cannot_be_advertised() {
        for any in ["0.0.0.0:7101", "[::]:7101", "[::ffff:0.0.0.0]:7101"] {
            refused_for("advertise", |c| c.advertise = any.into());
            refused_for("http_advertise", |c| c.http_advertise = any.into());
        }
    }

    #[test]
    fn any_free_port_is_allowed_if_it_is_registered() {
        refused_for("listen", |c| c.listen = "127.0.0.1:0".into());
        let mut fine = DataConfig::example();
        fine.listen = "127.0.0.1:0".into();
        fine.advertise = String::new();
        fine.validate().unwrap();
    }

    #[test]
    fn numbers_are_bounded() {
        refused_for("node", |c| c.node = 0);
        refused_for("name", |c| c.name = String::new());
        refused_for("domain", |c| c.domain = "rack 1".into());
        refused_for("http_listen", |c| c.http_listen = c.listen.clone());
        refused_for("reserve_bytes", |c| c.reserve_bytes = u64::MAX);
        refused_for("timers.heartbeat_ms", |c| c.timers.heartbeat_ms = 1);
        refused_for("timers.request_ms", |c| c.timers.request_ms = 0);
        refused_for("timers.scrub_ms", |c| c.timers.scrub_ms = 1);
        refused_for("limits.threads", |c| c.limits.threads = 0);
        refused_for("limits.in_flight", |c| c.limits.in_flight = 1);
        refused_for("limits.requests_per_second", |c| c.limits.requests_per_second = 9);
    }
}
