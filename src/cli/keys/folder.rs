//! [`KeyFolder`]: the directory in which an operator keeps the authority and its keys.
//!
//! ```text
//! authority.secret    signs keys
//! authority.crt       for browsers and curl; not secret
//! keys.json           details of each key, so that a key can be renewed and revoked without its file
//! revoked-s3.json     the serials of revoked access keys, for a restore
//! NAME.key            each key
//! ```
//!
//! Holds: a file is replaced in one step, and is never open to other users; a key is listed in `keys.json`
//! before its file exists, so every key can be revoked; one command at a time uses the directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::own::forbid_core_files;
use crate::cli::{Failure, Global};
use crate::config::Host;
use crate::net::{Authority, Key, read_secret};
use crate::runtime;
use crate::types::{KeyInfo, KeyRole, KeySerial, Timestamp};

/// The name of the directory, unless a command names another.
pub(in crate::cli) const FOLDER: &str = "pohmelfs-keys";
/// The name of the admin's key, which is the first key that `init` makes.
pub(in crate::cli) const ADMIN: &str = "admin";
/// How long a key is valid by default. The time is long, because a server whose key expires is cut off.
pub(super) const DAYS: u16 = 1826;
/// A key's validity begins this many days before the key is made, so that the key also works on a machine
/// whose clock is wrong by a day.
const EARLY_DAYS: i64 = 2;
const DAY_SECS: i64 = 86_400;
const AUTHORITY: &str = "authority.secret";
const LIST: &str = "keys.json";
const REVOKED_S3: &str = "revoked-s3.json";

/// One key of the list in `keys.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct KeyEntry {
    pub(super) key: KeyInfo,
    /// The names under which browsers reach a server.
    pub(super) hosts: Vec<String>,
    /// Number of days for which each certificate of this key is valid.
    pub(super) days: u16,
    pub(super) revoked: bool,
}

impl KeyEntry {
    pub(super) fn new(name: &str, role: KeyRole, days: u16) -> Self {
        let key = KeyInfo::new(KeySerial(runtime::random_u64()), name.trim().to_ascii_lowercase(), role);
        Self { key, hosts: Vec::new(), days, revoked: false }
    }

    pub(super) fn of_server(host: &Host, aliases: &[Host], days: u16) -> Self {
        let names = aliases.iter().map(Host::name).chain([host.name(), "localhost", "127.0.0.1"]);
        let name = host.label();
        let entry = Self::new(name.trim_start_matches('-'), KeyRole::Server, days);
        Self { hosts: names.map(str::to_owned).collect(), ..entry }
    }
}

/// An opened directory of keys, with their authority.
pub(in crate::cli) struct KeyFolder {
    path: PathBuf,
    authority: Authority,
    pub(super) entries: Vec<KeyEntry>,
    _lock: File,
}

