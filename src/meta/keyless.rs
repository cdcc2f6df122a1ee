//! Keeps a forgotten or misspelt `key_file` from opening a cluster to its network.
//!
//! The program asks before it starts a metadata server. Holds: beyond loopback, a server without a key starts
//! only if its configuration asks for that, if it joins a cluster, or if its last start was without keys too.
//! The empty file `DIR/pohmelfs-meta.keyed` says that the last start has demanded keys.

use std::io;

use super::{StoreError, identity};
use crate::config::{KEY_IS_MISSING, MetaConfig, is_loopback};
use crate::runtime::disk::Disk;

const MARK: &str = "pohmelfs-meta.keyed";
const WOULD_FOUND: &str = "this server has no key, so everybody who reaches it could read and change all files of a new \
    cluster: set `key_file` (see `pohmelfs keys --help`), or set `allow_keyless = true`";

/// Checks that the server lets in no more callers than its operator has chosen.
///
/// # Errors
/// If it would, with what to do.
pub fn admit(disk: &dyn Disk, config: &MetaConfig) -> Result<(), &'static str> {
    if !config.key_file.as_os_str().is_empty() || config.allow_keyless || is_loopback(&config.listen) {
        return Ok(());
    }
    let open = |name| disk.open(&config.directory.join(name));
    if open(MARK).is_ok() {
        return Err(KEY_IS_MISSING);
    }
    // The start itself reports a directory that cannot be read.
    let is_missing = |name| open(name).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if config.join || !identity::COPIES.into_iter().all(is_missing) { Ok(()) } else { Err(WOULD_FOUND) }
}

/// Notes durably, in the directory that the server has claimed, whether it demands keys.
pub(super) fn remember(disk: &dyn Disk, config: &MetaConfig) -> Result<(), StoreError> {
    let mark = config.directory.join(MARK);
    let demands_keys = !config.key_file.as_os_str().is_empty() && !config.allow_keyless;
    let store = || -> io::Result<()> {
        match (demands_keys, disk.open(&mark).is_ok()) {
            (true, false) => disk.create(&mark)?.sync()?,
            (false, true) => disk.unlink(&mark)?,
            _ => return Ok(()),
        }
        disk.sync_dir(&config.directory)
    };
    store().map_err(|e| StoreError::new(format!("writing {}", mark.display()), e))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::identity::Identity;
    use crate::runtime::disk::RealDisk;
    use crate::types::LevelRange;

    #[test]
    fn beyond_loopback_only_a_stored_or_wanted_cluster_starts_without_keys() {
        let dir = tempfile::TempDir::new().unwrap();
        let open = MetaConfig {
            listen: "0.0.0.0:7000".into(),
            directory: dir.path().to_owned(),
            key_file: "".into(),
            allow_keyless: false,
            join: false,
            ..MetaConfig::example()
        };
        let keyed = MetaConfig { key_file: "key".into(), ..open.clone() };
        let wanted = MetaConfig { allow_keyless: true, ..open.clone() };
        let local = MetaConfig { listen: "[::1]:7000".into(), ..open.clone() };
        let joining = MetaConfig { join: true, ..open.clone() };
        assert_eq!(admit(&RealDisk, &open), Err(WOULD_FOUND));
        assert_eq!([&keyed, &wanted, &local, &joining].map(|config| admit(&RealDisk, config)), [Ok(()); 4]);

        Identity::claim(Arc::new(RealDisk), dir.path(), open.node_id(), LevelRange::OURS).unwrap();
        assert_eq!(admit(&RealDisk, &open), Ok(()));
        remember(&RealDisk, &keyed).unwrap();
        assert_eq!([&open, &joining].map(|config| admit(&RealDisk, config)), [Err(KEY_IS_MISSING); 2]);
        remember(&RealDisk, &wanted).unwrap();
        assert_eq!(admit(&RealDisk, &open), Ok(()));
    }
}
