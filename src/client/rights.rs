//! Asks for tokens and renews them. Also has the calls with which an admin revokes keys (decision 0030).

use std::sync::Arc;
use std::time::Duration;

use super::connection::{Core, unexpected};
use super::metadata::retry::Patience;
use super::metadata::session::Session;
use super::{Client, ClientError};
use crate::runtime::{self, Instant, StopSignal};
use crate::types::{BlockId, KeySerial, Token};
use crate::wire::Applied;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::needs::Need;
use crate::wire::rights::{RightsRequest, Trust};

/// How often a confined client asks whether there is a new signing key.
const RENEW_PERIOD: Duration = Duration::from_secs(2);

impl Core {
    /// Checks that this client's key has the rights in `need`. If not, returns the error that a server would
    /// give.
    pub(super) fn require(&self, need: Need) -> Result<(), ClientError> {
        let (attempts, after, applied) = (1, Duration::ZERO, Applied::No);
        self.tokens.check(need).map_err(|last| ClientError::Rpc {
            last: last.into(),
            attempts,
            after,
            applied,
        })
    }

    /// Makes sure that data servers will take blocks of `session`.
    pub(super) async fn may_store(&self, session: &Session, deadline: Instant) -> Result<(), ClientError> {
        self.require(Need::Write)?;
        if self.tokens.lacks(session.id()) {
            Box::pin(self.ask_tokens(session, deadline)).await
        } else {
            Ok(())
        }
    }

    /// Call this after a read of `block` has failed. If the block belongs to this client's session and the
    /// session's token is missing, asks for the token. True if that request succeeded, so that another read
    /// may work.
    pub(super) async fn has_new_token(&self, block: BlockId, deadline: Instant) -> bool {
        match self.live_session().filter(|own| own.id() == block.session && self.tokens.lacks(own.id())) {
            // If the request for the token fails, drop its error: the caller reports the error of the read.
            Some(own) => Box::pin(self.ask_tokens(&own, deadline)).await.is_ok(),
            None => false,
        }
    }

    async fn ask_tokens(&self, session: &Session, deadline: Instant) -> Result<(), ClientError> {
        let request = MetaRequest::Rights(RightsRequest::Tokens(session.id()));
        match self.request(&request, Patience::Short, deadline).await {
            Ok(MetaReply::Done) => {}
            Ok(MetaReply::SessionGone) => {
                session.set_gone();
                return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
            }
            Ok(other) => return Err(unexpected(&other)),
            Err(error) if error.is_unknown_to_servers() => {}
            Err(error) => return Err(error),
        }
        self.tokens.asked(session.id());
        Ok(())
    }

    async fn renew_tokens(&self) -> Result<(), ClientError> {
        let _one_at_a_time = self.tokens.renewal.lock().await;
        let session = self.session(self.deadline()).await?;
        self.ask_tokens(&session, self.deadline()).await?;
        for due in self.tokens.tidy(|inode| session.holds(inode)).chunks(Token::BATCH_MAX) {
            self.tokens.set_renewing(due);
            let asked = self.ask_tokens(&session, self.deadline()).await;
            self.tokens.set_renewing(&[]);
            asked?;
        }
        Ok(())
    }
}

/// Renews the tokens of a confined client before they end.
pub(super) async fn renew(core: Arc<Core>, stop: StopSignal) {
    loop {
        let round = async {
            runtime::sleep(RENEW_PERIOD).await;
            core.renew_tokens().await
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
    pub async fn renew_tokens(&self) -> Result<(), ClientError> {
        self.core.renew_tokens().await
    }

    /// Revokes a key for good. Within a few seconds all servers refuse it and close its connections.
    ///
    /// # Errors
    /// If this client's key is not an admin's, or the cluster works below format level 3.
    pub async fn revoke_key(&self, serial: KeySerial) -> Result<(), ClientError> {
        self.change_rights(RightsRequest::Revoke(serial)).await
    }

    /// The revoked keys, in order.
    ///
    /// # Errors
    /// If no server answers.
    pub async fn revoked_keys(&self) -> Result<Vec<KeySerial>, ClientError> {
        Ok(self.trust().await?.revoked)
    }

    /// Replaces the key that signs tokens, as the cluster does every hour. A token stays valid until the
    /// signing key has been replaced twice; running clients renew their tokens within a few seconds after
    /// each replacement.
    ///
    /// # Errors
    /// Those of [`Client::revoke_key`].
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
        self.core.request(&MetaRequest::Rights(request), Patience::Short, self.core.deadline()).await
    }
}
