//! The identity file of a data directory says which server and which cluster the directory belongs to.
//!
//! `open` reads this file before it touches anything else in the directory; `BlockStore::adopt` adds the
//! cluster id. Holds: the file is replaced as a whole (temporary file, fsync, rename, fsync of the
//! directory), so after a crash it has its old or its new contents. A damaged file is an error; it is never
//! replaced by a new identity.
//!
//! ```text
//! DIR/pohmelfs-data
//!      0   8  magic "PMFSDATA"
//!      8   4  version, 1 to 3          (little-endian)
//!     12   4  len of the identity record
//!     16 len  identity record, bincode
//!      .   4  crc32c of all before
//! ```
//!
//! A restore from a dump makes a new cluster, and the server then *switches* to the restored cluster. After
//! such a switch, the file has version 2, which also stores the ids of the directory's earlier clusters.
//! These ids come right after the [`IdentityRecord`]. Version 3 is version 2 for a directory with a journal.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use crate::runtime::disk::Disk;
use crate::types::{ClusterId, NodeId, codec};

/// Name of the identity file.
pub(super) const FILE: &str = "pohmelfs-data";
/// Name of the lock file.
pub(super) const LOCK: &str = "pohmelfs-data.lock";
/// Name of the identity file while it is being written.
pub(super) const TEMP: &str = "pohmelfs-data.tmp";

const MAGIC: [u8; 8] = *b"PMFSDATA";
const VERSION: u32 = 1;
const VERSION_MOVED: u32 = 2;
const VERSION_JOURNAL: u32 = 3;
const RECORD_AT: usize = 16;
/// The maximum length of an identity file, in bytes. It has room for 120 directories with paths of 1 KiB.
const LEN_MAX: usize = 128 << 10;
/// Maximum number of earlier clusters that [`IdentityRecord::formerly`] keeps.
const FORMERLY_MAX: usize = 16;

/// One directory of the set that makes up a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    /// The id of the directory, drawn at random when the directory was created.
    pub directory: u128,
    /// The path that the directory had when it joined the store; for messages only.
    pub path: String,
}

/// The identity record: which cluster, server and store a directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdentityRecord {
    /// The cluster, once it is known.
    pub cluster: Option<ClusterId>,
    /// The data server.
    pub node: NodeId,
    /// Id of this directory.
    pub directory: u128,
    /// All directories of the store, including this one, in the order in which they joined.
    pub members: Vec<Member>,
    /// The server's earlier clusters, the newest last. Each was dumped and restored into the next.
    ///
    /// Another directory of the store may have missed a switch to a restored cluster, because it was out of
    /// use or the machine stopped midway. Its identity record then still names an earlier cluster. The store
    /// accepts that directory if the cluster is in this list.
    #[serde(skip)]
    pub formerly: Vec<ClusterId>,
    /// The directory may have a journal. A release that ignored it would miss blocks, and count torn files as
    /// replicas.
    #[serde(skip)]
    pub has_journal: bool,
}

impl IdentityRecord {
    /// Returns this identity record as it is after a switch to the cluster `to`, which was restored
    /// from a dump of `self.cluster`.
    pub(super) fn moved(&self, to: ClusterId) -> Self {
        let mut formerly = self.formerly.clone();
        formerly.extend(self.cluster);
        let too_many = formerly.len().saturating_sub(FORMERLY_MAX);
        formerly.drain(..too_many);
        Self { cluster: Some(to), formerly, ..self.clone() }
    }

    /// Returns the bytes of the whole identity file, or `None` if the file would be too long.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        if self.formerly.is_empty() && !self.has_journal {
            return seal(VERSION, &codec::encode(self).ok()?);
        }
        let version = if self.has_journal { VERSION_JOURNAL } else { VERSION_MOVED };
        seal(version, &codec::encode(&(self, &self.formerly)).ok()?)
    }
}

