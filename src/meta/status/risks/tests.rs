//! Layouts, and what the status says of them.

use super::report::{ClusterPart, Risk, of_any_loss, of_site_loss};
use crate::full_disks::VoterDisks;
use crate::placement::form_groups;
use crate::placement::testing::{map_of, set_state};
use crate::survival::{Facts, Harm, Judge, SiteFitness};
use crate::types::sites::{ServerPlace, Site, SitePlan, SiteState, Sites};
use crate::types::{ClusterMap, DomainLabel, Group, MetaNode, NodeAddress, NodeId, NodeState, StorageClass};
use crate::wire::health::Severity;
use crate::wire::message::DiskRoom;

struct Layout {
    map: ClusterMap,
    facts: Facts,
    class: StorageClass,
    shared_disks: Vec<Vec<NodeId>>,
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// The values of a risk in a short notation, such as `Domain a, b: Majority`.
fn sketch(risk: &Risk) -> String {
    let named = |parts: &[ClusterPart]| {
        format!("{:?} {}", parts[0].kind, Vec::from_iter(parts.iter().map(|part| &*part.name)).join(", "))
    };
    match risk {
        Risk::WritesFail(_, rule) => format!("WritesFail {rule}"),
        Risk::AllData(part) => format!("{:?} {}: AllData", part.kind, part.name),
        Risk::Loss(Harm::Blocks(class), _, parts) => format!("{}: Blocks {class}", named(parts)),
        Risk::Loss(Harm::Writes(class, rule), _, parts) => {
            format!("{}: Writes {rule} of {class}", named(parts))
        }
        Risk::Loss(harm, _, parts) => format!("{}: {harm:?}", named(parts)),
        Risk::OneSite => "OneSite".into(),
        Risk::WriteRuleOne => "WriteRuleOne".into(),
    }
}

impl Layout {
    /// A machine for each word of `domains`, and a policy besides the default one.
    fn new(domains: &str, class: &str, rule: u8) -> Self {
        let mut map = map_of(&Vec::from_iter(domains.split(' ')));
        let class = class.parse::<StorageClass>().unwrap();
        for server in map.data.values_mut() {
            server.address = NodeAddress(format!("host{}:1", server.node.0));
        }
        for class in [StorageClass::DEFAULT, class] {
            let groups = form_groups(&map, None, class, |_| true);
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
        let groups = form_groups(map, None, StorageClass::DEFAULT, |_| true);
        map.groups.extend(groups.into_iter().map(|group| (group.group, group)));
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let mut sites = Sites::new(SitePlan {
            names,
            places: [(NodeId(9), ServerPlace::TieBreaker)].into(),
            preferred: None,
        });
        for server in map.data.values() {
            let place = ServerPlace::In(sites.named(&server.domain.0).unwrap());
            sites.places.extend([(server.node, place), (NodeId(server.node.0 - 100), place)]);
        }
        for node in sites.places.keys().copied().filter(|node| node.0 < 100) {
            let address = NodeAddress(format!("voter{node}:9"));
            let http = NodeAddress::default();
            map.meta.insert(node, MetaNode { node, name: format!("meta-{node}"), address, http });
        }
        layout.facts.sites = Some(sites);
        layout
    }

    fn site_losses(&self) -> Vec<String> {
        of_site_loss(&Judge::new(&self.map, &self.facts)).unwrap().losses
    }

    fn harms_without(&self, site: Site) -> Vec<Harm> {
        Judge::new(&self.map, &self.facts).harms(&self.facts.nodes_in(site)).into_keys().collect()
    }

    fn set_size(&mut self, node: u64, total: u64, free: u64) {
        let capacity = &mut self.map.data.get_mut(&NodeId(node)).unwrap().capacity;
        capacity.total = total;
        capacity.free = free;
    }

    fn regroup(&mut self, members: &[u64], origin: Option<&[u64]>) {
        let group = self.map.groups_of(self.class).next().unwrap().group;
        self.map.groups.insert(group, Group { group, members: nodes(members) });
        self.facts.origins = origin.map(|origin| (group, nodes(origin))).into_iter().collect();
    }

    #[track_caller]
    fn says(&self, alarms: &[&str], notes: &[&str]) {
        let risks = of_any_loss(&Judge::new(&self.map, &self.facts), self.shared_disks.clone());
        for (severity, wanted) in [(Severity::Degraded, alarms), (Severity::Note, notes)] {
            let said = risks.iter().filter(|risk| risk.finding(&self.map).severity == severity);
            let said = Vec::from_iter(said.map(sketch));
            let fits = said.iter().zip(wanted).all(|(said, wanted)| said.starts_with(wanted));
            assert!(fits && said.len() == wanted.len(), "{severity:?}: {said:#?}");
        }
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
        ("a a a", "3", 2, "Domain a: AllData"),
        ("a b c d e", "1", 1, "Domain a, b, c, d, e: Blocks 1"),
        ("a b c", "3", 1, "WriteRuleOne"),
        ("a b c", "3", 3, "Domain a, b, c: Writes 3 of 3"),
        ("a a b", "default", 2, "Domain a: Writes"),
        ("a a b b", "4", 3, "Domain a, b: Writes"),
        ("a a a a b c", "4+2", 2, "Domain a: Blocks 4+2"),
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
            layout.says(&["Domain a: Blocks"], &[]);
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
    layout.says(&["Domain a: Blocks"], &[]);
    layout.facts.behind.clear();
    layout.map.data.get_mut(&NodeId(104)).unwrap().capacity.free = 0;
    layout.says(&["Domain a: Writes"], &[]);
    let mut strict = Layout::new("a b c", "3", 3);
    set_state(&mut strict.map, NodeId(103), NodeState::Down);
    strict.says(&["WritesFail 3", "Domain a, b: Writes 2"], &[]);
}

#[test]
fn domains_that_share_a_machine_or_a_disk_fail_together() {
    let mut layout = Layout::new("a b c", "default", 2);
    layout.shared_disks.push(nodes(&[101, 102]));
    layout.says(
        &[],
        &["SharedDisk data-101 and data-102: NewestBlocks", "SharedDisk data-101 and data-102: Writes"],
    );
    layout.map.data.get_mut(&NodeId(102)).unwrap().address = NodeAddress("host101:2".into());
    layout.says(&[], &["Machine host101: NewestBlocks", "Machine host101: Writes"]);
}

#[test]
fn a_single_domain_or_machine_hides_no_risk_within_it() {
    let mut layout = Layout::new("a a a", "3", 3);
    layout.says(&[], &["Domain a: AllData", "Machine host101, host102, host103: Writes"]);
    layout.map.data.values_mut().for_each(|server| server.address = NodeAddress("one:1".into()));
    layout.says(&[], &["Machine one: AllData", "Server data-101, data-102"]);
}

#[test]
fn a_voter_has_the_domain_of_its_machine() {
    let mut layout = Layout::new("a a b b", "default", 2);
    for (third, notes) in [("elsewhere", &[][..]), ("host102", &["Domain a: Majority"][..])] {
        for (node, host) in (1..).map(NodeId).zip(["host101", "host103", third]) {
            let address = NodeAddress(format!("{host}:9"));
            let http = NodeAddress::default();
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
        ("a a b b", "1", 1, &["OneSite"][..]),
    ] {
        let layout = Layout::in_sites(domains, class, rule);
        layout.says(&[], notes);
        let risks = of_site_loss(&Judge::new(&layout.map, &layout.facts)).unwrap();
        assert!(risks.losses.is_empty() && risks.has_one_site_files == (class == "1"), "{risks:?}");
    }
}

#[test]
fn a_site_is_needed_while_the_rest_lacks_votes_or_blocks() {
    for (behind, count, site, harm) in [
        (&[9][..], 2, [1, 2, 101, 102], Harm::Majority),
        (&[1][..], 1, [3, 4, 103, 104], Harm::Majority),
        (&[103, 104][..], 1, [1, 2, 101, 102], Harm::Blocks(StorageClass::DEFAULT)),
    ] {
        let mut layout = Layout::in_sites("a a b b", "default", 2);
        layout.facts.behind.extend(nodes(behind));
        assert_eq!(layout.site_losses().len(), count);
        assert!(Judge::new(&layout.map, &layout.facts).harms(&site.map(NodeId).into()).contains_key(&harm));
    }
}

#[test]
fn a_site_that_half_works_needs_the_other_and_loses_a_cut() {
    let check = |harm: Harm, cripple: fn(&mut Layout)| {
        let mut layout = Layout::in_sites("a a b b", "default", 2);
        cripple(&mut layout);
        assert!(layout.harms_without(Site::Second).contains(&harm), "{harm:?}");
        assert_eq!(layout.harms_without(Site::First), []);
        let mut fitness = SiteFitness::default();
        fitness.update(&Judge::new(&layout.map, &layout.facts), Some(Site::First));
        assert_eq!(fitness.fitter(), Some(Site::Second));
    };
    let writes = Harm::Writes(StorageClass::DEFAULT, 2);
    check(writes, |layout| set_state(&mut layout.map, NodeId(102), NodeState::Suspect));
    check(writes, |layout| layout.set_size(102, 1 << 40, 0));
    check(writes, |layout| layout.set_size(102, 0, 0));
    check(writes, |layout| layout.facts.unreached.extend([(NodeId(101), NodeId(102))]));
    check(Harm::Majority, |layout| layout.facts.unreached.extend([(NodeId(1), NodeId(2))]));
    check(Harm::Majority, |layout| layout.facts.unreached.extend([1, 2].map(|id| (NodeId(9), NodeId(id)))));
    check(Harm::MetadataSpace, |layout| {
        let full = DiskRoom { disk: 0, free: 0, reserve: 1 };
        layout.facts.disks = VoterDisks { voters: 5, silent: 0, told: vec![(NodeId(1), full)] };
    });
}

#[test]
fn a_missing_route_does_no_harm_while_another_voter_of_the_site_can_lead() {
    let mut layout = Layout::in_sites("a a b b", "default", 2);
    layout.facts.unreached.insert((NodeId(1), NodeId(9)));
    assert!(layout.site_losses().is_empty());
}

#[test]
fn a_server_without_a_disk_has_no_blocks() {
    let mut layout = Layout::in_sites("a b", "default", 2);
    layout.set_size(101, 0, 0);
    assert!(layout.harms_without(Site::Second).contains(&Harm::Blocks(StorageClass::DEFAULT)));
}

#[test]
fn silence_counts_against_a_site_only_if_it_cannot_be_the_link() {
    let mut layout = Layout::in_sites("a a b b", "default", 2);
    let mut fitness = SiteFitness::default();
    for (node, state, fitter) in [
        (103, NodeState::Suspect, None),
        (104, NodeState::Suspect, None),
        (103, NodeState::Down, None),
        (104, NodeState::Down, None),
        (101, NodeState::Suspect, Some(Site::Second)),
        (101, NodeState::Up, None),
        (103, NodeState::Up, Some(Site::First)),
    ] {
        set_state(&mut layout.map, NodeId(node), state);
        fitness.update(&Judge::new(&layout.map, &layout.facts), Some(Site::First));
        assert_eq!(fitness.fitter(), fitter, "{node} is {state:?}");
    }
}

#[test]
fn voters_without_data_servers_count_in_their_machine() {
    let mut layout = Layout::in_sites("a b", "default", 2);
    layout.map.meta.get_mut(&NodeId(9)).unwrap().address = NodeAddress("voter1:8".into());
    layout.says(&[], &["Machine voter1: Majority"]);
}

#[test]
fn a_stop_is_not_called_harmless_while_the_blocks_of_others_are_unreadable() {
    let mut layout = Layout::new("a b c", "default", 2);
    let without_blocks = [NodeId(1)].into();
    assert!(Judge::new(&layout.map, &layout.facts).all_harms(&without_blocks).is_empty());
    layout.facts.behind.extend(nodes(&[101, 102, 103]));
    let harms = Judge::new(&layout.map, &layout.facts).all_harms(&without_blocks);
    assert!(harms.contains_key(&Harm::Blocks(StorageClass::DEFAULT)));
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

#[test]
fn the_wording_of_a_risk_names_its_parts_and_its_harm() {
    for (domains, class, rule, words) in [
        ("a a a", "3", 2, "a would take all data servers with it"),
        ("a b c d e", "1", 1, "a or b or c or 2 more would leave files with 1 replica unreadable"),
        ("a b c", "3", 3, "a or b or c would stop writes with 3 replicas and the write rule 3"),
    ] {
        let Layout { map, facts, .. } = Layout::new(domains, class, rule);
        let note = of_any_loss(&Judge::new(&map, &facts), Vec::new())[0].finding(&map);
        assert_eq!(note.what, format!("by choice, the loss of the failure domain {words}"));
    }
    let mut layout = Layout::in_sites("a a b b", "default", 2);
    layout.facts.behind.insert(NodeId(1));
    assert_eq!(
        layout.site_losses(),
        ["the loss of site b would leave the metadata servers without a majority (meta-1 is away or behind)"]
    );
}
