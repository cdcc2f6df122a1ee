//! Takes the reports of clients on their busiest consumers. Nothing of this enters the log.

use super::Service;
use crate::leader::Leader;
use crate::namespace::Opener;
use crate::runtime;
use crate::types::consumers::ConsumerReport;
use crate::wire::RpcError;
use crate::wire::message::MetaReply;

impl Service {
    /// Only an open session may report, so the limit on sessions bounds the leader's table.
    pub(super) fn note_consumers(
        &self,
        leader: &Leader,
        report: ConsumerReport,
    ) -> Result<MetaReply, RpcError> {
        let Some(opener) = self.read(|view, _| Opener::of(view, report.session))? else {
            return Ok(MetaReply::SessionGone);
        };
        leader.consumers.lock().note(report, opener, runtime::now())?;
        Ok(MetaReply::Done)
    }
}
