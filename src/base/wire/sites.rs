//! The requests about two sites, and their replies (decision 0090). New variants go to the end.

use serde::{Deserialize, Serialize};

use crate::types::sites::{Site, SiteOrder, SitePlan, Sites, Waiver};
use crate::types::{ClusterMap, Epoch, FilesOrder, NodeId, SessionId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SitesRequest {
    /// The map and the sites of one linearizable state. Any server answers, at any format level.
    Map { newer_than: Epoch },
    /// The leader answers with its [`SitesView`].
    View,
    /// Answered by `MetaReply::Ordered`.
    Order(SiteOrder),
    /// Asks for a waiver. The answer is `Done`, `SessionGone`, or `Refused(Stale)` if that outage is over.
    Waive(Waiver),
    /// The session has seen the sites catch up, and will publish no more blocks that a site lacks. The answer
    /// is `Done`, also if the session has no waiver.
    Return(Waiver),
    /// As [`SiteOrder::Set`], from an operator who accepts that files with one replica lie in one site.
    SetWithExceptions(SitePlan),
    /// The order for a policy with one replica, from an operator who accepts the same.
    Exception(FilesOrder),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SitesReply {
    /// `None` if the caller's map is the newest.
    Map(Option<Box<(ClusterMap, Option<Sites>)>>),
    /// `None` if the cluster has no sites.
    View(Option<Box<SitesView>>),
}

/// The sites as the leader sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitesView {
    pub sites: Sites,
    /// The servers that are in the map and do not answer.
    pub silent: Vec<NodeId>,
    /// The silent site without which the cluster takes no changes.
    pub halted: Option<Site>,
    /// The first sessions that hold a waiver.
    pub waivers: Vec<SessionId>,
    /// For each site, the number of groups that are not known to be whole there.
    pub groups_left: [u64; 2],
    /// What is left to copy, if that is known.
    pub bytes_left: Option<u64>,
    pub seconds_left: Option<u64>,
}
