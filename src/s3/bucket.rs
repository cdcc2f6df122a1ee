//! Maps a bucket to a directory and its keys to paths, with optimistic concurrency control.
//!
//! A change first looks at the path, and then sends one command that expects what it has seen. If another
//! client came between, the command fails, and the change looks again.
//! Holds: no symlink is followed; all calls have the rights of the access key's user.

use std::ops::Range;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::client::{Client, ClientError, Draft};
use crate::head::{self, Head};
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Error, Result};
use crate::settings;
use crate::types::copies::{ACCESS_LIST, Original};
use crate::types::objects::{
    Body, EMPTIED, Expect, IMPLIED, KEY_LEN_MAX, Note, Notes, ObjectUpdate, Put, SOURCES_MAX, Source, Trail,
    UMASK, UPLOADS, flags_in,
};
use crate::types::{Attr, Cred, FileKind, FsError, InodeId, Name, NameError, ROOT_INODE, Unlink, Update};

/// Mounts show snapshots under this name, unless a real entry has it.
const SNAPSHOTS: &[u8] = b".snapshot";
/// How often a request looks again before it gives way to other writers.
pub(crate) const LOOKS_MAX: usize = 16;
/// A user and a group that own nothing.
pub(crate) const STRANGER: u32 = u32::MAX - 1;
const CONTESTED: &str = "others keep changing this key: try again";

/// A valid key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Key {
    pub(crate) names: Vec<Name>,
    /// True if it ends with a slash.
    pub(crate) is_dir: bool,
}

impl Key {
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
    pub(crate) fn named(name: Option<&str>) -> Self {
        [Self::Private, Self::Public].into_iter().find(|acl| acl.name() == name).unwrap_or(Self::Usual)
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
}

/// True if a call has failed because its path or file has changed since the last look.
pub(crate) fn is_outdated(error: &ClientError) -> bool {
    matches!(error.fs(), Some(FsError::Busy | FsError::NotFound))
        || error.kind() == std::io::ErrorKind::StaleNetworkFileHandle
}

/// What a key led to at one moment.
#[derive(Clone)]
pub(crate) struct Look {
    pub(crate) key: Key,
    /// Its steps begin with the bucket.
    pub(crate) trail: Trail,
}

impl Look {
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
    pub(crate) fn object(&self) -> Result<(&Attr, Head)> {
        let attr = self.existing().ok_or_else(|| Code::NoSuchKey.because("there is no such key"))?;
        Code::AccessDenied
            .unless(self.trail.may_read, "the user of this access key may not read the file")?;
        Ok((attr, head::note(&self.trail, Note::Head)?))
    }

