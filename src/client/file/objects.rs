//! Files as objects: the calls on which the S3 gateway is built (decision 0051).
//!
//! Holds: an answer includes the writes that other clients had not published; the contents of a [`Draft`]
//! are freed unless a put takes them.
//! Not here: S3 itself (`s3`).

use std::collections::BTreeSet;
use std::ops::Range;

use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;

use crate::types::object_versions::{Outcome, PutVersion, Refusal, Ruling, VersionId, VersionsUpdate};
use crate::types::objects::{
    AccessKey, AccessKeyUpdate, Answer, Body, KeyPage, Listing, Note, ObjectQuery, ObjectUpdate, Put, Trail,
};
use crate::types::{
    Attr, Claim, CloneRange, Extent, ExtentSource, FsError, InodeId, Name, Query, SetAttr, Update,
    UpdateReply,
};

use super::contents::FileContents;
use super::extents::{PlanPage, plan};
use super::get::{BegunGet, replaced};
use super::unpublished::PUBLISH_EXTENTS_MAX;
use crate::blocks::stream::{BlockReader, BlockWriter};
use crate::coherence::claims::exchange;
use crate::connection::metadata::session::Handle;
use crate::{Client, ClientError};

/// Most rounds of recalls for one answer, as for any query.
const RECALL_ROUNDS_MAX: usize = 3;
/// Updates that one call has on their way, so that they share entries of the log.
const AT_ONCE: usize = 16;

/// Durable contents that have no name yet.
pub struct Draft {
    client: Client,
    contents: FileContents,
    /// The file that holds the contents, if they do not travel in the put.
    unnamed: Option<Handle>,
}

impl Draft {
    /// The body of the put that takes these contents.
    #[must_use]
    pub fn body(&self) -> Body {
        match &self.unnamed {
            Some(file) => Body::Unnamed(file.inode()),
            None => Body::Extents(self.contents.extents.clone()),
        }
    }

    /// The extents of [`Client::draft_from`]. The caller must publish their blocks, or give them up.
    pub(crate) fn into_extents(mut self) -> Vec<Extent> {
        std::mem::take(&mut self.contents.extents)
    }

    /// Stores the bytes of `reader` behind the present ones, which must be too many to be inline.
    pub async fn extend(&mut self, mut reader: impl BlockReader, dir: InodeId) -> Result<(), ClientError> {
        self.client.upload_blocks(&[], &mut reader, dir, &mut self.contents).await
    }

    /// Ends the contents of [`Client::draft_from`]. `dirs` lead down to the place of the file.
    #[macros::boxed]
    pub async fn finish(mut self, dirs: &[InodeId]) -> Result<Self, ClientError> {
        if self.contents.extents.len() > PUBLISH_EXTENTS_MAX {
            let file = self.unnamed.insert(self.client.unnamed_in(dirs).await?).inode();
            self.client.publish_all(file, &self.contents, None).await?;
        }
        Ok(self)
    }

    /// Sends a put of these contents. After a refusal, another put may take them.
    #[macros::boxed]
    pub async fn put(&mut self, put: Put) -> Result<Attr, ClientError> {
        self.send(&self.client.clone(), ObjectUpdate::Put(put)).await
    }

    /// Sends a put or a copy of these contents, with the rights of `user`.
    #[macros::boxed]
    pub async fn send(&mut self, user: &Client, update: ObjectUpdate) -> Result<Attr, ClientError> {
        let attr = user.send_with(&self.contents, Update::Object(Box::new(update))).await?;
        self.contents.extents.clear();
        Ok(attr)
    }

    /// As [`Draft::send`], in a bucket that keeps versions.
    #[macros::boxed]
    pub async fn put_version(
        &mut self,
        user: &Client,
        put: PutVersion,
    ) -> Result<Result<(Attr, VersionId), Refusal>, ClientError> {
        let update = Update::Versions(Box::new(VersionsUpdate::Put(put)));
        match ruling_of(user.update_with(&self.contents, update).await?)? {
            Ok(Outcome::Put(attr, version)) => {
                self.contents.extents.clear();
                Ok(Ok((attr, version)))
            }
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to the put of a version"))),
            Err(refusal) => Ok(Err(refusal)),
        }
    }
}

pub(crate) fn ruling_of(reply: UpdateReply) -> Result<Ruling, ClientError> {
    match reply {
        UpdateReply::Versions(ruling) => Ok(*ruling),
        other => Err(ClientError::Protocol(format!("{other:?} to an update of versions"))),
    }
}

/// Gives the blocks up. That is safe even after a put without an answer: the cluster skips published
/// blocks, and refuses to publish those that it has freed.
impl Drop for Draft {
    fn drop(&mut self) {
        for extent in &self.contents.extents {
            if let ExtentSource::Block { block, .. } = extent.source {
                self.client.core.transfers.abandon([block]);
            }
        }
    }
}

