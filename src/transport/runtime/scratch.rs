//! Temporary files in which commands sort long listings. Servers use their own disks instead.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::types::sorter::{Scratch, ScratchError, ScratchFile, Sorter, Storable};

/// A sorter that spills into temporary files.
#[must_use]
pub fn sorter<K: Ord + Storable, V: Storable>() -> Sorter<K, V> {
    Sorter::new(&(Arc::new(TempDir) as Arc<dyn Scratch>))
}

/// As [`Sorter::push`], but a thread for blocking work writes the files, which may take minutes. After an
/// error, or if the call is dropped, the sorter has lost entries.
pub async fn push<K, V>(into: &mut Sorter<K, V>, key: K, value: V) -> io::Result<()>
where
    K: Ord + Storable + Send + 'static,
    V: Storable + Send + 'static,
{
    if into.buffer(key, value)? {
        let mut full = std::mem::replace(into, sorter());
        *into = super::blocking("sort", move || full.spill().map(|()| full)).await?;
    }
    Ok(())
}

/// `TMPDIR`, or else `/var/tmp`, because `/tmp` is often in memory.
fn dir() -> PathBuf {
    let on_disk = Path::new("/var/tmp");
    if std::env::var_os("TMPDIR").is_none() && on_disk.is_dir() {
        on_disk.into()
    } else {
        std::env::temp_dir()
    }
}

fn failed(error: &io::Error) -> ScratchError {
    ScratchError(format!("{}: {error}; TMPDIR chooses another directory", dir().display()))
}

struct TempDir;

impl Scratch for TempDir {
    fn file(&self) -> Result<Box<dyn ScratchFile>, ScratchError> {
        let path = dir().join(format!("pohmelfs-{:032x}.tmp", super::random_u128()));
        let made = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let unnamed = made.and_then(|file| std::fs::remove_file(&path).map(|()| file));
        Ok(Box::new(TempFile(unnamed.map_err(|e| failed(&e))?)))
    }
}

struct TempFile(File);

impl ScratchFile for TempFile {
    fn append(&mut self, bytes: &[u8]) -> Result<(), ScratchError> {
        self.0.write_all(bytes).map_err(|e| failed(&e))
    }

    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> Result<(), ScratchError> {
        self.0.read_exact_at(room, offset).map_err(|e| failed(&e))
    }
}
