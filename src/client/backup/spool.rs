//! Bytes of a stream that wait in the receiving cluster: in a file, as far as its quotas allow, and behind
//! that in blocks that no file has yet. No quota counts such blocks, and they end with the session.
//!
//! Holds: the memory grows only by an extent for each of these blocks.

use std::collections::VecDeque;
use std::ops::Range;

use super::ranges::part;
use crate::connection::unexpected;
use crate::runtime::{self, Task};
use crate::types::{Extent, ExtentSource, FsError, InodeId, Publish, Update};
use crate::{Client, ClientError, File};

/// The bytes of one upload: two of the longest blocks.
const UPLOAD_LEN: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };
/// So many uploads run while the stream is read.
const UPLOADS_MAX: usize = 4;
/// Maximum number of extents in one update: 512 KiB if all are inline.
const PUBLISHED_MAX: usize = if cfg!(test) { 1 } else { 128 };

pub(super) struct Spool {
    client: Client,
    /// The blocks follow the policy of this directory.
    dir: InodeId,
    /// `None` if a quota has no inode for it.
    pub(super) file: Option<File>,
    /// The bytes in the file. They are followed by `held`, `uploads` and `buffer`.
    pub(super) filed_len: u64,
    held: Vec<Extent>,
    uploads: VecDeque<Task<Result<Vec<Extent>, ClientError>>>,
    buffer: Vec<u8>,
    pub(super) len: u64,
}

impl Spool {
    pub(super) fn new(client: &Client, dir: InodeId, file: Option<File>) -> Self {
        let (held, uploads, buffer) = Default::default();
        Self { client: client.clone(), dir, file, filed_len: 0, held, uploads, buffer, len: 0 }
    }

    /// Keeps only the first `len` bytes of the file.
    pub(super) async fn cut(&mut self, len: u64) -> Result<(), ClientError> {
        self.held.clear();
        self.filed_len = len;
        self.len = len;
        let Some(file) = &self.file else { return Ok(()) };
        Box::pin(file.truncate(len)).await.map(drop)
    }

    pub(super) async fn append(&mut self, mut bytes: &[u8]) -> Result<(), ClientError> {
        self.len += bytes.len() as u64;
        while let Some((first, rest)) = bytes.split_at_checked(UPLOAD_LEN - self.buffer.len()) {
            self.buffer.extend_from_slice(first);
            self.upload(UPLOADS_MAX).await?;
            bytes = rest;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Begins to upload the buffer, and waits until at most `running` uploads are left.
    async fn upload(&mut self, running: usize) -> Result<(), ClientError> {
        let client = self.client.clone();
        let dir = self.dir;
        let bytes = std::mem::take(&mut self.buffer);
        self.uploads.push_back(runtime::spawn("backup-upload", async move {
            Ok(Box::pin(client.draft_from(std::io::Cursor::new(bytes), dir)).await?.into_extents())
        }));
        while self.uploads.len() > running
            && let Some(upload) = self.uploads.pop_front()
        {
            let start = self.held.last().map_or(self.filed_len, Extent::end);
            let extents = upload.await.unwrap_or(Err(ClientError::Closed))?.into_iter();
            self.held.extend(extents.map(|extent| Extent { offset: start + extent.offset, ..extent }));
        }
        Ok(())
    }

    /// Stores all bytes. True if they are in the file, and so outlast the session.
    pub(super) async fn store(&mut self) -> Result<bool, ClientError> {
        self.upload(0).await?;
        let Some(file) = &self.file else { return Ok(false) };
        while let Some(next) = self.held.chunks(PUBLISHED_MAX).next() {
            match publish(&self.client, file.inode(), next).await {
                Err(error) if error.fs() == Some(FsError::Quota) => return Ok(false),
                published => published?,
            }
            let count = next.len();
            self.filed_len += self.held.drain(..count).map(|extent| extent.len).sum::<u64>();
        }
        Ok(true)
    }

    /// The extents of the stored bytes in `range` that are not in the file.
    pub(super) fn held_in(&self, range: &Range<u64>) -> Vec<Extent> {
        let first = self.held.partition_point(|extent| extent.end() <= range.start);
        self.held[first..].iter().map_while(|extent| part(extent, range)).collect()
    }

    /// Up to `len` of the stored bytes.
    pub(super) async fn read(&self, at: u64, len: u32) -> Result<Vec<u8>, ClientError> {
        let core = &self.client.core;
        let mut bytes = Vec::new();
        if let Some(file) = self.file.as_ref()
            && at < self.filed_len
        {
            bytes.extend_from_slice(&file.read_at(at, len as usize).await?);
        }
        for extent in self.held_in(&(at..at + u64::from(len))) {
            match (&extent.source, u32::try_from(extent.len)) {
                (ExtentSource::Inline(inline), _) => bytes.extend_from_slice(inline),
                (ExtentSource::Block { block, block_offset }, Ok(len)) => {
                    let read =
                        Box::pin(core.transfers.read_block(block, *block_offset, len, core.deadline()));
                    match read.await {
                        Ok(read) => bytes.extend_from_slice(&read),
                        Err(unread) => {
                            return Err(ClientError::BlockLost { block: block.id, tried: unread.tried });
                        }
                    }
                }
                _ => return Err(unexpected(&extent)),
            }
        }
        Ok(bytes)
    }
}

/// Writes extents into a file.
pub(super) async fn publish(client: &Client, inode: InodeId, extents: &[Extent]) -> Result<(), ClientError> {
    for extents in extents.chunks(PUBLISHED_MAX) {
        let publish = Publish { inode, extents: extents.to_vec(), grow_to: None, append: false, mtime: None };
        client.core.update(&client.cred, Update::Publish(publish)).await?;
    }
    Ok(())
}
