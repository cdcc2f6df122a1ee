//! Maps a bucket to a directory and its keys to paths, with optimistic concurrency control.
//!
//! A change first looks at the path, and then sends one command that expects what it has seen. If another
//! client came between, the command fails, and the change looks again.
//! Holds: no symlink is followed; all calls have the rights of the access key's user.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::amendments::{self, may_be_sealed};
use crate::client::{Client, ClientError, Draft};
use crate::head::{self, ObjectHead};
use crate::protocol::conditions::Conditions;
use crate::protocol::dates::header_time;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::lock;
use crate::protocol::response::Response;
use crate::protocol::version_id::{self, MARKER_HEADER};
use crate::runtime::{self, Instant};
use crate::settings;
use crate::types::copies::{ACCESS_LIST, Original};
use crate::types::object_versions::{
    Amendment, FindKey, FoundKey, ObjectKey, ObjectLock, ObjectVersion, PutVersion, Refusal, VersionId,
    Versioning,
};
use crate::types::objects::{
    Body, EMPTIED, Expect, KEY_LEN_MAX, Note, Notes, ObjectUpdate, Put, SOURCES_MAX, Source, Trail, UMASK,
    UPLOADS, flags_in,
};
use crate::types::{Access, Attr, Cred, FileKind, FsError, InodeId, Name, NameError, ROOT_INODE};

/// Mounts show snapshots under this name, unless a real entry has it.
const SNAPSHOTS: &[u8] = b".snapshot";
/// How often a request looks again before it gives way to other writers.
pub(crate) const LOOKS_MAX: usize = 16;
/// A user and a group that own nothing.
pub(crate) const STRANGER: u32 = u32::MAX - 1;
/// For how long a change of versions goes on looking. Clients wait a minute for an answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// Longest pause between those looks, in milliseconds: the time of a few commands.
const PAUSE_MS_MAX: u64 = 50;
const CONTESTED: &str = "others keep changing this key: try again";

/// A valid key.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValidKey {
    pub(crate) names: Vec<Name>,
    /// True if it ends with a slash.
    pub(crate) is_dir: bool,
}

impl ValidKey {
    pub(crate) fn new(text: &str) -> Result<Self> {
        Code::KeyTooLongError.unless(text.len() <= KEY_LEN_MAX, "a key has at most 1024 bytes")?;
        let names = text.strip_suffix('/').unwrap_or(text).split('/').map(name);
        Ok(Self { names: names.collect::<Result<_>>()?, is_dir: text.ends_with('/') })
    }
}

/// The name of a bucket, or a component of a key.
pub(crate) fn name(text: &str) -> Result<Name> {
    Code::InvalidArgument.unless(text != UPLOADS, "the name .s3-uploads is reserved")?;
    Name::new(text).map_err(|error| {
        let code = if matches!(error, NameError::TooLong(_)) {
            Code::KeyTooLongError
        } else {
            Code::InvalidArgument
        };
        code.because(format!("each part of a key between slashes is the name of a file, and {error}"))
    })
}

/// True if an inode shows as an object. A directory does if it was put, or while it is empty.
pub(crate) fn is_object(attr: &Attr, head: &[u8]) -> bool {
    attr.kind == FileKind::File || (attr.kind == FileKind::Dir && (attr.size == 0 || !head.is_empty()))
}

pub(crate) fn size_of(attr: &Attr) -> u64 {
    if attr.kind == FileKind::File { attr.size } else { 0 }
}

/// The rights of an inode, which bound those of its copies.
pub(crate) async fn rights_of(client: &Client, attr: &Attr) -> Result<Source> {
    let list = match client.getxattr_at(attr.inode, ACCESS_LIST).await {
        Err(ClientError::Fs(FsError::NoXattr)) => None,
        list => Some(list?),
    };
    Ok(Source { mode: attr.mode, uid: attr.uid, gid: attr.gid, list })
}

