//! Answers questions about quotas and the trash, on any server.

use super::Service;
use crate::namespace;
use crate::runtime::Instant;
use crate::types::Cred;
use crate::types::space::SpaceQuery;
use crate::wire::RpcError;
use crate::wire::message::MetaReply;

impl Service {
    pub(super) async fn space(
        &self,
        cred: &Cred,
        query: SpaceQuery,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        if cred.groups.len() > Cred::GROUPS_MAX {
            return Err(RpcError::Refused { reason: format!("more than {} groups", Cred::GROUPS_MAX) });
        }
        self.linearize(deadline).await?;
        let answer = self.reader.read_async(|_, view, _| namespace::space::answer(view, cred, query.clone()));
        answer.await.map(MetaReply::Space)
    }
}
