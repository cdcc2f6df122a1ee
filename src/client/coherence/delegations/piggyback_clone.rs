//! Clones into a delegated file with one command, and keeps the file in the delegation.
//!
//! Only the cluster can clone, so the clone rides on the batch with the earlier steps of the log. The answer
//! brings the new records of the file. So a copy can go on to set its mode and times without a round trip.
//! Holds: while the clone is in the log, its file is not among the delegated records, so no step or answer
//! rests on the old contents. Afterwards the file is among them again, or is released. (Decision 0113.)
//! Not here: sending (`sender`).

use super::log::{Errand, Rider, RiderOutcome};
use super::{Delegations, State};
use crate::connection::metadata::session::Session;
use crate::runtime;
use crate::types::{Cred, DelegationUpdate, InodeId, Update, UpdateReply};

impl Delegations {
    /// Does an update that could not be logged, if it clones into a delegated file.
    pub(crate) async fn piggyback_clone(
        &self,
        session: &Session,
        cred: &Cred,
        update: &Update,
    ) -> RiderOutcome {
        let Update::Clone(clone) = update else { return Ok(None) };
        // The leader would refuse the whole batch for too many groups.
        if cred.groups.len() > Cred::GROUPS_MAX {
            return Ok(None);
        }
        let (rider, outcome) = Rider::new(cred, Errand::Clone(*clone));
        self.state.write().log_clone(session, clone.to, rider);
        self.work.notify_one();
        outcome.await.unwrap_or(Ok(None))
    }
}

impl State {
    /// Puts a clone into the log, or drops it if it must be sent by itself, as that of a tenant must.
    fn log_clone(&mut self, session: &Session, file: InodeId, clone: Rider) {
        let delegation = self
            .delegation
            .as_mut()
            .filter(|delegation| delegation.is_usable() && delegation.session.id() == session.id());
        let Some(delegation) = delegation else { return };
        if delegation.records.has(file)
            && !DelegationUpdate::is_checked(delegation.number)
            && !self.log.has_rider()
        {
            delegation.records.release(file);
            self.log.push_rider(clone);
        }
    }

    /// Takes the reply to a clone into `file` whose batch has left the log, and answers the caller.
    pub(super) fn take_clone(&mut self, clone: &Rider, file: InodeId, reply: UpdateReply) {
        let (cloned, records) = match reply {
            UpdateReply::ClonedDelegated { attr, len, rest, records } => {
                (Some(UpdateReply::Cloned { attr, len, rest }), records)
            }
            _ => (None, Box::default()),
        };
        // A recall of the file may have overtaken the reply.
        if let Some(delegation) = self
            .delegation
            .as_mut()
            .filter(|delegation| !delegation.is_ending && !delegation.leaving.contains(&file))
        {
            delegation.records.learn(*records, |_| true);
            delegation.busy = runtime::now();
            if !delegation.records.has(file) {
                delegation.release(file, &mut self.log);
            }
        }
        clone.answer(Ok(cloned));
    }
}
