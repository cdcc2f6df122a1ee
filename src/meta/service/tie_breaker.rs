//! The tie-breaker serves operators, but neither clients nor data servers.
//!
//! If it forwarded their requests, both sites would stay alive after the link between them has broken. It
//! still tells the map, from which a caller learns the other servers.

use super::Service;
use crate::net::PeerInfo;
use crate::types::Query;
use crate::wire::message::{MetaRequest, Reading};
use crate::wire::sites::SitesRequest;
use crate::wire::{Applied, Role, RpcError};

fn belongs_in_a_site(role: Role, request: &MetaRequest) -> bool {
    match request {
        MetaRequest::Query { query: Query::Map { .. }, .. }
        | MetaRequest::Query { reading: Reading::Stale, .. }
        | MetaRequest::Sites(SitesRequest::Map { .. })
        | MetaRequest::Status
        | MetaRequest::Level
        | MetaRequest::Show(_)
        | MetaRequest::Page(_) => false,
        MetaRequest::Query { .. }
        | MetaRequest::Past { .. }
        | MetaRequest::Update(_)
        | MetaRequest::Change(_)
        | MetaRequest::KeepAlive(_)
        | MetaRequest::Renew(_)
        | MetaRequest::Lease(_)
        | MetaRequest::Records(_)
        | MetaRequest::Watch { .. }
        | MetaRequest::Peek(_)
        | MetaRequest::Claims(_)
        | MetaRequest::Owner(_)
        | MetaRequest::Feed(_)
        | MetaRequest::FeedOfUsers(_)
        | MetaRequest::Audit(_)
        | MetaRequest::Sites(SitesRequest::Waive(_)) => true,
        _ => role == Role::Data,
    }
}

impl Service {
    /// Fails if this server is the tie-breaker, and the caller has to ask a server of a site.
    pub(super) fn admit_by_place(&self, caller: &PeerInfo, request: &MetaRequest) -> Result<(), RpcError> {
        let sites = self.consensus.sites();
        let refuses =
            sites.filter(|s| s.is_tie_breaker(self.node) && belongs_in_a_site(caller.role, request));
        let Some(sites) = refuses else { return Ok(()) };
        let site = self.consensus.leader().and_then(|leader| sites.site_of(leader.node));
        let name = sites.name(site.ok_or(RpcError::NoLeader)?);
        let text = format!(
            "site {name} leads, but this machine has reached only the tie-breaker, which serves no files: \
             check the link to site {name}; calls resume when it is back"
        );
        if caller.role == Role::Data {
            return Err(RpcError::NotReady { reason: text });
        }
        Err(RpcError::site_unavailable(text, Applied::No))
    }
}
