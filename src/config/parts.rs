//! Which servers a file configures: it has the parts `[meta]` and `[data]`, or the keys of a single server.
//!
//! `load` asks for the table of one part. Not here: what the keys in that table mean.

use std::path::Path;

use super::keys::{self, Key};
use super::{ConfigError, DataConfig, MetaConfig, read};

/// The name of the table that belongs to the cluster, and not to a server.
pub(super) const FOUNDING: &str = "founding";

/// The keys of a metadata server's configuration.
#[must_use]
pub fn meta_keys() -> Vec<Key> {
    keys::keys(&MetaConfig::example())
}

/// The keys of a data server's configuration.
#[must_use]
pub fn data_keys() -> Vec<Key> {
    keys::keys(&DataConfig::example())
}

/// One of the two servers that a machine may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The metadata server.
    Meta,
    /// The data server.
    Data,
}

impl Part {
    /// The name of its table in a file, and of the command that runs it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Data => "data",
        }
    }

    /// Its name in messages for people.
    #[must_use]
    pub const fn title(self) -> &'static str {
        match self {
            Self::Meta => "metadata server",
            Self::Data => "data server",
        }
    }

    pub(super) fn keys(self) -> Vec<Key> {
        match self {
            Self::Meta => meta_keys(),
            Self::Data => data_keys(),
        }
    }

    const fn other(self) -> Self {
        match self {
            Self::Meta => Self::Data,
            Self::Data => Self::Meta,
        }
    }
}

/// The name of the part that configures an S3 gateway.
pub(super) const S3: &str = "s3";
/// The name of the part that configures a second data server, for fast disks.
pub(super) const FAST: &str = "fast";

/// A configuration file.
#[derive(Debug, Default)]
pub(super) struct PartedFile {
    pub(super) name: String,
    pub(super) top: toml::Table,
}

impl PartedFile {
    /// Reads the file at `path`. Without a path, returns an empty file.
    pub(super) fn read(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else { return Ok(Self::default()) };
        Ok(Self { name: path.display().to_string(), top: read::table(path)? })
    }

    fn part(&self, part: Part) -> Option<&toml::Table> {
        self.top.get(part.name())?.as_table()
    }

    pub(super) fn founding(&self) -> Option<&toml::Table> {
        self.top.get(FOUNDING)?.as_table()
    }

    pub(super) fn s3(&self) -> Option<&toml::Table> {
        self.top.get(S3)?.as_table()
    }

    pub(super) fn has_parts(&self) -> bool {
        self.part(Part::Meta).or(self.part(Part::Data)).is_some()
    }

    /// True if the file configures the server `part`. A file without parts configures the kind of server that
    /// knows more of the file's keys than the other kind does.
    pub(super) fn has(&self, part: Part) -> bool {
        if self.has_parts() {
            return self.part(part).is_some();
        }
        self.known_count(part) > self.known_count(part.other())
    }

    fn known_count(&self, part: Part) -> usize {
        part.keys().iter().filter(|key| self.top.contains_key(&key.name)).count()
    }

    /// The table with the keys of this server.
    pub(super) fn table(&self, part: Part) -> Result<&toml::Table, ConfigError> {
        let file = &self.name;
        let other = part.other();
        let is_complete =
            || other.keys().iter().all(|key| key.default.is_some() || self.top.contains_key(&key.name));
        match self.part(part) {
            Some(table) => Ok(table),
            None if self.has_parts() || (self.has(other) && is_complete()) => {
                Err(ConfigError::Read(format!(
                    "{file} is the configuration of a {}: `pohmelfs {} --config {file}` starts it",
                    other.title(),
                    other.name()
                )))
            }
            None => Ok(&self.top),
        }
    }

    /// An error for each key that is outside both parts.
    pub(super) fn strays(&self) -> impl Iterator<Item = ConfigError> {
        let parts = [Part::Meta.name(), Part::Data.name(), S3, FAST];
        self.top.iter().filter_map(move |(name, value)| {
            if !self.has_parts() {
                return None;
            }
            let advice = match keys::nearest_of(&name.to_lowercase(), parts.into_iter()) {
                _ if name == FOUNDING && value.is_table() => return None,
                Some(part) if part == name && value.is_table() => return None,
                Some(part) if value.is_table() || part == name => format!("write [{part}]"),
                _ if name == "peers" => "write [[meta.peers]]".to_owned(),
                _ if value.is_table() => format!("write [meta.{name}] or [data.{name}]"),
                _ => "move it below [meta] or [data]".to_owned(),
            };
            Some(ConfigError::Read(format!("`{name}` belongs to no server: {advice}")))
        })
    }

    /// The path within `part` that a flag or a variable names; `None` if it is meant for the other part. A
    /// path that does not begin with `meta.` or `data.` is meant for each part that has such a key.
    pub(super) fn path_in<'a>(&self, part: Part, path: &'a str) -> Option<&'a str> {
        let within = |part: Part| path.strip_prefix(part.name())?.strip_prefix('.');
        let knows = |part: Part| keys::at(path, &part.keys()).is_some();
        let other = part.other();
        let is_for_other =
            self.part(other).is_some() && (within(other).is_some() || (knows(other) && !knows(part)));
        within(part)
            .or((!is_for_other && !matches!(path.split_once('.'), Some((S3 | FAST, _)))).then_some(path))
    }
}
