//! The ACL of an object or a bucket, which shows the permissions of its file.
//!
//! Holds: the cluster decides who is in an ACL, with the modes and access lists of the whole path.
//! `public-read` gives a mode no bits but those that `private` has taken.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::public::{self, Listed};
use crate::bucket::{Acl, Bucket, Described, Key, Look, is_outdated, rights_of};
use crate::client::backup::CLOSED_BY_ACL;
use crate::client::{Client, ClientError};
use crate::head;
use crate::protocol::error::{Code, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::settings::{self, Setting};
use crate::types::copies::Original;
use crate::types::{Access, Attr, Cred, FileKind, FsError, InodeId, Name, ROOT_INODE, SetAttr, XattrMode};

const USER: &str =
    r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#;
const GROUP: &str = r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group""#;
/// All who have an access key.
const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";
/// Also those who have none.
const PUBLIC: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
/// A user and a group that own nothing.
const STRANGER: u32 = u32::MAX - 1;

/// The mode, owner and group before the ACL `private`.
#[derive(Serialize, Deserialize)]
struct Closed(u32, u32, u32);

impl Setting for Closed {
    const NAME: &'static str = CLOSED_BY_ACL;
}

/// The object or the bucket, and the look that has found it.
async fn subject(call: &Call<'_>) -> Result<(Attr, Look)> {
    if call.request.key.is_empty() {
        let (dir, trail) = call.bucket()?.own(&[]).await?;
        return Ok((dir, Look { key: Key::default(), trail }));
    }
    let look = call.look(&[head::PUBLIC], false).await?;
    Ok((look.object()?.0.clone(), look))
}

async fn is_public(call: &Call<'_>, look: &Look) -> Result<bool> {
    if call.request.key.is_empty() {
        public::is_listed(call, look.bucket()).await
    } else {
        Ok(look.is_public())
    }
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (Attr { uid: owner, .. }, look) = subject(call).await?;
    let (is_bucket, is_public) = (call.request.key.is_empty(), is_public(call, &look).await?);
    let path = [call.bucket()?.path, look.key.names].concat();
    let of = |uid, gid| {
        permissions(call.client.with_cred(Cred { uid, gid, groups: Vec::new() }), &path, is_bucket)
    };
    let (mut xml, common) = (Xml::new("AccessControlPolicy"), of(STRANGER, STRANGER).await?);
    xml.add_user("Owner", owner).open("AccessControlList");
    let is_public = is_public && common.contains("READ");
    if is_public {
        xml.open("Grant").open(GROUP).add("URI", PUBLIC).close().add("Permission", "READ").close();
    }
    xml.open("Grant").add_user(USER, owner).add("Permission", "FULL_CONTROL").close();
    for permission in common.iter().filter(|permission| !is_public || **permission != "READ") {
        xml.open("Grant").open(GROUP).add("URI", EVERYBODY).close().add("Permission", permission).close();
    }
    for (uid, gid) in named_on(&call.client.with_cred(Cred::root()), &path).await? {
        if uid == 0 || uid == owner {
            continue;
        }
        let id = if uid == STRANGER { format!("group:{gid}") } else { uid.to_string() };
        for permission in of(uid, gid).await?.difference(&common) {
            xml.open("Grant").open(USER).add("ID", &id).add("DisplayName", &id).close();
            xml.add("Permission", permission).close();
        }
    }
    Ok(Response::xml(&mut xml))
}

/// A caller for each user and each group that the inodes of a path name.
async fn named_on(root: &Client, path: &[Name]) -> Result<BTreeSet<(u32, u32)>> {
    const USER_TAG: u8 = 2;
    const GROUP_TAG: u8 = 8;
    let mut named = BTreeSet::new();
    for step in root.find_object(ROOT_INODE, path, &[], false).await?.steps {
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

/// What the user of `client` may do with the end of a path. In S3, only a bucket has the permission to write.
async fn permissions(client: Client, path: &[Name], is_bucket: bool) -> Result<BTreeSet<&'static str>> {
    let trail = match client.find_object(ROOT_INODE, path, &[], false).await {
        Err(ClientError::Fs(FsError::Denied)) => return Ok(BTreeSet::new()),
        trail => trail?,
    };
    let mut permissions = BTreeSet::from_iter(trail.may_read.then_some("READ"));
    if is_bucket && let Some(bucket) = trail.steps.get(path.len()) {
        permissions.extend(may_change(&client, bucket.inode).await?.then_some("WRITE"));
    }
    Ok(permissions)
}

pub(super) async fn may_change(client: &Client, dir: InodeId) -> Result<bool> {
    match client.access(dir, Access::WRITE.and(Access::EXEC)).await {
        Err(ClientError::Fs(FsError::Denied)) => Ok(false),
        allowed => Ok(allowed.map(|_| true)?),
    }
}

/// Any other ACL ends `public-read`.
pub(super) async fn set(call: &Call<'_>) -> Result<Response> {
    let (acl, (attr, look)) = (Acl::named(call.request.header(head::ACL)), subject(call).await?);
    match acl {
        Acl::Private if attr.mode & 0o77 != 0 => close(call, &attr).await?,
        Acl::Public => Box::pin(reopen(call, &attr, &look.key)).await?,
        Acl::Private | Acl::Usual => {}
    }
    let opens = acl == Acl::Public;
    if !look.key.is_dir && opens != is_public(call, &look).await? {
        call.require_owner(&attr)?;
        // An owner may do this to a file that nobody may write.
        let root = Bucket { client: call.client.with_cred(Cred::root()), ..call.bucket()? };
        match (call.request.key.is_empty(), opens) {
            (true, true) => settings::set(&call.client, &attr, &Listed).await?,
            (true, false) => settings::remove::<Listed>(&call.client, &attr).await?,
            (false, true) => root.set_note(attr.inode, head::PUBLIC, look.public_note()).await?,
            (false, false) => root.set_note(attr.inode, head::PUBLIC, Bytes::new()).await?,
        }
    }
    Ok(Response::empty(200))
}

/// Takes all permissions from group and others.
async fn close(call: &Call<'_>, attr: &Attr) -> Result<()> {
    set_mode(call, attr, attr.mode & !0o77).await?;
    if call.require_public().is_ok() {
        settings::set(&call.client, attr, &Closed(attr.mode, attr.uid, attr.gid)).await?;
    }
    Ok(())
}

/// Undoes [`close`]. Fails, and changes nothing, if others could not read the inode even then.
async fn reopen(call: &Call<'_>, attr: &Attr, key: &Key) -> Result<()> {
    call.require_owner(attr)?;
    let mode = mode_before_private(call, attr).await?.unwrap_or(attr.mode);
    let path = [&call.bucket()?.path[..], &key.names].concat();
    let steps = call.client.find_object(ROOT_INODE, &path, &[], false).await?.steps;
    Code::AccessDenied.unless(
        mode & 0o004 != 0 && steps.iter().take(path.len()).all(|dir| dir.mode & 0o001 != 0),
        "its mode, or that of a directory above, keeps others out: use chmod before `public-read`",
    )?;
    if mode != attr.mode {
        set_mode(call, attr, mode).await?;
        settings::remove::<Closed>(&call.client, attr).await?;
    }
    Ok(())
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
            let (mode, list) = (of_copied.unwrap_or(source.mode), source.list.as_deref());
            let original = Original { kind: FileKind::File, mode, uid: source.uid, gid: source.gid, list };
            bits &= original.mode_of_copy(STRANGER, STRANGER, STRANGER);
        }
        Code::AccessDenied.unless(
            acl != Acl::Public || bits & 0o004 != 0,
            "the replaced or copied file keeps others out: use chmod before `public-read`",
        )?;
        let is_by_acl = acl == Acl::Private || of_old.or(of_copied).is_some();
        Ok(Self { bits: if is_by_acl { bits } else { 0 }, acl })
    }

    /// Gives the bits to a public object, or else keeps them for [`reopen`]. Returns the new attributes.
    pub(super) async fn pass_to(self, call: &Call<'_>, made: Attr) -> Result<Attr> {
        if self.bits == 0 || made.mode & 0o77 != 0 || call.require_owner(&made).is_err() {
            return Ok(made);
        }
        let (root, mode) = (call.client.with_cred(Cred::root()), made.mode | self.bits);
        let changed = if self.acl == Acl::Public {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            Box::pin(call.client.setattr_at(made.inode, set, false)).await
        } else {
            let bytes = settings::encode(&made, &Closed(mode, made.uid, made.gid))?;
            match Box::pin(root.setxattr_at(made.inode, Closed::NAME, bytes, XattrMode::Any)).await {
                Ok(()) => Box::pin(root.getattr(made.inode)).await,
                Err(error) => Err(error),
            }
        };
        match changed {
            // Another request has replaced the object already.
            Err(error) if is_outdated(&error) => Ok(made),
            changed => Ok(changed?),
        }
    }
}

async fn set_mode(call: &Call<'_>, attr: &Attr, mode: u32) -> Result<()> {
    let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
    Ok(Box::pin(call.client.setattr_at(attr.inode, set, false)).await.map(drop)?)
}
