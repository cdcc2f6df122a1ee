//! A request whose sender is known, and what most operations need to know about it.

use std::sync::Arc;

use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use crate::bucket::{self, Acl, Bucket, Look, ValidKey};
use crate::client::{Client, Consumer};
use crate::options::Options;
use crate::protocol::body::RequestBody;
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::request::S3Request;
use crate::protocol::xml::Element;
use crate::protocol::{lock, version_id};
use crate::types::object_versions::{ObjectLock, VersionId};
use crate::types::objects::{AccessKey, Note, Trail};
use crate::types::{Attr, FileKind};
use crate::{empty_prefixes, head, runtime};

/// Calls that one request has on their way to the cluster.
pub(crate) const AT_ONCE: usize = 16;
/// Longest document in a request: 10,000 parts of 400 bytes.
const DOCUMENT_LEN_MAX: u32 = 4 << 20;
const UNDERCUTTING: &str = "give a new version a weaker retention than the bucket's default";

pub(crate) struct Call<'r> {
    pub(crate) request: &'r S3Request,
    pub(crate) access: &'r AccessKey,
    /// True if the access key may weaken no lock.
    pub(crate) keeps_locks: bool,
    /// It has the rights of the access key's user.
    pub(crate) client: Client,
    /// True if the request has no signature.
    pub(crate) is_anonymous: bool,
    pub(crate) options: &'r Options,
    /// `http` or `https`.
    pub(crate) scheme: &'static str,
    /// The bytes that all documents may take while they arrive.
    pub(crate) documents: &'r Semaphore,
    /// The places of reads that pass their blocks on without a copy.
    pub(crate) sharing: &'r Arc<Semaphore>,
}

