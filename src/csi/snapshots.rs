//! Snapshots of volumes. The id of one is `VOLUME@NAME`, and it outlives its volume.

use std::path::Path;

use futures::future::try_join_all;

use super::checks;
use super::messages::{
    CreateSnapshot, Id, ListSnapshots, OneSnapshot, SnapshotPage, Time, VolumeSnapshot, signed,
};
use super::status::{Code, Status};
use super::volumes::Controller;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::space::Account;
use crate::types::{FsError, Query, QueryReply};

/// Maximum number of snapshots in an answer, which callers limit to 4 MiB.
const PAGE_MAX: usize = 4096;
/// A listing asks for the sizes of so many snapshots at a time.
const AT_A_TIME: usize = 32;
/// The names of this driver's snapshots begin so.
const PREFIX: &str = "csi-";
/// The extended attribute of a volume that has its size at the last snapshot.
const SIZE: &str = "trusted.pohmelfs.csi.size";

fn volume_of(snapshot: &Snapshot) -> &str {
    snapshot.path.rsplit('/').next().unwrap_or_default()
}

fn id_of(snapshot: &Snapshot) -> String {
    format!("{}@{}", volume_of(snapshot), snapshot.name)
}

impl Controller {
    async fn shown(&self, snapshot: &Snapshot) -> Result<OneSnapshot, Status> {
        let creation_time = Some(Time { seconds: snapshot.taken.secs(), nanos: snapshot.taken.nanos() });
        let id = id_of(snapshot);
        let volume_id = volume_of(snapshot).to_owned();
        let size_bytes = self.size_of(snapshot).await?;
        Ok(OneSnapshot {
            snapshot: Some(VolumeSnapshot { size_bytes, id, volume_id, creation_time, ready_to_use: true }),
        })
    }

    /// The size that the volume had. 0 if this driver has not noted it, or the snapshot has just been
    /// removed.
    async fn size_of(&self, snapshot: &Snapshot) -> Result<i64, Status> {
        if !snapshot.name.starts_with(PREFIX) {
            return Ok(0);
        }
        let query = Query::GetXattr { inode: snapshot.dir, name: SIZE.into() };
        match self.client.query_at(snapshot.number, query).await {
            Ok(QueryReply::Xattr(size)) => Ok(String::from_utf8_lossy(&size).parse().unwrap_or(0)),
            Err(error) if !matches!(error.fs(), Some(FsError::NoXattr | FsError::Stale)) => Err(error.into()),
            _ => Ok(0),
        }
    }

    /// Notes the size of a volume where its next snapshot keeps it: quotas have no past.
    async fn note_size(&self, volume: &str) -> Result<(), Status> {
        let quota = self.client.quota(Account::Dir(self.volume(volume).await?)).await?;
        let size = quota.limit.bytes.max(quota.usage.map(|usage| usage.used)).map_or(0, signed);
        match self.client.setxattr(self.root.join(volume), SIZE, size.to_string()).await {
            // A full volume needs its backup too.
            Err(error) if error.fs() == Some(FsError::Quota) => {
                logs::warn!(volume, %error, "a snapshot lacks its size")
            }
            noted => noted?,
        }
        Ok(())
    }

    /// The snapshots of all volumes, the oldest first.
    pub(crate) async fn snapshots(&self, name: Option<&str>) -> Result<Vec<Snapshot>, Status> {
        let mut all = self.client.list_snapshots(Which::All, name).await?;
        all.retain(|snapshot| Path::new(&snapshot.path).parent() == Some(self.root.as_path()));
        Ok(all)
    }

    pub(crate) async fn find_snapshot(&self, id: &str) -> Result<Option<Snapshot>, Status> {
        let parts = checks::required(id, "the snapshot's id")?.split_once('@');
        let Some((volume, name)) = parts.filter(|(_, name)| Snapshot::flaw_of_name(name).is_none()) else {
            return Ok(None);
        };
        Ok(self.snapshots(Some(name)).await?.into_iter().rfind(|snapshot| volume_of(snapshot) == volume))
    }

    pub(crate) async fn take_snapshot(&self, volume: &str, name: &str) -> Result<Snapshot, Status> {
        let snapshot = self.client.create_snapshot_of(self.volume(volume).await?, name, None).await?;
        if Path::new(&snapshot.path) != self.root.join(volume) {
            // It could never be found again.
            self.client.remove_snapshot(&snapshot).await?;
            return Err(Code::FailedPrecondition.because("give the driver a short --root without symlinks"));
        }
        if !snapshot.silent.is_empty() {
            logs::warn!(volume, name, mounts = ?snapshot.silent, "a snapshot may lack the last writes of these mounts");
        }
        Ok(snapshot)
    }

    pub(crate) async fn create_snapshot(&self, request: CreateSnapshot) -> Result<OneSnapshot, Status> {
        let name = format!("{PREFIX}{}", checks::id_of(&request.name)?);
        let volume = checks::volume_id(&request.volume_id)?;
        if let Some((key, _)) = checks::own(&request.parameters).next() {
            return Err(Code::InvalidArgument.because(format!("snapshots have no parameters: remove {key}")));
        }
        match self.snapshots(Some(&name)).await?.pop() {
            Some(old) if volume_of(&old) == volume => self.shown(&old).await,
            Some(old) => Err(Code::AlreadyExists.because(format!("the name is taken by {}", id_of(&old)))),
            None => {
                self.note_size(volume).await?;
                self.shown(&self.take_snapshot(volume, &name).await?).await
            }
        }
    }

    pub(crate) async fn delete_snapshot(&self, Id { id }: Id) -> Result<(), Status> {
        if let Some(snapshot) = self.find_snapshot(&id).await? {
            self.client.remove_snapshot(&snapshot).await?;
            logs::info!(snapshot = id, "snapshot removed");
        }
        Ok(())
    }

    /// A token is the number of the next snapshot, so it stays valid while snapshots come and go.
    pub(crate) async fn list_snapshots(&self, request: ListSnapshots) -> Result<SnapshotPage, Status> {
        let first: u32 = match request.starting_token.as_str() {
            "" => 0,
            token => {
                token.parse().map_err(|_| Code::Aborted.because("unknown token: list from the start"))?
            }
        };
        let count = match usize::try_from(request.max_entries) {
            Ok(0) => PAGE_MAX,
            Ok(count) => count.min(PAGE_MAX),
            Err(_) => return Err(Code::InvalidArgument.because("max_entries is negative")),
        };
        let mut all = match request.snapshot_id.as_str() {
            "" => self.snapshots(None).await?,
            id => Vec::from_iter(self.find_snapshot(id).await?),
        };
        all.retain(|snapshot| {
            snapshot.number >= first && ["", volume_of(snapshot)].contains(&request.volume_id.as_str())
        });
        let next_token = all.get(count).map(|next| next.number.to_string()).unwrap_or_default();
        let mut entries = Vec::new();
        for some in all[..count.min(all.len())].chunks(AT_A_TIME) {
            entries.extend(try_join_all(some.iter().map(|snapshot| self.shown(snapshot))).await?);
        }
        Ok(SnapshotPage { entries, next_token })
    }
}
