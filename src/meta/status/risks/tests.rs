//! Layouts, and what the status says of them.

use super::judge::{Facts, Harm, Judge};
use super::report::{of_any_loss, of_site_loss};
use crate::placement::form_groups_in;
use crate::placement::testing::{map_of, set_state};
use crate::types::sites::{Place, Site, SitePlan, SiteState, Sites};
use crate::types::{ClusterMap, DomainLabel, Group, MetaNode, NodeAddress, NodeId, NodeState, StorageClass};

struct Layout {
    map: ClusterMap,
    facts: Facts,
    class: StorageClass,
    shared_disks: Vec<Vec<NodeId>>,
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

impl Layout {
    /// A machine for each word of `domains`, and a policy besides the default one.
    fn new(domains: &str, class: &str, rule: u8) -> Self {
        let (mut map, class) =
            (map_of(&Vec::from_iter(domains.split(' '))), class.parse::<StorageClass>().unwrap());
        for server in map.data.values_mut() {
            server.address = NodeAddress(format!("host{}:1", server.node.0));
        }
        for class in [StorageClass::DEFAULT, class] {
            let groups = form_groups_in(&map, class, |_| true);
            map.groups.extend(groups.into_iter().map(|group| (group.group, group)));
        }
        let replicated = if class.code().is_some() { StorageClass::DEFAULT } else { class };
        let facts =
            Facts { rules: [(StorageClass::DEFAULT, 2), (replicated, rule)].into(), ..Facts::default() };
        Self { map, facts, class, shared_disks: Vec::new() }
    }

    /// The sites a and b, with a replica on each data server. There are as many voters, from id 1 on, and the
    /// tie-breaker 9. Each voter has a machine of its own.
    fn in_sites(domains: &str, class: &str, rule: u8) -> Self {
        let mut layout = Self::new(domains, class, rule);
        let map = &mut layout.map;
        map.layout.replica_count = u8::try_from(map.data.len()).unwrap();
        map.groups.retain(|group, _| group.class() != StorageClass::DEFAULT);
        let groups = form_groups_in(map, StorageClass::DEFAULT, |_| true);
        map.groups.extend(groups.into_iter().map(|group| (group.group, group)));
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let mut sites =
            Sites::new(SitePlan { names, places: [(NodeId(9), Place::TieBreaker)].into(), preferred: None });
        for server in map.data.values() {
            let place = Place::In(sites.named(&server.domain.0).unwrap());
            sites.places.extend([(server.node, place), (NodeId(server.node.0 - 100), place)]);
        }
        for node in sites.places.keys().copied().filter(|node| node.0 < 100) {
            let (address, http) = (NodeAddress(format!("voter{node}:9")), NodeAddress::default());
            map.meta.insert(node, MetaNode { node, name: node.to_string(), address, http });
        }
        layout.facts.sites = Some(sites);
        layout
    }

    fn site_losses(&self) -> Vec<String> {
        of_site_loss(&Judge::new(&self.map, &self.facts)).unwrap().losses
    }

    fn regroup(&mut self, members: &[u64], origin: Option<&[u64]>) {
        let group = self.map.groups_of(self.class).next().unwrap().group;
        self.map.groups.insert(group, Group { group, members: nodes(members) });
        self.facts.origins = origin.map(|origin| (group, nodes(origin))).into_iter().collect();
    }