/// One state of a file, and where its bytes are.
pub struct FileSurvey {
    client: Client,
    begun: BegunGet,
    first: PlanPage,
    /// Where the first page begins.
    start: u64,
    _handle: Handle,
}

impl FileSurvey {
    /// The attributes of this state.
    #[must_use]
    pub const fn attr(&self) -> &Attr {
        &self.begun.attr
    }

    /// Writes a range of this state, or fails with the kind `StaleNetworkFileHandle`.
    pub async fn get(&self, range: Range<u64>, writer: impl BlockWriter) -> Result<(), ClientError> {
        self.client
            .get_begun(self.begun.clone(), self.first.clone(), self.start, range, Box::new(writer))
            .await
            .map(drop)
    }
}

/// True if a file is as it was, except that it may have lost its last name, or got it back.
fn is_unchanged(was: &Attr, now: &Attr) -> bool {
    now.version.0.wrapping_sub(was.version.0) == u64::from((was.nlink == 0) != (now.nlink == 0))
}

#[macros::internal]
impl Client {
    /// Empty contents.
    #[must_use]
    pub fn draft(&self) -> Draft {
        Draft { client: self.clone(), contents: FileContents::default(), unnamed: None }
    }

    /// Stores the bytes of `reader` for a file in or below `dir`. [`Draft::finish`] must follow.
    pub async fn draft_from(&self, mut reader: impl BlockReader, dir: InodeId) -> Result<Draft, ClientError> {
        let mut draft = self.draft();
        let head = FileContents::head_of(&mut reader).await?;
        self.upload(head, Box::new(reader), dir, &mut draft.contents).await?;
        Ok(draft)
    }

    /// True if a transfer that begins now has to wait for memory.
    #[must_use]
    pub fn is_short_of_memory(&self) -> bool {
        self.core.transfers.budget.try_take(usize::MAX).is_none()
    }

    /// A file without a name in the last of `dirs` that still exists: a directory goes with its last key.
    async fn unnamed_in(&self, dirs: &[InodeId]) -> Result<Handle, ClientError> {
        for dir in dirs.iter().rev() {
            match self.unnamed(*dir, 0o666).await {
                Err(ClientError::Fs(FsError::NotFound | FsError::Stale)) => {}
                made => return made,
            }
        }
        Err(FsError::NotFound.into())
    }

    /// Joins ranges of files without copying bytes. Fails with `Stale` if one of the files has changed.
    /// `dirs` lead down to the place of the result.
    #[macros::boxed]
    pub async fn draft_of(
        &self,
        ranges: Vec<(Attr, Range<u64>)>,
        dirs: &[InodeId],
    ) -> Result<Draft, ClientError> {
        let mut draft = self.draft();
        let mut clones = Vec::new();
        let mut to_offset = 0u64;
        draft.contents.session = Some(self.core.connection.session(self.core.deadline()).await?);
        let to = draft.unnamed.insert(self.unnamed_in(dirs).await?).inode();
        for (source, range) in ranges {
            let from = source.inode;
            let from_offset = range.start;
            let len = range.end.saturating_sub(range.start);
            clones.push((source, CloneRange { from, from_offset, to, to_offset, len }));
            to_offset = to_offset.checked_add(len).ok_or(FsError::TooBig)?;
        }
        let cloning = stream::iter(clones).map(|(source, clone)| self.clone_unchanged(source, clone));
        let refusals = cloning.buffer_unordered(AT_ONCE).map(|cloned| match cloned {
            Err(ClientError::Fs(FsError::Quota)) => Ok(true),
            cloned => cloned.map(|()| false),
        });
        if refusals.try_collect::<Vec<_>>().await?.contains(&true) {
            // Until the cluster frees it, the file would keep the quota full. All clones have ended.
            self.setattr_at(to, SetAttr { size: Some(0), ..SetAttr::default() }, true).await?;
            return Err(FsError::Quota.into());
        }
        Ok(draft)
    }

    async fn clone_unchanged(&self, source: Attr, mut clone: CloneRange) -> Result<(), ClientError> {
        while clone.len > 0 {
            match self.core.update(&self.cred, Update::Clone(clone)).await {
                Ok(UpdateReply::Cloned { len, rest, .. }) if len > 0 => {
                    clone.from_offset += len;
                    clone.to_offset += len;
                    clone.len = rest;
                }
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to Clone"))),
                // The source has become shorter.
                Err(ClientError::Fs(FsError::Invalid)) => return Err(FsError::Stale.into()),
                Err(error) => return Err(error),
            }
        }
        if is_unchanged(&source, &self.getattr(source.inode).await?) {
            Ok(())
        } else {
            Err(FsError::Stale.into())
        }
    }

