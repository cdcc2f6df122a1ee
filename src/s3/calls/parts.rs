//! Where unfinished uploads are kept, so that any gateway can continue them.
//!
//! ```text
//! BUCKET/.s3-uploads/           sticky, with the bucket's owner and rights; it goes with the last upload
//!                    ID/        of the uploader, with the note `Upload`
//!                       00001   a part, with its head
//! ```
//!
//! Holds: parts count towards the quota of their bucket. Only a directory with that note is ever emptied.
//! Whoever may write a key may use its uploads. Parts and object belong to the user who began the upload,
//! except that root acts as itself: it owns the parts that it adds, and a new object that it completes.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::call::{AT_ONCE, Call};
use super::listings::Entries;
use crate::bucket::{self, LOOKS_MAX, ValidKey, is_outdated};
use crate::client::{Client, ClientError, Draft};
use crate::head::{self, ObjectHead, Upload};
use crate::protocol::error::{Code, Error, Result};
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::objects::{Body, Expect, Note, Put, UMASK, UPLOADS};
use crate::types::{Attr, Cred, FileKind, FsError, InodeId, Name, SetAttr, XattrMode};

const STICKY: u32 = 0o1000;
const DEFAULT_LIST: &[u8] = b"system.posix_acl_default";

/// An unfinished upload.
pub(super) struct Unfinished {
    /// It acts as the user who began the upload, or as root.
    pub(super) client: Client,
    bucket: InodeId,
    /// The directory of all uploads.
    home: InodeId,
    pub(super) id: Name,
    pub(super) dir: Attr,
    pub(super) upload: Upload,
}

fn home_name() -> Name {
    Name::new(UPLOADS).expect("the constant is a valid name")
}

fn no_such_upload() -> Error {
    Code::NoSuchUpload.because("there is no such upload: it may be completed, aborted or expired")
}

pub(super) fn part_name(number: Option<u16>) -> Result<Name> {
    let number = number.unwrap_or(0);
    Code::InvalidArgument.unless((1..=10_000).contains(&number), "parts have the numbers 1 to 10,000")?;
    bucket::name(&format!("{number:05}"))
}

/// The directory of the uploads of a bucket.
pub(super) async fn home(client: &Client, bucket: InodeId) -> Result<Option<InodeId>> {
    match client.child(bucket, &home_name()).await? {
        Some(other) if other.kind != FileKind::Dir => Err(FsError::NotDir.into()),
        home => Ok(home.map(|home| home.inode)),
    }
}

async fn list_of(
    root: &Client,
    dir: InodeId,
    name: &'static [u8],
) -> std::result::Result<Option<Bytes>, ClientError> {
    match root.getxattr_at(dir, name).await {
        Err(ClientError::Fs(FsError::NoXattr)) => Ok(None),
        list => list.map(Some),
    }
}

/// Finds or makes the directory of the uploads of a bucket. It must not keep a default access list that it
/// inherits: that would open parts to others.
async fn open_home(root: &Client, bucket: &Attr) -> std::result::Result<Attr, ClientError> {
    let home = match root.child(bucket.inode, &home_name()).await? {
        Some(home) => home,
        None => {
            let has_lists = list_of(root, bucket.inode, DEFAULT_LIST).await?.is_some()
                || list_of(root, bucket.inode, ACCESS_LIST).await?.is_some();
            // It stays closed until its lists are right.
            let bits = if has_lists { 0 } else { bucket.mode & 0o777 };
            let owner = root.with_cred(Cred::vouched(bucket.uid, bucket.gid, Vec::new())).with_umask(0);
            owner.mkdir_at(bucket.inode, home_name(), STICKY | bits).await?
        }
    };
    if home.kind != FileKind::Dir {
        return Err(FsError::NotDir.into());
    }
    // One that is in use only loses what the bucket has lost.
    let bits = home.mode & 0o777;
    let is_unused = home.size == 0 && home.gid == bucket.gid;
    let wanted = bucket.mode & if is_unused { 0o777 } else { bits };
    // A user may have given this name to another directory, which must not be opened.
    if home.uid == bucket.uid && home.mode & STICKY != 0 && bits != wanted {
        if is_unused {
            root.removexattr_at(home.inode, DEFAULT_LIST).await?;
            match list_of(root, bucket.inode, ACCESS_LIST).await? {
                Some(list) => root.setxattr_at(home.inode, ACCESS_LIST, list, XattrMode::Any).await?,
                None => root.removexattr_at(home.inode, ACCESS_LIST).await?,
            }
        }
        let set = SetAttr { mode: Some((home.mode & !0o777) | wanted), ..SetAttr::default() };
        root.setattr_at(home.inode, set, false).await?;
    }
    Ok(home)
}

