//! The text of a machine's file, while `pohmelfs init` adds servers to it.
//!
//! Holds: comments and all other keys stay as the operator wrote them. Not here: writing the file.

use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::de::DeTable;

use super::meta::FOUNDER_COUNTS;
use super::parts::{FAST, Part, PartedFile};
use super::{ConfigError, DataConfig, Detail, Machine, Peer, Source, fast, read};

/// A configuration file, with the changes that are not written yet.
#[derive(Clone, Debug)]
pub struct Draft {
    pub path: PathBuf,
    /// The text of the file, if it exists.
    pub stored: Option<String>,
    pub text: String,
}

impl Draft {
    /// The file at `path`; if there is none, a new one with `text`.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn open(path: &Path, text: String) -> Result<Self, ConfigError> {
        let stored = path.symlink_metadata().is_ok().then(|| read::text_of(path)).transpose()?;
        Ok(Self { path: path.to_owned(), text: stored.clone().unwrap_or(text), stored })
    }

    /// The machine that the text describes.
    ///
    /// # Errors
    /// The error has a line for each mistake.
    pub fn load(&self) -> Result<Machine, ConfigError> {
        let file =
            PartedFile { name: self.path.display().to_string(), top: read::parse(&self.text, &self.path)? };
        Machine::of(&Source { file: Some(self.path.clone()), ..Source::default() }, &file)
    }

    /// Appends the parts of `servers`.
    pub fn add(&mut self, servers: &Machine) {
        self.text += &servers.to_toml(Detail::Changed);
    }

    /// Appends `[fast]` with a directory on each of `disks`, unless the part is there already. `id_for` gets
    /// the server with its usual id, and may choose another one. `directory_on` finds its place on a disk.
    ///
    /// # Errors
    /// When the part has other directories, or the result would have a mistake.
    pub fn add_fast(
        &mut self,
        disks: &[PathBuf],
        id_for: impl FnOnce(&DataConfig) -> u64,
        directory_on: impl Fn(&Path, &DataConfig) -> PathBuf,
    ) -> Result<(), ConfigError> {
        let machine = self.load()?;
        let refuse = |why: &str| Err(ConfigError::Read(format!("{} {why}", self.path.display())));
        let mut server = match (machine.data, machine.fast) {
            _ if disks.is_empty() => return Ok(()),
            (_, Some(there)) if are_on(&there.directories, disks) => return Ok(()),
            (_, Some(_)) => return refuse("has other fast disks: `pohmelfs disk` changes them"),
            (None, None) => return refuse("has no data server: give --data-dirs too"),
            (Some(data), None) => fast::beside(&data),
        };
        server.node = id_for(&server);
        let directory = |disk: &PathBuf| match directory_on(disk, &server).to_str() {
            Some(path) if disk.is_absolute() => Ok(toml::Value::from(path)),
            _ => Err(ConfigError::value("directory", disk.display(), "a path in UTF-8 that begins with /")),
        };
        let directories = toml::Value::Array(disks.iter().map(directory).collect::<Result<_, _>>()?);
        self.text += &format!("\n[{FAST}]\nnode = {}\ndirectories = {directories}\n", server.node);
        self.load().map(drop)
    }

    /// Takes the part `[fast]` out. Its comments stay.
    ///
    /// # Errors
    /// When the part is not written as a table with a header.
    pub fn remove_fast(&mut self) -> Result<(), ConfigError> {
        let mut is_within = false;
        let mut text = String::new();
        for line in self.text.split_inclusive('\n') {
            if let Some(header) = line.trim_start().strip_prefix('[') {
                is_within = header.split([']', '.']).next().map(str::trim) == Some(FAST);
            }
            if !is_within || line.trim_start().starts_with('#') {
                text += line;
            }
        }
        let changed = Self { text, ..self.clone() };
        if changed.load().ok() != Some(Machine { fast: None, ..self.load()? }) {
            let file = self.path.display();
            return Err(ConfigError::Read(format!("take `{FAST}` out of {file}, and repeat the command")));
        }
        *self = changed;
        Ok(())
    }

    /// Replaces the value of `meta_servers` in `[data]`, if the text has that key.
    pub fn set_meta_servers(&mut self, addresses: Vec<String>) {
        if let Some(span) = self.span(Part::Data, "meta_servers") {
            self.text.replace_range(span, &toml::Value::from(addresses).to_string());
        }
    }

    /// Makes `peers` in `[meta]` list the `voters`, which a server with an empty directory must find. If they
    /// can found a cluster with this server, as a restore needs, `join` is turned off, and otherwise on.
    ///
    /// Returns false if the list is outdated but stays, as it does in the form `[[meta.peers]]`.
    #[must_use]
    pub fn set_peers(&mut self, voters: &[Peer]) -> bool {
        let Ok(Machine { meta: Some(meta), .. }) = self.load() else { return true };
        let listed = |node: u64| meta.peers.iter().find(|peer| peer.node == node);
        let votes = |node: u64| voters.iter().any(|voter| voter.node == node);
        let join = !votes(meta.node) || !FOUNDER_COUNTS.contains(&voters.len());
        let all_vote = meta.peers.iter().all(|peer| votes(peer.node));
        let is_current = all_vote && meta.peers.len() == voters.len();
        // Several founders that all still vote find the others, and can found a cluster again.
        let stays_founder = join && !meta.join && all_vote && meta.peers.len() > 1;
        if (is_current && join == meta.join) || stays_founder {
            return true;
        }
        let span = self.span(Part::Meta, "peers").filter(|span| !self.text[span.clone()].starts_with("[["));
        let Some(span) = span else { return is_current };
        let lines = Vec::from_iter(voters.iter().map(|voter| {
            let Peer { node, name, address, http } = listed(voter.node).unwrap_or(voter);
            let [name, address, http] = [name, address, http].map(|text| toml::Value::from(text.as_str()));
            format!("  {{ node = {node}, name = {name}, address = {address}, http = {http} }},\n")
        }));
        let mut changed = self.clone();
        let added = if join && self.span(Part::Meta, "join").is_none() { "\njoin = true" } else { "" };
        changed.text.replace_range(span, &format!("[\n{}]{added}", lines.concat()));
        if let Some(span) = changed.span(Part::Meta, "join") {
            changed.text.replace_range(span, &join.to_string());
        }
        let is_valid = changed.load().is_ok();
        if is_valid {
            *self = changed;
        }
        is_valid
    }

    /// Where the text has the value of `key`.
    fn span(&self, part: Part, key: &str) -> Option<Range<usize>> {
        let top = DeTable::parse(&self.text).ok()?;
        Some(top.get_ref().get(part.name())?.get_ref().get(key)?.span())
    }
}

