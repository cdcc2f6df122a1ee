//! Samples of the two sites.

use crate::types::sites::*;
use crate::types::{
    ClusterMap, DomainLabel, Epoch, FilesOrder, InodeId, NodeId, Policy, SessionId, Timestamp,
};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::sites::{SitesReply, SitesRequest, SitesView};

const NODE: NodeId = NodeId(300);
const WAIVER: Waiver = Waiver { session: SessionId(6), entered: Epoch(7) };

fn plan() -> SitePlan {
    SitePlan {
        names: ["a", "b"].map(|name| DomainLabel(name.into())),
        places: [(NodeId(5), ServerPlace::TieBreaker), (NODE, ServerPlace::In(Site::Second))].into(),
        preferred: Some(Site::First),
    }
}

pub(crate) fn sites() -> Sites {
    Sites {
        state: SiteState::CatchingUp { ahead: Some(Site::Second) },
        entered: Epoch(7),
        since: Timestamp(8),
        compare_from: Epoch(9),
        configured: [(NODE, DomainLabel("h".into()))].into(),
        ..Sites::new(plan())
    }
}

pub(super) fn steps() -> [SiteStep; 12] {
    [
        SiteStep::Order(SiteOrder::Set(plan())),
        SiteStep::Order(SiteOrder::Place { nodes: vec![NODE], place: ServerPlace::TieBreaker }),
        SiteStep::Order(SiteOrder::Prefer(Some(Site::Second))),
        SiteStep::Order(SiteOrder::Off),
        SiteStep::Order(SiteOrder::TakeOver(Site::First)),
        SiteStep::Order(SiteOrder::GiveUp(Site::Second)),
        SiteStep::Enter { state: SiteState::InStep, seen: Epoch(4) },
        SiteStep::Enter { state: SiteState::Only(Site::First), seen: Epoch(4) },
        SiteStep::Waive(WAIVER),
        SiteStep::Return(WAIVER),
        SiteStep::Found(plan()),
        SiteStep::Wiped(Site::Second),
    ]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let requests = [
        SitesRequest::Map { newer_than: Epoch(4) },
        SitesRequest::View,
        SitesRequest::Order(SiteOrder::Off),
        SitesRequest::Waive(WAIVER),
        SitesRequest::Return(WAIVER),
        SitesRequest::SetWithExceptions(plan()),
        SitesRequest::Exception(FilesOrder::Policy {
            dir: InodeId(9),
            old: Policy::default(),
            new: Policy::default(),
        }),
    ];
    requests.map(MetaRequest::Sites).into()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let view = SitesView {
        sites: sites(),
        silent: vec![NODE],
        halted: Some(Site::Second),
        waivers: vec![WAIVER.session],
        groups_left: [2, 3],
        bytes_left: Some(4),
        seconds_left: Some(5),
    };
    let map = SitesReply::Map(Some(Box::new((ClusterMap::default(), Some(sites())))));
    [map, SitesReply::View(Some(Box::new(view)))].map(MetaReply::Sites).into()
}