/// The bits that a copy may have, whatever its owner and group.
pub(crate) fn mode_of_any_copy(source: &Source) -> u32 {
    let Source { mode, uid, gid, ref list } = *source;
    Original { kind: FileKind::File, mode, uid, gid, list: list.as_deref() }
        .mode_of_copy(STRANGER, STRANGER, STRANGER)
}

/// Who may use a new object or bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acl {
    /// The users that its directory allows.
    Usual,
    /// Only its owner.
    Private,
    /// The usual users, and requests without a signature.
    Public,
}

impl Acl {
    /// The ACL that admits the owners of the object and of its bucket.
    pub(crate) const FOR_BUCKET_OWNER: &str = "bucket-owner-full-control";

    pub(crate) fn named(name: Option<&str>) -> Self {
        match name {
            Some("private" | Self::FOR_BUCKET_OWNER) => Self::Private,
            Some("public-read") => Self::Public,
            _ => Self::Usual,
        }
    }

    pub(crate) const fn name(self) -> Option<&'static str> {
        match self {
            Self::Usual => None,
            Self::Private => Some("private"),
            Self::Public => Some("public-read"),
        }
    }
}

/// All that a put stores beside the bytes.
#[derive(Clone)]
pub(crate) struct Described {
    pub(crate) notes: Notes,
    /// The files from which the bytes were copied.
    pub(crate) sources: Vec<Source>,
    pub(crate) acl: Acl,
    pub(crate) lock: ObjectLock,
    /// The id of the multipart upload that the put completes.
    pub(crate) upload: Option<String>,
}

/// The result of a put.
pub(crate) struct Made {
    pub(crate) attr: Attr,
    pub(crate) version: VersionId,
}

impl Made {
    /// As in S3, the answer to a put does not name the version `null`.
    pub(crate) fn with_version(&self, response: Response) -> Response {
        let id = (self.version != VersionId::Null).then_some(self.version);
        response.with_some(version_id::HEADER, id)
    }
}

/// The attempts of one change that others have come between.
pub(crate) struct Contest {
    pub(crate) lost: usize,
    began: Instant,
    /// The error of giving up.
    code: Code,
}

impl Contest {
    pub(crate) fn new(code: Code) -> Self {
        Self { lost: 0, began: runtime::now(), code }
    }

    /// Counts a lost attempt, and fails if it was the last. Where no mount can write, each loss is the
    /// success of another request, so waiting helps. Random pauses thin the crowd.
    pub(crate) async fn lose(&mut self, look: &Look) -> Result<()> {
        self.lost += 1;
        if self.lost >= LOOKS_MAX {
            self.code.unless(look.versioning.is_some() && self.began.elapsed() < PATIENCE, CONTESTED)?;
            runtime::sleep(Duration::from_millis(runtime::random_u64() % PAUSE_MS_MAX)).await;
        }
        Ok(())
    }
}

/// True if a call has failed because its path or file has changed since the last look.
pub(crate) fn is_outdated(error: &ClientError) -> bool {
    matches!(error.fs(), Some(FsError::Busy | FsError::NotFound))
        || error.kind() == std::io::ErrorKind::StaleNetworkFileHandle
}

/// What a key led to at one moment.
#[derive(Clone)]
pub(crate) struct Look {
    pub(crate) key: ValidKey,
    /// Its steps begin with the bucket.
    pub(crate) trail: Trail,
    /// `None` in an ordinary bucket.
    pub(crate) versioning: Option<Versioning>,
    /// The version that the look is about, if not the newest.
    pub(crate) asked: Option<VersionId>,
    /// That version or marker, if it exists in a bucket that keeps versions.
    pub(crate) version: Option<Box<ObjectVersion>>,
    /// See [`FoundKey::heir`].
    pub(crate) heir: Option<InodeId>,
}

impl Look {
    pub(crate) fn object_key(&self) -> ObjectKey {
        ObjectKey::new(self.bucket().inode, &self.key.names, self.key.is_dir)
    }

