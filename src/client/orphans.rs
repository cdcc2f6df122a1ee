//! Sends keep-alives, and with them tells the leader which orphans this client holds (decision 0073).
//!
//! Not here: when a keep-alive is due, and what follows from the end of a session (`workers`).

use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::core::Core;
use crate::runtime::Instant;
use crate::types::{InodeId, SessionId};
use crate::wire::message::{KeepAlive, MetaReply, MetaRequest};
use crate::wire::renewal::{OrphanSurvey, Renewal};

/// What one keep-alive leaves for the next.
#[derive(Default)]
pub(crate) struct Reporter {
    /// The last survey, with the session that has got it and [`Session::next_making`] of that moment.
    survey: Option<(SessionId, u64, OrphanSurvey)>,
    /// The held orphans of the last exchange that had more than fit into a keep-alive.
    overflow: Vec<(InodeId, bool)>,
}

impl Reporter {
    /// Sends one keep-alive, and takes the survey out of the reply.
    pub(crate) async fn send(
        &mut self,
        core: &Core,
        session: &Session,
        handles: &[(InodeId, bool)],
        deadline: Instant,
    ) -> Result<MetaReply, ClientError> {
        let keep_alive = KeepAlive { session: session.id(), handles: handles.to_vec() };
        let renewal = Renewal { keep_alive, answer: self.answer(core, session), opened: None };
        let mut reply = core.connection.request(&MetaRequest::Renew(renewal), deadline).await?;
        if let MetaReply::Renewed(renewed) = &mut reply {
            self.survey = renewed.survey.take().map(|survey| (session.id(), session.next_making(), survey));
        }
        Ok(reply)
    }

    fn answer(&mut self, core: &Core, session: &Session) -> Option<OrphanSurvey> {
        let (_, making, mut survey) = self.survey.take().filter(|(id, ..)| *id == session.id())?;
        if let Some(held) = session.held_for_survey(making) {
            survey.ranges.retain(|&(first, last)| {
                held.range(first..).next().is_some_and(|inode| *inode <= last)
                    || core.records.kernel_knows_any(first, last)
            });
        }
        Some(survey)
    }

    /// Notes that the leader has more questions than fit beside `held`. The next keep-alive comes at once if
    /// the questions move on, as they do while a kernel drops a removed tree.
    pub(crate) fn overflowed(&mut self, core: &Core, held: Vec<(InodeId, bool)>) {
        if self.overflow != held {
            core.connection.keep_alive_wanted.notify_one();
        }
        self.overflow = held;
    }
}

/// The open files that each keep-alive names. If the session lapses, the cluster keeps the last ones.
pub(crate) fn named(core: &Core, session: &Session) -> Vec<(InodeId, bool)> {
    core.connection.open_files(session).into_iter().map(|inode| (inode, true)).collect()
}

/// Tells the leader of a new handle on an orphan. False if it comes too late to keep the orphan.
pub(crate) async fn reopen(core: &Core, session: &Session, orphan: InodeId) -> Result<bool, ClientError> {
    let keep_alive = KeepAlive { session: session.id(), handles: named(core, session) };
    let request = MetaRequest::Renew(Renewal { keep_alive, answer: None, opened: Some(orphan) });
    let reply = core.connection.request(&request, core.deadline()).await?;
    Ok(matches!(reply, MetaReply::Renewed(renewed) if !renewed.is_too_late))
}
