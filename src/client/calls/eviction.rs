//! The call with which an admin ends the session of another client (decision 0065).

use std::time::Duration;

use crate::types::sessions::SessionUpdate;
use crate::types::{SessionId, Update};
use crate::{Client, ClientError};

impl Client {
    /// Orders the end of a session, whose client then gets no new one for the time `barred`. The session ends
    /// when its client has heard of that, or has been silent for its ttl.
    ///
    /// # Errors
    /// ENOENT if the cluster does not know the session; EACCES without an admin's key.
    #[macros::boxed]
    #[macros::internal]
    pub async fn evict(&self, session: SessionId, barred: Duration) -> Result<(), ClientError> {
        let barred_ms = u64::try_from(barred.as_millis()).unwrap_or(u64::MAX);
        let update = Update::Session(Box::new(SessionUpdate::Evict { session, barred_ms }));
        self.core.update(&self.cred, update).await.map(drop)
    }
}