    #[track_caller]
    fn says(&self, alarms: &[&str], notes: &[&str]) {
        let (reasons, noted) = of_any_loss(&Judge::new(&self.map, &self.facts), self.shared_disks.clone());
        let reasons = Vec::from_iter(reasons.into_iter().map(|reason| reason.what));
        let fit = |said: &[String], wanted: &[&str]| {
            said.len() == wanted.len() && said.iter().zip(wanted).all(|(said, wanted)| said.contains(wanted))
        };
        assert!(fit(&reasons, alarms) && fit(&noted, notes), "{reasons:#?} {noted:#?}");
        assert!(noted.iter().all(|note| note.starts_with("by choice, the loss of")));
    }
}

#[test]
fn a_sound_layout_gets_no_word() {
    for (domains, class, rule) in [
        ("a b c", "2", 2),
        ("a b c d", "3", 3),
        ("a a b b", "4", 2),
        ("a a b b", "2+2", 2),
        ("a a a b b b", "3", 3),
        ("a a b b c c", "4+2", 2),
    ] {
        Layout::new(domains, class, rule).says(&[], &[]);
    }
}

#[test]
fn a_risk_that_no_placement_avoids_is_one_note() {
    for (domains, class, rule, note) in [
        ("a a a", "3", 2, "domain a would take all data servers"),
        ("a b c d e", "1", 1, "a or b or c or 2 more would leave files with 1 replica unreadable"),
        ("a b c", "3", 1, "the newest writes"),
        ("a b c", "3", 3, "would stop writes with 3 replicas and the write rule 3"),
        ("a a b", "default", 2, "domain a would stop writes"),
        ("a a b b", "4", 3, "domain a or b would stop writes"),
        ("a a a a b c", "4+2", 2, "domain a would leave files with the code 4+2"),
    ] {
        Layout::new(domains, class, rule).says(&[], &[note]);
    }
    let mut unused = Layout::new("a b c", "1", 1);
    unused.facts.idle.insert(unused.class);
    unused.says(&[], &[]);
}

#[test]
fn blocks_that_depend_on_one_domain_are_an_alarm_until_their_move_has_ended() {
    for (class, before, moving) in [
        ("default", &[101, 102, 103][..], &[101, 102, 104, 103][..]),
        ("2", &[101, 102][..], &[101, 105, 102, 104][..]),
        ("2+2", &[101, 102, 103, 104][..], &[105, 102, 103, 104, 101][..]),
    ] {
        let mut layout = Layout::new("a a a b b b", class, 2);
        for (members, origin) in [(before, None), (moving, None), (moving, Some(before))] {
            layout.regroup(members, origin);
            layout.says(&["domain a could leave files"], &[]);
        }
        layout.regroup(&moving[..before.len()], Some(before));
        layout.says(&[], &[]);
    }
    let mut within = Layout::new("a a a b b b", "2+2", 2);
    within.regroup(&[103, 102, 104, 105, 101], Some(&[101, 102, 104, 105]));
    within.says(&[], &[]);
}

#[test]
fn servers_that_are_away_behind_or_full_do_not_count() {
    let mut layout = Layout::new("a a b b", "default", 2);
    layout.facts.behind.extend(nodes(&[103, 104]));
    layout.says(&["domain a could leave files"], &[]);
    layout.facts.behind.clear();
    layout.map.data.get_mut(&NodeId(104)).unwrap().capacity.free = 0;
    layout.says(&["domain a would stop writes"], &[]);
    let mut strict = Layout::new("a b c", "3", 3);
    set_state(&mut strict.map, NodeId(103), NodeState::Down);
    strict.says(&["the write rule 3 fail", "domain a or b would stop writes with the cluster's"], &[]);
}

#[test]
fn domains_that_share_a_machine_or_a_disk_fail_together() {
    let mut layout = Layout::new("a b c", "default", 2);
    layout.shared_disks.push(nodes(&[101, 102]));
    layout.says(
        &[],
        &["data-102 could leave the newest", "the disk of data-101 and data-102 would stop writes"],
    );
    layout.map.data.get_mut(&NodeId(102)).unwrap().address = NodeAddress("host101:2".into());
    layout.says(&[], &["host101 could leave the newest", "of the machine host101 would stop writes"]);
}

#[test]
fn a_single_domain_or_machine_hides_no_risk_within_it() {
    let mut layout = Layout::new("a a a", "3", 3);
    layout.says(&[], &["domain a would take all", "machine host101 or host102 or host103 would stop"]);
    layout.map.data.values_mut().for_each(|server| server.address = NodeAddress("one:1".into()));
    layout.says(&[], &["machine one would take all", "data server data-101 or"]);
}

#[test]
fn a_voter_has_the_domain_of_its_machine() {
    let mut layout = Layout::new("a a b b", "default", 2);
    for (third, notes) in [("elsewhere", &[][..]), ("host102", &["domain a would leave the metadata"][..])] {
        for (node, host) in (1..).map(NodeId).zip(["host101", "host103", third]) {
            let (address, http) = (NodeAddress(format!("{host}:9")), NodeAddress::default());
            layout.map.meta.insert(node, MetaNode { node, name: host.into(), address, http });
        }
        layout.says(&[], notes);
    }
}

#[test]
fn two_sound_sites_get_no_word_but_for_their_exception() {
    for (domains, class, rule, notes) in [
        ("a b", "default", 2, &[][..]),
        ("a b", "default", 1, &[][..]),
        ("a a b b", "default", 3, &[][..]),
        ("a a b b", "2+2", 2, &[][..]),
        ("a a b b", "1", 1, &["are an exception"][..]),
    ] {
        let layout = Layout::in_sites(domains, class, rule);
        layout.says(&[], notes);
        let risks = of_site_loss(&Judge::new(&layout.map, &layout.facts)).unwrap();
        assert!(risks.losses.is_empty() && risks.has_one_site_files == (class == "1"), "{risks:?}");
    }
}

#[test]
fn a_site_is_needed_while_the_rest_lacks_votes_or_blocks() {
    for (behind, count, words) in [
        (&[9][..], 2, "site a would leave the metadata"),
        (&[1][..], 1, "site b would leave the metadata"),
        (&[103, 104][..], 1, "site a could leave files"),
    ] {
        let mut layout = Layout::in_sites("a a b b", "default", 2);
        layout.facts.behind.extend(nodes(behind));
        let losses = layout.site_losses();
        assert!(losses.len() == count && losses[0].contains(words), "{losses:?}");
    }
}

#[test]
fn voters_without_data_servers_count_in_their_machine() {
    let mut layout = Layout::in_sites("a b", "default", 2);
    layout.map.meta.get_mut(&NodeId(9)).unwrap().address = NodeAddress("voter1:8".into());
    layout.says(&[], &["machine voter1 would leave the metadata"]);
}

#[test]
fn only_the_site_that_is_behind_may_stop_during_a_catch_up() {
    let mut layout = Layout::in_sites("a b", "default", 2);
    layout.facts.sites.as_mut().unwrap().state = SiteState::CatchingUp { ahead: Some(Site::First) };
    let judge = Judge::new(&layout.map, &layout.facts);
    let harms = |node| Vec::from_iter(judge.harms(&[NodeId(node)].into()).into_keys());
    assert_eq!(harms(101), [Harm::Blocks(StorageClass::DEFAULT), Harm::Writes(StorageClass::DEFAULT, 2)]);
    assert!(harms(102).is_empty());
}
