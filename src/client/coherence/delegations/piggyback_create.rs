//! Creates files in a directory that this client cannot take, with one command for each file.
//!
//! Such a create must wait for the cluster, and for all earlier steps of the log. So it travels with these
//! steps. The new file joins the delegation as *piggybacked*, and its bytes travel with the next create.
//! Holds: a create has a place in the log like a step, so no later change overtakes it. (Decision 0057.)
//! Not here: sending (`sender`).

use std::time::Duration;

use super::log::{Errand, Rider, RiderOutcome};
use super::{Delegations, State};
use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::runtime::{self, Instant};
use crate::types::{Cred, FileKind, InodeId, MakeNode, Update, UpdateReply};

/// If a piggybacked file has cost a command instead of saving one, creates go alone for this long.
const PAUSE: Duration = Duration::from_millis(500);

impl Delegations {
    /// Does an update that could not be logged, if it is one of many creates in its directory.
    pub(crate) async fn piggyback_create(
        &self,
        session: &Session,
        cred: &Cred,
        update: &Update,
        deadline: Instant,
    ) -> RiderOutcome {
        let Update::MakeClaimed { make, number } = update else { return Ok(None) };
        let began = runtime::now();
        // The leader would refuse the whole batch for too many groups.
        let fits =
            make.kind == FileKind::File && make.content.is_empty() && cred.groups.len() <= Cred::GROUPS_MAX;
        if !fits || !self.state.read().heuristics.is_busy(make.parent, began) {
            return Ok(None);
        }
        let lacks_delegation = self.state.read().delegation.is_none();
        if lacks_delegation && runtime::timeout_at(deadline, self.request_take(Vec::new())).await.is_err() {
            return Ok(None);
        }
        let (create, outcome) = Rider::new(cred, Errand::Create { make: make.clone(), number: *number });
        self.state.write().log_create(session, make.parent, create);
        self.work.notify_one();
        match self.in_time(deadline, outcome).await {
            Some(outcome) => outcome.unwrap_or(Ok(None)),
            None => Err(ClientError::GivenUp { after: began.elapsed() }),
        }
    }
}

impl State {
    /// Puts a create into the log, or drops it if it is better sent by itself.
    fn log_create(&mut self, session: &Session, dir: InodeId, create: Rider) {
        let delegation = self
            .delegation
            .as_mut()
            .filter(|delegation| delegation.is_usable() && delegation.session.id() == session.id());
        let Some(delegation) = delegation else { return };
        if self.log.has_rider() {
            delegation.piggyback_wasted = Some(runtime::now());
        }
        if delegation.piggyback_wasted.is_none_or(|at| at.elapsed() >= PAUSE) && !delegation.records.has(dir)
        {
            self.log.push_rider(create);
        }
    }

    /// Takes the reply to a create whose batch has left the log, and answers the caller.
    pub(super) fn adopt(&mut self, create: &Rider, make: &MakeNode, reply: UpdateReply) {
        let UpdateReply::MadeDelegated { attr, record, dir_version } = reply else {
            return create.answer(Ok(None));
        };
        self.heuristics.saw_version(make.parent, dir_version, runtime::now());
        // A recall of the file may have overtaken the reply.
        if let Some(delegation) = self
            .delegation
            .as_mut()
            .filter(|delegation| !delegation.is_ending && !delegation.leaving.contains(&attr.inode))
        {
            delegation.records.learn_made(attr.inode, record);
            delegation.names.insert(attr.inode, (make.parent, make.name.clone()));
            delegation.piggybacked.insert(attr.inode);
            delegation.busy = runtime::now();
            self.counts.piggybacked += 1;
        }
        create.answer(Ok(Some(UpdateReply::Made { attr, created: true })));
    }
}
