//! Makes, grows and removes volumes. A volume is the directory `ROOT/ID`, and its size is a quota.
//!
//! Holds: a volume is built below `ROOT/.making`, and gets its name when it is whole. Only a directory with
//! the driver's mark is ever removed.

use std::path::{Path, PathBuf};

use super::checks::{self, Sizes};
use super::messages::{
    Capacity, Confirmed, ContentSource, CreateVolume, Expand, Id, OneVolume, Validate, Validated, Volume,
    signed,
};
use super::status::{Code, Status};
use crate::client::backup::Progress;
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::snapshots::Snapshot;
use crate::types::space::{Account, Limit};
use crate::types::{FileKind, FsError, InodeId, RenameMode, SetAttr};

/// The extended attribute that marks a volume. Its value is the id of the volume's source, if any.
const MARK: &str = "trusted.pohmelfs.csi";
const MAKING: &str = ".making";

/// The controller service.
#[derive(Debug)]
pub struct Controller {
    pub(crate) client: Client,
    pub(crate) root: PathBuf,
}

fn unless_missing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

/// The name of the snapshot from which the volume `id` is cloned.
fn scaffold(id: &str) -> String {
    format!("cloning-{id}")
}

impl Controller {
    /// Keeps volumes in the directory `root` of the cluster. `client` needs the rights of an admin.
    #[must_use]
    pub fn new(client: Client, root: &Path) -> Self {
        Self { client, root: Path::new("/").join(root) }
    }

