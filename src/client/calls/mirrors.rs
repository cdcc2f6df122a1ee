//! The calls that read and change one end of a mirror.
//!
//! Not here: the order of the steps (`backup/mirror`).

use std::io;
use std::time::Duration;

use crate::coherence::claims::exchange;
use crate::connection::unexpected;
use crate::runtime;
use crate::types::mirrors::{MirrorEnd, MirrorRefusal, MirrorStep, Unstored};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::SnapshotUpdate;
use crate::types::{InodeId, UpdateReply};
use crate::{Client, ClientError};

/// The mounts have this long to give up all that they hold in a sealed tree.
const RECALL_PATIENCE: Duration = Duration::from_mins(2);

#[macros::internal]
impl Client {
    /// The ends of mirrors that the key may use.
    #[macros::boxed]
    pub async fn mirror_ends(&self) -> Result<Vec<MirrorEnd>, ClientError> {
        self.ask_mirrors(None).await
    }

    /// The end that a directory is.
    #[macros::boxed]
    pub async fn mirror_end(&self, dir: InodeId) -> Result<Option<MirrorEnd>, ClientError> {
        Ok(self.ask_mirrors(Some(dir)).await?.into_iter().find(|end| end.dir == dir))
    }

    /// True if the inode lies in an end that follows another source. Outside all seals, the answer is cached.
    #[macros::boxed]
    pub async fn is_in_mirror_target(&self, inode: InodeId) -> Result<bool, ClientError> {
        if !self.core.is_sealed(inode).await? {
            return Ok(false);
        }
        let ends = self.ask_mirrors(Some(inode)).await?;
        Ok(ends.iter().any(|end| !end.role.sends()))
    }

    async fn ask_mirrors(&self, containing: Option<InodeId>) -> Result<Vec<MirrorEnd>, ClientError> {
        match self.ask_past(PastQuery::Mirrors(containing)).await? {
            PastAnswer::Mirrors(ends) => Ok(ends),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the end after the step.
    #[macros::boxed]
    pub async fn mirror_step(&self, dir: InodeId, step: MirrorStep) -> Result<MirrorEnd, ClientError> {
        match self.update_snapshots(SnapshotUpdate::Mirror(dir, step)).await? {
            UpdateReply::Mirror(ruling) => (*ruling).map_err(ClientError::from),
            other => Err(unexpected(&other)),
        }
    }

    #[macros::boxed]
    pub(crate) async fn unstored_in(&self, end: InodeId) -> Result<Unstored, ClientError> {
        match self.ask_past(PastQuery::Unstored(end)).await? {
            PastAnswer::Unstored(unstored) => Ok(unstored),
            other => Err(unexpected(&other)),
        }
    }

    /// Makes the mounts store and give up all that they hold in a sealed end. Names those that may have
    /// changes nevertheless.
    #[macros::boxed]
    pub(crate) async fn recall_all_in(&self, end: InodeId) -> Result<Vec<String>, ClientError> {
        let deadline = runtime::now() + RECALL_PATIENCE;
        loop {
            let Unstored { claims, doubtful } = self.unstored_in(end).await?;
            if claims.is_empty() {
                return Ok(doubtful);
            }
            exchange::recall(&self.core.connection, claims, deadline).await?;
        }
    }
}

impl From<MirrorRefusal> for ClientError {
    fn from(refusal: MirrorRefusal) -> Self {
        // The round of an overtaken sender may still be resumed.
        let is_overtaken = refusal == MirrorRefusal::Overtaken;
        let kind = if is_overtaken { io::ErrorKind::ResourceBusy } else { io::ErrorKind::InvalidInput };
        io::Error::new(kind, refusal).into()
    }
}
