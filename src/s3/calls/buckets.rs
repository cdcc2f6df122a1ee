//! Makes, lists and removes buckets.

use std::net::Ipv4Addr;

use super::call::Call;
use super::listings::Entries;
use super::parts;
use crate::bucket::{self, Bucket};
use crate::protocol::body::Body;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::{Response, xml_time};
use crate::protocol::xml::Xml;
use crate::types::{FsError, InodeId, Timestamp};

/// Most buckets in a page, as in S3.
const PAGE_MAX: usize = 10_000;

/// The directory that holds the buckets of the caller.
async fn top(call: &Call<'_>) -> Result<InodeId> {
    let top = Bucket { client: call.client.clone(), path: call.access.path.clone() };
    match top.look(bucket::Key::default(), &[], false).await {
        Err(Error { code: Code::NoSuchBucket, .. }) => {
            Err(Code::AccessDenied.because("the directory of this access key does not exist"))
        }
        look => Ok(look?.parent().0),
    }
}

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let mut room = request.number("max-buckets")?.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
    let mut entries = Entries::new(&call.client, top(call).await?, request.text("prefix"), false);
    entries.skip_to(request.text("continuation-token").as_bytes());
    let (mut xml, mut next) = (Xml::new("ListAllMyBucketsResult"), None);
    xml.add_user("Owner", call.access.uid).add_all("Prefix", request.param("prefix")).open("Buckets");
    while let Some((key, entry)) = entries.next(room).await? {
        let Some(name) = key.strip_suffix('/').filter(|name| call.bucket_called(name).is_ok()) else {
            continue;
        };
        if room == 0 {
            next = Some(key);
            break;
        }
        xml.open("Bucket").add("Name", name).add("CreationDate", xml_time(entry.attr.btime)).close();
        room -= 1;
    }
    Ok(Response::xml(xml.close().add_all("ContinuationToken", next)))
}

/// As in S3's first region, making a bucket that the caller has already is no error.
pub(super) async fn create(call: &Call<'_>, body: &mut Body<'_>) -> Result<Response> {
    let (bucket, name) = (call.bucket()?, &call.request.bucket);
    if body.announced_len != Some(0) {
        let wishes = call.document(body, "CreateBucketConfiguration").await?;
        if let Some(wish) = wishes.children.iter().find(|wish| !wish.children.is_empty()) {
            return Err(Error::not_offered(format!("{:.64} in CreateBucket", wish.name)));
        }
    }
    let is_label = |label: &str| {
        let is_plain = label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        is_plain && !label.is_empty() && label.trim_matches('-') == label
    };
    let refusal = if (3..=63).contains(&name.len())
        && name.split('.').all(is_label)
        && name.parse::<Ipv4Addr>().is_err()
    {
        match call.client.mkdir_at(top(call).await?, bucket::name(name)?, 0o777).await {
            Err(error) if !error.is_exists() => return Err(error.into()),
            _ => Code::BucketAlreadyExists.because("a file, or a directory of another user, has this name"),
        }
    } else {
        Code::InvalidBucketName
            .because("the name of a new bucket has 3 to 63 small letters, digits, dots and hyphens")
    };
    match bucket.own(&[]).await {
        Err(Error { code: Code::NoSuchBucket | Code::AccessDenied, .. }) => Err(refusal),
        found => found.map(|_| Response::empty(200).with("location", call.request.uri.path())),
    }
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    let (dir, trail) = call.bucket()?.own(&[]).await?;
    // Unfinished uploads go with a bucket that has nothing else.
    if dir.size == 1 && trail.may_change {
        parts::remove_older(&call.client, dir.inode, Timestamp(i64::MAX)).await?;
    }
    let removed = call.client.rmdir_at(top(call).await?, bucket::name(&call.request.bucket)?).await;
    removed.map(|()| Response::empty(204)).map_err(|error| match error.fs() {
        Some(FsError::NotEmpty) => {
            Code::BucketNotEmpty.because("the bucket has objects, or files that only a mount shows")
        }
        _ => error.into(),
    })
}

/// A setting that no bucket has.
pub(super) async fn unset(call: &Call<'_>, root: &'static str) -> Result<Response> {
    call.subject(&[]).await?;
    Ok(Response::xml(&mut Xml::new(root)).with("x-amz-bucket-region", "us-east-1"))
}

/// Shows or sets the only ACL that there is.
pub(super) async fn private_acl(call: &Call<'_>) -> Result<Response> {
    const GRANTEE: &str =
        r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#;
    let (uid, mut xml) = (call.subject(&[]).await?.0.uid, Xml::new("AccessControlPolicy"));
    xml.add_user("Owner", uid)
        .open("AccessControlList")
        .open("Grant")
        .add_user(GRANTEE, uid)
        .add("Permission", "FULL_CONTROL");
    Ok(if call.request.method == "GET" { Response::xml(&mut xml) } else { Response::empty(200) })
}
