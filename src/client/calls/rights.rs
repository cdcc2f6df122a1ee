//! Renews tokens in the background. Also has the calls with which an admin revokes keys (decision 0030).

use std::sync::Arc;
use std::time::Duration;

use crate::connection::{Connection, unexpected};
use crate::runtime::{self, StopSignal};
use crate::types::KeySerial;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::rights::{RightsRequest, Trust};
use crate::{Client, ClientError};

/// How often a confined client asks whether there is a new signing key.
const RENEW_PERIOD: Duration = Duration::from_secs(2);

/// Renews the tokens of a confined client before they end.
pub(crate) async fn renew(connection: Arc<Connection>, stop: StopSignal) {
    loop {
        let round = async {
            runtime::sleep(RENEW_PERIOD).await;
            connection.renew_tokens().await
        };
        tokio::select! {
            // The client is closing, so it does not need renewed tokens any more.
            () = stop.stopped() => return,
            // Log a failure only at debug level: the keep-alive worker already warns of servers that do not
            // answer.
            renewed = round => if let Err(error) = renewed {
                logs::debug!(%error, "cannot renew tokens");
            },
        }
    }
}

impl Client {
    /// Renews the tokens of a confined key now. The client does so by itself every two seconds.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn renew_tokens(&self) -> Result<(), ClientError> {
        self.core.connection.renew_tokens().await
    }

    /// Revokes a key for good. Within a few seconds all servers refuse it and close its connections.
    ///
    /// # Errors
    /// If this client's key is not an admin's, or no server answers.
    #[macros::boxed]
    pub async fn revoke_key(&self, serial: KeySerial) -> Result<(), ClientError> {
        self.change_rights(RightsRequest::Revoke(serial)).await
    }

    /// The revoked keys, in order.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn revoked_keys(&self) -> Result<Vec<KeySerial>, ClientError> {
        Ok(self.trust().await?.revoked)
    }

    /// Replaces the key that signs tokens, as the cluster does every hour. A token stays valid until the
    /// signing key has been replaced twice; running clients renew their tokens within a few seconds after
    /// each replacement.
    ///
    /// # Errors
    /// Those of [`Client::revoke_key`].
    #[macros::boxed]
    pub async fn replace_signing_key(&self) -> Result<(), ClientError> {
        self.change_rights(RightsRequest::Replace(self.trust().await?.generation)).await
    }

    async fn trust(&self) -> Result<Trust, ClientError> {
        match self.ask_rights(RightsRequest::Revoked).await? {
            MetaReply::Trust(trust) => Ok(*trust),
            other => Err(unexpected(&other)),
        }
    }

    async fn change_rights(&self, request: RightsRequest) -> Result<(), ClientError> {
        match self.ask_rights(request).await? {
            MetaReply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    async fn ask_rights(&self, request: RightsRequest) -> Result<MetaReply, ClientError> {
        self.core.connection.request(&MetaRequest::Rights(request), self.core.deadline()).await
    }
}
