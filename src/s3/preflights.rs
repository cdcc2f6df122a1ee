//! Finds the bucket of a CORS preflight. That request is not signed, so its bucket may lie in the directory
//! of any access key. The browser checks again with the answer to the real request.
//!
//! Holds: each answer follows from the present rules, and a refusal from those of all directories. What the
//! gateway remembers only decides where it looks first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use hyper::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::bucket::{self, Bucket};
use crate::calls::call::AT_ONCE;
use crate::calls::cors;
use crate::client::Client;
use crate::protocol::error::{Code, Result};
use crate::protocol::request::S3Request;
use crate::runtime;
use crate::types::Name;

/// Most searches at one time. Together they ask the cluster no more than 1,024 other visitors.
const SEARCHES_MAX: usize = 64;
/// Longest wait for one of these places.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Most results that are remembered: four for each access key.
const FOUND_MAX: usize = 4096;

pub(crate) struct Preflights {
    client: Client,
    searches: Semaphore,
    /// By bucket and origin, the directory in which a search has succeeded.
    found: Mutex<BTreeMap<String, Vec<Name>>>,
}

impl Preflights {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, searches: Semaphore::new(SEARCHES_MAX), found: Mutex::default() }
    }

    /// The headers with which a bucket in one of `dirs` allows the request.
    pub(crate) async fn permission(
        &self,
        request: &S3Request,
        mut dirs: BTreeSet<Vec<Name>>,
    ) -> Result<HeaderMap> {
        let name = bucket::name(&request.bucket)?;
        let look = |dir: Vec<Name>| {
            let path = [&dir[..], std::slice::from_ref(&name)].concat();
            let bucket = Bucket { client: self.client.clone(), path };
            async move { (dir, cors::permission(bucket, request).await) }
        };
        let site = format!("{name}/{:.256}", request.header("origin").unwrap_or_default());
        let known = self.found.lock().get(&site).and_then(|dir| dirs.take(dir));
        if let Some(dir) = known.or_else(|| dirs.pop_first()) {
            let headers = look(dir).await.1?;
            if !headers.is_empty() {
                return Ok(headers);
            }
        }
        let place = runtime::timeout(WAIT_MAX, self.searches.acquire()).await;
        let _place =
            place.map_err(|_| Code::SlowDown.because("too many preflights are waiting: try again"))?;
        let mut looks = stream::iter(dirs).map(look).buffered(AT_ONCE);
        while let Some((dir, headers)) = looks.next().await {
            let headers = headers?;
            if !headers.is_empty() {
                self.remember(site, dir);
                return Ok(headers);
            }
        }
        Err(Code::AccessForbidden.because("no CORS rule of the bucket allows this request"))
    }

    fn remember(&self, site: String, dir: Vec<Name>) {
        let mut found = self.found.lock();
        if found.len() == FOUND_MAX {
            found.clear();
        }
        found.insert(site, dir);
    }
}
