//! Makes the configurations of a new cluster from the names of its machines.
//!
//! `pohmelfs init`, `try` and `config example` call it. Holds: the result depends on the plan alone, so every
//! machine can compute its own file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use super::machine::Machine;
use super::mistakes::{ConfigError, Mistakes};
use super::{DataConfig, MetaConfig, Peer, fast};
use crate::types::machines::ServerKind;
use crate::types::{NodeAddress, NodeId};

/// The directory in which servers store their state, unless a plan says otherwise.
pub const STATE_DIRECTORY: &str = "/var/lib/pohmelfs";

/// The default port of a metadata server. `mount -t pohmelfs` has the same default.
const PORT: u16 = 7000;
/// Offsets of the other ports of a machine from the port of its metadata server.
const META_HTTP: u16 = 10;
const DATA: u16 = 20;
const DATA_HTTP: u16 = 50;

/// A machine, and the first of its ports: `HOST` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its IP address, or its name in small letters.
    name: String,
    port: u16,
}

impl std::str::FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let ip_of = |text: &str| text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().ok();
        let with_port = if ip_of(&text).is_none() { text.rsplit_once(':') } else { None };
        let (name, port) = match with_port {
            Some((name, port)) => (name, port.parse().ok()),
            None => (text.as_str(), Some(PORT)),
        };
        let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.contains(|c: char| c.is_ascii_alphabetic())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let name = match ip_of(name) {
            Some(ip) if !ip.is_unspecified() => ip.to_string(),
            None if is_name => name.to_owned(),
            _ => {
                return Err(
                    "give the name or the IP address under which other machines reach this one".into()
                );
            }
        };
        let last = u16::MAX - DATA_HTTP;
        let port = port.filter(|port| (1..=last).contains(port));
        Ok(Self {
            name,
            port: port.ok_or_else(|| format!("give HOST or HOST:PORT, with a port from 1 to {last}"))?,
        })
    }
}

impl Host {
    /// The hosts in the values of `--hosts`, separated by commas or spaces.
    ///
    /// # Errors
    /// The error names the first value that is not a valid host.
    pub fn parse_lists(lists: &[String]) -> Result<Vec<Self>, String> {
        let names =
            lists.iter().flat_map(|list| list.split([',', ' ', '\n'])).filter(|name| !name.is_empty());
        names.map(|name| name.parse().map_err(|why| format!("--hosts {name}: {why}"))).collect()
    }

    /// Its name or IP address.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name of this host as it appears in file names.
    #[must_use]
    pub fn label(&self) -> String {
        let name = self.name.replace(':', "-");
        if self.port == PORT { name } else { format!("{name}-{}", self.port) }
    }

    /// HOST:PORT for the port that lies `distance` above the first port of this host.
    #[must_use]
    pub fn address(&self, distance: u16) -> String {
        let name = &self.name;
        let port = self.port + distance;
        if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") }
    }

    /// Where the server of this kind is reached.
    #[must_use]
    pub fn address_of(&self, kind: ServerKind) -> NodeAddress {
        NodeAddress(self.address(if kind == ServerKind::Meta { 0 } else { DATA }))
    }

    /// The host whose server of this kind is at `address`.
    #[must_use]
    pub fn of(kind: ServerKind, address: &NodeAddress) -> Option<Self> {
        let port: u16 = address.0.rsplit_once(':')?.1.parse().ok()?;
        let first = port.checked_sub(if kind == ServerKind::Meta { 0 } else { DATA })?;
        format!("{}:{first}", address.0.rsplit_once(':')?.0).parse().ok()
    }

    /// True if one of the servers of this host has `address`, by the usual ports.
    #[must_use]
    pub fn has(&self, address: &str) -> bool {
        [0, DATA, DATA + fast::PORT_STEP]
            .iter()
            .any(|distance| self.address(*distance).eq_ignore_ascii_case(address))
    }

    /// True if no other machine can reach this host.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.listen_ip().is_loopback()
    }

    /// The IP address to listen on. A machine that is given by name, except `localhost`, listens on all its
    /// addresses, because the name may resolve differently on that machine.
    fn listen_ip(&self) -> IpAddr {
        let of_name = if self.name == "localhost" { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        self.name.parse().unwrap_or(of_name.into())
    }

    /// The metadata server `node` on this host.
    pub(super) fn peer(&self, node: u64) -> Peer {
        let name = ServerKind::Meta.name(NodeId(node));
        Peer { node, name, address: self.address(0), http: self.address(META_HTTP) }
    }

    fn listen(&self, distance: u16) -> String {
        SocketAddr::new(self.listen_ip(), self.port + distance).to_string()
    }
}

