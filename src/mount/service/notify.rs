//! Starts a mount with `-o notify`, and keeps the directories that a mount depends on.
//!
//! Holds: a new mount reports every change from the moment at which it appears, or it says why not.

use std::path::{Path, PathBuf};

use super::{MountOptions, Server, StartError};
use crate::client::Client;
use crate::fs::Feed;
use crate::fuse::MountError;
use crate::types::InodeId;

/// The paths in the cluster of `dirs`, which lie below `subdir`. One inside another would report twice.
pub(super) fn paths(subdir: &Path, dirs: &[PathBuf]) -> Vec<PathBuf> {
    let top = Path::new("/").join(subdir);
    let mut paths: Vec<PathBuf> = dirs.iter().map(|dir| top.join(dir).components().collect()).collect();
    paths.sort();
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    paths
}

/// Lets the root of a mount outlive its last object. Returns a warning if that fails.
pub(super) async fn pin_root(client: &Client, root: InodeId) -> Option<String> {
    let error = client.pin_dir(root).await.err()?;
    Some(format!(
        "if S3 has made the root of this mount, it goes with its last object: cannot pin it: {error}"
    ))
}

impl Server {
    /// Like [`Server::start`]. With `is_dead` the mount comes back after a crash, in any case.
    pub(super) async fn start_notifying(
        client: &Client,
        dir: &Path,
        options: &MountOptions,
        root: InodeId,
        notify: &[PathBuf],
        is_dead: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Self, StartError> {
        let mut feeds: Vec<_> = notify.iter().map(|path| Feed::new(path)).collect();
        // After a crash, no feed may hold the mount up, so they are opened in the background.
        if !is_dead {
            for (feed, path) in feeds.iter_mut().zip(notify) {
                let refusal = |e| format!("-o notify: cannot watch {} of the cluster: {e}", path.display());
                match feed.open(client).await {
                    Ok(()) => {}
                    Err(error) if error.is_not_found() => warnings.push(format!(
                        "-o notify: the cluster has no directory {}; events begin when it is made",
                        path.display()
                    )),
                    Err(error) => return Err(MountError::Protocol(refusal(error)).into()),
                }
            }
        }
        let server = Self::start(client, dir, options, root).await?;
        server.echoes.start(server.fs.inotify(), server.mount.own_device(), feeds, &server.tasks).await;
        if !notify.is_empty()
            && let Err(error) = server.echoes.prepare(server.fs.inotify(), server.mount.own_device()).await
        {
            let why = format!(
                "-o notify does not work here: {error}; it needs Linux 5.15, /proc, and the root of the machine \
                 (in a container: --cap-add SYS_ADMIN --cap-add DAC_READ_SEARCH)"
            );
            if !is_dead {
                Box::pin(server.stop()).await?;
                return Err(MountError::Protocol(why).into());
            }
            logs::error!("{why}");
        }
        Ok(server)
    }
}
