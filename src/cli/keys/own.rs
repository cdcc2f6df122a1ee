//! Finds the key of this process.
//!
//! Holds: a process that has read a key writes no core file.

use std::path::{Path, PathBuf};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use crate::cli::{Failure, Global};
use crate::config::{MACHINE_FILE, Machine, Source};
use crate::net::{Key, KeyError};

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        Self::usage(error)
    }
}

pub(in crate::cli) fn forbid_core_files() -> Result<(), Failure> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(|e| Failure::new(format!("cannot keep the key out of core files: {e}")))
}

/// Loads the key of a server from `file`. Returns `None` if `file` is the empty path.
pub(in crate::cli) fn of_server(file: &Path, allow_keyless: bool) -> Result<Option<Key>, Failure> {
    let key = Key::of_server(file, allow_keyless)?;
    key.map(|key| forbid_core_files().map(|()| key)).transpose()
}

impl Global {
    /// The file that `--key` or `POHMELFS_KEY` names.
    pub(crate) fn named_key(&self) -> Option<PathBuf> {
        let of_variable = || std::env::var_os("POHMELFS_KEY").filter(|file| !file.is_empty());
        self.key_file.clone().or_else(|| of_variable().map(PathBuf::from))
    }

    /// Returns the key that the command names. If the command names no key, falls back to the key of a server
    /// on this machine. That server must belong to the cluster that the command addresses.
    ///
    /// # Errors
    /// If a key was named or found, but cannot be used.
    pub(crate) fn key(&self) -> Result<Option<Key>, Failure> {
        if let Some(file) = self.named_key() {
            forbid_core_files()?;
            return Ok(Some(Key::load(file)?));
        }
        // Ignore errors, because most machines have no configuration file. If the file has mistakes and the
        // command needs the file, `Global::servers` reports them.
        let source = Source { file: Some(MACHINE_FILE.into()), ..Source::default() };
        let Ok(machine) = Machine::load(&source) else { return Ok(None) };
        let own = machine.cluster();
        let asked = self.servers()?;
        let is_own = asked.iter().any(|asked| own.iter().any(|own| own.eq_ignore_ascii_case(&asked.0)));
        let Some(server) = machine.servers().next() else { return Ok(None) };
        if !is_own {
            return Ok(None);
        }
        match of_server(&server.key_file, server.allow_keyless) {
            Err(_) if server.allow_keyless => Ok(None),
            Err(why) if !rustix::process::geteuid().is_root() => {
                Err(Failure::usage(format!("{why}; run this as root, or give --key FILE")))
            }
            found => found,
        }
    }
}
