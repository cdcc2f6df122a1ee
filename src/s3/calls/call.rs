//! A request whose signature is right, and what most operations need to know about it.

use tokio::sync::Semaphore;

use crate::bucket::{self, Bucket, Key, Look};
use crate::client::Client;
use crate::protocol::body::Body;
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Result};
use crate::protocol::request::Request;
use crate::protocol::xml::Element;
use crate::types::Attr;
use crate::types::objects::{AccessKey, Note, Trail};

/// Calls that one request has on their way to the cluster.
pub(crate) const AT_ONCE: usize = 16;
/// Longest document in a request: 10,000 parts of 400 bytes.
const DOCUMENT_LEN_MAX: u32 = 4 << 20;

pub(crate) struct Call<'r> {
    pub(crate) request: &'r Request,
    pub(crate) access: &'r AccessKey,
    /// It has the rights of the access key's user.
    pub(crate) client: Client,
    /// The bytes that all documents may take while they arrive.
    pub(crate) documents: &'r Semaphore,
}

impl Call<'_> {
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

    pub(super) fn conditions(&self) -> Conditions {
        Conditions::of(self.request, "")
    }

    pub(super) async fn look(&self, notes: &[Note], with_extents: bool) -> Result<Look> {
        self.bucket()?.look(Key::new(&self.request.key)?, notes, with_extents).await
    }

    /// Looks at the key, and fails if a put would. So no bytes are stored in vain.
    pub(super) async fn target(&self) -> Result<Look> {
        let look = self.look(&[], false).await?;
        look.admit(&self.conditions())?;
        Ok(look)
    }

    /// The object, or the bucket if the request has no key.
    pub(super) async fn subject(&self, notes: &[Note]) -> Result<(Attr, Trail)> {
        if self.request.key.is_empty() {
            return self.bucket()?.own(notes).await;
        }
        let look = self.look(notes, false).await?;
        Ok((look.object()?.0.clone(), look.trail))
    }

    pub(super) async fn document(&self, body: &mut Body<'_>, root: &str) -> Result<Element> {
        let len = body.announced_len.and_then(|len| u32::try_from(len).ok()).unwrap_or(u32::MAX);
        let room = self.documents.try_acquire_many(len.min(DOCUMENT_LEN_MAX));
        let _room =
            room.map_err(|_| Code::SlowDown.because("too many long documents are arriving: try again"))?;
        Element::parse(&body.all(DOCUMENT_LEN_MAX).await?, root)
    }
}
