//! The identity file of a metadata directory: it names the node and the cluster whose log and state are in
//! it.
//!
//! `server` claims the directory before it touches anything else there, and adds the cluster once that is
//! known. Holds: a directory never serves two nodes (a vote given under one id could be given again under the
//! other) nor two clusters; the file is replaced as a whole; a damaged one is an error, never a new identity.
//! Not here: protection from a second process in the same directory (the locks of log and state).
//!
//! ```text
//! DIR/pohmelfs-meta
//!      0   8  magic "PMFSMETA"
//!      8   4  version, 2; 1 in a stored file of the first format level     (little-endian)
//!     12   4  1 if the cluster is known, else 0
//!     16   8  node
//!     24  16  cluster
//!    [40   4  format level, in version 2]
//!      .   4  crc32c of all before
//! ```
//!
//! The format level is in this file because the file is read first. So a program that does not know the level
//! stops before it touches anything. The level is at least [`Level::SERVED`] before the log and the state get
//! any new file, even while the cluster is below it: these files have the formats of that level.
//!
//! `DIR/pohmelfs-meta.mirror` stands in for a damaged or missing file. It is written first, so it never names
//! a lower level.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StoreError;
use crate::runtime::disk::Disk;
use crate::types::{ClusterId, Level, LevelRange, NodeId};

const FILE: &str = "pohmelfs-meta";
const DUPLICATE: &str = "pohmelfs-meta.mirror";
/// The order in which the copies are written.
pub(super) const COPIES: [&str; 2] = [DUPLICATE, FILE];
const TEMP: &str = "pohmelfs-meta.tmp";
const MAGIC: [u8; 8] = *b"PMFSMETA";
const VERSION: u32 = 1;
/// The version that the identity file has if it includes a format level.
const VERSION_LEVEL: u32 = 2;
const BODY_LEN: usize = 40;
const LEVEL_LEN: usize = 4;
const CRC_LEN: usize = 4;
const LEN_MAX: usize = BODY_LEN + LEVEL_LEN + CRC_LEN;

/// The identity of a directory.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    told: Told,
}

/// The contents of the identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Told {
    node: NodeId,
    cluster: Option<ClusterId>,
    level: Level,
}

impl Identity {
    /// Reads the identity of the directory `dir` on `disk`. A missing directory is made, and an empty one
    /// gets this identity. The program knows the format levels `levels`.
    ///
    /// # Errors
    /// When the directory belongs to another server or cannot be used, or this program is too old for its
    /// contents.
    pub(super) fn claim(
        disk: Arc<dyn Disk>,
        dir: &Path,
        node: NodeId,
        levels: LevelRange,
    ) -> Result<Self, StoreError> {
        let refused = |reason: String| Err(StoreError::new(format!("directory {}", dir.display()), reason));
        if let Some(problem) = disk.foreign_owner(&dir.join(FILE)) {
            return refused(problem);
        }
        disk.make_dirs(dir).map_err(|e| StoreError::new(format!("making {}", dir.display()), e))?;
        let path = dir.join(FILE);
        let is_whole = |copy: &io::Result<Vec<u8>>| copy.as_ref().is_ok_and(|bytes| decode(bytes).is_ok());
        let first = read(&*disk, &path);
        let duplicate = read(&*disk, &dir.join(DUPLICATE));
        let better = if is_whole(&duplicate) && !is_whole(&first) { duplicate } else { first };
        let found = match better {
            Ok(bytes) => Some(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(StoreError::new(format!("reading {}", path.display()), e)),
        };
        let Some(bytes) = found else {
            if let Some(other) = foreign(&*disk, dir)? {
                return refused(format!(
                    "is not empty (it holds {other:?}) and has no {FILE}; give an empty or a new directory, or mount \
                     the disk that belongs there"
                ));
            }
            disk.close_to_others(dir);
            let told = Told { node, cluster: None, level: Level::SERVED };
            let new = Self { disk, dir: dir.to_owned(), told };
            new.write()?;
            return Ok(new);
        };
        match decode(&bytes) {
            Ok(Told { node: owner, .. }) if owner != node => refused(format!(
                "belongs to metadata server {owner}, this is {node}; give each server its own directory, or correct \
                 the node id"
            )),
            Ok(Told { level, .. }) if !levels.has(level) => refused(levels.unknown(level)),
            Ok(told) => {
                disk.close_to_others(dir);
                Ok(Self { disk, dir: dir.to_owned(), told })
            }
            Err(problem) => refused(format!("{FILE} {problem}")),
        }
    }

    /// The cluster, if it is known.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.told.cluster
    }

