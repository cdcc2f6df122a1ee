//! The requests that need a stronger key for the sake of object lock.
//!
//! Not here: the orders that no key may give while versions are locked (`jobs/recovery/locked_data`).

use crate::types::{Job, Need, Update};
use crate::wire::message::{ChangeRequest, MetaRequest};
use crate::wire::recovery::Order;
use crate::wire::rights::RightsRequest;

pub(super) const NEEDS_SERVER: &str = "may not do this while versions of S3 objects are locked: give a \
    server's key, as in `--key pohmelfs-keys/HOST.key`";

/// True for the changes of versions, whose sender vouches for an access key. They need an admin's key, but
/// are no orders: sites and the audit treat them as writes.
pub(super) fn is_of_gateway(request: &MetaRequest) -> bool {
    let (MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. })) = request
    else {
        return false;
    };
    matches!(sent.update, Update::Versions(_)) && matches!(Need::of_update(&sent.update), Need::WholeWrite)
}

/// True for the orders that can take servers away, or keep lost copies from being replaced. A serial does not
/// tell whether its key is a server's.
pub(super) const fn endangers_blocks(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Rights(RightsRequest::Revoke(_))
            | MetaRequest::Order(Order::Pause(
                Job::Repair | Job::Drain | Job::CatchUp | Job::Scrub | Job::Shift
            ))
    )
}