/// A new cluster. Each machine gets a data server. The first three machines get a metadata server too; with
/// fewer than three machines, only the first gets one. The mounts of the cluster write back.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The machines.
    pub hosts: Vec<Host>,
    /// Each metadata server gets a directory in this one.
    pub meta_directory: PathBuf,
    /// Each data server gets a directory in each of these.
    pub data_directories: Vec<PathBuf>,
}

impl Plan {
    /// A cluster whose servers all keep their state below `directory`.
    #[must_use]
    pub fn new(hosts: Vec<Host>, directory: &Path) -> Self {
        Self { hosts, meta_directory: directory.to_owned(), data_directories: vec![directory.to_owned()] }
    }

    /// The configuration of each machine, in the order of the hosts.
    ///
    /// # Errors
    /// When the hosts or the directories cannot make a cluster.
    pub fn machines(&self) -> Result<Vec<Machine>, ConfigError> {
        self.check()?;
        let voter_count = if self.hosts.len() < 3 { 1 } else { 3 };
        let peers: Vec<Peer> =
            (1..=voter_count).zip(&self.hosts).map(|(node, host)| host.peer(node)).collect();
        let machine = |(number, host): (u64, &Host)| {
            let meta = peers.iter().find(|peer| peer.node == number).map(|own| self.meta(own, host, &peers));
            let node = NodeId(ServerKind::Data.ids().start + number - 1);
            let data = self.data(node, ServerKind::Data.name(node), host, &peers);
            let mut found = Mistakes::default();
            data.check(&mut found);
            let machine = Machine { meta, data: Some(data), fast: None };
            machine.check_shared(&mut found);
            found.result().map(|()| machine)
        };
        (1..).zip(&self.hosts).map(machine).collect()
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let mut found = Mistakes::default();
        if self.hosts.is_empty() {
            found.add(ConfigError::value("hosts", "[]", "at least one machine"));
        }
        for (index, host) in self.hosts.iter().enumerate() {
            if self.hosts[..index].contains(host) {
                found.add(ConfigError::value("host", &host.name, "listed only once"));
            }
            if host.is_local() && !self.hosts.iter().all(Host::is_local) {
                found.add(ConfigError::value(
                    "host",
                    &host.name,
                    "a name under which the other machines reach it",
                ));
            }
        }
        for directory in self.data_directories.iter().chain([&self.meta_directory]) {
            if directory.to_str().is_none() || directory.is_relative() {
                found.add(ConfigError::value(
                    "directory",
                    directory.display(),
                    "a path in UTF-8 that begins with /",
                ));
            }
        }
        found.result()
    }

    pub(super) fn meta(&self, own: &Peer, host: &Host, peers: &[Peer]) -> MetaConfig {
        let (replicas, durable_min) = match self.hosts.len() {
            1 => (1, 1),
            2 => (2, 1),
            _ => (3, 2),
        };
        MetaConfig {
            node: own.node,
            name: own.name.clone(),
            listen: host.listen(0),
            advertise: String::new(),
            http_listen: host.listen(META_HTTP),
            http_advertise: String::new(),
            directory: self.meta_directory.join(&own.name),
            peers: peers.to_vec(),
            replicas,
            durable_min,
            write_back: true,
            ..MetaConfig::example()
        }
    }

    /// A metadata server on `host` that waits to be added to the cluster of `peers`.
    #[must_use]
    pub fn joining_meta(&self, node: NodeId, name: String, host: &Host, peers: &[Peer]) -> MetaConfig {
        let own = Peer { node: node.0, name, address: host.address(0), http: String::new() };
        let MetaConfig { replicas, durable_min, .. } = MetaConfig::example();
        MetaConfig {
            join: true,
            advertise: host.address(0),
            replicas,
            durable_min,
            ..self.meta(&own, host, peers)
        }
    }

    /// A data server on `host`, in the cluster of `peers`.
    #[must_use]
    pub fn data(&self, node: NodeId, name: String, host: &Host, peers: &[Peer]) -> DataConfig {
        DataConfig {
            node: node.0,
            listen: host.listen(DATA),
            advertise: host.address(DATA),
            http_listen: host.listen(DATA_HTTP),
            http_advertise: String::new(),
            meta_servers: peers.iter().map(|peer| peer.address.clone()).collect(),
            directories: self.data_directories.iter().map(|directory| directory.join(&name)).collect(),
            domain: String::new(),
            name,
            ..DataConfig::example()
        }
    }
}