/// Returns the identity record that names the server's newest cluster. Records differ if the server could not
/// write all of them when it switched to a restored cluster.
///
/// Record A is ahead of record B if A's `formerly` contains B's cluster. The record that is ahead of the most
/// other records wins. The length of `formerly` cannot decide alone, because it stops growing at
/// [`FORMERLY_MAX`]; it only breaks a tie.
pub(super) fn furthest<'r>(
    records: impl Iterator<Item = &'r IdentityRecord> + Clone,
) -> Option<&'r IdentityRecord> {
    let clusters = records.clone().filter_map(|record| record.cluster);
    records.max_by_key(|record| {
        let left_count = clusters.clone().filter(|cluster| record.formerly.contains(cluster)).count();
        (left_count, record.formerly.len())
    })
}

/// The identity record of `dir`; `None` if it has none.
///
/// # Errors
/// If the file cannot be read, is damaged, or was written by a later version.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<IdentityRecord>, StoreError> {
    let path = dir.join(FILE);
    let bytes = match disk.open(&path).and_then(|file| file.read_at(0, LEN_MAX + 1)) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StoreError::Io { what: "read", path, source }),
    };
    decode(&bytes).map(Some).map_err(|problem| StoreError::Directory {
        dir: dir.to_owned(),
        problem: format!("{FILE}: {problem}"),
    })
}

/// The server to which the first data directory among `dirs` belongs; `None` if all are new.
///
/// # Errors
/// If none tells its owner, and one cannot be read.
pub(crate) fn owner_of(disk: &dyn Disk, dirs: &[std::path::PathBuf]) -> Result<Option<NodeId>, StoreError> {
    let mut owner = Ok(None);
    for dir in dirs {
        match read(disk, dir) {
            Ok(Some(record)) => return Ok(Some(record.node)),
            Ok(None) => {}
            Err(error) => owner = Err(error),
        }
    }
    owner
}

/// Decodes the contents of an identity file.
pub(super) fn decode(bytes: &[u8]) -> Result<IdentityRecord, String> {
    const DAMAGED: &str = "is damaged; copy it from a backup, or empty the directory and let the other data \
                           servers fill it again";
    let u32_at = |at: usize| bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_le_bytes);
    if bytes.first_chunk() != Some(&MAGIC) {
        return Err(DAMAGED.into());
    }
    let version = u32_at(8).ok_or(DAMAGED)?;
    match version {
        VERSION..=VERSION_JOURNAL => {}
        later if later > VERSION_JOURNAL => {
            return Err(format!(
                "has version {later}; this program knows up to {VERSION_JOURNAL}: start a newer release"
            ));
        }
        _ => return Err(DAMAGED.into()),
    }
    let record_len = u32_at(12).ok_or(DAMAGED)? as usize;
    let crc_at = RECORD_AT.saturating_add(record_len);
    let record = bytes.get(RECORD_AT..crc_at).ok_or(DAMAGED)?;
    if bytes.len() != crc_at + 4 || u32_at(crc_at) != Some(crc32c::crc32c(&bytes[..crc_at])) {
        return Err(DAMAGED.into());
    }
    let bad = |e: codec::CodecError| format!("{DAMAGED} ({e})");
    if version == VERSION {
        return codec::decode(record).map_err(bad);
    }
    let (record, formerly): (IdentityRecord, Vec<ClusterId>) = codec::decode(record).map_err(bad)?;
    Ok(IdentityRecord { formerly, has_journal: version == VERSION_JOURNAL, ..record })
}

/// Builds an identity file around `body`, an encoded [`IdentityRecord`]. Returns `None` if the file would be
/// too long.
pub(super) fn seal(version: u32, body: &[u8]) -> Option<Vec<u8>> {
    let record_len = u32::try_from(body.len()).ok()?;
    if body.len() + RECORD_AT + 4 > LEN_MAX {
        return None;
    }
    let mut bytes = Vec::with_capacity(RECORD_AT + body.len() + 4);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&record_len.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    Some(bytes)
}

