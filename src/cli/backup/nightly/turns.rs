//! Notes on a source which of its local targets have the same path, so that the cluster watches disks that
//! take turns as one target (`types/backup_targets`).

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::night::BackupFault;
use crate::client::Client;
use crate::types::backup_targets::{DiskTurns, TURNS_MARK};
use crate::types::{InodeId, codec};

/// So many take under 2 KiB, in an attribute that no quota counts. The oldest ones go.
const TARGETS_MAX: usize = 128;

pub(super) async fn remember(
    client: &Client,
    source: InodeId,
    tag: u32,
    path: &Path,
) -> Result<(), BackupFault> {
    let DiskTurns(mut known) = match client.getxattr_at(source, TURNS_MARK).await {
        Err(error) if error.fs().is_some() => DiskTurns::default(),
        mark => DiskTurns::of_mark(&mark?),
    };
    if known.iter().any(|one| one.0 == tag) {
        return Ok(());
    }
    // A bucket with versions takes no mark, so each of its disks is watched by itself.
    let sealed = client.uncopied_histories(source).await?;
    if sealed.is_inside || sealed.buckets.iter().any(|bucket| bucket.dir == source) {
        return Ok(());
    }
    known.push((tag, crc32c::crc32c(path.as_os_str().as_bytes())));
    let newest = known.split_off(known.len().saturating_sub(TARGETS_MAX));
    Ok(client.set_mark(source, TURNS_MARK, codec::encode(&newest).map_err(BackupFault::new)?.into()).await?)
}