impl Call<'_> {
    /// Transfers take turns by access key, and then by object. All anonymous requests count as one key.
    pub(crate) fn consumer(&self) -> Consumer {
        Consumer::new(xxh3_64(self.access.id.as_bytes()), xxh3_64(self.request.uri.path().as_bytes()))
    }

    pub(crate) fn bucket(&self) -> Result<Bucket> {
        self.bucket_called(&self.request.bucket)
    }

    /// The only way from a request to a directory.
    pub(super) fn bucket_called(&self, name: &str) -> Result<Bucket> {
        let name = bucket::name(name)
            .map_err(|_| Code::InvalidBucketName.because("no bucket can have this name"))?;
        let is_allowed = self.access.bucket.as_ref().is_none_or(|only| *only == name);
        Code::AccessDenied.unless(is_allowed, "this access key is bound to another bucket")?;
        Ok(Bucket { client: self.client.clone(), path: [&self.access.path[..], &[name]].concat() })
    }

    /// The ACL of what the request makes.
    pub(super) fn acl(&self) -> Acl {
        Acl::named(self.request.header(head::ACL))
    }

    /// Checks that the ACL can be set on a file of the user `owner`. A mode admits only one user besides
    /// root, so `bucket-owner-full-control` works only where it means the same as `private`.
    pub(super) fn admit_acl(&self, look: &Look, owner: u32) -> Result<()> {
        if self.request.header(head::ACL) == Some(Acl::FOR_BUCKET_OWNER)
            && ![0, owner].contains(&look.bucket().uid)
        {
            return Err(Error::not_offered(
                "bucket-owner-full-control in the bucket of another user: send no ACL",
            ));
        }
        Ok(())
    }

    /// Checks that the operator lets the caller's buckets be public.
    pub(super) fn require_public(&self) -> Result<()> {
        if self.options.public_buckets.as_ref() == Some(&self.access.path) {
            return Ok(());
        }
        Err(Error::not_offered(
            "public access to this bucket: its operator can allow that with --public-buckets",
        ))
    }

    pub(super) fn require_owner(&self, attr: &Attr) -> Result<()> {
        Code::AccessDenied
            .unless([0, attr.uid].contains(&self.access.uid), "only the owner may change this setting")
    }

    /// The bucket's directory, if the caller owns it.
    pub(super) async fn owned_bucket(&self) -> Result<Attr> {
        let (dir, _) = self.bucket()?.own(&[]).await?;
        self.require_owner(&dir).map(|()| dir)
    }

    pub(super) fn conditions(&self) -> Conditions {
        Conditions::of(self.request, "")
    }

    /// The version that the request is about.
    pub(super) fn version(&self) -> Result<Option<VersionId>> {
        let Some(id) = self.request.param("versionId").map(version_id::parse).transpose()? else {
            return Ok(None);
        };
        let has = |name: &str| self.request.param(name).is_some();
        let takes_one = match self.request.method.as_str() {
            "PUT" => ["acl", "legal-hold", "retention", "tagging"].into_iter().any(has),
            method => method != "POST" && !has("uploadId"),
        };
        Code::InvalidArgument
            .unless(takes_one || id == VersionId::Null, "this operation takes no version id")?;
        Ok(takes_one.then_some(id))
    }

    /// The lock of what the request makes.
    pub(super) fn lock(&self) -> Result<ObjectLock> {
        lock::in_headers(|name| self.request.header(name))
    }

    /// Checks that a new object can have this lock.
    pub(super) fn admit_lock(&self, look: &Look, asked: ObjectLock) -> Result<()> {
        let default = look.versioning.and_then(|bucket| bucket.default_retention);
        if let Some((retention, default)) = asked.retention.zip(default)
            && lock::undercuts(retention, default, runtime::wall_clock())
        {
            self.admit_weakening(UNDERCUTTING)?;
        }
        look.admit_lock(asked)
    }

    /// The lock of an upload that is completed now. The default counts from now, and may have risen. The
    /// sender cannot ask for another date any more, so a key that keeps locks gets the default's.
    pub(super) fn lock_at_completion(&self, look: &Look, mut asked: ObjectLock) -> Result<ObjectLock> {
        let default = look.versioning.and_then(|bucket| bucket.default_retention);
        if self.keeps_locks
            && let Some((retention, default)) = asked.retention.zip(default)
        {
            // A stricter mode could make the upload's own, longer date irrevocable.
            if retention.mode < default.mode {
                self.admit_weakening(UNDERCUTTING)?;
            }
            asked.retention = Some(lock::extended(retention, default, runtime::wall_clock()));
        }
        look.admit_lock(asked).map(|()| asked)
    }

    /// Refuses a deed that takes protection away, if the access key keeps locks.
    pub(super) fn admit_weakening(&self, deed: &str) -> Result<()> {
        let reason = format!("this access key was made with --keep-locks, so it may not {deed}");
        Code::AccessDenied.unless(!self.keeps_locks, &reason)
    }

    /// The id of the access key, if the request asks to bypass governance.
    pub(super) fn bypass(&self) -> Result<Option<String>> {
        Ok((lock::bypasses(self.request)? && !self.keeps_locks).then(|| self.access.id.clone()))
    }

    pub(super) async fn look(&self, notes: &[Note], with_extents: bool) -> Result<Look> {
        self.bucket()?.look_at(ValidKey::new(&self.request.key)?, self.version()?, notes, with_extents).await
    }

    /// Looks at the key, and fails if a put would. So no bytes are stored in vain.
    pub(super) async fn target(&self) -> Result<Look> {
        let mut look = self.look(&[], false).await?;
        if !look.key.is_dir && look.end().is_some_and(|end| end.kind == FileKind::Dir) {
            let (parent, depth) = look.parent();
            let may_be_new = look.trail.may_change && self.conditions().matches.is_none();
            if may_be_new
                && Box::pin(empty_prefixes::make_way(&self.client, parent, &look.key.names[depth])).await?
            {
                look = self.look(&[], false).await?;
            }
        }
        look.admit(&self.conditions())?;
        self.admit_acl(&look, self.access.uid)?;
        Ok(look)
    }

    /// The URL of the request without its query, as its sender has written it.
    pub(super) fn url(&self) -> String {
        let first = self.request.header("x-forwarded-proto").and_then(|all| all.split(',').next());
        let scheme = first.filter(|scheme| matches!(*scheme, "http" | "https")).unwrap_or(self.scheme);
        format!("{scheme}://{}{}", self.request.header("host").unwrap_or_default(), self.request.uri.path())
    }

    /// The object, or the bucket if the request has no key.
    pub(super) async fn subject(&self, notes: &[Note]) -> Result<(Attr, Trail)> {
        self.subject_look(notes).await.map(|(attr, look)| (attr, look.trail))
    }

    /// As [`Call::subject`], with the look that has found it.
    pub(super) async fn subject_look(&self, notes: &[Note]) -> Result<(Attr, Look)> {
        if self.request.key.is_empty() {
            return self.bucket()?.own_look(notes).await.map(|look| (look.bucket().clone(), look));
        }
        let look = self.look(notes, false).await?;
        Ok((look.object()?.0.clone(), look))
    }

    pub(super) async fn document(&self, body: &mut RequestBody<'_>, root: &str) -> Result<Element> {
        let len = body.announced_len.and_then(|len| u32::try_from(len).ok()).unwrap_or(u32::MAX);
        let room = self.documents.try_acquire_many(len.min(DOCUMENT_LEN_MAX));
        let _room =
            room.map_err(|_| Code::SlowDown.because("too many long documents are arriving: try again"))?;
        Element::parse(&body.all(DOCUMENT_LEN_MAX).await?, root)
    }
}