    pub(crate) fn marker(&self) -> Option<&ObjectVersion> {
        self.version.as_deref().filter(|version| version.is_marker)
    }

    pub(crate) fn version_id(&self) -> Option<VersionId> {
        self.version.as_ref().map(|version| version.id)
    }

    pub(crate) fn with_version(&self, response: Response) -> Response {
        response.with_some(version_id::HEADER, self.version_id())
    }

    pub(crate) fn lock(&self) -> ObjectLock {
        self.version.as_ref().map(|version| version.lock).unwrap_or_default()
    }

    /// The error for a refused change of the version. It names the lock to a caller who may read that.
    pub(crate) fn explain(&self, refusal: Refusal) -> Error {
        match lock::in_words(self.lock(), runtime::wall_clock()) {
            Some(words) if refusal == Refusal::Locked && self.trail.may_read => {
                Code::AccessDenied.because(format!("object lock protects the version: it has {words}"))
            }
            _ => refusal.into(),
        }
    }

    pub(crate) fn has_lock(&self) -> bool {
        self.versioning.is_some_and(|versioning| versioning.has_lock)
    }

    pub(crate) fn require_lock(&self) -> Result<()> {
        if self.has_lock() { Ok(()) } else { Err(Refusal::NoObjectLock.into()) }
    }

    /// Checks that a new object can have this lock.
    pub(crate) fn admit_lock(&self, lock: ObjectLock) -> Result<()> {
        if lock == ObjectLock::default() { Ok(()) } else { self.require_lock() }
    }

    pub(crate) fn bucket(&self) -> &Attr {
        &self.trail.steps[0]
    }

    /// The bytes of [`head::PUBLIC`]. They hold only for this key in this bucket, and so in no copy.
    pub(crate) fn public_note(&self) -> Bytes {
        let mut hash = Context::new(&SHA256);
        hash.update(&settings::seal(self.bucket()));
        for name in &self.key.names {
            hash.update(b"/");
            hash.update(name.as_bytes());
        }
        Bytes::copy_from_slice(hash.finish().as_ref())
    }

    /// True for a file with the ACL `public-read`, if the look has asked for [`head::PUBLIC`].
    pub(crate) fn is_public(&self) -> bool {
        self.existing().is_some() && head::raw(&self.trail, head::PUBLIC) == self.public_note()
    }

    /// The file whose space a put would free.
    fn replaceable(&self) -> Result<&Attr> {
        let replaced = if self.versioning.is_none() { self.existing() } else { None };
        Ok(replaced.ok_or(FsError::Quota)?)
    }

    /// The inode at the end of the path.
    pub(crate) fn end(&self) -> Option<&Attr> {
        self.trail.steps.get(self.key.names.len())
    }

    /// The deepest directory above the end, and the index of the key's name in it.
    pub(crate) fn parent(&self) -> (InodeId, usize) {
        let dirs =
            self.trail.steps.iter().take(self.key.names.len()).filter(|step| step.kind == FileKind::Dir);
        let depth = dirs.count().saturating_sub(1);
        (self.trail.steps[depth].inode, depth)
    }

    /// The directories from the bucket down to [`Look::parent`].
    pub(crate) fn dirs(&self) -> Vec<InodeId> {
        self.trail.steps[..=self.parent().1].iter().map(|dir| dir.inode).collect()
    }

    /// The inode of the object, if there is one.
    pub(crate) fn existing(&self) -> Option<&Attr> {
        if self.asked.is_some() || self.version.is_some() {
            return self.version.as_deref().filter(|version| !version.is_marker).map(|version| &version.attr);
        }
        let [head, flags] = [Note::Head, Note::Implied].map(|note| head::raw(&self.trail, note));
        let is_empty_prefix = head.is_empty() && flags_in(flags) & EMPTIED != 0;
        let has_kind = |end: &Attr| self.key.is_dir == (end.kind == FileKind::Dir);
        self.end().filter(|end| is_object(end, head) && has_kind(end) && !is_empty_prefix)
    }

