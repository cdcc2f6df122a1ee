//! Which files of a restored tree fall under the present policy of an S3 bucket.
//!
//! Any directory may be a bucket, also one above the tree. A policy that the key cannot read counts as
//! absent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::frozen::FrozenTree;
use super::room::is_refusal;
use super::step::{Names, relative};
use crate::types::copies::seal;
use crate::types::{Attr, Cred, Name, codec};
use crate::{Client, ClientError};

/// The sealed attribute with the JSON of a bucket's policy.
pub const BUCKET_POLICY: &str = "trusted.pohmelfs.s3.policy";
/// Most directories whose policies are cached.
const CACHED_MAX: usize = 4096;

pub(super) struct BucketPolicies {
    as_root: Client,
    /// The policies above the tree, each with the path from its bucket to the top.
    above: Vec<(PathBuf, String)>,
    by_dir: Mutex<BTreeMap<Names, Option<String>>>,
}

impl BucketPolicies {
    /// `top` is the live path of the tree.
    pub(super) async fn around(client: &Client, top: &Path) -> Result<Self, ClientError> {
        let as_root = client.with_cred(Cred::root());
        let mut policies = Self { as_root, above: Vec::new(), by_dir: Mutex::default() };
        for dir in top.ancestors() {
            let policy = match Box::pin(policies.as_root.stat(dir)).await {
                Err(error) if is_refusal(&error) => None,
                attr => policies.read(&attr?).await?,
            };
            let way = top.iter().skip(dir.iter().count()).collect();
            policies.above.extend(policy.map(|policy| (way, policy)));
        }
        Ok(policies)
    }

    /// True if a policy names the file at `path` of `tree`.
    pub(super) async fn cover(&self, tree: &FrozenTree, path: &[Name]) -> Result<bool, ClientError> {
        for (dir, key) in (0..path.len()).map(|len| path.split_at(len)) {
            if self.of_dir(tree, dir).await?.is_some_and(|policy| may_name(&policy, &relative(key))) {
                return Ok(true);
            }
        }
        Ok(self.above.iter().any(|(way, policy)| may_name(policy, &way.join(relative(path)))))
    }

    async fn of_dir(&self, tree: &FrozenTree, path: &[Name]) -> Result<Option<String>, ClientError> {
        if let Some(policy) = self.by_dir.lock().get(path) {
            return Ok(policy.clone());
        }
        let Some(dir) = tree.trail(tree.top(), path).await?.pop() else { return Ok(None) };
        let policy = self.read(&dir.attr).await?;
        let mut by_dir = self.by_dir.lock();
        if by_dir.len() == CACHED_MAX {
            by_dir.pop_first();
        }
        by_dir.insert(path.to_vec(), policy.clone());
        drop(by_dir);
        Ok(policy)
    }

    async fn read(&self, dir: &Attr) -> Result<Option<String>, ClientError> {
        match Box::pin(self.as_root.getxattr_at(dir.inode, BUCKET_POLICY)).await {
            Err(error) if is_refusal(&error) => Ok(None),
            // A gateway opens nothing for a policy that it cannot decode.
            value => Ok(value?.strip_prefix(&seal(dir)[..]).and_then(|json| codec::decode(json).ok())),
        }
    }
}

/// Gateways store only policies that allow `BUCKET/KEY` or `BUCKET/PREFIX*`. The client has no parser for
/// JSON, so a policy with escapes counts for all keys.
fn may_name(policy: &str, key: &Path) -> bool {
    let key = key.to_string_lossy();
    let mut resources =
        policy.split('"').filter_map(|text| text.strip_prefix("arn:aws:s3:::")?.split_once('/'));
    policy.contains('\\')
        || resources
            .any(|(_, named)| named.strip_suffix('*').map_or(named == key, |start| key.starts_with(start)))
}
