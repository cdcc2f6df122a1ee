//! A recalled writer that cannot store its writes *yields* its claim. Other clients then read and change the
//! file without these writes, but their fsyncs wait for them.
//!
//! Holds: a yielded claim covers no new write. It stays in the table of claims, so no recall ends it before
//! its writes are published or recorded as lost. (Decision 0028.)

use std::time::Duration;

use super::File;
use super::unpublished::FileState;
use crate::ClientError;
use crate::coherence::claims::exchange;
use crate::runtime::{self, Backoff};
use crate::types::{RangeClaim, Version};

/// The wait of an fsync between two recalls.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

#[macros::internal]
impl File {
    /// The number of this file's claim, if it certainly keeps out all other writers now.
    fn whole_claim(&self, state: &FileState) -> Option<u64> {
        let claim = state.claim.as_ref()?;
        (claim.live_session()?.surely_lives() && !self.has_other_writers()).then_some(claim.number)
    }

    /// Runs beside another request of an fsync, so that [`File::sync_yielded_claims`] needs no round of its
    /// own. Without a claim on the whole file, it asks only if the caller expects that the file
    /// `keeps_version`. True if no other client has unstored writes from before this call.
    #[macros::boxed]
    pub async fn look_for_yielded_claims(&self, keeps_version: bool) -> bool {
        let (whole, version) = {
            let state = self.0.state.lock().await;
            let whole = self.whole_claim(&state);
            if whole.is_some() && whole == state.yielded.none_beside {
                return true;
            }
            if whole.is_none() && (!keeps_version || state.version <= state.yielded.none_at) {
                return false;
            }
            (whole, state.version)
        };
        // After an error, `sync_yielded_claims` asks again and reports it.
        if !exchange::yielded(&self.core().connection, self.inode()).await.is_ok_and(|all| all.is_empty()) {
            return false;
        }
        let mut state = self.0.state.lock().await;
        state.yielded.none_beside = whole;
        state.yielded.none_at = version;
        whole.is_some()
    }

    /// Waits for the writes that other clients have failed to store. `version` is that of the file during
    /// the fsync, if it had no claim of another client then.
    ///
    /// # Errors
    /// Those of a query; an I/O error if the writes are still not stored at the deadline.
    #[macros::boxed]
    pub async fn sync_yielded_claims(&self, version: Option<Version>) -> Result<(), ClientError> {
        let whole = {
            let state = self.0.state.lock().await;
            let whole = self.whole_claim(&state);
            if (whole.is_some() && whole == state.yielded.none_beside)
                || (version.is_some() && version == state.yielded.none_at)
            {
                return Ok(());
            }
            whole
        };
        let connection = &self.core().connection;
        let deadline = self.core().deadline();
        let mut pause = PAUSE.min;
        while let Some(claim) = exchange::yielded(connection, self.inode()).await?.pop() {
            if runtime::now() >= deadline {
                let reason = format!("session {} cannot store its writes", claim.session);
                return Err(std::io::Error::other(reason).into());
            }
            runtime::sleep(pause).await;
            pause = PAUSE.after(pause);
        }
        let mut state = self.0.state.lock().await;
        state.yielded.none_beside = whole;
        state.yielded.none_at = version;
        Ok(())
    }

    /// Takes the claim from the file after a flush, and yields it if writes are left.
    pub(super) async fn yield_claim(&self, state: &mut FileState) {
        if let Some(claim) = self.drop_claim(state)
            && claim.live_session().is_some()
            && !state.is_published()
        {
            let number = claim.number;
            state.yielded.own = Some(claim);
            state.yielded.is_confirmed = false;
            self.send_yield(state, number).await;
        }
    }

    async fn send_yield(&self, state: &mut FileState, number: u64) {
        let Err(error) = self.send_step(RangeClaim::Yield { number }).await else {
            state.yielded.is_confirmed = true;
            return;
        };
        logs::debug!(inode = self.inode().0, %error, "cannot yield a claim");
        // After a refusal the claim ends, so that readers go on. After an outage the next recall tries again.
        if error.fs().is_some() || error.is_refusal() || error.is_about_key() {
            state.yielded.own = None;
        }
    }

    /// Carries out the recall of a claim, if it is yielded.
    pub(super) async fn end_yielded_claim(&self, number: u64) {
        let mut state = self.0.state.lock().await;
        if state.yielded.own.as_ref().is_none_or(|claim| claim.number != number) {
            return;
        }
        if !state.yielded.is_confirmed {
            return self.send_yield(&mut state, number).await;
        }
        drop(state);
        match self.flush().await {
            Ok(()) => drop(self.0.state.lock().await.yielded.own.take_if(|claim| claim.number == number)),
            Err(error) => logs::debug!(inode = self.inode().0, %error, "still cannot store written bytes"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fake, Fault};

    #[tokio::test]
    async fn an_fsync_fails_until_another_client_has_stored_its_recalled_writes() {
        let fake = Fake::start(1, 1).await;
        let timeout = Duration::from_secs(1);
        let writer = fake.client_within(timeout).await;
        let syncer = fake.client_within(timeout).await;
        let reader = fake.client().await;
        reader.write("/f", b"").await.unwrap();
        let inode = reader.stat("/f").await.unwrap().inode;
        let written = writer.share(inode).await.unwrap();
        let synced = syncer.share(inode).await.unwrap();
        // What this fsync learns must not serve the later ones.
        synced.sync_other_writers().await.unwrap();

        fake.data.values().for_each(|server| server.set(Fault::Full));
        written.write_coherently(writer.cred(), 0, vec![7; 9_000].into()).await.unwrap();
        assert_eq!(reader.read("/f").await.unwrap(), b"");
        synced.sync_other_writers().await.unwrap_err();
        synced.write_coherently(syncer.cred(), 0, vec![7].into()).await.unwrap();
        assert!(!synced.look_for_yielded_claims(true).await);
        synced.flush().await.unwrap();
        synced.sync_yielded_claims(None).await.unwrap_err();

        fake.data.values().for_each(|server| server.set(Fault::None));
        reader.share(inode).await.unwrap().sync_other_writers().await.unwrap();
        assert!(reader.read("/f").await.unwrap() == vec![7; 9_000]);
        written.write_coherently(writer.cred(), 0, vec![8; 9_000].into()).await.unwrap();
        assert!(written.look_for_yielded_claims(false).await);
    }
}
