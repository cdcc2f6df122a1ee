//! Two sites and a tie-breaker: where each server stands, and which sites have all data (decision 0090).
//!
//! Holds: an acknowledged write is in each [required](Sites::required) site. New variants go to the end.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::machines::ServerKind;
use super::{DataNode, DomainLabel, Epoch, NodeId, NodeSpec, SessionId, Timestamp};

/// One of the two sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Site {
    First,
    Second,
}

impl Site {
    pub const BOTH: [Self; 2] = [Self::First, Self::Second];

    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// The position in an array that has a value for each site.
    #[must_use]
    pub const fn index(self) -> usize {
        self as usize
    }
}

/// Where a server stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ServerPlace {
    In(Site),
    TieBreaker,
}

impl ServerPlace {
    #[must_use]
    pub const fn site(self) -> Option<Site> {
        if let Self::In(site) = self { Some(site) } else { None }
    }
}

/// Which sites have all data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteState {
    /// Each site has every acknowledged write.
    InStep,
    /// This site goes on alone.
    Only(Site),
    /// New writes go to both sites, and older ones are being copied. After a conversion, or after disks
    /// were wiped in the site that was ahead, neither site is known to have all of them.
    CatchingUp { ahead: Option<Site> },
}

/// The sites that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitePlan {
    pub names: [DomainLabel; 2],
    /// Metadata and data servers, which need not have started yet.
    pub places: BTreeMap<NodeId, ServerPlace>,
    pub preferred: Option<Site>,
}

/// The replicated record of the sites. Each change of it raises the epoch of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sites {
    pub names: [DomainLabel; 2],
    /// Metadata and data servers, also those that have not started yet or have left.
    pub places: BTreeMap<NodeId, ServerPlace>,
    /// The site that goes on if only the link breaks.
    pub preferred: Option<Site>,
    pub state: SiteState,
    /// The epoch at which `state` began. It tells one outage from the next.
    pub entered: Epoch,
    /// When the sites were last in step, or were set. While they are in step: when that began.
    pub since: Timestamp,
    /// A comparison shows that a server has caught up only if it began at this epoch or later.
    pub compare_from: Epoch,
    /// The domains from the configurations of the data servers. The map has the names of the sites instead.
    pub configured: BTreeMap<NodeId, DomainLabel>,
}

impl Sites {
    /// The longest inline write. Its bytes cross the link once for each voter there, and again as a block.
    pub const INLINE_WRITE_LEN_MAX: usize = 16 << 10;