impl KeyFolder {
    /// Makes the directory, the authority, an admin's key, and a key for each host, unless they exist
    /// already. Returns the key files of the hosts.
    pub(in crate::cli) fn init(path: &Path, hosts: &[Host]) -> Result<Vec<PathBuf>, Failure> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))?;
        let lock = lock(path)?;
        // If the list of keys exists without the authority's file, that file was moved away. A new authority
        // would not fit the listed keys, so none is made, and `read` reports the missing file.
        if !path.join(AUTHORITY).exists() && !path.join(LIST).exists() {
            save_authority(path, &Authority::new()?)?;
        }
        let mut folder = Self::read(path, lock)?;
        folder.add_missing(KeyEntry::new(ADMIN, KeyRole::Admin, DAYS))?;
        hosts.iter().map(|host| folder.add_missing(KeyEntry::of_server(host, &[], DAYS))).collect()
    }

    /// The file of the key `name` in the directory `path`.
    pub(in crate::cli) fn file(path: &Path, name: &str) -> PathBuf {
        path.join(format!("{name}.key"))
    }

    /// The directory that a command means: the `given` one, or else the usual one. If that has no authority,
    /// the one beside the caller's key is meant, as after `pohmelfs try`.
    pub(in crate::cli) fn meant(given: Option<&Path>, global: &Global) -> PathBuf {
        let beside =
            global.named_key().and_then(|key| Some(std::path::absolute(key).ok()?.parent()?.to_owned()));
        let beside = beside.filter(|dir| !Self::exists(Path::new(FOLDER)) && Self::exists(dir));
        given.map(Path::to_owned).or(beside).unwrap_or_else(|| FOLDER.into())
    }

    pub(in crate::cli) fn exists(path: &Path) -> bool {
        !matches!(path.join(AUTHORITY).try_exists(), Ok(false))
    }

    pub(in crate::cli) fn open(path: &Path) -> Result<Self, Failure> {
        if !Self::exists(path) {
            return Err(Failure::usage(format!(
                "{} has no {AUTHORITY}: name the directory of the cluster's keys with --dir. Only a cluster that has no keys yet begins with `pohmelfs keys init`",
                path.display()
            )));
        }
        Self::read(path, lock(path)?)
    }

    fn read(path: &Path, lock: File) -> Result<Self, Failure> {
        let secret = path.join(AUTHORITY);
        let authority = Authority::from_text(&read_secret(&secret)?).map_err(|e| e.at(&secret))?;
        let entries = read_list(&path.join(LIST))?;
        Ok(Self { path: path.to_owned(), authority, entries, _lock: lock })
    }

    /// The index of the newest key with this name, or of the key with this serial.
    pub(super) fn find(&self, word: &str) -> Result<usize, Failure> {
        let is_meant = |entry: &KeyEntry| {
            entry.key.name.eq_ignore_ascii_case(word) || word.parse() == Ok(entry.key.serial)
        };
        let unknown = || Failure::usage(format!("there is no key {word}: `pohmelfs keys list` shows all"));
        self.entries.iter().rposition(is_meant).ok_or_else(unknown)
    }

    fn in_use(&self, name: &str) -> Option<usize> {
        self.entries.iter().position(|entry| entry.key.name == name && !entry.revoked)
    }

    fn add_missing(&mut self, entry: KeyEntry) -> Result<PathBuf, Failure> {
        let file = Self::file(&self.path, &entry.key.name);
        match self.in_use(&entry.key.name).filter(|index| self.entries[*index].key.role == entry.key.role) {
            Some(_) if file.exists() => Ok(file),
            Some(index) => self.issue(index),
            None => self.add(entry),
        }
    }

    /// Makes a new key, and returns its file.
    pub(super) fn add(&mut self, entry: KeyEntry) -> Result<PathBuf, Failure> {
        let name = &entry.key.name;
        if self.in_use(name).is_some() {
            return Err(Failure::usage(format!(
                "there is a key {name} already: take another name, or use `pohmelfs keys renew|revoke {name}`"
            )));
        }
        let file = Self::file(&self.path, name);
        if file.exists() && self.find(name).is_err() {
            return Err(Failure::usage(format!(
                "{} exists: move it away, or take another name",
                file.display()
            )));
        }
        self.entries.push(entry);
        self.issue(self.entries.len() - 1)
    }

    /// Writes the file of a key with a new certificate, whose days of validity count from now.
    pub(super) fn issue(&mut self, index: usize) -> Result<PathBuf, Failure> {
        let in_days = |days: i64| Timestamp::from_parts(runtime::wall_clock().secs() + days * DAY_SECS, 0);
        let KeyEntry { key, hosts, days, .. } = &mut self.entries[index];
        key.begins = in_days(-EARLY_DAYS);
        key.expires = in_days((*days).into());
        let file = Self::file(&self.path, &key.name);
        let text = self.authority.issue(key, hosts)?;
        self.save()?;
        write_secret(&file, text.as_bytes(), None)?;
        Ok(file)
    }

    /// The key `holder` with a server's role. It stays in memory, and has the same name and serial.
    pub(in crate::cli) fn as_server(&self, holder: &KeyInfo) -> Result<Key, Failure> {
        let mut info = holder.clone();
        info.role = KeyRole::Server;
        Ok(self.authority.key(&info)?)
    }

    /// The serials of all revoked keys and access keys.
    pub(in crate::cli) fn revoked(&self) -> Result<Vec<KeySerial>, Failure> {
        let mut all = read_list(&self.path.join(REVOKED_S3))?;
        all.extend(self.entries.iter().filter(|entry| entry.revoked).map(|entry| entry.key.serial));
        Ok(all)
    }

    pub(super) fn note_revoked_access_key(&self, serial: KeySerial) -> Result<(), Failure> {
        let file = self.path.join(REVOKED_S3);
        let mut all = read_list(&file)?;
        all.push(serial);
        write_secret(&file, &serde_json::to_vec_pretty(&all).map_err(Failure::new)?, None)
    }

    pub(super) fn save(&self) -> Result<(), Failure> {
        write_secret(
            &self.path.join(LIST),
            &serde_json::to_vec_pretty(&self.entries).map_err(Failure::new)?,
            None,
        )
    }

    /// The first step of replacing the authority: makes a new authority. Keys that it signs work together
    /// with the keys of the old authority.
    pub(super) fn with_new_authority(self) -> Result<Self, Failure> {
        if self.authority.has_former() {
            return Err(Failure::usage(
                "a change of the authority has begun already: once every machine has its new key, end it with \
                 `pohmelfs keys renew --drop-old-authority`",
            ));
        }
        let authority = self.authority.successor()?;
        save_authority(&self.path, &authority)?;
        Ok(Self { authority, ..self })
    }

    /// The second step of a change of the authority: keys issued from now on do not trust the old authority.
    pub(super) fn without_old_authority(self) -> Result<Self, Failure> {
        if !self.authority.has_former() {
            return Err(Failure::usage(
                "there is no old authority: `pohmelfs keys renew --new-authority` begins a change",
            ));
        }
        let authority = self.authority.without_former();
        save_authority(&self.path, &authority)?;
        Ok(Self { authority, ..self })
    }
}

