//! The tie-breaker serves operators, but neither clients nor data servers.
//!
//! If it forwarded their requests, both sites would stay alive after the link between them has broken. It
//! still tells the map, from which a caller learns the other servers.
//! Not here: which requests it refuses (`wire/request_properties`).

use super::Service;
use crate::net::PeerInfo;
use crate::wire::message::MetaRequest;
use crate::wire::{Applied, Role, RpcError};

impl Service {
    /// Fails if this server is the tie-breaker, and the caller has to ask a server of a site.
    pub(super) fn admit_by_place(&self, caller: &PeerInfo, request: &MetaRequest) -> Result<(), RpcError> {
        let Some(sites) = self.consensus.sites() else { return Ok(()) };
        if !sites.is_tie_breaker(self.node) || !request.describe().tie_breaker.refuses(caller.role) {
            return Ok(());
        }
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