    /// The format level in the file.
    pub(super) fn level(&self) -> Level {
        self.told.level
    }

    /// Closes a directory of an older level to the programs that cannot read today's files.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) fn raise_to_served(&mut self) -> Result<(), StoreError> {
        if self.told.level < Level::SERVED { self.keep_level(Level::SERVED) } else { Ok(()) }
    }

    /// Stores the format level durably, after it was raised.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) fn keep_level(&mut self, level: Level) -> Result<(), StoreError> {
        self.told.level = level;
        self.write()
    }

    /// Stores the cluster durably, once it is known.
    ///
    /// # Errors
    /// When the directory belongs to another cluster, or the disk fails.
    pub(super) fn adopt(&mut self, cluster: ClusterId) -> Result<(), StoreError> {
        match self.told.cluster {
            Some(known) if known == cluster => Ok(()),
            Some(known) => Err(StoreError::new(
                format!("directory {}", self.dir.display()),
                format!(
                    "belongs to cluster {known}, but the log and the state in it are of cluster {cluster}; put back \
                     the original files, or empty the directory and let the other metadata servers fill it again"
                ),
            )),
            None => {
                self.told.cluster = Some(cluster);
                self.write()
            }
        }
    }

    /// Verifies the copies, and writes a damaged one anew. If none is left, the disk may be unmounted, and
    /// nothing is written.
    pub(super) fn mend(&self) -> Result<(), StoreError> {
        let bytes = encode(&self.told);
        let mut lost = Vec::new();
        let mut is_there = false;
        for name in COPIES {
            let found = read(&*self.disk, &self.dir.join(name));
            is_there |= !found.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
            lost.extend((found.ok().as_ref() != Some(&bytes)).then_some(name));
        }
        if !is_there {
            let reason = format!("{FILE} is gone; put it back, or mount the disk that belongs there");
            return Err(StoreError::new(format!("directory {}", self.dir.display()), reason));
        }
        for file in lost {
            self.write_copy(file)?;
            logs::warn!(dir = %self.dir.display(), file, "an identity file is written anew: check this disk");
        }
        Ok(())
    }

    fn write(&self) -> Result<(), StoreError> {
        COPIES.iter().try_for_each(|name| self.write_copy(name))
    }

    fn write_copy(&self, name: &str) -> Result<(), StoreError> {
        let bytes = encode(&self.told);
        let path = self.dir.join(name);
        let temp = self.dir.join(TEMP);
        let replaced = self.disk.replace(&path, &temp, &bytes);
        replaced.map_err(|e| StoreError::new(format!("writing {}", path.display()), e))
    }
}

/// Reads at most one byte more than an identity has, however long the file is.
fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    disk.open(path)?.read_uncached_at(0, LEN_MAX + 1)
}

/// For a directory without an identity file: the name of an entry that does not belong there, if there is
/// one. Only `lost+found` and the temporary file of an interrupted first start belong there.
fn foreign(disk: &dyn Disk, dir: &Path) -> Result<Option<String>, StoreError> {
    let failed = |e: io::Error| StoreError::new(format!("listing {}", dir.display()), e);
    let names = disk.list(dir).map_err(failed)?.into_iter();
    Ok(names
        .map(|entry| entry.name.to_string_lossy().into_owned())
        .find(|name| name != TEMP && name != "lost+found"))
}