/// The list in a JSON file; empty if there is no such file.
fn read_list<T: DeserializeOwned>(file: &Path) -> Result<Vec<T>, Failure> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        // Some editors begin a file with a byte order mark.
        read => read
            .and_then(|json| Ok(serde_json::from_str(json.trim_start_matches('\u{feff}'))?))
            .map_err(at(file)),
    }
}

fn lock(path: &Path) -> Result<File, Failure> {
    forbid_core_files()?;
    File::open(path).and_then(|dir| dir.lock().map(|()| dir)).map_err(at(path))
}

fn save_authority(path: &Path, authority: &Authority) -> Result<(), Failure> {
    write_secret(&path.join("authority.crt"), authority.certificates().as_bytes(), None)?;
    write_secret(&path.join(AUTHORITY), authority.to_text().as_bytes(), None)
}

/// Durably replaces `file` by a new file that contains `bytes`. Only the owner may read the new file. The
/// file belongs to the user `owner` if given, and otherwise to the caller.
pub(in crate::cli) fn write_secret(file: &Path, bytes: &[u8], owner: Option<u32>) -> Result<(), Failure> {
    let new = file.with_file_name(format!(".new-{:016x}", runtime::random_u64()));
    let mut opened = File::options().write(true).create_new(true).mode(0o600).open(&new).map_err(at(file))?;
    let written = std::os::unix::fs::fchown(&opened, owner, None)
        .and_then(|()| opened.write_all(bytes))
        .and_then(|()| opened.sync_all())
        .and_then(|()| fs::rename(&new, file));
    if written.is_err() {
        fs::remove_file(&new).map_err(at(&new))?;
    }
    written.and_then(|()| File::open(file.with_file_name("."))?.sync_all()).map_err(at(file))
}

fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}