    pub(crate) fn require_writable(&self) -> Result<()> {
        Code::AccessDenied
            .unless(self.trail.may_change, "the user of this access key may not write the directory")
    }

    /// The object, if the caller may read it.
    pub(crate) fn object(&self) -> Result<(&Attr, ObjectHead)> {
        let attr = self.existing().ok_or_else(|| self.absence())?;
        Code::AccessDenied
            .unless(self.trail.may_read, "the user of this access key may not read the file")?;
        Ok((attr, head::note(&self.trail, Note::Head)?))
    }

    /// The error for an object that is not there.
    fn absence(&self) -> Error {
        let error = match (self.asked, self.marker()) {
            (None, _) => Error::from(Refusal::NoSuchKey),
            (Some(_), None) => Error::from(Refusal::NoSuchVersion),
            (Some(_), Some(marker)) => Error::from(Refusal::IsMarker)
                .with("allow", "DELETE")
                .with("last-modified", header_time(marker.attr.mtime)),
        };
        match self.marker() {
            Some(marker) => error.with(MARKER_HEADER, true).with(version_id::HEADER, marker.id),
            None => error.with(MARKER_HEADER, false),
        }
    }

    /// Checks the conditions of a change, and says on what they rest.
    pub(crate) fn expect(&self, conditions: &Conditions) -> Result<Expect> {
        if conditions.are_none() {
            return Ok(Expect::Any);
        }
        if self.existing().is_some() || conditions.matches.is_some() {
            let (attr, head) = self.object()?;
            conditions.require(&head.etag(attr), attr.mtime)?;
        }
        Ok(self.unchanged())
    }

    fn unchanged(&self) -> Expect {
        self.end().map_or(Expect::Absent, |end| Expect::Unchanged(end.inode, end.version))
    }

    /// The object, if the upload `id` has made it.
    pub(crate) fn made_by(&self, id: &str) -> Option<(Made, ObjectHead)> {
        let (attr, head) = self.object().ok().filter(|(_, head)| !id.is_empty() && head.upload == id)?;
        Some((Made { attr: attr.clone(), version: self.version_id().unwrap_or(VersionId::Null) }, head))
    }

    /// Checks that a put would succeed now.
    pub(crate) fn admit(&self, conditions: &Conditions) -> Result<Expect> {
        let is_last = |depth| depth + 1 == self.key.names.len();
        let (_, depth) = self.parent();
        match self.trail.steps.get(depth + 1).map(|there| (there.kind, self.key.is_dir)) {
            Some((FileKind::Dir, true)) => return self.expect(conditions),
            Some((FileKind::File, false)) if is_last(depth) => {}
            Some(_) => return Err(FsError::Exists.into()),
            None => {}
        }
        let mut new_names = self.key.names.iter().skip(self.trail.steps.len() - 1);
        Code::InvalidArgument.unless(
            new_names.all(|name| name.as_bytes() != SNAPSHOTS),
            "the name .snapshot is reserved: it would hide the snapshots from mounts",
        )?;
        self.require_writable()?;
        self.expect(conditions)
    }
}

pub(crate) struct Bucket {
    pub(crate) client: Client,
    /// The path of its directory.
    pub(crate) path: Vec<Name>,
}

impl Bucket {
    /// Looks at a key, with its head and the notes in `more`. The default key is the bucket itself.
    pub(crate) async fn look(&self, key: ValidKey, more: &[Note], with_extents: bool) -> Result<Look> {
        self.look_at(key, None, more, with_extents).await
    }

