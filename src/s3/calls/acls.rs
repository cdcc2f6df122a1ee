//! The ACL of an object or a bucket, which shows the permissions of its file.
//!
//! Holds: the cluster decides who is in an ACL, with the modes and access lists of the whole path.
//! `public-read` gives a mode no bits but those that `private` has taken.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::public::{self, Listed};
use crate::bucket::{Acl, Bucket, Key, Look, rights_of};
use crate::client::{Client, ClientError};
use crate::head;
use crate::protocol::error::{Code, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::settings::{self, Setting};
use crate::types::{Access, Attr, Cred, FsError, InodeId, Name, ROOT_INODE, SetAttr};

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
    const NAME: &'static str = "trusted.pohmelfs.s3.closed";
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
    let mode = match settings::get(&call.client, attr).await? {
        Some(Closed(mode, uid, gid)) if (mode & !0o77, uid, gid) == (attr.mode, attr.uid, attr.gid) => mode,
        _ => attr.mode,
    };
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

async fn set_mode(call: &Call<'_>, attr: &Attr, mode: u32) -> Result<()> {
    let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
    Ok(Box::pin(call.client.setattr_at(attr.inode, set, false)).await.map(drop)?)
}