/// True if each of `disks` has one of the `directories`.
#[must_use]
pub fn are_on(directories: &[PathBuf], disks: &[PathBuf]) -> bool {
    disks.iter().all(|disk| directories.iter().any(|directory| directory.starts_with(disk)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Plan;

    fn founder() -> Draft {
        let hosts = ["h1", "h2", "h3"].map(|host| host.parse().unwrap());
        let machines = Plan::new(hosts.into(), Path::new("/state")).machines().unwrap();
        Draft { path: "/h1.toml".into(), stored: None, text: machines[0].to_toml(Detail::Changed) }
    }

    #[test]
    fn peers_follow_the_voters_and_found_a_cluster_if_they_can() {
        let mut draft = founder();
        let mut after = |nodes: &[u64]| {
            let peer = |&node: &u64| Peer {
                node,
                name: format!("meta-{node}"),
                address: format!("h{node}:7000"),
                http: String::new(),
            };
            assert!(draft.set_peers(&Vec::from_iter(nodes.iter().map(peer))));
            let meta = draft.load().unwrap().meta.unwrap();
            (Vec::from_iter(meta.peers.iter().map(|peer| peer.node)), meta.join)
        };
        assert_eq!(after(&[1, 2, 3, 4]), (vec![1, 2, 3], false));
        assert_eq!(after(&[1, 2, 3, 4, 5]), (vec![1, 2, 3, 4, 5], false));
        assert_eq!(after(&[1, 2, 4, 5]), (vec![1, 2, 4, 5], true));
        assert_eq!(after(&[1, 4, 5]), (vec![1, 4, 5], false));
        assert_eq!(after(&[1]), (vec![1], false));
        assert_eq!(after(&[1, 6]), (vec![1, 6], true));
    }

    #[test]
    fn only_the_fast_part_is_removed() {
        let mut draft = founder();
        let rest = "# mine\n[founding]\ntrash = '1d'\n";
        let before = draft.text.clone();
        draft.text += &format!("[fast]\ndirectories = [\n'/ssd',\n]\n[fast.limits]\nthreads = 2\n{rest}");
        draft.remove_fast().unwrap();
        assert_eq!(draft.text, format!("{before}{rest}"));
        draft.text = format!("fast.directories = ['/ssd']\n{before}");
        assert!(draft.remove_fast().is_err());
    }
}