    /// As [`Bucket::look`], at one version.
    pub(crate) async fn look_at(
        &self,
        key: ValidKey,
        asked: Option<VersionId>,
        more: &[Note],
        with_extents: bool,
    ) -> Result<Look> {
        let own: &[Note] = if key.is_dir { &[Note::Head, Note::Implied] } else { &[Note::Head] };
        let find = FindKey {
            bucket: self.path.clone(),
            names: key.names.clone(),
            is_dir: key.is_dir,
            version: asked,
            notes: [own, more].concat(),
            extents: with_extents,
        };
        let FoundKey { mut trail, versioning, version, heir } = self.client.find_key(find).await?;
        let exists = trail.steps.get(self.path.len()).is_some_and(|bucket| bucket.kind == FileKind::Dir);
        Code::NoSuchBucket.unless(exists, "there is no such bucket")?;
        trail.steps.drain(..self.path.len());
        // In an ordinary bucket, each object is the version `null`.
        let asked = asked.filter(|id| versioning.is_some() || *id != VersionId::Null);
        Ok(Look { key, trail, versioning, asked, version: version.map(Box::new), heir })
    }

    /// The bucket's directory and its notes, if the caller may read it.
    pub(crate) async fn own(&self, notes: &[Note]) -> Result<(Attr, Trail)> {
        self.own_look(notes).await.map(|look| (look.bucket().clone(), look.trail))
    }

    /// Looks at the bucket itself, if the caller may read it.
    pub(crate) async fn own_look(&self, notes: &[Note]) -> Result<Look> {
        let look = self.look(ValidKey::default(), notes, false).await?;
        Code::AccessDenied
            .unless(look.trail.may_read, "the user of this access key may not read the directory")?;
        Ok(look)
    }

    /// Passes on the error of a change, unless the key or the kind of bucket has changed since `look`.
    pub(crate) async fn require_outdated(&self, look: &Look, error: ClientError) -> Result<()> {
        let is_newly_sealed = may_be_sealed(&error)
            && look.versioning.is_none()
            && self.look(ValidKey::default(), &[], false).await?.versioning.is_some();
        if is_newly_sealed || is_outdated(&error) { Ok(()) } else { Err(error.into()) }
    }

    pub(crate) async fn put(
        &self,
        look: Look,
        conditions: &Conditions,
        draft: Draft,
        described: Described,
    ) -> Result<Made> {
        Box::pin(self.put_draft(look, conditions, (draft, false), described)).await
    }

    /// Replaces a file by ranges of files, where a quota has no room for both. The draft belongs to root and
    /// to the root directory until the put, which gives it the rights of the old file and counts the
    /// difference.
    pub(crate) async fn put_in_place(
        &self,
        look: Look,
        conditions: &Conditions,
        ranges: Vec<(Attr, Range<u64>)>,
        described: Described,
    ) -> Result<Made> {
        look.replaceable()?;
        let draft = Box::pin(self.client.with_cred(Cred::root()).draft_of(ranges, &[ROOT_INODE])).await?;
        Box::pin(self.put_draft(look, conditions, (draft, true), described)).await
    }

