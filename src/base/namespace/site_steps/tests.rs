//! Conversions, transitions and waivers, as `apply` allows them.

use super::*;
use crate::namespace::ops::fixture::{Bench, node_spec};
use crate::namespace::store::object_locks::{HOLDS, LockCount};
use crate::namespace::store::records::Record;
use crate::namespace::{self, Op};
use crate::types::sites::Site::{First, Second};
use crate::types::sites::{ServerPlace, Waiver};
use crate::types::{ClusterMap, DomainLabel, GroupId, NodeSpec, NodeState};

const BEHIND: SiteState = SiteState::CatchingUp { ahead: Some(First) };

/// Data servers 11 and 12 are in the first site, 13 and 14 in the second.
struct Story(Bench);

impl Story {
    fn converted() -> Self {
        let mut story = Self(Bench::new());
        story.0.with_groups();
        story.0.command(Op::RegisterData(node_spec(14))).unwrap();
        let places = [(11, First), (12, First), (13, Second), (14, Second)];
        let places = places.map(|(node, site)| (NodeId(node), ServerPlace::In(site))).into();
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        assert!(story.order(SiteOrder::Set(SitePlan { names, places, preferred: None })));
        story
    }

    fn in_step() -> Self {
        let mut story = Self::converted();
        assert!(story.step(SiteStep::Return(story.waiver())) && story.enter(SiteState::InStep));
        story
    }

    fn step(&mut self, step: SiteStep) -> bool {
        let is_done = self.0.command(Op::Sites(step)).is_ok();
        assert_eq!(namespace::check(&self.0.view).unwrap(), Vec::<String>::new());
        is_done
    }

    fn order(&mut self, order: SiteOrder) -> bool {
        self.step(SiteStep::Order(order))
    }

    fn enter(&mut self, state: SiteState) -> bool {
        self.step(SiteStep::Enter { state, seen: self.map().epoch })
    }

    fn map(&self) -> ClusterMap {
        namespace::map(&self.0.view).unwrap()
    }

    fn sites(&self) -> Sites {
        sites(&self.0.view).unwrap().unwrap()
    }

    fn waiver(&self) -> Waiver {
        Waiver { session: self.0.session, entered: self.sites().entered }
    }
}

#[test]
fn a_conversion_waits_for_open_sessions_and_can_be_undone() {
    let mut story = Story::converted();
    let map = story.map();
    assert_eq!((map.layout.replica_count, &*map.data[&NodeId(13)].domain.0), (4, "b"));
    assert!(!story.enter(SiteState::InStep) && !story.enter(SiteState::Only(First)));
    assert!(story.order(SiteOrder::Off));
    assert_eq!(story.map().data[&NodeId(13)].domain, node_spec(13).domain);
}

#[test]
fn a_delayed_request_neither_takes_nor_returns_a_waiver() {
    let mut story = Story::in_step();
    assert!(!story.step(SiteStep::Waive(story.waiver())) && story.enter(SiteState::Only(First)));
    let take = SiteStep::Waive(story.waiver());
    assert!(story.enter(BEHIND));
    let give = SiteStep::Return(story.waiver());
    assert!(story.enter(SiteState::Only(First)) && !story.step(take));
    assert!(story.step(SiteStep::Waive(story.waiver())) && story.enter(BEHIND) && story.step(give));
    assert!(!story.enter(SiteState::InStep));
    // The end of the last waiver voids earlier comparisons, and the decisions that rest on them.
    let seen = story.map().epoch;
    story.0.command(Op::ExpireSessions(vec![story.0.session])).unwrap();
    assert!(story.sites().compare_from > seen);
    assert!(
        !story.step(SiteStep::Enter { state: SiteState::InStep, seen }) && story.enter(SiteState::InStep)
    );
}

#[test]
fn only_an_operator_lets_the_site_go_on_that_is_behind() {
    let mut story = Story::in_step();
    assert!(story.enter(SiteState::Only(First)) && story.step(SiteStep::Waive(story.waiver())));
    assert!(!story.enter(SiteState::Only(Second)) && story.enter(BEHIND));
    assert!(!story.enter(SiteState::Only(Second)) && story.order(SiteOrder::TakeOver(Second)));
    assert!(clients::is_evicted(&story.0.view, story.0.session).unwrap());
}

#[test]
fn a_site_with_wiped_disks_must_catch_up_before_it_goes_on_alone() {
    let mut story = Story::in_step();
    for (site, state) in [(Second, BEHIND), (Second, BEHIND), (First, SiteState::CatchingUp { ahead: None })]
    {
        let before = story.map().epoch;
        assert!(story.step(SiteStep::Wiped(site)) && !story.enter(SiteState::Only(site)));
        assert_eq!(story.sites().state, state);
        assert!(story.sites().compare_from > before);
    }
    assert!(story.enter(SiteState::InStep) && story.enter(SiteState::Only(First)));
    assert!(!story.step(SiteStep::Wiped(Second)));
}

#[test]
fn the_survivors_stay_in_their_groups_when_a_site_is_given_up() {
    let mut story = Story::in_step();
    assert!(story.enter(SiteState::Only(Second)) && !story.order(SiteOrder::GiveUp(First)));
    for node in [11, 12].map(NodeId) {
        story.0.command(Op::SetNodeState { node, state: NodeState::Down }).unwrap();
    }
    assert!(!story.order(SiteOrder::GiveUp(Second)) && story.order(SiteOrder::GiveUp(First)));
    let map = story.map();
    assert_eq!((map.layout.replica_count, map.groups[&GroupId(1)].members[0]), (2, NodeId(13)));
    assert_eq!(nodes::orders(&story.0.view).unwrap().drains.len(), 2);
}

#[test]
fn a_new_data_server_needs_a_site() {
    let mut story = Story::in_step();
    for (node, place) in [(15, ServerPlace::In(First)), (16, ServerPlace::TieBreaker)] {
        assert!(story.order(SiteOrder::Place { nodes: vec![NodeId(node)], place }));
    }
    for (spec, site) in [
        (node_spec(15), Some(First)),
        (node_spec(16), None),
        (node_spec(17), None),
        (NodeSpec { domain: DomainLabel("b".into()), ..node_spec(18) }, Some(Second)),
        (NodeSpec { address: "d13:7".parse().unwrap(), ..node_spec(19) }, Some(Second)),
        (NodeSpec { domain: node_spec(11).domain, ..node_spec(10_011) }, Some(First)),
    ] {
        let node = spec.node;
        assert_eq!(story.0.command(Op::RegisterData(spec)).is_ok(), site.is_some(), "{node}");
        assert_eq!(story.sites().site_of(node), site, "{node}");
    }
}

#[test]
fn both_sites_stay_while_a_version_is_locked() {
    let mut story = Story::in_step();
    story.0.view.records.insert(HOLDS.to_vec(), LockCount(1).encode());
    story.0.command(Op::Sites(SiteStep::Order(SiteOrder::Off))).unwrap_err();
    story.0.view.records.remove(HOLDS);
    assert!(story.order(SiteOrder::Off));
}