fn encode(told: &Told) -> Vec<u8> {
    let Told { node, cluster, level } = *told;
    let mut bytes = Vec::with_capacity(LEN_MAX);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&VERSION_LEVEL.to_le_bytes());
    bytes.extend_from_slice(&u32::from(cluster.is_some()).to_le_bytes());
    bytes.extend_from_slice(&node.0.to_le_bytes());
    bytes.extend_from_slice(&cluster.unwrap_or_default().0.to_le_bytes());
    bytes.extend_from_slice(&u32::from(level.0).to_le_bytes());
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Result<Told, String> {
    const DAMAGED: &str = "is damaged; if all other metadata servers run and are a majority, keep a copy, empty \
                           the directory and let them fill it again";
    let (body, crc) = bytes.split_last_chunk::<CRC_LEN>().ok_or(DAMAGED)?;
    let whole = *crc == crc32c::crc32c(body).to_le_bytes() && body.starts_with(&MAGIC);
    let field = |at: usize| body.get(at..)?.first_chunk().copied().map(u32::from_le_bytes);
    // The magic and the version are at the same place in every future version.
    let version = if bytes.starts_with(&MAGIC) { field(8) } else { None };
    let level = match version {
        Some(version) if version > VERSION_LEVEL => {
            return Err(format!(
                "has version {version}, or is damaged; this program knows up to {VERSION_LEVEL}: start the program that ran here \
                 before, or a later one"
            ));
        }
        Some(VERSION) if whole && body.len() == BODY_LEN => Level::FIRST,
        Some(VERSION_LEVEL) if whole && body.len() == BODY_LEN + LEVEL_LEN => {
            let level = field(BODY_LEN).and_then(|level| u16::try_from(level).ok());
            level.map(Level).filter(|level| *level >= Level::FIRST).ok_or(DAMAGED)?
        }
        _ => return Err(DAMAGED.into()),
    };
    let node = body.get(16..24).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes).ok_or(DAMAGED)?;
    let cluster = body.get(24..40).and_then(|b| b.try_into().ok()).map(u128::from_le_bytes).ok_or(DAMAGED)?;
    let cluster = match field(12) {
        Some(0) => None,
        Some(1) => Some(ClusterId(cluster)),
        _ => return Err(DAMAGED.into()),
    };
    Ok(Told { node: NodeId(node), cluster, level })
}

/// Decodes any bytes: first as they are, then with a correct checksum, which a fuzzer cannot guess.
#[cfg(feature = "fuzz")]
pub fn fuzz(input: &[u8]) {
    drop(decode(input));
    for len in [BODY_LEN, BODY_LEN + LEVEL_LEN] {
        let Some(body) = input.get(..len) else { return };
        let sealed = [body, &crc32c::crc32c(body).to_le_bytes()].concat();
        if let Ok(told) = decode(&sealed) {
            assert_eq!(decode(&encode(&told)), Ok(told));
        }
    }
}

