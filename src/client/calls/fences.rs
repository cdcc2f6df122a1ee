//! The calls that a mount needs for its fences (decision 0065).

use std::sync::Weak;

use crate::fencing::Judge;
use crate::types::Update;
use crate::types::sessions::{FencedLock, SessionUpdate};
use crate::{Client, ClientError};

#[macros::internal]
impl Client {
    /// Sets the judge that is heard whenever a session has ended.
    pub fn set_judge(&self, judge: Weak<dyn Judge>) {
        *self.core.connection.judge.lock() = Some(judge);
    }

    /// Tells the cluster which fences stand. It shows them until the next report, or the end of the session.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn report_fences(&self, fences: Vec<FencedLock>) -> Result<(), ClientError> {
        let update = Update::Session(Box::new(SessionUpdate::Fences(fences)));
        self.core.update(&self.cred, update).await.map(drop)
    }
}