/// Makes the directory of an upload, for a user who may write its key. Ids sort by their time.
pub(super) async fn begin(client: &Client, bucket: &Attr, upload: &Upload) -> Result<Name> {
    // The user may be able to write only a directory further down.
    let vouched = client.with_cred(Cred::vouched(client.cred().uid, client.cred().gid, Vec::new()));
    let id = bucket::name(&format!("{:016x}{:016x}", runtime::wall_clock().0, runtime::random_u64()))?;
    for _ in 0..LOOKS_MAX {
        let home = match Box::pin(open_home(&client.with_cred(Cred::root()), bucket)).await {
            Err(error) if error.is_exists() || is_outdated(&error) => continue,
            home => home?,
        };
        let name = id.clone();
        let notes = vec![(Note::Upload, head::encode(upload)?)];
        let put = Put {
            parent: home.inode,
            name,
            below: Vec::new(),
            expect: Expect::Absent,
            body: Body::Dir,
            umask: 0o077,
            notes,
        };
        // No gateway has made a directory without this bit, so its rights hold.
        let maker = if home.mode & STICKY == 0 { client } else { &vouched };
        match maker.draft().put(put).await {
            Err(error) if is_outdated(&error) => {}
            made => return Ok(made.map(|_| id)?),
        }
    }
    Err(FsError::Busy.into())
}

impl Unfinished {
    /// The upload that a request names.
    pub(super) async fn of(call: &Call<'_>) -> Result<Self> {
        let (bucket, _) = call.bucket()?.look(ValidKey::default(), &[], false).await?.parent();
        let found = Self::find(&call.client, bucket, call.request.text("uploadId")).await?;
        let found = found.filter(|found| found.upload.key == call.request.key).ok_or_else(no_such_upload)?;
        Code::AccessDenied.unless(
            found.is_open_to(call).await?,
            "the user of this access key may not write the upload's key",
        )?;
        Ok(found)
    }

    /// Finds an upload of any user.
    pub(super) async fn find(client: &Client, bucket: InodeId, id: &str) -> Result<Option<Self>> {
        let Ok(id) = Name::new(id.trim_end_matches('/')) else { return Ok(None) };
        let root = client.with_cred(Cred::root());
        let path = [home_name(), id.clone()];
        let trail = root.find_object(bucket, &path, &[Note::Upload], false).await?;
        let upload: Upload = head::note(&trail, Note::Upload)?;
        Ok(match &trail.steps[..] {
            [_, home, dir] if !upload.key.is_empty() => {
                let uid = if client.cred().is_root() { 0 } else { dir.uid };
                let client = client.with_cred(Cred { uid, ..client.cred().clone() });
                Some(Self { client, bucket, home: home.inode, id, dir: dir.clone(), upload })
            }
            _ => None,
        })
    }