/// Valid inputs of [`fuzz`].
#[cfg(feature = "fuzz")]
pub fn fuzz_seeds() -> Vec<Vec<u8>> {
    let told = Told { node: NodeId(3), cluster: Some(ClusterId(9)), level: Level::FIRST };
    let others = [Told { cluster: None, ..told }, told, Told { level: Level(2), ..told }];
    others.iter().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::runtime::disk::RealDisk;

    fn claim(dir: &Path, node: NodeId) -> Result<Identity, StoreError> {
        Identity::claim(Arc::new(RealDisk), dir, node, LevelRange::OURS)
    }

    fn refusal(dir: &Path, node: u64) -> String {
        claim(dir, NodeId(node)).unwrap_err().to_string()
    }

    #[test]
    fn a_directory_stays_with_its_node_and_its_cluster() {
        let root = tempfile::TempDir::new().unwrap();
        let dir = root.path().join("made/for/it");
        assert_eq!(claim(&dir, NodeId(1)).unwrap().cluster(), None);
        claim(&dir, NodeId(1)).unwrap().adopt(ClusterId(7)).unwrap();
        let mut again = claim(&dir, NodeId(1)).unwrap();
        assert_eq!(again.cluster(), Some(ClusterId(7)));
        again.adopt(ClusterId(7)).unwrap();
        assert!(again.adopt(ClusterId(8)).unwrap_err().to_string().contains(&ClusterId(8).to_string()));
        let told = refusal(&dir, 2);
        assert!(
            told.contains("belongs to metadata server 1, this is 2") && told.contains("made/for/it"),
            "{told}"
        );
    }

    #[test]
    fn a_directory_with_other_files_is_left_alone() {
        let dir = tempfile::TempDir::new().unwrap();
        // The mount point of a new disk, after a first start that was interrupted.
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join(TEMP), "half").unwrap();
        claim(dir.path(), NodeId(1)).unwrap();
        COPIES.iter().for_each(|name| fs::remove_file(dir.path().join(name)).unwrap());
        fs::write(dir.path().join("letter.txt"), "dear").unwrap();
        let told = refusal(dir.path(), 1);
        assert!(told.contains("letter.txt") && told.contains("an empty or a new directory"), "{told}");
        assert!(!dir.path().join(FILE).exists());
    }

    #[test]
    fn a_flipped_byte_or_another_length_is_refused() {
        let dir = tempfile::TempDir::new().unwrap();
        claim(dir.path(), NodeId(1)).unwrap().adopt(ClusterId(7)).unwrap();
        let path = dir.path().join(FILE);
        let good = fs::read(&path).unwrap();
        assert_eq!(good.len(), LEN_MAX);
        fs::remove_file(dir.path().join(DUPLICATE)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            fs::write(&path, bad).unwrap();
            let told = refusal(dir.path(), 1);
            assert!(told.contains(FILE) && told.contains("damaged"), "byte {at}: {told}");
        }
        for len in [0, 8, BODY_LEN, good.len() - 1] {
            fs::write(&path, &good[..len]).unwrap();
            assert!(refusal(dir.path(), 1).contains("damaged"), "{len} bytes");
        }
        fs::write(&path, [&good[..], &[0]].concat()).unwrap();
        assert!(refusal(dir.path(), 1).contains("damaged"), "a byte too many");
        fs::write(&path, good).unwrap();
        claim(dir.path(), NodeId(1)).unwrap();
    }

    #[test]
    fn a_directory_of_an_unknown_level_is_left_alone() {
        let dir = tempfile::TempDir::new().unwrap();
        let mut ours = claim(dir.path(), NodeId(1)).unwrap();
        ours.adopt(ClusterId(7)).unwrap();
        ours.keep_level(Level(9)).unwrap();
        let again = claim(dir.path(), NodeId(1)).unwrap();
        assert_eq!((again.cluster(), again.level()), (Some(ClusterId(7)), Level(9)));
        let before = fs::read(dir.path().join(FILE)).unwrap();
        let levels = LevelRange { last: Level(8), ..LevelRange::OURS };
        let older = Identity::claim(Arc::new(RealDisk), dir.path(), NodeId(1), levels);
        let told = older.unwrap_err().to_string();
        assert!(told.contains("format level 9") && told.contains("knows level 1 to 8"), "{told}");
        assert!(told.contains("start the program that ran here before"), "{told}");
        assert_eq!(fs::read(dir.path().join(FILE)).unwrap(), before);
        let mut later = before;
        later[8] = 3;
        fs::remove_file(dir.path().join(DUPLICATE)).unwrap();
        fs::write(dir.path().join(FILE), [&later[..], b"and more"].concat()).unwrap();
        assert!(refusal(dir.path(), 1).contains("version 3"));
    }

    fn of_version_1(told: &Told) -> Vec<u8> {
        let mut bytes = encode(told);
        bytes.truncate(BODY_LEN);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    #[test]
    fn a_directory_of_an_older_level_is_raised_in_both_copies() {
        let dir = tempfile::TempDir::new().unwrap();
        let told = Told { node: NodeId(1), cluster: Some(ClusterId(7)), level: Level::FIRST };
        fs::write(dir.path().join(FILE), of_version_1(&told)).unwrap();
        claim(dir.path(), NodeId(1)).unwrap().raise_to_served().unwrap();
        for name in COPIES {
            let stored = decode(&fs::read(dir.path().join(name)).unwrap());
            assert_eq!(stored, Ok(Told { level: Level::SERVED, ..told }), "{name}");
        }
    }

    #[test]
    fn golden_identity() {
        let told = Told { node: NodeId(3), cluster: Some(ClusterId(0x0102)), level: Level(1) };
        let all = [Told { cluster: None, ..told }, told, Told { level: Level(2), ..told }];
        let names = ["of no cluster yet", "of a cluster", "of a cluster at level 2"];
        let samples = names.iter().zip(&all).map(|(name, told)| {
            let bytes = if told.level == Level::FIRST { of_version_1(told) } else { encode(told) };
            assert_eq!(decode(&bytes), Ok(*told));
            ((*name).to_owned(), bytes)
        });
        crate::golden::check("identity_meta", samples.collect());
    }
}
