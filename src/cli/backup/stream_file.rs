//! A stream on its way into a file.
//!
//! Holds: the file gets its name when it is whole and durable.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;
use tokio::io::AsyncSeekExt;

use crate::client::ClientError;
use crate::client::backup::{Progress, Sending};

/// The locked, unfinished file.
pub(super) struct StreamFile<'a> {
    path: &'a Path,
    pub(super) file: tokio::fs::File,
}

impl<'a> StreamFile<'a> {
    pub(super) fn open(path: &'a Path) -> io::Result<Self> {
        let file = open_private(path)?;
        file.try_lock()
            .map_err(|e| io::Error::other(format!("another send may be writing this file: {e}")))?;
        Ok(Self { path, file: file.into() })
    }

    /// A resumed stream continues after `good_len` bytes.
    pub(super) async fn write(
        &mut self,
        sending: Sending,
        good_len: u64,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        let is_resumed = sending.header().is_resumed();
        self.file.set_len(if is_resumed { good_len } else { 0 }).await?;
        self.file.seek(io::SeekFrom::End(0)).await?;
        if is_resumed {
            sending.append(&mut self.file, progress).await?;
        } else {
            sending.write(&mut self.file, progress).await?;
        }
        Ok(self.file.sync_all().await?)
    }

    pub(super) fn name(self, path: &Path) -> io::Result<()> {
        std::fs::rename(self.path, path)?;
        File::open(path.with_file_name("."))?.sync_all()
    }
}

/// Opens or makes a file. A stream has everybody's files, so only its owner may read it.
fn open_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    match options.clone().create_new(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let file = options.open(path)?;
            if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
                return Err(io::Error::other(format!(
                    "{} belongs to another user: remove it",
                    path.display()
                )));
            }
            Ok(file)
        }
        made => made,
    }
}
