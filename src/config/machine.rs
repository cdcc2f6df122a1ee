//! The configuration of a machine: a metadata server, a data server, or both.
//!
//! `pohmelfs serve` and `pohmelfs config` load it. Holds: the two servers share no id, name, port or
//! directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::json;

use super::load::{Source, load};
use super::mistakes::{ConfigError, Mistakes};
use super::parts::{FAST, Part, PartedFile};
use super::write::{self, Detail};
use super::{DataConfig, MetaConfig, fast};
use crate::types::NodeAddress;

/// Where a machine has its configuration, unless a command names another file.
pub const MACHINE_FILE: &str = "/etc/pohmelfs/pohmelfs.toml";

/// The servers of one machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Machine {
    /// The part `[meta]`.
    pub meta: Option<MetaConfig>,
    /// The part `[data]`.
    pub data: Option<DataConfig>,
    /// The part `[fast]`: a second data server, which has the key of `[data]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast: Option<DataConfig>,
}

/// What the configurations of both kinds of server have in common.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its kind.
    pub part: Part,
    /// Its name.
    pub name: String,
    /// IP:PORT on which it serves.
    pub listen: String,
    /// IP:PORT of its HTTP; empty if it has none.
    pub http_listen: String,
    /// Where others reach it.
    pub address: NodeAddress,
    /// Where others reach its HTTP; empty if it has none.
    pub http: NodeAddress,
    /// Its storage directories.
    pub directories: Vec<PathBuf>,
    /// Its key file; empty if it has none.
    pub key_file: PathBuf,
    /// True if it also talks to peers without a key.
    pub allow_keyless: bool,
}

impl Machine {
    /// Loads a file with parts, or the file of a single server.
    ///
    /// # Errors
    /// The error has a line for each mistake.
    pub fn load(source: &Source) -> Result<Self, ConfigError> {
        Self::of(source, &PartedFile::read(source.file.as_deref())?)
    }

    pub(super) fn of(source: &Source, file: &PartedFile) -> Result<Self, ConfigError> {
        let meta = file
            .has(Part::Meta)
            .then(|| load(source, file, Part::Meta, &MetaConfig::example(), MetaConfig::check));
        let data = file
            .has(Part::Data)
            .then(|| load(source, file, Part::Data, &DataConfig::example(), DataConfig::check));
        if meta.is_none() && data.is_none() {
            return Err(ConfigError::Read(format!(
                "{} has neither [meta] nor [data], in small letters: `pohmelfs config example` prints a file with both",
                file.name
            )));
        }
        let mut found = Mistakes::default();
        let machine = Self {
            meta: meta.and_then(|meta| found.note(meta)),
            data: data.and_then(|data| found.note(data)),
            fast: None,
        };
        found.note(super::founding::Founding::of(file));
        machine.check_shared(&mut found);
        // The mistakes of `[data]` would show again in `[fast]`.
        found.result()?;
        let fast = fast::load(source, file, machine.data.as_ref())?;
        let mut found = Mistakes::default();
        if let Some(fast) = &fast {
            machine.check_beside(FAST, fast, &mut found);
        }
        found.result().map(|()| Self { fast, ..machine })
    }

    /// Adds a mistake to `found` for each id, name, port or directory that both servers would use.
    pub(super) fn check_shared(&self, found: &mut Mistakes) {
        if let Some(data) = &self.data {
            Self { meta: self.meta.clone(), ..Self::default() }.check_beside(Part::Data.name(), data, found);
        }
    }

    /// The same for a further data server, which the table `part` configures.
    fn check_beside(&self, part: &str, data: &DataConfig, found: &mut Mistakes) {
        let mut refuse = |key: &str, value: &dyn std::fmt::Display, allowed: &str| {
            found.add(ConfigError::value(format!("[{part}] {key}"), value, allowed));
        };
        if self
            .meta
            .iter()
            .any(|meta| data.node == meta.node || meta.peers.iter().any(|peer| peer.node == data.node))
        {
            refuse("node", &data.node, "an id that no metadata server has");
        }
        if self.data.iter().any(|first| first.node == data.node) {
            refuse("node", &data.node, "another id than that of [data]");
        }
        for server in self.servers() {
            let other = server.part.name();
            if data.name == server.name {
                refuse("name", &data.name, &format!("another name than that of [{other}]"));
            }
            for (key, address) in [("listen", &data.listen), ("http_listen", &data.http_listen)] {
                if collide(address, &server.listen) || collide(address, &server.http_listen) {
                    refuse(key, address, &format!("a port that [{other}] does not use"));
                }
            }
            for own in &data.directories {
                if let Some(theirs) =
                    server.directories.iter().find(|d| own.starts_with(d) || d.starts_with(own))
                {
                    let allowed = format!("apart from the directory of [{other}] ({})", theirs.display());
                    refuse("directories", &own.display(), &allowed);
                }
            }
        }
    }

    /// Its servers, the metadata server first and that of `[fast]` last.
    pub fn servers(&self) -> impl Iterator<Item = Server> {
        let meta = self.meta.iter().map(|meta| Server {
            part: Part::Meta,
            name: meta.name.clone(),
            listen: meta.listen.clone(),
            http_listen: meta.http_listen.clone(),
            address: meta.address(),
            http: meta.http_address(),
            directories: vec![meta.directory.clone()],
            key_file: meta.key_file.clone(),
            allow_keyless: meta.allow_keyless,
        });
        meta.chain(self.data.iter().chain(&self.fast).map(|data| Server {
            part: Part::Data,
            name: data.name.clone(),
            listen: data.listen.clone(),
            http_listen: data.http_listen.clone(),
            address: data.address(),
            http: data.http_address(),
            directories: data.directories.clone(),
            key_file: data.key_file.clone(),
            allow_keyless: data.allow_keyless,
        }))
    }

    /// Returns this configuration with `file` as the key file of its servers. An empty path asks for a
    /// cluster without keys.
    #[must_use]
    pub fn with_key(mut self, file: &Path) -> Self {
        if let Some(meta) = &mut self.meta {
            meta.key_file = file.to_owned();
            meta.allow_keyless |= file.as_os_str().is_empty() && !super::is_loopback(&meta.listen);
        }
        self.data.iter_mut().chain(&mut self.fast).for_each(|data| data.key_file = file.to_owned());
        self
    }

    /// The addresses of the metadata servers that this machine knows.
    #[must_use]
    pub fn cluster(&self) -> Vec<String> {
        match &self.data {
            Some(data) => data.meta_servers.clone(),
            None => self.meta.iter().flat_map(|meta| &meta.peers).map(|peer| peer.address.clone()).collect(),
        }
    }

    /// The text of the parts `[meta]` and `[data]`.
    #[must_use]
    pub fn to_toml(&self, detail: Detail) -> String {
        let values = json!(self);
        let table = |part: Part| write::table(part.name(), &part.keys(), &values[part.name()], detail);
        let meta = self.meta.iter().map(|_| table(Part::Meta));
        meta.chain(self.data.iter().map(|_| table(Part::Data))).collect()
    }
}

/// True if these addresses collide: two servers could not listen on one each at the same time.
fn collide(one: &str, other: &str) -> bool {
    let (Ok(one), Ok(other)) = (one.parse::<SocketAddr>(), other.parse::<SocketAddr>()) else { return false };
    let share_ip = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    share_ip && one.port() == other.port() && one.port() != 0
}
