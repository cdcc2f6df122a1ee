//! The ACL of an object or a bucket, which shows the permissions of its file.
//!
//! Holds: the cluster decides who is in an ACL, with the modes and access lists of the whole path.
//! `public-read` gives a mode no bits but those that `private` has taken.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::public::{self, Listed};
use crate::bucket::{
    Acl, Bucket, Described, Look, Made, STRANGER, ValidKey, is_outdated, mode_of_any_copy, rights_of,
};
use crate::client::backup::CLOSED_BY_ACL;
use crate::client::{Client, ClientError};
use crate::protocol::acl::{self, Grants, Readers};
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::settings::{self, Setting};
use crate::types::object_versions::Amendment;
use crate::types::objects::{Source, UMASK};
use crate::types::{Access, Attr, Cred, FileKind, FsError, InodeId, Name, ROOT_INODE};
use crate::{amendments, head};

/// The mode, owner and group before the ACL `private`.
#[derive(Serialize, Deserialize)]
struct Closed(u32, u32, u32);

impl Setting for Closed {
    const NAME: &'static str = CLOSED_BY_ACL;
}

async fn is_public(call: &Call<'_>, look: &Look) -> Result<bool> {
    if call.request.key.is_empty() {
        public::is_listed(call, look.bucket()).await
    } else {
        Ok(look.is_public())
    }
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (attr, look) = call.subject_look(&[head::PUBLIC]).await?;
    Ok(look.with_version(Response::xml(&mut grants(call, &attr, &look).await?.document(attr.uid))))
}

async fn grants(call: &Call<'_>, attr: &Attr, look: &Look) -> Result<Grants> {
    let bucket = call.bucket()?.path;
    let path = [&bucket[..], &look.key.names].concat();
    let of = |uid, gid| {
        let client = call.client.with_cred(Cred { uid, gid, groups: Vec::new() });
        permissions(Bucket { client, path: bucket.clone() }, look)
    };
    let common = of(STRANGER, STRANGER).await?;
    let mut grants = Grants { all_write: common.contains("WRITE"), ..Grants::default() };
    if common.contains("READ") {
        grants.readers = if is_public(call, look).await? { Readers::Public } else { Readers::Signed };
    }
    for (uid, gid) in named_on(&call.client.with_cred(Cred::root()), &path, attr).await? {
        if uid == 0 || uid == attr.uid {
            continue;
        }
        let id = if uid == STRANGER { format!("group:{gid}") } else { uid.to_string() };
        for permission in of(uid, gid).await?.difference(&common) {
            grants.named.insert((id.clone(), (*permission).to_owned()));
        }
    }
    Ok(grants)
}

/// A caller for each user and each group that `end` and the directories of its path name.
async fn named_on(root: &Client, path: &[Name], end: &Attr) -> Result<BTreeSet<(u32, u32)>> {
    const USER_TAG: u8 = 2;
    const GROUP_TAG: u8 = 8;
    let mut named = BTreeSet::new();
    let mut steps = root.find_object(ROOT_INODE, path, &[], false).await?.steps;
    steps.truncate(path.len());
    steps.push(end.clone());
    for step in steps {
        named.extend([(step.uid, STRANGER), (STRANGER, step.gid)]);
        let list = rights_of(root, &step).await?.list.unwrap_or_default();
        // After its version, a list has entries of 8 bytes: tag (2), rights (2), id (4).
        for [tag, _, _, _, id @ ..] in list.get(4..).unwrap_or_default().as_chunks::<8>().0 {
            let id = u32::from_le_bytes(*id);
            named.extend((*tag == USER_TAG).then_some((id, STRANGER)));
            named.extend((*tag == GROUP_TAG).then_some((STRANGER, id)));
        }
    }
    Ok(named)
}

/// What the user of `bucket` may do with the subject of a look. In S3, only a bucket can be written.
async fn permissions(bucket: Bucket, look: &Look) -> Result<BTreeSet<&'static str>> {
    let theirs = match bucket.look_at(look.key.clone(), look.asked, &[], false).await {
        Err(Error { code: Code::AccessDenied, .. }) => return Ok(BTreeSet::new()),
        theirs => theirs?,
    };
    let mut permissions = BTreeSet::from_iter(theirs.trail.may_read.then_some("READ"));
    if look.key.names.is_empty() {
        permissions.extend(may_change(&bucket.client, theirs.bucket().inode).await?.then_some("WRITE"));
    }
    Ok(permissions)
}

