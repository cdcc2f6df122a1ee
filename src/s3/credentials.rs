//! The access keys, as the cluster has them.
//!
//! Holds: a new key works at once, and a revoked one is refused after [`FRESH`]. At most one question is on
//! its way, however many requests come with unknown keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use parking_lot::RwLock;

use crate::client::Client;
use crate::protocol::error::{Code, Result};
use crate::runtime::{self, Instant};
use crate::types::Name;
use crate::types::objects::{AccessKey, Credential};

const FRESH: Duration = Duration::from_secs(1);

/// A key with a random id and secret, for all directories in the root.
#[must_use]
pub fn new_access_key(name: String, uid: u32, gid: u32) -> AccessKey {
    let id = format!("PFS3{}", BASE32_NOPAD.encode(&runtime::random_secret()[..10]));
    let secret = HEXLOWER.encode(&runtime::random_secret()[..20]);
    AccessKey { name, id, secret, uid, gid, path: Vec::new(), bucket: None, read_only: false }
}

type ById = Arc<BTreeMap<String, Arc<Credential>>>;

pub(crate) struct Credentials {
    client: Client,
    /// The keys, and when they were asked for.
    known: RwLock<Option<(ById, Instant)>>,
    asking: tokio::sync::Mutex<()>,
}

impl Credentials {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, known: RwLock::default(), asking: tokio::sync::Mutex::default() }
    }

    pub(crate) async fn get(&self, id: &str) -> Result<Arc<Credential>> {
        for age in [FRESH, Duration::ZERO] {
            if let Some(key) = self.all(age).await?.get(id) {
                return Ok(key.clone());
            }
        }
        Err(Code::InvalidAccessKeyId
            .because("there is no such access key: `pohmelfs keys s3 list` shows all"))
    }

    /// The directories that hold buckets.
    pub(crate) async fn paths(&self) -> Result<BTreeSet<Vec<Name>>> {
        self.paths_within(FRESH).await
    }

    /// The same, as they were at most `age` ago.
    pub(crate) async fn paths_within(&self, age: Duration) -> Result<BTreeSet<Vec<Name>>> {
        Ok(self.all(age).await?.values().map(|one| one.key.path.clone()).collect())
    }

    async fn all(&self, age: Duration) -> Result<ById> {
        let now = runtime::now();
        let known = || self.known.read().clone().filter(|(_, asked)| *asked + age >= now).map(|(all, _)| all);
        if let Some(all) = known() {
            return Ok(all);
        }
        let _turn = self.asking.lock().await;
        if let Some(all) = known() {
            return Ok(all);
        }
        // The sender has proved nothing yet, so it learns no address of a server.
        let silent =
            || Code::ServiceUnavailable.because("the cluster does not answer: see `pohmelfs status`");
        let asked = runtime::now();
        // Without this limit, each request in the queue would wait for the attempts of all before it.
        let answer = runtime::timeout_at(now + 30 * FRESH, self.client.s3_credentials())
            .await
            .map_err(|_| silent())?;
        let keys = answer
            .inspect_err(|error| logs::warn!(%error, "cannot fetch the access keys"))
            .map_err(|_| silent())?;
        let all: ById = Arc::new(keys.into_iter().map(|one| (one.key.id.clone(), Arc::new(one))).collect());
        *self.known.write() = Some((all.clone(), asked));
        Ok(all)
    }
}