    async fn find(&self, id: &str) -> Result<Option<InodeId>, Status> {
        let found = unless_missing(self.client.lstat(self.root.join(checks::volume_id(id)?)).await)?;
        Ok(found.filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.inode))
    }

    pub(crate) async fn volume(&self, id: &str) -> Result<InodeId, Status> {
        self.find(id).await?.ok_or_else(|| checks::no_volume(id))
    }

    async fn mark_of(&self, dir: InodeId) -> Result<Option<bytes::Bytes>, Status> {
        match self.client.getxattr_at(dir, MARK).await {
            Err(error) if error.fs() == Some(FsError::NoXattr) => Ok(None),
            mark => Ok(Some(mark?)),
        }
    }

    pub(crate) async fn create(&self, request: CreateVolume) -> Result<OneVolume, Status> {
        let id = checks::id_of(&request.name)?;
        let sizes = Sizes::of(request.capacity_range.as_ref())?;
        let set = checks::attributes(&request.parameters)?;
        checks::capabilities(&request.capabilities)?;
        if !request.mutable_parameters.is_empty() {
            return Err(Code::InvalidArgument.because("a VolumeAttributesClass is not supported"));
        }
        let source = request.source.clone().unwrap_or_default();
        let mark = source.snapshot.as_ref().or(source.volume.as_ref()).map_or("", |source| &source.id);
        self.tidy(&id).await?;
        if self.find(&id).await?.is_none() {
            let made = Box::pin(self.make(&id, &source, mark, set, sizes.wanted())).await;
            made.and(self.tidy(&id).await)?;
            logs::info!(volume = id, bytes = sizes.wanted(), source = mark, "volume made");
        }
        let dir = self.volume(&id).await?;
        let quota = self.client.quota(Account::Dir(dir)).await?.limit.bytes;
        if !sizes.allow(quota) || self.mark_of(dir).await?.is_none_or(|found| found != mark) {
            return Err(Code::AlreadyExists.because(format!("{id} exists with another size or source")));
        }
        let capacity_bytes = quota.map_or(0, signed);
        let context = checks::context_of(&request.capabilities);
        Ok(OneVolume { volume: Some(Volume { capacity_bytes, id, context, source: request.source }) })
    }

    async fn snapshot_to_clone(&self, id: &str, source: &ContentSource) -> Result<Option<Snapshot>, Status> {
        if let Some(Id { id }) = &source.snapshot {
            let missing = || Code::NotFound.because(format!("there is no snapshot {id:?}"));
            return self.find_snapshot(id).await?.ok_or_else(missing).map(Some);
        }
        let Some(volume) = &source.volume else { return Ok(None) };
        self.take_snapshot(&volume.id, &scaffold(id)).await.map(Some)
    }

    async fn make(
        &self,
        id: &str,
        source: &ContentSource,
        mark: &str,
        mut set: SetAttr,
        bytes: Option<u64>,
    ) -> Result<(), Status> {
        let client = &self.client;
        let site = self.root.join(MAKING).join(id);
        let snapshot = self.snapshot_to_clone(id, source).await?;
        // Volumes are open to all users of their pods, so other users of the cluster must not reach them.
        client.mkdir_all(&self.root, 0o700).await?;
        client.mkdir_all(&site, 0o700).await?;
        let path = site.join(runtime::random_u64().to_string());
        if let Some(snapshot) = snapshot {
            let progress = Progress::default();
            client.clone_snapshot(&snapshot, &path, &progress).await?;
            if progress.lacks_versions() {
                logs::warn!(volume = id, "the clone lacks the old S3 versions and the locks of its source");
            }
        } else {
            client.mkdir(&path, 0o700).await?;
            set.mode.get_or_insert(0o777);
        }
        let dir = client.setattr(&path, set, false).await?.inode;
        client.setxattr(&path, MARK, mark.to_owned()).await?;
        client.set_quota_at_once(Account::Dir(dir), Limit::new(bytes, None), false).await.map_err(
            |error| match error.fs() {
                Some(FsError::Quota) => {
                    Code::OutOfRange.because("the source is larger: ask for more storage")
                }
                _ => error.into(),
            },
        )?;
        client.rename(&path, self.root.join(id), RenameMode::NoReplace).await?;
        Ok(())
    }

    /// Removes what attempts to make a volume have left.
    async fn tidy(&self, id: &str) -> Result<(), Status> {
        let client = &self.client;
        let site = self.root.join(MAKING).join(id);
        let rubble = site.with_extension("old");
        unless_missing(Box::pin(client.remove_tree(&rubble)).await)?;
        // Rename first. A second controller that still works there can then not publish a half-removed tree.
        if unless_missing(client.rename(&site, &rubble, RenameMode::NoReplace).await)?.is_some() {
            Box::pin(client.remove_tree(&rubble)).await?;
        }
        for snapshot in self.snapshots(Some(&scaffold(id))).await? {
            client.remove_snapshot(&snapshot).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, Id { id }: Id) -> Result<(), Status> {
        let dir = match self.volume(&id).await {
            Err(Status { code: Code::NotFound, .. }) => return Ok(()),
            dir => dir?,
        };
        if self.mark_of(dir).await?.is_none() {
            return Err(Code::FailedPrecondition
                .because(format!("this driver has not made {id}: remove it with `pohmelfs fs rm -r`")));
        }
        Box::pin(self.client.remove_tree(self.root.join(&id))).await?;
        logs::info!(volume = id, "volume removed");
        Ok(())
    }

    pub(crate) async fn expand(&self, request: Expand) -> Result<Capacity, Status> {
        let wanted = Sizes::of(request.capacity_range.as_ref())?.wanted();
        let wanted = wanted.ok_or_else(|| Code::InvalidArgument.because("the size is missing"))?;
        let account = Account::Dir(self.volume(&request.volume_id).await?);
        let limit = self.client.quota(account).await?.limit;
        if limit.bytes.is_some_and(|bytes| bytes < wanted) {
            self.client.set_quota_at_once(account, Limit::new(Some(wanted), limit.inodes), true).await?;
            logs::info!(volume = request.volume_id, bytes = wanted, "volume expanded");
        }
        Ok(Capacity { bytes: signed(wanted.max(limit.bytes.unwrap_or(0))) })
    }

    pub(crate) async fn validate(&self, request: Validate) -> Result<Validated, Status> {
        let Validate { volume_id, capabilities } = request;
        let validated = match checks::capabilities(&capabilities) {
            Ok(()) => Validated { confirmed: Some(Confirmed { capabilities }), message: String::new() },
            Err(missing) if capabilities.is_empty() => return Err(missing),
            Err(Status { message, .. }) => Validated { confirmed: None, message },
        };
        self.volume(&volume_id).await.map(|_| validated)
    }

    pub(crate) async fn capacity(&self) -> Result<Capacity, Status> {
        Ok(Capacity { bytes: signed(self.client.statfs().await?.free) })
    }
}
