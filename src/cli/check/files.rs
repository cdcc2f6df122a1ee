//! Finds the files that have bytes in certain blocks. No index leads from a block to its files, so the search
//! walks the whole tree. The check starts this search only after it has found damage.

use std::collections::BTreeMap;

use crate::client::{Client, ClientError};
use crate::types::{BlockId, ExtentSource, FileKind, FsError, InodeId, ROOT_INODE};

/// How bad the state of a block is; the worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Harm {
    /// A replica is missing or corrupt.
    Endangered,
    /// No server that answers has a replica that can be read.
    Unreadable,
}

/// The paths of the files that use any of `blocks`, each with the harm of its worst block. Returns at most
/// `max` paths for each kind of harm.
pub(super) async fn find(
    client: &Client,
    blocks: &BTreeMap<BlockId, Harm>,
    max: usize,
) -> Result<BTreeMap<Harm, Vec<Vec<u8>>>, ClientError> {
    let mut found: BTreeMap<Harm, Vec<Vec<u8>>> = BTreeMap::new();
    let mut dirs = vec![(ROOT_INODE, Vec::new())];
    while let Some((dir, path)) = dirs.pop() {
        let mut entries = client.readdir_at(dir, false);
        while let Some(entry) = unless_hidden(entries.next().await)? {
            let path = [&path, &b"/"[..], entry.name.as_bytes()].concat();
            if entry.kind == FileKind::Dir {
                dirs.push((entry.inode, path));
            } else if entry.kind == FileKind::File
                && let Some(harm) = unless_hidden(harm_of(client, entry.inode, blocks).await)?
            {
                let paths = found.entry(harm).or_default();
                paths.extend((paths.len() < max).then_some(path));
            }
        }
    }
    found.values_mut().for_each(|paths| paths.sort());
    Ok(found)
}

async fn harm_of(
    client: &Client,
    file: InodeId,
    blocks: &BTreeMap<BlockId, Harm>,
) -> Result<Option<Harm>, ClientError> {
    let (mut worst, mut offset) = (None, 0);
    loop {
        let page = client.extents_page(file, offset, u64::MAX - offset).await?;
        for extent in &page.extents {
            if let ExtentSource::Block { block, .. } = &extent.source {
                worst = worst.max(blocks.get(&block.id).copied());
            }
            offset = extent.end();
        }
        if page.end || page.extents.is_empty() {
            return Ok(worst);
        }
    }
}

/// Skips entries that were removed during the walk, and entries that the user may not list.
fn unless_hidden<T>(result: Result<Option<T>, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if matches!(error.fs(), Some(FsError::NotFound | FsError::Stale | FsError::Denied)) => {
            Ok(None)
        }
        other => other,
    }
}
