//! Where a status or a report comes from, and why there may be none.

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ClusterStatus, PathStatus, ServerStatus};
use crate::types::RetryClass;
use crate::wire::message::{MetaReply, Topic};
use crate::wire::{PageTopic, RpcError};

/// Why a status cannot be given. As JSON: `{"code":..,"error":..,"hint":..}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{error} ({hint})")]
pub struct StatusError {
    /// Error code: 1xxx namespace, 2xxx exchange, 3xxx metadata server, 4xxx data server.
    pub code: u16,
    /// What happened.
    pub error: String,
    /// What the caller can do.
    pub hint: String,
    /// The matching HTTP status.
    #[serde(skip, default = "StatusError::default_http")]
    pub http: u16,
}

impl StatusError {
    const fn default_http() -> u16 {
        503
    }

    /// The answer is not available now; another server or a later attempt may have it (HTTP 503).
    #[must_use]
    pub fn unavailable(code: u16, error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code, error: error.into(), hint: hint.into(), http: 503 }
    }

    /// The error for a failed exchange with the metadata server that was asked for a report.
    #[must_use]
    pub fn no_report(error: &RpcError) -> Self {
        Self::unavailable(error.code(), error.to_string(), "see `pohmelfs status`")
    }

    /// The request itself is wrong (HTTP 400).
    #[must_use]
    pub fn bad_request(code: u16, error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code, error: error.into(), hint: hint.into(), http: 400 }
    }
}

impl From<crate::types::FsError> for StatusError {
    fn from(e: crate::types::FsError) -> Self {
        use crate::types::FsError;
        let http = match e {
            FsError::NotFound | FsError::Stale | FsError::NotDir => 404,
            FsError::Denied | FsError::NotOwner => 403,
            _ => 400,
        };
        let hint = match e.retry() {
            RetryClass::Never => "check the path and its parents",
            RetryClass::SameNode => "try again later",
            RetryClass::OtherNode => "try another server",
            RetryClass::RefreshMap => "see /cluster",
        };
        Self { code: e.code(), error: e.to_string(), hint: hint.to_owned(), http }
    }
}

/// What a server of either role shows about itself. `http` knows metadata and data servers only through this
/// trait.
pub trait StatusSource: Send + Sync + 'static {
    /// The status of this server. Cheap enough to ask every second; never waits for another server.
    fn server(&self) -> BoxFuture<'_, ServerStatus>;

    /// The status of the cluster, as far as this server can find out within a limited time.
    ///
    /// # Errors
    /// Not even a part of the status is available.
    fn cluster(&self) -> BoxFuture<'_, Result<ClusterStatus, StatusError>>;

    /// What an absolute path leads to, with the rights of root. `path` is bytes as in POSIX, not split yet.
    ///
    /// # Errors
    /// The namespace returned an error, or no metadata server can be asked now.
    fn lookup(&self, path: Vec<u8>) -> BoxFuture<'_, Result<PathStatus, StatusError>>;

    /// The report on a topic, as JSON.
    ///
    /// # Errors
    /// As [`StatusSource::lookup`].
    fn report(&self, topic: Topic) -> BoxFuture<'_, Result<String, StatusError>>;

    /// Metrics that the status does not have, by their names.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// The bytes that the parts of the server have written to disk, by the names of the parts.
    fn written(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// As [`StatusSource::report`], for quotas, the trash and snapshots.
    fn page(&self, _topic: PageTopic) -> BoxFuture<'_, Result<String, StatusError>> {
        Box::pin(async { Err(crate::types::FsError::Unsupported.into()) })
    }
}

/// The reply that carries a report, or its error.
#[must_use]
pub fn report_reply(report: Result<String, StatusError>) -> MetaReply {
    match report {
        Ok(json) => MetaReply::Shown { http: 200, json },
        Err(error) => MetaReply::Shown { http: error.http, json: serde_json::json!(error).to_string() },
    }
}

/// The report in a reply.
///
/// # Errors
/// The reply carries an error, or does not answer a request for a report.
pub fn report_in(reply: MetaReply) -> Result<String, StatusError> {
    let reason = match reply {
        MetaReply::Shown { http: 200, json } => return Ok(json),
        MetaReply::Shown { http, json } => match serde_json::from_str(&json) {
            Ok(error) => return Err(StatusError { http, ..error }),
            Err(e) => e.to_string(),
        },
        other => format!("unexpected answer {other:?}"),
    };
    Err(StatusError::no_report(&RpcError::Internal { reason }))
}