pub(super) async fn may_change(client: &Client, dir: InodeId) -> Result<bool> {
    match client.access(dir, Access::WRITE.and(Access::EXEC)).await {
        Err(ClientError::Fs(FsError::Denied)) => Ok(false),
        allowed => Ok(allowed.map(|_| true)?),
    }
}

/// Sets the ACL that a header names.
pub(super) async fn set(call: &Call<'_>) -> Result<Response> {
    let acl = call.acl();
    let (attr, look) = call.subject_look(&[head::PUBLIC]).await?;
    call.admit_acl(&look, attr.uid)?;
    match acl {
        Acl::Private => return make_private(call, &attr, &look).await,
        Acl::Public => Code::AccessDenied.unless(
            Box::pin(reopen(call, &attr, &look.key, 0)).await?,
            "its mode, or that of a directory above, keeps others out: use chmod before `public-read`",
        )?,
        Acl::Usual => {}
    }
    set_public(call, &attr, &look, acl == Acl::Public).await
}

/// Sets the ACL in a document. What cannot be set gets 501: s3cmd puts the ACL of a source on each copy, and
/// goes on only after that status.
pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let document = call.document(body, acl::ROOT).await?;
    let (attr, look) = call.subject_look(&[head::PUBLIC]).await?;
    let wanted = Grants::parse(&document, attr.uid)?;
    if wanted == Grants::default() {
        return make_private(call, &attr, &look).await;
    }
    let shown = Box::pin(grants(call, &attr, &look)).await?;
    if wanted.readers == Readers::Public && shown.readers != Readers::Public {
        call.require_public()?;
    }
    let is_offered = match (shown.readers, wanted.readers) {
        _ if (shown.all_write, &shown.named) != (wanted.all_write, &wanted.named) => false,
        (Readers::Signed, Readers::Named) => false,
        (Readers::Named, Readers::Signed | Readers::Public) => {
            // The document grants nobody the right to write a bucket.
            let unwanted = if call.request.key.is_empty() { 0o022 } else { 0 };
            Box::pin(reopen(call, &attr, &look.key, unwanted)).await?
        }
        _ => true,
    };
    if !is_offered {
        return Err(Error::not_offered("this change of an ACL: use chmod or setfacl on a mount"));
    }
    set_public(call, &attr, &look, wanted.readers == Readers::Public).await
}

/// `public-read` ends first, because the target of a mirror refuses the new mode.
async fn make_private(call: &Call<'_>, attr: &Attr, look: &Look) -> Result<Response> {
    let response = set_public(call, attr, look, false).await?;
    close(call, attr).await.map(|()| response)
}

/// Begins or ends `public-read`.
async fn set_public(call: &Call<'_>, attr: &Attr, look: &Look, opens: bool) -> Result<Response> {
    if !look.key.is_dir && opens != is_public(call, look).await? {
        call.require_owner(attr)?;
        // An owner may do this to a file that nobody may write.
        let root = Bucket { client: call.client.with_cred(Cred::root()), ..call.bucket()? };
        match (call.request.key.is_empty(), opens) {
            (true, true) => settings::set(&call.client, attr, &Listed).await?,
            (true, false) => settings::remove::<Listed>(&call.client, attr).await?,
            (false, true) => root.set_note(attr.inode, head::PUBLIC, look.public_note()).await?,
            (false, false) => root.set_note(attr.inode, head::PUBLIC, Bytes::new()).await?,
        }
    }
    Ok(look.with_version(Response::empty(200)))
}

/// Takes all permissions from group and others.
async fn close(call: &Call<'_>, attr: &Attr) -> Result<()> {
    if attr.mode & 0o77 != 0 {
        set_mode(call, attr, attr.mode & !0o77).await?;
        settings::set(&call.client, attr, &Closed(attr.mode, attr.uid, attr.gid)).await?;
    }
    Ok(())
}

/// Lets [`reopen`] open a bucket that was made private.
pub(super) async fn note_closed(call: &Call<'_>, bucket: &Attr) -> Result<()> {
    settings::set(&call.client, bucket, &Closed(bucket.mode | (0o77 & !UMASK), bucket.uid, bucket.gid)).await
}

