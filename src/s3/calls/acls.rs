//! The ACL of an object or a bucket, which shows the permissions of its file.
//!
//! Holds: the cluster decides who is in an ACL, with the modes and access lists of the whole path.

use std::collections::BTreeSet;

use super::call::Call;
use crate::bucket::{Key, rights_of};
use crate::client::{Client, ClientError};
use crate::protocol::error::Result;
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::types::{Access, Cred, FsError, InodeId, Name, ROOT_INODE, SetAttr};

const USER: &str =
    r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#;
const GROUP: &str = r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group""#;
/// All who have an access key.
const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";
/// A user and a group that own nothing.
const STRANGER: u32 = u32::MAX - 1;

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (owner, mut path) = (call.subject(&[]).await?.0.uid, call.bucket()?.path);
    let is_bucket = call.request.key.is_empty();
    if !is_bucket {
        path.extend(Key::new(&call.request.key)?.names);
    }
    let of = |uid, gid| {
        permissions(call.client.with_cred(Cred { uid, gid, groups: Vec::new() }), &path, is_bucket)
    };
    let (mut xml, common) = (Xml::new("AccessControlPolicy"), of(STRANGER, STRANGER).await?);
    xml.add_user("Owner", owner).open("AccessControlList");
    xml.open("Grant").add_user(USER, owner).add("Permission", "FULL_CONTROL").close();
    for permission in &common {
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

/// The ACL `private` takes all permissions from group and others.
pub(super) async fn set(call: &Call<'_>) -> Result<Response> {
    let (attr, _) = call.subject(&[]).await?;
    if call.request.header("x-amz-acl") == Some("private") && attr.mode & 0o77 != 0 {
        let set = SetAttr { mode: Some(attr.mode & !0o77), ..SetAttr::default() };
        Box::pin(call.client.setattr_at(attr.inode, set, false)).await?;
    }
    Ok(Response::empty(200))
}
