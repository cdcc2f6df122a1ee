//! The calls with which an admin sets and lists the limits of keys, and a gateway enforces them.

use std::sync::Arc;

use crate::connection::unexpected;
use crate::net::Allowances;
use crate::types::limits::{KeyLimit, RateUnit};
use crate::wire::limits::LimitsRequest;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::Ordered;
use crate::{Client, ClientError};

#[macros::internal]
impl Client {
    /// Replaces or lifts the limit of a key or of an access key. No limit delays this call.
    ///
    /// # Errors
    /// If this client's key is not an admin's, or no server answers.
    #[macros::boxed]
    pub async fn set_key_limit(&self, limit: KeyLimit) -> Result<Ordered, ClientError> {
        let request = MetaRequest::Limits(LimitsRequest::Set(limit));
        match self.core.connection.request(&request, self.core.deadline()).await? {
            MetaReply::Ordered(ordered) => Ok(ordered),
            other => Err(unexpected(&other)),
        }
    }

    /// The limits of all keys and access keys.
    ///
    /// # Errors
    /// If this client's key is not an admin's, or no server answers.
    #[macros::boxed]
    pub async fn key_limits(&self) -> Result<Vec<KeyLimit>, ClientError> {
        let request = MetaRequest::Limits(LimitsRequest::List);
        match self.core.connection.request(&request, self.core.deadline()).await? {
            MetaReply::Limits(limits) => Ok(limits),
            other => Err(unexpected(&other)),
        }
    }

    /// The rate to which this client's key is limited, as far as the client knows.
    #[must_use]
    pub fn own_rate(&self, unit: RateUnit) -> Option<u64> {
        self.core.connection.own_rate(unit)
    }

    /// New allowances for the users of a gateway. This client refills them until it is closed.
    #[must_use]
    pub fn allowances_of_users(&self) -> Arc<Allowances> {
        let connection = &self.core.connection;
        let allowances = Arc::new(Allowances::default());
        let _home = connection.home.enter();
        connection.tasks.spawn_until_stop("client-user-limits", allowances.refill(connection.clone()));
        allowances
    }
}
