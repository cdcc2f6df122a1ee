//! Fills a namespace with files that have the names and sizes of this machine's `/usr`, and random contents.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::LazyLock;

use bytes::Bytes;
use pohmelfs_base::types::{FileKind, INLINE_LEN_MAX, InodeId, MakeNode, Name, ROOT_INODE};
use pohmelfs_client::Client;
use rand::random_range;

use crate::machine::wait;
use crate::ours::Ours;

/// The model ends after about so many files, and is then repeated.
const MODEL_MAX: usize = 200_000;
/// Files that one client makes, below one new directory.
const BATCH: usize = 20_000;
/// A larger file is cut to this length. It then takes one extent in a block, as nearly all real files do.
const STORED_MAX: usize = INLINE_LEN_MAX + 1;
/// Beyond so many files, the larger ones are holes of their real size, so that all servers fit on one disk.
const HOLES_FROM: usize = 3_000_000;

/// The regular files of one directory.
type Listing = Vec<(Name, u64)>;

static MODEL: LazyLock<Vec<Listing>> = LazyLock::new(|| {
    let mut left = vec![PathBuf::from("/usr")];
    let mut model = Vec::new();
    let mut count = 0;
    while let Some(dir) = left.pop()
        && count < MODEL_MAX
    {
        let mut files = Vec::new();
        // What the user may not read is left out.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => left.push(entry.path()),
                Ok(found) if found.is_file() => {
                    files.push((Name::new(entry.file_name().as_bytes()).unwrap(), found.len()));
                }
                _ => {}
            }
        }
        count += files.len();
        model.extend((!files.is_empty()).then_some(files));
    }
    // Each part of the tree gets the same mix.
    rand::seq::SliceRandom::shuffle(&mut model[..], &mut rand::rng());
    model
});

/// A sentence for the method of a table.
pub fn describe() -> String {
    let sizes = Vec::from_iter(MODEL.iter().flatten().map(|(_, size)| *size));
    let small = Vec::from_iter(sizes.iter().filter(|size| **size <= INLINE_LEN_MAX as u64));
    format!(
        "Files have the names and sizes of /usr, {} to a directory; {} % are small, with {} bytes on average. \
         The others are cut to {STORED_MAX} bytes, and beyond {HOLES_FROM} files they are holes.",
        sizes.len() / MODEL.len(),
        100 * small.len() / sizes.len(),
        small.iter().copied().sum::<u64>() / small.len().max(1) as u64
    )
}

/// The directories that have been filled.
#[derive(Clone, Default)]
pub struct RealTree {
    dirs: Vec<InodeId>,
    pub file_count: usize,
}

impl RealTree {
    /// Adds directories below `/tree` until there are at least `files`. It writes back, as a mount does.
    pub fn fill(&mut self, ours: &Ours, files: usize) {
        while self.file_count < files {
            wait(async {
                let client = ours.cluster.client().await;
                assert!(client.start_write_back());
                let mark = client.sync_mark();
                let end = files.min(self.file_count + BATCH);
                let top = client.mkdir_all(format!("/tree/{}", self.file_count), 0o755).await.unwrap().inode;
                while self.file_count < end {
                    self.add_directory(&client, top).await;
                }
                client.sync_changes(ROOT_INODE, &mark).await.unwrap();
                client.close().await;
            });
            eprintln!("  made {} of {files} files", self.file_count);
        }
    }

    async fn add_directory(&mut self, client: &Client, top: InodeId) {
        let name = Name::new(format!("dir-{}", self.dirs.len())).unwrap();
        let parent = client.mkdir_at(top, name, 0o755).await.unwrap().inode;
        for (name, size) in &MODEL[self.dirs.len() % MODEL.len()] {
            let name = name.clone();
            let kind = FileKind::File;
            let content = Bytes::new();
            let make =
                MakeNode { parent, name, kind, mode: 0o644, umask: 0, rdev: 0, content, exclusive: true };
            let file = client.make_shared(make).await.unwrap().1.unwrap();
            let mut bytes = vec![0; STORED_MAX.min(usize::try_from(*size).unwrap())];
            if bytes.len() == STORED_MAX && self.file_count >= HOLES_FROM {
                file.truncate(*size).await.unwrap();
            } else if !bytes.is_empty() {
                rand::fill(&mut bytes[..]);
                file.write_coherently(client.cred(), 0, bytes.into()).await.unwrap();
            }
            file.close().await.unwrap();
            self.file_count += 1;
        }
        self.dirs.push(parent);
    }

    /// A random file of a random directory.
    pub fn any_file(&self) -> (InodeId, Name) {
        let at = random_range(0..self.dirs.len());
        let files = &MODEL[at % MODEL.len()];
        (self.dirs[at], files[random_range(0..files.len())].0.clone())
    }

    pub fn files(&self) -> impl Iterator<Item = (InodeId, &Name)> {
        let dirs = self.dirs.iter().zip(MODEL.iter().cycle());
        dirs.flat_map(|(dir, files)| files.iter().map(|(name, _)| (*dir, name)))
    }
}