    /// The sites of `plan`, in step.
    #[must_use]
    pub fn new(plan: SitePlan) -> Self {
        Self {
            names: plan.names,
            places: plan.places,
            preferred: plan.preferred,
            state: SiteState::InStep,
            entered: Epoch(0),
            since: Timestamp(0),
            compare_from: Epoch(0),
            configured: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn name(&self, site: Site) -> &str {
        &self.names[site.index()].0
    }

    #[must_use]
    pub fn named(&self, name: &str) -> Option<Site> {
        Site::BOTH.into_iter().find(|site| self.name(*site) == name)
    }

    #[must_use]
    pub fn place(&self, node: NodeId) -> Option<ServerPlace> {
        self.places.get(&node).copied()
    }

    #[must_use]
    pub fn site_of(&self, node: NodeId) -> Option<Site> {
        self.place(node)?.site()
    }

    #[must_use]
    pub fn is_tie_breaker(&self, node: NodeId) -> bool {
        self.place(node) == Some(ServerPlace::TieBreaker)
    }

    /// The sites that must have a write before it is acknowledged.
    #[must_use]
    pub const fn required(&self) -> &'static [Site] {
        match self.state {
            SiteState::Only(Site::First) => &[Site::First],
            SiteState::Only(Site::Second) => &[Site::Second],
            SiteState::InStep | SiteState::CatchingUp { .. } => &Site::BOTH,
        }
    }

    /// The site that goes on alone.
    #[must_use]
    pub const fn only(&self) -> Option<Site> {
        if let SiteState::Only(site) = self.state { Some(site) } else { None }
    }

    /// True if `node` stands in the site without which the other one goes on.
    #[must_use]
    pub fn is_absent(&self, node: NodeId) -> bool {
        self.only().is_some_and(|only| self.site_of(node) == Some(only.other()))
    }

    /// The site that has all data, while the other one may not.
    #[must_use]
    pub const fn ahead(&self) -> Option<Site> {
        match self.state {
            SiteState::InStep => None,
            SiteState::Only(site) => Some(site),
            SiteState::CatchingUp { ahead } => ahead,
        }
    }

    /// True if `site` has every acknowledged write, so that it may go on alone without an operator.
    #[must_use]
    pub fn has_all(&self, site: Site) -> bool {
        self.state == SiteState::InStep || self.ahead() == Some(site)
    }

    /// The site in which the leader belongs.
    #[must_use]
    pub fn leading(&self) -> Option<Site> {
        self.ahead().or(self.preferred)
    }

    /// The failure domain of a data server within its site: the configured one, or its host if the configured
    /// one is a whole site.
    #[must_use]
    pub fn machine<'a>(&'a self, server: &'a DataNode) -> &'a str {
        let domain = self.configured.get(&server.node).unwrap_or(&server.domain);
        if self.names.contains(domain) { server.address.host() } else { &domain.0 }
    }

    /// The replicas that suit these data servers: two in each site, or one if a site has only one machine.
    #[must_use]
    pub fn usual_replicas(&self, servers: &[DataNode]) -> u8 {
        let has_two = |site: Site| {
            let there = servers.iter().filter(|server| self.site_of(server.node) == Some(site));
            BTreeSet::from_iter(there.map(|server| self.machine(server))).len() >= 2
        };
        if Site::BOTH.into_iter().all(has_two) { 4 } else { 2 }
    }

    /// The site of a data server that registers: by an order, by its domain, by the servers `beside` it on
    /// its host, or by the first server of its machine. `None` in a third place, and beside the tie-breaker.
    pub fn site_for(&self, spec: &NodeSpec, beside: impl Iterator<Item = NodeId>) -> Option<Site> {
        let places = BTreeSet::from_iter(beside.filter_map(|node| self.place(node)));
        let of_host = if places.len() == 1 { places.first().copied() } else { None };
        if of_host == Some(ServerPlace::TieBreaker) {
            return None;
        }
        let first = NodeId(spec.node.0 % ServerKind::FAST_STEP);
        let of_first =
            if self.configured.get(&first) == Some(&spec.domain) { self.place(first) } else { None };
        self.place(spec.node)
            .or(self.named(&spec.domain.0).map(ServerPlace::In))
            .or(of_host)
            .or(of_first)?
            .site()
    }
}

/// What an operator asks of the leader. Each order may be sent twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteOrder {
    /// Converts a cluster without sites.
    Set(SitePlan),
    /// Gives new servers their place, before they join.
    Place {
        nodes: Vec<NodeId>,
        place: ServerPlace,
    },
    Prefer(Option<Site>),
    /// Converts back.
    Off,
    /// This site goes on alone, although it may lack acknowledged writes.
    TakeOver(Site),
    /// This absent site will not return. The cluster converts back, and repairs within the other one.
    GiveUp(Site),
}

/// Names the right of a session to store blocks in one site only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiver {
    pub session: SessionId,
    /// [`Sites::entered`], as the client has seen it. It makes a delayed request harmless.
    pub entered: Epoch,
}

/// A change that the leader has decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteStep {
    Order(SiteOrder),
    /// A transition. ESTALE if the map has changed since the epoch `seen`, on which the leader has decided.
    Enter {
        state: SiteState,
        seen: Epoch,
    },
    Waive(Waiver),
    Return(Waiver),
    /// A cluster without data servers gets its sites, in step.
    Found(SitePlan),
    /// A data server of this site returns with empty disks. It may have had the site's only copy of a block.
    Wiped(Site),
}