    /// Checks the conditions of a change, and says on what they rest.
    fn expect(&self, conditions: &Conditions) -> Result<Expect> {
        if conditions.are_none() {
            return Ok(Expect::Any);
        }
        if self.existing().is_some() || conditions.matches.is_some() {
            let (attr, head) = self.object()?;
            conditions.require(&head.etag(attr), attr.mtime)?;
        }
        Ok(self.end().map_or(Expect::Absent, |end| Expect::Unchanged(end.inode, end.version)))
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
    pub(crate) async fn look(&self, key: Key, more: &[Note], with_extents: bool) -> Result<Look> {
        let own: &[Note] = if key.is_dir { &[Note::Head, Note::Implied] } else { &[Note::Head] };
        let (path, notes) = ([&self.path[..], &key.names].concat(), [own, more].concat());
        let mut trail = self.client.find_object(ROOT_INODE, &path, &notes, with_extents).await?;
        let exists = trail.steps.get(self.path.len()).is_some_and(|bucket| bucket.kind == FileKind::Dir);
        Code::NoSuchBucket.unless(exists, "there is no such bucket")?;
        trail.steps.drain(..self.path.len());
        Ok(Look { key, trail })
    }

    /// The bucket's directory and its notes, if the caller may read it.
    pub(crate) async fn own(&self, notes: &[Note]) -> Result<(Attr, Trail)> {
        let Look { trail, .. } = self.look(Key::default(), notes, false).await?;
        Code::AccessDenied
            .unless(trail.may_read, "the user of this access key may not read the directory")?;
        Ok((trail.steps[0].clone(), trail))
    }

    pub(crate) async fn put(
        &self,
        look: Look,
        conditions: &Conditions,
        draft: Draft,
        described: Described,
    ) -> Result<Attr> {
        self.put_draft(look, conditions, (draft, false), described).await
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
    ) -> Result<Attr> {
        look.existing().ok_or(FsError::Quota)?;
        let draft = Box::pin(self.client.with_cred(Cred::root()).draft_of(ranges, &[ROOT_INODE])).await?;
        self.put_draft(look, conditions, (draft, true), described).await
    }

    async fn put_draft(
        &self,
        mut look: Look,
        conditions: &Conditions,
        (mut draft, only_replaces): (Draft, bool),
        Described { mut notes, mut sources, acl }: Described,
    ) -> Result<Attr> {
        let is_private = acl == Acl::Private;
        notes.extend((acl == Acl::Public && !look.key.is_dir).then(|| (head::PUBLIC, look.public_note())));
        if is_private {
            sources = vec![Source { mode: 0o600, uid: 0, gid: 0, list: None }];
        } else if sources.len() > SOURCES_MAX {
            // One source stands for all, with the rights that each of them gives to everybody.
            let mode = sources.iter().fold(0o777, |mode, source| mode & mode_of_any_copy(source));
            sources = vec![Source { mode, uid: STRANGER, gid: STRANGER, list: None }];
        }
        for _ in 0..LOOKS_MAX {
            let (mut expect, (parent, depth)) = (look.admit(conditions)?, look.parent());
            if only_replaces {
                let old = look.existing().ok_or(FsError::Quota)?;
                expect = Expect::Unchanged(old.inode, old.version);
            }
            let (name, below) = (look.key.names[depth].clone(), look.key.names[depth + 1..].to_vec());
            let body = if look.key.is_dir { Body::Dir } else { draft.body() };
            let put = Put { parent, name, below, expect, body, umask: UMASK, notes: notes.clone() };
            let is_copy = only_replaces || !(sources.is_empty() || look.key.is_dir);
            let update =
                if is_copy { ObjectUpdate::Copy(put, sources.clone()) } else { ObjectUpdate::Put(put) };
            match Box::pin(draft.send(&self.client, update)).await {
                Err(error) if is_outdated(&error) => look = self.look(look.key, &[], false).await?,
                // Below format level 5, a file takes no rights from others.
                Err(error) if only_replaces && error.is_unknown_to_servers() => {
                    return Err(FsError::Quota.into());
                }
                Err(error) if is_private && error.is_unknown_to_servers() => {
                    return Err(Error::not_offered("private objects below format level 5"));
                }
                Err(error) if is_copy && error.is_unknown_to_servers() => sources.clear(),
                done => return Ok(done?),
            }
        }
        Err(contested(conditions).because(CONTESTED))
    }

    /// Removes an object if there is one.
    pub(crate) async fn remove(&self, key: Key, conditions: &Conditions) -> Result<()> {
        self.remove_if(&key, |look| look.expect(conditions).map(Some), contested(conditions)).await.map(drop)
    }

    /// Removes an object if `decide` gives a condition for that. Tells whether it has.
    pub(crate) async fn remove_if(
        &self,
        key: &Key,
        decide: impl Fn(&Look) -> Result<Option<Expect>>,
        contested: Code,
    ) -> Result<bool> {
        let is_removed = self.remove_end(key, decide, contested).await?;
        // One command reaches only so many directories. The next one would stay, and show as a key.
        let above = &key.names[..key.names.len().saturating_sub(Update::UNLINKS_MAX)];
        if is_removed && !above.is_empty() {
            let if_implied = |look: &Look| {
                let is_implied = flags_in(head::raw(&look.trail, Note::Implied)) & IMPLIED != 0;
                Ok(look.end().filter(|_| is_implied).map(|dir| Expect::Unchanged(dir.inode, dir.version)))
            };
            Box::pin(self.remove_end(&Key { names: above.to_vec(), is_dir: true }, if_implied, contested))
                .await?;
        }
        Ok(is_removed)
    }

    /// As [`Bucket::remove_if`], for the names at the end of the key that one command takes.
    async fn remove_end(
        &self,
        key: &Key,
        decide: impl Fn(&Look) -> Result<Option<Expect>>,
        contested: Code,
    ) -> Result<bool> {
        for attempt in 0..LOOKS_MAX {
            let look = self.look(key.clone(), &[], false).await?;
            let (Some(expect), Some(_)) = (decide(&look)?, look.existing()) else { return Ok(false) };
            let (_, depth) = look.parent();
            let unless_last = attempt == 0 && depth > 0 && look.trail.steps[depth].size > 1;
            let unlink = |at: usize| Unlink {
                parent: look.trail.steps[at].inode,
                name: key.names[at].clone(),
                dir: at < depth || key.is_dir,
            };
            let names = (0..=depth)
                .rev()
                .take(if unless_last { 1 } else { Update::UNLINKS_MAX })
                .map(unlink)
                .collect();
            match self.client.change_object(ObjectUpdate::Remove { names, expect, unless_last }).await {
                Err(error) if is_outdated(&error) => {}
                done => return Ok(done.map(|()| true)?),
            }
        }
        Err(contested.because(CONTESTED))
    }

    pub(crate) async fn set_note(&self, inode: InodeId, note: Note, bytes: Bytes) -> Result<()> {
        Ok(self.client.change_object(ObjectUpdate::Note(inode, note, bytes)).await?)
    }
}

fn contested(conditions: &Conditions) -> Code {
    if conditions.are_none() { Code::SlowDown } else { Code::ConditionalRequestConflict }
}