/// Writes the identity file of `dir`, durably.
///
/// # Errors
/// If the disk fails. The directory then has either the old identity or the new one.
pub(super) fn write(disk: &dyn Disk, dir: &Path, record: &IdentityRecord) -> Result<(), StoreError> {
    let io_error = |what, path: &Path| {
        let path = path.to_owned();
        move |source| StoreError::Io { what, path, source }
    };
    let bytes = record
        .encode()
        .ok_or_else(|| StoreError::Config("the paths are too long for the identity file".into()))?;

    let path = dir.join(FILE);
    let temp = dir.join(TEMP);
    let mut file = disk.create(&temp).map_err(io_error("create", &temp))?;
    file.write(&[&bytes]).map_err(io_error("write", &temp))?;
    file.sync().map_err(io_error("fsync", &temp))?;
    disk.rename(&temp, &path).map_err(io_error("rename", &temp))?;
    disk.sync_dir(dir).map_err(io_error("fsync", dir))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::runtime::disk::MemoryDisk;

    #[test]
    fn an_identity_is_read_as_written_and_damage_is_refused() {
        let disk = Arc::new(MemoryDisk::new());
        let dir = Path::new("/d");
        disk.make_dir(dir).unwrap();
        assert_eq!(read(&*disk, dir).unwrap(), None);
        let record = IdentityRecord {
            cluster: Some(ClusterId(5)),
            node: NodeId(3),
            directory: 77,
            members: vec![Member { directory: 77, path: "/d".into() }],
            formerly: Vec::new(),
            has_journal: false,
        };
        write(&*disk, dir, &record).unwrap();
        assert_eq!(read(&*disk, dir).unwrap(), Some(record.clone()));
        assert_eq!(
            disk.read(&dir.join(FILE)).unwrap()[8],
            1,
            "version 1, because it never switched clusters"
        );
        let moved = record.moved(ClusterId(6)).moved(ClusterId(7));
        assert_eq!(moved.formerly, [ClusterId(5), ClusterId(6)]);
        write(&*disk, dir, &moved).unwrap();
        assert_eq!(read(&*disk, dir).unwrap(), Some(moved));
        let len = disk.file_len(&dir.join(FILE)).unwrap();
        for at in 0..len {
            disk.flip(&dir.join(FILE), at, 0x10);
            let error = read(&*disk, dir).unwrap_err().to_string();
            assert!(error.contains("/d") && error.contains("pohmelfs-data"), "byte {at}: {error}");
            disk.flip(&dir.join(FILE), at, 0x10);
        }
    }

    /// `furthest` never picks the identity record of a directory that missed the server's switch to a
    /// restored cluster, no matter how many switches came before.
    #[test]
    fn the_newest_cluster_is_found_after_any_number_of_restores() {
        let new = IdentityRecord {
            cluster: None,
            node: NodeId(3),
            directory: 77,
            members: Vec::new(),
            formerly: Vec::new(),
            has_journal: false,
        };
        let mut behind = IdentityRecord { cluster: Some(ClusterId(0)), ..new.clone() };
        for to in (1..).map(ClusterId).take(FORMERLY_MAX + 3) {
            let ahead = behind.moved(to);
            for records in [[&ahead, &behind], [&behind, &ahead], [&ahead, &new]] {
                assert_eq!(furthest(records.into_iter()), Some(&ahead), "after the switch to {to}");
            }
            behind = ahead;
        }
    }

    #[test]
    fn golden_identity() {
        let member = |directory, path: &str| Member { directory, path: path.into() };
        let record = IdentityRecord {
            cluster: Some(ClusterId(0x0102)),
            node: NodeId(101),
            directory: 1 << 100,
            members: vec![member(1 << 100, "/a"), member(7, "/b")],
            formerly: Vec::new(),
            has_journal: false,
        };
        let moved = record.moved(ClusterId(0x0103));
        let none = IdentityRecord { cluster: None, members: Vec::new(), ..record.clone() };
        let journal = IdentityRecord { has_journal: true, ..record.clone() };
        let samples = [
            ("of a cluster", record),
            ("of no cluster yet", none),
            ("that moved", moved),
            ("with a journal", journal),
        ]
        .map(|(name, record)| {
            let bytes = record.encode().unwrap();
            assert_eq!(decode(&bytes).unwrap(), record);
            (name.to_owned(), bytes)
        });
        crate::golden::check("identity_data", samples.to_vec());
    }
}
