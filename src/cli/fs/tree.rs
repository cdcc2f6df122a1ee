//! Lists a whole tree of the cluster, several directories at a time.

use std::path::{Path, PathBuf};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indicatif::ProgressBar;

use super::super::snapshot_path::SnapshotPath;
use super::super::{progress, text};
use super::join;
use crate::client::{Client, ClientError};
use crate::types::{Access, Attr, FileKind, InodeId};

/// Directories listed at the same time.
const DIRS_IN_FLIGHT: usize = 16;

/// A file or directory, with its path.
#[derive(Clone, Debug)]
pub(super) struct TreeEntry {
    pub(super) path: PathBuf,
    pub(super) attr: Attr,
}

/// The client that reads `path`. That may be `PATH@SNAPSHOT`, unless a live file has this very name.
pub(super) async fn reader(client: &Client, path: &Path) -> Result<Client, ClientError> {
    let Ok(SnapshotPath { dir, name }) = SnapshotPath::parse(path.as_os_str()) else {
        return Ok(client.clone());
    };
    // For a key that is bound to `/a`, the name `/a@monday` lies outside.
    if !client.lstat(path).await.is_err_and(|error| error.is_not_found() || error.is_about_key()) {
        return Ok(client.clone());
    }
    let part = client.snapshot_part(dir, &name).await?;
    Ok(client.showing(path, part.snapshot().number, part.inode()))
}

/// Checks that the caller may read the names in `dir` and use their inodes. The servers leave that to the
/// client, unless its key is bound to users.
pub(super) async fn require_listable(client: &Client, dir: InodeId) -> Result<(), ClientError> {
    if !client.cred().is_root() {
        Box::pin(client.access(dir, Access::READ.and(Access::EXEC))).await?;
    }
    Ok(())
}

/// The entries of one directory, sorted by name, with attributes.
pub(super) async fn entries(
    client: &Client,
    dir: &Path,
    attr: &Attr,
    bar: &ProgressBar,
) -> Result<Vec<TreeEntry>, ClientError> {
    if attr.kind == FileKind::Dir {
        require_listable(client, attr.inode).await.map_err(|e| e.at(dir))?;
    }
    let mut stream = client.readdir_at(attr.inode, true);
    let mut entries = Vec::new();
    while let Some((name, attr)) = stream.next_with_attr().await.map_err(|e| e.at(dir))? {
        entries.push(TreeEntry { path: join(dir, name.as_bytes()), attr });
        bar.inc(1);
    }
    entries.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(entries)
}

/// A progress bar for a command that prints each name as soon as it is found. The bar is hidden if it could
/// mix with these names on the screen.
pub(super) fn bar_beside_output() -> ProgressBar {
    if text::is_output_unseen() { progress::things(None, "names found") } else { ProgressBar::hidden() }
}

/// Lists `root` and everything below it, each directory before its contents. `failed` gets the error of a
/// directory that cannot be listed, and decides whether the walk goes on.
pub(super) async fn list_tree(
    client: &Client,
    root: &Path,
    attr: Attr,
    failed: impl FnMut(ClientError) -> Result<(), ClientError>,
) -> Result<Vec<TreeEntry>, ClientError> {
    let mut all = Vec::new();
    visit(client, root, attr, |entry| all.push(entry), failed).await?;
    all.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(all)
}

/// Like [`list_tree`], but hands each entry to `found` instead of keeping it.
pub(super) async fn visit(
    client: &Client,
    root: &Path,
    attr: Attr,
    mut found: impl FnMut(TreeEntry),
    mut failed: impl FnMut(ClientError) -> Result<(), ClientError>,
) -> Result<(), ClientError> {
    let bar = &progress::things(None, "names found");
    let mut queue = vec![TreeEntry { path: root.to_owned(), attr }];
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < DIRS_IN_FLIGHT
            && let Some(entry) = queue.pop()
        {
            if entry.attr.kind == FileKind::Dir {
                let dir = entry.clone();
                running.push(async move { entries(client, &dir.path, &dir.attr, bar).await });
            }
            found(entry);
        }
        match running.next().await {
            Some(Ok(entries)) => queue.extend(entries),
            Some(Err(e)) => failed(e)?,
            None if queue.is_empty() => return Ok(()),
            None => {}
        }
    }
}