    /// Sends an update that needs no [`Draft`].
    #[macros::boxed]
    pub async fn change_object(&self, update: ObjectUpdate) -> Result<(), ClientError> {
        self.core.update(&self.cred, Update::Object(Box::new(update))).await.map(drop)
    }

    /// See [`ObjectQuery::Find`].
    #[macros::boxed]
    pub async fn find_object(
        &self,
        start: InodeId,
        path: &[Name],
        notes: &[Note],
        extents: bool,
    ) -> Result<Trail, ClientError> {
        self.ask_objects(start, ObjectQuery::Find { path: path.to_vec(), notes: notes.to_vec(), extents })
            .await
    }

    /// A page that has a key, or is the last. Sorts the directories that need it.
    #[macros::boxed]
    pub async fn list_objects(&self, dir: InodeId, listing: Listing) -> Result<KeyPage, ClientError> {
        loop {
            let page: KeyPage = self.ask_objects(dir, ObjectQuery::List(listing.clone())).await?;
            let unsorted = if page.keys.is_empty() { page.unsorted } else { None };
            match unsorted {
                None => return Ok(page),
                Some(large) => match self.change_object(ObjectUpdate::Sort(large)).await {
                    Err(ClientError::Fs(FsError::NotFound | FsError::Stale)) => {}
                    sorted => sorted?,
                },
            }
        }
    }

    /// Finds a range of a file as it was at `attr`. `extents` are all that it had then, if they are known.
    /// Fails with the kind `StaleNetworkFileHandle` if that state is out of reach.
    #[macros::boxed]
    pub async fn survey_range(
        &self,
        attr: &Attr,
        extents: Option<&[Extent]>,
        range: Range<u64>,
    ) -> Result<FileSurvey, ClientError> {
        let handle = self.core.connection.session(self.core.deadline()).await?.hold(attr.inode);
        let first = match extents {
            Some(all) => {
                PlanPage { attr: attr.clone(), pieces: plan(all, range.start, range.end), next: None }
            }
            None => self.core.plan_page(&self.cred, attr.inode, range.start, range.end).await?,
        };
        let begun = self.survey(&first, range.end).await?;
        if !is_unchanged(attr, &begun.attr) {
            return Err(replaced());
        }
        Ok(FileSurvey { client: self.clone(), begun, first, start: range.start, _handle: handle })
    }

    /// The present state of a file, even if the file grows all the time.
    #[macros::boxed]
    pub async fn survey_object(&self, inode: InodeId) -> Result<FileSurvey, ClientError> {
        let handle = self.core.connection.session(self.core.deadline()).await?.hold(inode);
        let first = self.core.plan_page(&self.cred, inode, 0, u64::MAX).await?;
        let begun = self.survey(&first, u64::MAX).await?;
        Ok(FileSurvey { client: self.clone(), begun, first, start: 0, _handle: handle })
    }

    /// Keeps the contents of files that lose their names, until the result is dropped.
    pub async fn hold_objects(&self, inodes: Vec<InodeId>) -> Result<impl Send + use<>, ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?;
        Ok(Vec::from_iter(inodes.into_iter().map(|inode| session.hold(inode))))
    }

    /// All access keys of S3, with their secrets.
    #[macros::boxed]
    pub async fn access_keys(&self) -> Result<Vec<AccessKey>, ClientError> {
        self.core.query(&self.cred, Query::AccessKeys).await?.objects().map_err(ClientError::Protocol)
    }

    /// Adds or revokes an access key.
    #[macros::boxed]
    pub async fn change_access_keys(&self, update: AccessKeyUpdate) -> Result<(), ClientError> {
        self.core.update(&self.cred, Update::AccessKey(update)).await.map(drop)
    }

    async fn ask_objects<T: DeserializeOwned>(
        &self,
        dir: InodeId,
        query: ObjectQuery,
    ) -> Result<T, ClientError> {
        self.ask_recalling(Query::Object(dir, Box::new(query))).await
    }

    /// Asks for an [`Answer`], and again after it has recalled the claims in it.
    pub(crate) async fn ask_recalling<T: DeserializeOwned>(&self, query: Query) -> Result<T, ClientError> {
        let mut recalled = BTreeSet::new();
        let mut rounds = 0;
        loop {
            let reply = self.core.query(&self.cred, query.clone()).await?;
            let (answer, mut claims): Answer<T> = reply.objects().map_err(ClientError::Protocol)?;
            claims
                .retain(|claim| !self.core.connection.is_own(claim.session) && recalled.insert(claim.inode));
            if claims.is_empty() || rounds == RECALL_ROUNDS_MAX {
                return Ok(answer);
            }
            for part in claims.chunks(Claim::BATCH_MAX) {
                exchange::recall(&self.core.connection, part.to_vec(), self.core.deadline()).await?;
            }
            rounds += 1;
        }
    }
}
