//! Makes, lists and removes buckets.

use std::net::Ipv4Addr;

use super::call::Call;
use super::listings::Entries;
use super::{acls, parts, public, versioning};
use crate::bucket::{self, Acl, Bucket, Look, is_object};
use crate::client::ClientError;
use crate::protocol::body::RequestBody;
use crate::protocol::dates::xml_time;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::types::object_versions::Amendment;
use crate::types::objects::{Clearing, Note};
use crate::types::space::{Account, Limit};
use crate::types::{Attr, Cred, FileKind, FsError, InodeId, Unlink};
use crate::{amendments, empty_prefixes, head};

/// Most buckets in a page, as in S3.
const PAGE_MAX: usize = 10_000;
/// The region that each bucket reports.
const REGION: &str = "us-east-1";

/// The directory that holds the buckets of the caller.
async fn top(call: &Call<'_>) -> Result<InodeId> {
    let top = Bucket { client: call.client.clone(), path: call.access.path.clone() };
    match top.look(bucket::ValidKey::default(), &[], false).await {
        Err(Error { code: Code::NoSuchBucket, .. }) => {
            Err(Code::AccessDenied.because("the directory of this access key does not exist"))
        }
        look => Ok(look?.parent().0),
    }
}

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    // A client that asks for no page would not look for a second one.
    let mut room = request.number::<usize>("max-buckets")?.map_or(usize::MAX, |max| max.clamp(1, PAGE_MAX));
    let mut entries =
        Entries::new(&call.client, top(call).await?, request.text("prefix"), false).with_empty_prefixes();
    entries.skip_to(request.text("continuation-token").as_bytes());
    let mut xml = Xml::new("ListAllMyBucketsResult");
    let mut next = None;
    xml.add_user("Owner", call.access.uid).add_all("Prefix", request.param("prefix")).open("Buckets");
    let is_here = matches!(request.text("bucket-region"), "" | REGION);
    while is_here && let Some((key, entry)) = entries.next(room).await? {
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

/// As in S3's first region, making a bucket that the caller has already is no error. But that never changes
/// its ACL: rclone sends this request before an upload, with the ACL that is meant for the objects.
pub(super) async fn create(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    const KEEPS_ACL: &str = "the bucket exists and keeps its ACL: PutBucketAcl changes that";
    let bucket = call.bucket()?;
    let name = &call.request.bucket;
    let lock =
        call.request.header("x-amz-bucket-object-lock-enabled").unwrap_or("false").to_ascii_lowercase();
    let with_lock: bool = lock
        .parse()
        .map_err(|_| Code::InvalidArgument.because("x-amz-bucket-object-lock-enabled is true or false"))?;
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
    let mut is_new = false;
    let refusal = if (3..=63).contains(&name.len())
        && name.split('.').all(is_label)
        && name.parse::<Ipv4Addr>().is_err()
    {
        let mode = if call.acl() == Acl::Private { 0o700 } else { 0o777 };
        match call.client.mkdir_at(top(call).await?, bucket::name(name)?, mode).await {
            Err(error) if !error.is_exists() => return Err(error.into()),
            made => is_new = made.is_ok(),
        }
        Code::BucketAlreadyExists.because("a file, or a directory of another user, has this name")
    } else {
        Code::InvalidBucketName
            .because("the name of a new bucket has 3 to 63 small letters, digits, dots and hyphens")
    };
    match bucket.own_look(&[]).await {
        Err(Error { code: Code::NoSuchBucket | Code::AccessDenied, .. }) => Err(refusal),
        Ok(look) if !is_the_callers(call, look.bucket()).await? => Err(refusal),
        found => {
            let look = found?;
            if call.acl() == Acl::Private {
                Code::BucketAlreadyOwnedByYou.unless(look.bucket().mode & 0o77 == 0, KEEPS_ACL)?;
                if is_new {
                    acls::note_closed(call, look.bucket()).await?;
                }
            }
            if with_lock && !look.has_lock() {
                Code::BucketAlreadyOwnedByYou.unless(
                    is_new,
                    "the bucket exists without object lock: enable its versioning, and then the lock",
                )?;
                Box::pin(lock_or_remove(call, look.bucket().inode)).await?;
            }
            if call.acl() == Acl::Public && !public::is_listed(call, look.bucket()).await? {
                Code::BucketAlreadyOwnedByYou.unless(is_new, KEEPS_ACL)?;
                Box::pin(acls::set(call)).await?;
            }
            Ok(Response::empty(200).with("location", call.request.uri.path()))
        }
    }
}

/// Gives a new bucket its object lock. If that fails, no bucket stays that could be taken for a locked one.
async fn lock_or_remove(call: &Call<'_>, dir: InodeId) -> Result<()> {
    let Err(refusal) = versioning::outcome(call.client.seal_bucket(dir, true).await) else { return Ok(()) };
    let name = Unlink { parent: top(call).await?, name: bucket::name(&call.request.bucket)?, dir: true };
    if let Err(error) = remove(call, dir, name, Clearing::Bucket).await {
        logs::warn!(bucket = %dir, %error, "a new bucket stays, although its object lock has failed");
    }
    Err(refusal)
}

/// True for a bucket that the caller owns, or was given: by its access key, a group or an access list.
async fn is_the_callers(call: &Call<'_>, dir: &Attr) -> Result<bool> {
    let is_open_to_all = dir.mode & 0o002 != 0;
    Ok([0, dir.uid].contains(&call.access.uid)
        || call.access.bucket.is_some()
        || (!is_open_to_all && acls::may_change(&call.client, dir.inode).await?))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    let Look { trail, versioning, .. } = call.bucket()?.own_look(&[]).await?;
    Code::BucketNotEmpty.unless(
        versioning.is_none_or(|it| it.totals.noncurrent == 0 && it.totals.markers == 0),
        "the bucket has versions or delete markers: delete each by its id",
    )?;
    let dir = trail.steps[0].inode;
    let root = call.client.with_cred(Cred::root());
    // It could make the bucket anew, without versions and without a default retention.
    if call.keeps_locks && !root.versioned_buckets(dir).await?.buckets.is_empty() {
        call.admit_weakening("delete a bucket with versioning")?;
    }
    let name = Unlink { parent: top(call).await?, name: bucket::name(&call.request.bucket)?, dir: true };
    // A key for one bucket is no admin's, even if it acts as root. `InBucket` spares settings for root too,
    // but never removes a directory that was put as a key.
    let is_bound_root = call.access.uid == 0 && call.access.bucket.is_some();
    let spares = is_bound_root && head::raw(&trail, Note::Head).is_empty();
    let clearing = if spares { Clearing::InBucket } else { Clearing::Bucket };
    let not_empty =
        || Code::BucketNotEmpty.because("the bucket has objects, or files that only a mount shows");
    let mut entries = Entries::new(&root, dir, "", true);
    while let Some((_, entry)) = entries.next(1).await? {
        if entry.attr.kind != FileKind::Dir || is_object(&entry.attr, &entry.head) {
            return Err(not_empty());
        }
    }
    let refusal = |error: ClientError| match error.fs() {
        Some(FsError::NotEmpty) => not_empty(),
        Some(FsError::Exists) => Code::BucketNotEmpty.because(
            "a directory in the bucket has a quota, a policy, a rule of the trash, a schedule or snapshots: \
             an admin must remove them, or the directory",
        ),
        _ => error.into(),
    };
    // This attempt proves that the caller may remove the bucket, before anything in it goes.
    match remove(call, dir, name.clone(), clearing).await {
        Err(ClientError::Fs(FsError::NotEmpty)) => {}
        Err(ClientError::Fs(FsError::Exists)) => {
            return Err(Code::AccessDenied.because(
                "the bucket has a quota, a policy, a rule of the trash, a schedule or snapshots: an admin \
                 must remove them, or the bucket",
            ));
        }
        removed => return removed.map(|()| Response::empty(204)).map_err(refusal),
    }
    Box::pin(empty_prefixes::empty(&call.client, dir, Clearing::InBucket)).await.map_err(refusal)?;
    Box::pin(parts::remove_if(&root, dir, |_, _| true)).await?;
    remove(call, dir, name, clearing).await.map_err(refusal)?;
    Ok(Response::empty(204))
}

/// Removes the directory of a bucket. Fails with `Exists` if a setting keeps it, as a quota does for any key.
async fn remove(
    call: &Call<'_>,
    dir: InodeId,
    name: Unlink,
    clearing: Clearing,
) -> std::result::Result<(), ClientError> {
    let root = call.client.with_cred(Cred::root());
    if root.quota(Account::Dir(dir)).await?.limit != Limit::default() {
        return Err(FsError::Exists.into());
    }
    amendments::send(&call.client, Amendment::Clear(name, clearing)).await
}

/// GetBucketLocation and HeadBucket.
pub(super) async fn location(call: &Call<'_>) -> Result<Response> {
    public::admit_listing(call, &call.subject_look(&[]).await?.1).await?;
    Ok(Response::xml(&mut Xml::new("LocationConstraint")).with("x-amz-bucket-region", REGION))
}