    async fn put_draft(
        &self,
        mut look: Look,
        conditions: &Conditions,
        (mut draft, only_replaces): (Draft, bool),
        Described { mut notes, mut sources, acl, lock, upload }: Described,
    ) -> Result<Made> {
        notes.extend((acl == Acl::Public && !look.key.is_dir).then(|| (head::PUBLIC, look.public_note())));
        if acl == Acl::Private {
            sources = vec![Source { mode: 0o600, uid: 0, gid: 0, list: None }];
        } else if sources.len() > SOURCES_MAX {
            // One source stands for all, with the rights that each of them gives to everybody.
            let mode = sources.iter().fold(0o777, |mode, source| mode & mode_of_any_copy(source));
            sources = vec![Source { mode, uid: STRANGER, gid: STRANGER, list: None }];
        }
        let mut contest = Contest::new(contested(conditions));
        loop {
            // Of two completions of one upload, only the first adds a version.
            let upload = if look.versioning.is_some() { upload.as_deref() } else { None };
            let is_completed = upload.and_then(|id| look.made_by(id)).is_some();
            Code::NoSuchUpload.unless(!is_completed, "the upload has been completed")?;
            look.admit_lock(lock)?;
            let mut expect = look.admit(conditions)?;
            if acl == Acl::Private {
                Box::pin(self.require_own_result(&look)).await?;
            }
            let (parent, depth) = look.parent();
            if only_replaces {
                look.replaceable()?;
            }
            if only_replaces || upload.is_some() {
                expect = look.unchanged();
            }
            let name = look.key.names[depth].clone();
            let below = look.key.names[depth + 1..].to_vec();
            let body = if look.key.is_dir { Body::Dir } else { draft.body() };
            let put = Put { parent, name, below, expect, body, umask: UMASK, notes: notes.clone() };
            let is_copy = only_replaces || !(sources.is_empty() || look.key.is_dir);
            let sent = if look.versioning.is_some() {
                self.pin_etag(&look).await?;
                let sources = if is_copy { sources.clone() } else { Vec::new() };
                let put =
                    PutVersion { key: look.object_key(), put, sources, lock, now: runtime::wall_clock() };
                draft.put_version(&self.client, put).await
            } else {
                let update =
                    if is_copy { ObjectUpdate::Copy(put, sources.clone()) } else { ObjectUpdate::Put(put) };
                draft.send(&self.client, update).await.map(|attr| Ok((attr, VersionId::Null)))
            };
            match sent {
                Ok(Ok((attr, version))) => return Ok(Made { attr, version }),
                Ok(Err(Refusal::NotVersioned)) => {}
                Ok(Err(refusal)) => return Err(refusal.into()),
                Err(error) => self.require_outdated(&look, error).await?,
            }
            contest.lose(&look).await?;
            look = self.look(look.key, &[], false).await?;
        }
    }

    /// Refuses a private object that would belong to another user. A directory keeps its owner, and so does
    /// a file that the caller may write.
    async fn require_own_result(&self, look: &Look) -> Result<()> {
        let cred = self.client.cred();
        let Some(old) = look.end().filter(|old| !cred.is_root() && old.uid != cred.uid) else {
            return Ok(());
        };
        let keeps_owner = look.key.is_dir
            || match self.client.access(old.inode, Access::WRITE).await {
                Err(error) if error.fs() == Some(FsError::Denied) || is_outdated(&error) => false,
                allowed => allowed.map(|_| true)?,
            };
        Code::AccessDenied.unless(
            !keeps_owner,
            "the object would stay another user's, and so cannot be private: send no ACL, or delete it first",
        )
    }

    /// Stores the ETag of a file that a mount wrote, before it becomes noncurrent and so would get another.
    pub(crate) async fn pin_etag(&self, look: &Look) -> Result<()> {
        let retires = look.asked.is_none() && !look.key.is_dir && look.trail.may_change;
        let unpinned = look.object().ok().filter(|(_, head)| retires && head.stamp.is_none());
        let Some((file, head)) = unpinned else { return Ok(()) };
        let note = Amendment::Note(file.inode, Note::Head, head::encode(&head.pinned(file))?);
        match amendments::send(&self.client.with_cred(Cred::root()), note).await {
            // A version may keep the head that it has. A new ETag does less harm than a failed deletion.
            Err(error) if may_be_sealed(&error) || is_outdated(&error) || error.is_lack_of_room() => Ok(()),
            pinned => Ok(pinned?),
        }
    }

    pub(crate) async fn set_note(&self, inode: InodeId, note: Note, bytes: Bytes) -> Result<()> {
        Ok(amendments::send(&self.client, Amendment::Note(inode, note, bytes)).await?)
    }
}

pub(crate) fn contested(conditions: &Conditions) -> Code {
    if conditions.are_none() { Code::SlowDown } else { Code::ConditionalRequestConflict }
}