/// Undoes [`close`], except for the `unwanted` bits. False, without a change, if others could not read the
/// inode even then.
async fn reopen(call: &Call<'_>, attr: &Attr, key: &ValidKey, unwanted: u32) -> Result<bool> {
    call.require_owner(attr)?;
    let mode = mode_before_private(call, attr).await?.map_or(attr.mode, |mode| mode & !unwanted);
    let path = [&call.bucket()?.path[..], &key.names].concat();
    let steps = call.client.find_object(ROOT_INODE, &path, &[], false).await?.steps;
    let is_open = mode & 0o004 != 0
        && steps.iter().take(path.len()).all(|dir| dir.kind != FileKind::Dir || dir.mode & 0o001 != 0);
    if is_open && mode != attr.mode {
        set_mode(call, attr, mode).await?;
        settings::remove::<Closed>(&call.client, attr).await?;
    }
    Ok(is_open)
}

/// The mode that [`close`] has replaced, if the caller may bring it back.
async fn mode_before_private(call: &Call<'_>, attr: &Attr) -> Result<Option<u32>> {
    if attr.mode & 0o77 != 0 || call.require_owner(attr).is_err() {
        return Ok(None);
    }
    Ok(settings::get(&call.client, attr).await?.and_then(|Closed(mode, uid, gid)| {
        ((mode & !0o77, uid, gid) == (attr.mode, attr.uid, attr.gid)).then_some(mode)
    }))
}

/// The bits that a new object lacks only because of the ACL `private`: its own, or that of a file that it
/// replaces or copies.
pub(super) struct Withheld {
    bits: u32,
    acl: Acl,
}

impl Withheld {
    /// Call this before the put. `copied` is the only source of a CopyObject. Fails if the object is to be
    /// public, but would inherit a closed mode.
    pub(super) async fn of(
        call: &Call<'_>,
        look: &Look,
        described: &Described,
        copied: Option<&Attr>,
    ) -> Result<Self> {
        let acl = described.acl;
        if look.key.is_dir || call.require_public().is_err() {
            return Ok(Self { bits: 0, acl });
        }
        let mut before = [None; 2];
        for (index, attr) in [look.existing(), copied].into_iter().enumerate() {
            if let Some(attr) = attr {
                before[index] = mode_before_private(call, attr).await?;
            }
        }
        let [of_old, of_copied] = before;
        let mut bits = look.existing().map_or(0o44, |old| of_old.unwrap_or(old.mode) & 0o77);
        for source in &described.sources {
            bits &= mode_of_any_copy(&Source { mode: of_copied.unwrap_or(source.mode), ..source.clone() });
        }
        Code::AccessDenied.unless(
            acl != Acl::Public || bits & 0o004 != 0,
            "the replaced or copied file keeps others out: use chmod before `public-read`",
        )?;
        let is_by_acl = acl == Acl::Private || of_old.or(of_copied).is_some();
        Ok(Self { bits: if is_by_acl { bits } else { 0 }, acl })
    }

    /// Gives the bits to a public object, or else keeps them for [`reopen`]. Closes a private directory.
    /// Returns the new attributes.
    pub(super) async fn pass_to(self, call: &Call<'_>, made: Made) -> Result<Made> {
        let attr = &made.attr;
        // A put gives a directory only its notes.
        if self.acl == Acl::Private && attr.kind == FileKind::Dir {
            return close(call, attr).await.map(|()| made);
        }
        if self.bits == 0 || attr.mode & 0o77 != 0 || call.require_owner(attr).is_err() {
            return Ok(made);
        }
        let root = call.client.with_cred(Cred::root());
        let mode = attr.mode | self.bits;
        let (sender, amendment) = if self.acl == Acl::Public {
            (&call.client, Amendment::Mode(attr.inode, mode))
        } else {
            (&root, settings::amendment(attr, &Closed(mode, attr.uid, attr.gid))?)
        };
        let changed = match amendments::send(sender, amendment).await {
            Ok(()) => Box::pin(root.getattr(attr.inode)).await,
            Err(error) => Err(error),
        };
        match changed {
            // Another request has replaced the object already.
            Err(error) if is_outdated(&error) => Ok(made),
            changed => Ok(Made { attr: changed?, ..made }),
        }
    }
}

async fn set_mode(call: &Call<'_>, attr: &Attr, mode: u32) -> Result<()> {
    Ok(amendments::send(&call.client, Amendment::Mode(attr.inode, mode)).await?)
}
