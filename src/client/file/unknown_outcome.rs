//! A session may end before an update of a file is answered. This module finds out whether the update took
//! effect.
//!
//! `file` sends its updates through this module. Holds: an update that is reported as not applied will not be
//! applied later either, because its session is over.
//! Not here: what to do when the outcome stays unknown.

use std::sync::Arc;

use crate::types::{Cred, InodeId, Query, QueryReply, Update, UpdateReply, Version};
use crate::wire::Applied;

use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::core::Core;

impl Core {
    /// Like [`Core::update_for_sure`], for an update of `inode`. `before` is a version that the file had
    /// earlier, if known: if the file still has that version, the update had no effect.
    pub(super) async fn update_file(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        inode: InodeId,
        before: Option<Version>,
    ) -> Result<UpdateReply, ClientError> {
        let sent = self.update_for_sure(session, cred, update).await;
        let in_doubt = matches!(&sent, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. }));
        if in_doubt && before.is_some() && self.version_of(inode).await == before {
            return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
        }
        sent
    }

    async fn version_of(&self, inode: InodeId) -> Option<Version> {
        match self.query(&Cred::root(), Query::GetAttr { inode }).await {
            Ok(QueryReply::Found(found)) => Some(found.attr.version),
            // The version cannot be read. The caller treats this like a changed version: the outcome of the
            // update stays unknown.
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{Fake, Fault};
    use crate::{Client, File, PutOptions, Told};

    async fn connect(fake: &Fake) -> Client {
        fake.client_within(Duration::from_secs(2)).await
    }

    /// Flushes until everything is published or a loss is reported.
    async fn flush(file: &File, told: &Told) -> Result<(), ClientError> {
        loop {
            let flushed = file.flush_and_report(told).await;
            if matches!(flushed, Ok(()) | Err(ClientError::SessionExpired { .. })) {
                return flushed;
            }
        }
    }

    /// The cluster applies the next update and loses the answer. Later updates meet the fault `then`.
    fn lose_next_answer(fake: &Fake, then: Fault) {
        let mut first = Some(Fault::Forgetful);
        *fake.world.dice.lock() = Some(Box::new(move || first.take().unwrap_or(then)));
    }

    async fn contents(client: &Client) -> Vec<u8> {
        let mut out = Vec::new();
        client.get("/f", &mut out).await.unwrap();
        out
    }

    /// A publish of unknown outcome is not repeated in the next session if the file has changed: the repeated
    /// publish could overwrite what another client has written since.
    #[tokio::test]
    async fn a_publish_of_unknown_outcome_is_not_repeated_if_the_file_has_changed() {
        let fake = Fake::start(1, 0).await;
        let client = connect(&fake).await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let file = client.share(inode).await.unwrap();
        let told = file.told();
        file.write_at(0, "one".into()).await.unwrap();
        lose_next_answer(&fake, Fault::Refuses);
        std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
        fake.expire_sessions();
        *fake.world.dice.lock() = None;
        let other = fake.client().await;
        assert_eq!(contents(&other).await, b"one");
        other.put(&b"two"[..], "/f", PutOptions::default()).await.unwrap();

        std::assert_matches!(flush(&file, &told).await, Err(ClientError::SessionExpired { .. }));
        flush(&file, &told).await.unwrap();
        assert_eq!(contents(&other).await, b"two");
    }

    /// The writer's process was suspended until its session expired, and the answer to its next update is
    /// lost. The write may report success only if other clients can read its bytes.
    #[tokio::test]
    async fn a_coherent_write_that_is_lost_does_not_succeed() {
        let fake = Fake::start(1, 0).await;
        let client = connect(&fake).await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let file = client.share(inode).await.unwrap();
        file.write_coherently(&Cred::root(), 0, "one".into()).await.unwrap();
        file.flush().await.unwrap();
        assert_eq!(client.claim_use().held, 1);
        fake.expire_sessions();
        let other = fake.client().await;
        other.put(&b"two"[..], "/f", PutOptions::default()).await.unwrap();
        file.session().confirm(crate::runtime::now() - file.session().ttl());
        lose_next_answer(&fake, Fault::None);
        let written = file.write_coherently(&Cred::root(), 3, "three".into()).await;
        file.flush().await.unwrap();
        assert_eq!(contents(&other).await, if written.is_ok() { &b"twothree"[..] } else { b"two" });
    }

    /// Flushes while the servers do not answer for longer than a session lives.
    async fn flush_in_doubt(fake: &Fake, file: &File) {
        fake.meta[0].set(Fault::Silent);
        std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
        fake.expire_sessions();
        fake.meta[0].set(Fault::None);
    }

    /// A publish of unknown outcome is repeated in the next session if the file has not changed.
    #[tokio::test]
    async fn a_publish_of_unknown_outcome_is_repeated_if_the_file_has_not_changed() {
        let fake = Fake::start(1, 0).await;
        let client = connect(&fake).await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let file = client.share(inode).await.unwrap();
        let told = file.told();
        file.write_at(0, "one".into()).await.unwrap();
        flush(&file, &told).await.unwrap();
        file.write_at(3, "two".into()).await.unwrap();
        flush_in_doubt(&fake, &file).await;
        flush(&file, &told).await.unwrap();
        assert_eq!(contents(&client).await, b"onetwo");
    }

    /// The first publish of a file is repeated too, if the file still has the version at which it was opened.
    #[tokio::test]
    async fn the_first_publish_is_repeated_if_the_file_has_not_changed_since_the_open() {
        let fake = Fake::start(1, 0).await;
        let client = connect(&fake).await;
        let attr = client.put(&b"one"[..], "/f", PutOptions::default()).await.unwrap();
        let file = client.share(attr.inode).await.unwrap();
        file.saw(&attr);
        let told = file.told();
        file.write_at(3, "two".into()).await.unwrap();
        flush_in_doubt(&fake, &file).await;
        flush(&file, &told).await.unwrap();
        assert_eq!(contents(&client).await, b"onetwo");
    }
}