    /// True if the caller has begun the upload, or could replace its object.
    pub(super) async fn is_open_to(&self, call: &Call<'_>) -> Result<bool> {
        if [0, self.dir.uid].contains(&call.access.uid) {
            return Ok(true);
        }
        let Ok(key) = ValidKey::new(&self.upload.key) else { return Ok(false) };
        let look = match call.bucket()?.look(key, &[], false).await {
            Err(Error { code: Code::AccessDenied, .. }) => return Ok(false),
            look => look?,
        };
        let dir = &look.trail.steps[look.parent().1];
        Ok(look.trail.may_change && (dir.mode & STICKY == 0 || dir.uid == call.access.uid))
    }

    pub(super) async fn put_part(&self, name: Name, mut draft: Draft, head: &ObjectHead) -> Result<Attr> {
        let parent = self.dir.inode;
        let body = draft.body();
        let notes = vec![(Note::Head, head::encode(head)?)];
        draft
            .put(Put { parent, name, below: Vec::new(), expect: Expect::Any, body, umask: UMASK, notes })
            .await
            .map_err(unless_gone)
    }

    pub(super) async fn part(&self, number: u16) -> Result<Option<(Attr, ObjectHead)>> {
        let path = [part_name(Some(number))?];
        let trail = self
            .client
            .find_object(self.dir.inode, &path, &[Note::Head], false)
            .await
            .map_err(unless_gone)?;
        let head: ObjectHead = head::note(&trail, Note::Head)?;
        Ok(if head.stamp.is_some() { trail.steps.get(1).map(|attr| (attr.clone(), head)) } else { None })
    }

    /// Removes the upload with its parts, also those that arrive meanwhile.
    pub(super) async fn remove(&self) -> Result<()> {
        for _ in 0..LOOKS_MAX {
            let parts = done_by_anyone(self.client.readdir_at(self.dir.inode, false).all().await)?;
            let unlink = |name| async move {
                done_by_anyone(self.client.unlink_at(self.dir.inode, name).await.map(drop))
            };
            stream::iter(parts)
                .map(|part| unlink(part.name))
                .buffer_unordered(AT_ONCE)
                .try_collect::<()>()
                .await?;
            match self.client.with_cred(Cred::root()).rmdir_at(self.home, self.id.clone()).await {
                Err(ClientError::Fs(FsError::NotEmpty)) => continue,
                removed => done_by_anyone(removed)?,
            }
            return remove_empty_home(&self.client, self.bucket).await;
        }
        Err(FsError::Busy.into())
    }
}

fn unless_gone(error: ClientError) -> Error {
    if is_outdated(&error) { no_such_upload() } else { error.into() }
}

/// A removal is done even if another gateway was faster.
fn done_by_anyone<T: Default>(result: std::result::Result<T, ClientError>) -> Result<T> {
    result.or_else(|error| if is_outdated(&error) { Ok(T::default()) } else { Err(error.into()) })
}

async fn remove_empty_home(client: &Client, bucket: InodeId) -> Result<()> {
    match client.with_cred(Cred::root()).rmdir_at(bucket, home_name()).await {
        Err(ClientError::Fs(FsError::NotEmpty)) => Ok(()),
        removed => done_by_anyone(removed),
    }
}

/// Removes the uploads of a bucket that are due by their directory and key.
pub(crate) async fn remove_if(
    client: &Client,
    bucket: InodeId,
    is_due: impl Fn(&Attr, &str) -> bool,
) -> Result<()> {
    let Some(home) = home(client, bucket).await? else { return Ok(()) };
    // A receive fails if anybody else changes its target.
    if client.is_being_received(bucket).await? {
        return Ok(());
    }
    let mut entries = Entries::new(client, home, "", false);
    while let Some((id, _)) = entries.next(usize::MAX).await? {
        if let Some(unfinished) = Unfinished::find(client, bucket, &id).await?
            && is_due(&unfinished.dir, &unfinished.upload.key)
        {
            Box::pin(unfinished.remove()).await?;
            logs::info!(%bucket, upload = %unfinished.id, key = ?unfinished.upload.key, "an unfinished upload was removed");
        }
    }
    remove_empty_home(client, bucket).await
}
