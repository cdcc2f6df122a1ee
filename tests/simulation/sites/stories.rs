//! A story for each promise about two sites (`docs/reference/sites.md`).

use std::time::Duration;

use pohmelfs_base::types::sites::Site::{self, First as A, Second as B};
use pohmelfs_base::types::sites::SiteState::{CatchingUp, InStep, Only};
use pohmelfs_base::types::sites::{ServerPlace, SiteOrder};
use pohmelfs_base::types::{
    BLOCK_LEN_MAX, Erasure, FilesOrder, Job, NodeId, Policy, ROOT_INODE, StorageClass,
};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_base::wire::status::Health;
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::judges::workload;

use super::ledger::Kind::{Block, Coded, Fast, Inline, Late, Packed};
use super::machines::{CLIENTS, OUTSIDE, SPARE, Shape, TIE_BREAKER};
use super::world::{PATIENT, World, about_sites};
use crate::cluster::{address_of, node_of, operator_at};

/// The timeout of calls that are expected to fail.
const IMPATIENT: Duration = Duration::from_secs(4);
const WHOLE: usize = BLOCK_LEN_MAX as usize;

impl World {
    #[track_caller]
    fn assert_refused(&mut self, request: MetaRequest, words: &str) {
        let before = self.view().map(|view| view.sites);
        let reason = self.refusal(request).expect("the last order is accepted");
        assert!(reason.contains(words), "{words:?} is not in: {reason}");
        assert_eq!(self.view().map(|view| view.sites), before);
    }

    #[track_caller]
    fn assert_change_fails(&mut self, site: Site, client: Client, words: &str) {
        let made =
            self.run(CLIENTS[site.index()], "mkdir", async move { client.mkdir("/refused", 0o755).await });
        let error = made.expect_err("the site takes a change").to_string();
        assert!(error.contains(words), "{words:?} is not in: {error}");
    }

    /// Site a has overwritten `/changed` alone. Site b is back, but copies nothing.
    fn with_b_behind() -> Self {
        let mut world = Self::new(1, Shape::THREE);
        world.write(B, "/kept", 50_000);
        world.write(B, "/changed", 50_000);
        world.order(MetaRequest::Order(Order::Pause(Job::CatchUp)));
        world.pass(1000);
        world.cut(&Site::BOTH);
        world.await_state(Only(A));
        world.write(A, "/changed", 50_000);
        world.cut(&[]);
        world.await_state(CatchingUp { ahead: Some(A) });
        world
    }

    /// The errno of a read in site b, if it fails.
    fn read_in_b(&mut self, path: &'static str) -> Option<i32> {
        let client = self.client(B, IMPATIENT);
        let ledger = self.ledger.clone();
        let read = self.run(CLIENTS[1], path, async move { ledger.read(&client, path).await });
        assert_eq!(self.ledger.0.lock().broken, Vec::<String>::new());
        read.inspect_err(|error| self.ledger.tell(&error.to_string())).err().map(|error| error.errno())
    }
}

#[test]
fn a_slow_site_has_every_synced_byte_and_goes_on_within_15_seconds() {
    let mut world = World::new(1, Shape { has_fast_tier: true, is_hasty: false, ..Shape::FIVE });
    world.start_writers(&[Inline, Block, Packed, Coded, Fast]);
    world.set_slow(B, true);
    world.pass(2000);
    world.await_in_step();
    world.write(A, "/last", 900_000);
    world.outlive(A);
    assert_ne!(world.status().health, Health::Ok);
}

#[test]
fn after_a_cut_the_preferred_site_goes_on_alone_and_may_burn_once_they_are_in_step() {
    let mut world = World::new(1, Shape::FIVE);
    world.start_writers(&[Inline, Block, Packed, Coded]);
    // Only the tie-breaker can name the winner, so the call needs the time to try all servers.
    let loser = world.client(A, 4 * IMPATIENT);
    // The cut comes before the lead has moved.
    world.order(about_sites(SiteOrder::Prefer(Some(B))));
    let since = world.at;
    world.cut(&Site::BOTH);
    assert_eq!(world.await_winner(), B);
    world.assert_change_fails(A, loser, "site");
    world.judge_cut(since);
    world.cut(&[]);
    world.await_in_step();
    world.outlive(B);
}

#[test]
fn a_preferred_site_that_reaches_nobody_leaves_the_work_to_the_other_and_resumes() {
    let mut world = World::new(1, Shape::THREE);
    world.start_writers(&[Inline, Block]);
    world.cut(&Site::BOTH);
    world.cut_from_tie_breaker(A, true);
    assert_eq!(world.await_winner(), B);
    let since = world.at;
    world.cut_from_tie_breaker(A, false);
    world.pass(3000);
    assert_eq!(world.await_winner(), B, "the preferred site is behind");
    world.judge_cut(since);
    world.cut(&[]);
    world.await_writes(&Site::BOTH);
    world.await_health_ok();
    world.verify(A);
}

#[test]
fn without_the_tie_breaker_a_cut_or_a_fire_stops_calls_and_loses_nothing() {
    let mut world = World::new(1, Shape::FIVE);
    world.start_writers(&[Inline, Block]);
    world.power_off(&[TIE_BREAKER]);
    world.await_writes(&Site::BOTH);
    let since = world.at;
    world.cut(&Site::BOTH);
    world.pass(3000);
    let acks = world.ledger.acks_after(since);
    assert!(acks.is_empty(), "a site goes on without a majority: {acks:?}");
    world.cut(&[]);
    world.await_writes(&Site::BOTH);
    world.set_slow(B, true);
    world.await_state(InStep);
    world.write(A, "/journaled", 6000);
    world.wipe(A);
    world.pass(1000);
    world.start(&[TIE_BREAKER]);
    assert_eq!(world.await_winner(), B);
    world.verify(B);
}

/// Site a counts as lost after 2 s without its data server. Site b is then dead, but not yet suspected.
#[test]
fn a_site_that_has_just_died_is_not_chosen_to_go_on_alone() {
    for millis in [1200, 1400, 1600] {
        let mut world = World::new(1, Shape { has_data_apart: true, ..Shape::THREE });
        world.write(B, "/before", 50_000);
        world.until("site a to lead", |world| (world.leader == 0).then_some(()));
        world.power_off(&[SPARE]);
        world.pass(millis);
        world.wipe(B);
        world.pass(2000);
        world.start(&[SPARE]);
        let view = world.await_view("a choice", |view| view.is_some_and(|view| view.sites.only().is_some()));
        assert_eq!(view.unwrap().sites.state, Only(A), "site b has died {millis} ms after the data server");
        world.write(A, "/after", 50_000);
        world.verify(A);
    }
}

#[test]
fn the_sites_are_not_in_step_before_the_changes_are_copied() {
    let mut world = World::with_b_behind();
    world.pass(2000);
    let view = world.view().unwrap();
    assert!(view.sites.ahead() == Some(A) && view.groups_left[1] > 0, "{view:?}");
    assert_eq!(world.read_in_b("/changed"), None);
    world.assert_refused(about_sites(SiteOrder::TakeOver(B)), "not lost");
    world.order(MetaRequest::Order(Order::Resume(Job::CatchUp)));
    world.await_in_step();
    world.outlive(A);
}

#[test]
fn the_site_that_is_behind_waits_for_an_operator_and_never_shows_old_bytes() {
    let mut world = World::with_b_behind();
    let client = world.client(B, IMPATIENT);
    let room = world.shape.room(A);
    world.power_off(&room);
    let view = world.await_view("the loss to be noticed", |view| {
        view.is_some_and(|view| view.halted.is_some() || view.sites.only().is_some())
    });
    assert_eq!(view.unwrap().halted, Some(A), "site b goes on by itself");
    world.assert_change_fails(B, client, "take-over b");
    world.assert_refused(about_sites(SiteOrder::GiveUp(A)), "take-over b");
    assert_eq!(world.read_in_b("/kept"), None);
    world.order(about_sites(SiteOrder::TakeOver(B)));
    world.write(B, "/after", 50_000);
    assert_eq!(world.read_in_b("/changed"), Some(libc::EIO));
    world.pass(3000);
    let began = world.at;
    assert_eq!(world.read_in_b("/changed"), Some(libc::EIO));
    assert!(world.at < began + IMPATIENT * 3 / 4, "the read waits for the absent site");
    // The lost site returns after all, and each has a block that the other lacks.
    world.order(MetaRequest::Order(Order::Resume(Job::CatchUp)));
    world.start(&room);
    world.await_in_step();
    world.outlive(A);
}

#[test]
fn the_site_that_is_ahead_gets_the_lead_across_a_cut_however_often_it_has_lost_it() {
    let mut world = World::with_b_behind();
    world.start_writers(&[Inline, Block]);
    let [ahead, behind] = Site::BOTH.map(|site| world.shape.machines(site));
    for senders in [&[A, B][..], &[A], &[B], &[A, B]] {
        world.kill(&ahead);
        world.until("site b to lead", |world| behind.contains(&world.leader).then_some(()));
        world.cut(senders);
        world.start(&ahead);
        assert_eq!(world.await_winner(), A);
        world.cut(&[]);
        world.pass(2000);
    }
    world.verify(A);
}

#[test]
fn a_block_from_an_outage_reaches_the_other_site_when_it_is_synced_much_later() {
    let mut world = World::new(1, Shape::THREE);
    world.cut(&Site::BOTH);
    world.await_state(Only(A));
    let client = world.client(A, PATIENT);
    let (ack, bytes) = world.ledger.begin(A, Late, "/late", WHOLE);
    let (_client, file) = world.run(CLIENTS[0], "the write", async move {
        let file = client.open("/late", OpenOptions::writing()).await.unwrap();
        file.write_at(0, bytes.into()).await.unwrap();
        (client, file)
    });
    world.pass(500);
    world.cut(&[]);
    world.await_in_step();
    world.run(CLIENTS[0], "the fsync", async move { file.sync().await.unwrap() });
    world.ledger.acknowledge(ack);
    world.outlive(A);
}

#[test]
fn an_absent_site_keeps_its_share_until_it_is_given_up() {
    let mut world = World::new(1, Shape::FIVE);
    let has_share = |world: &mut World| {
        let admin = world.admin();
        let map = world.run(OUTSIDE, "the map", async move { admin.refresh_map().await.unwrap() });
        Vec::from_iter(map.groups.values().map(|group| group.members.contains(&NodeId(102))))
    };
    world.write(B, "/before", 50_000);
    world.assert_refused(about_sites(SiteOrder::GiveUp(B)), "still answers");
    world.outlive(B);
    world.write(A, "/alone", 50_000);
    // Without sites, repair would begin in this time.
    world.pass(8000);
    assert!(!has_share(&mut world).contains(&false), "repair has replaced the absent site");
    let reasons = world.status().findings;
    let echoes = [
        HealthCode::MetaServerDown,
        HealthCode::DataServerDown,
        HealthCode::DataServerReplaced,
        HealthCode::NoWholeGroup,
    ];
    assert_eq!(reasons[0].code(), HealthCode::SiteAlone);
    assert!(
        !reasons.iter().any(|reason| echoes.contains(&reason.code())),
        "the site's reason says it all: {reasons:?}"
    );
    world.assert_refused(about_sites(SiteOrder::Off), "give-up b");
    world.order(about_sites(SiteOrder::GiveUp(B)));
    assert_eq!(world.view(), None);
    world.write(A, "/after", 50_000);
    let deadline = world.at + PATIENT;
    while has_share(&mut world).contains(&true) {
        assert!(world.at < deadline, "groups still wait for site b: {:?}", world.status().reasons);
        world.pass(200);
    }
    world.verify(A);
}

#[test]
fn a_cluster_converts_and_converts_back_while_clients_write() {
    let mut world = World::new(1, Shape { has_sites: false, ..Shape::FIVE });
    let plan = world.shape.plan();
    world.start_writers(&[Inline, Block, Packed]);
    world.write(A, "/before", 200_000);
    world.order(about_sites(SiteOrder::Set(plan.clone())));
    world.await_in_step();
    world.order(about_sites(SiteOrder::Off));
    assert_eq!(world.view(), None);
    world.await_writes(&Site::BOTH);
    world.await_health_ok();
    world.order(about_sites(SiteOrder::Set(plan)));
    world.await_in_step();
    world.outlive(A);
}

#[test]
fn plans_and_policies_that_would_not_survive_a_site_are_refused() {
    let mut world = World::new(1, Shape { has_sites: false, ..Shape::FIVE });
    let plan = world.shape.plan();
    let in_a = Some(ServerPlace::In(A));
    for (node, place, words) in [
        (5, in_a, "majority"),
        (3, in_a, "outside"),
        (4, None, "no place"),
        (105, None, "third site"),
        (105, Some(ServerPlace::TieBreaker), "cannot store blocks"),
        (105, in_a, "both sites"),
    ] {
        let mut wrong = plan.clone();
        wrong.places.remove(&NodeId(node));
        wrong.places.extend(place.map(|place| (NodeId(node), place)));
        world.assert_refused(about_sites(SiteOrder::Set(wrong)), words);
    }
    world.assert_refused(about_sites(SiteOrder::Prefer(Some(A))), "no sites");
    world.order(about_sites(SiteOrder::Set(plan)));
    world.await_in_step();
    let erasure = StorageClass::coded(2, 1).map(|class| Erasure::On { class, cold_ms: Erasure::ON_WRITE });
    let old = Policy::default();
    let new = Policy { erasure, ..Policy::default() };
    let code = Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old, new });
    let new = Policy { replica_count: Some(1), ..old };
    let single = Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old, new });
    for order in [code, single, Order::Policy { replica_count: Some(1), durable_min: Some(1) }] {
        world.assert_refused(MetaRequest::Order(order), "site");
    }
    let moved = SiteOrder::Place { nodes: vec![NodeId(101)], place: ServerPlace::In(B) };
    world.assert_refused(about_sites(moved), "another place");
}

#[test]
fn a_new_tie_breaker_takes_the_place_of_a_dead_one() {
    let mut world = World::new(1, Shape::THREE);
    let old = node_of(TIE_BREAKER);
    let new = node_of(SPARE);
    let addresses = world.shape.addresses();
    world.start_writers(&[Inline, Block]);
    world.kill(&[TIE_BREAKER]);
    world.order(about_sites(SiteOrder::Place { nodes: vec![new], place: ServerPlace::TieBreaker }));
    world.start(&[SPARE]);
    world.pass(500);
    world.run(OUTSIDE, "the replacement", async move {
        Box::pin(operator_at(&addresses).replace(old, new, address_of(new), PATIENT)).await.unwrap().unwrap();
    });
    world.await_in_step();
    world.outlive(A);
}

#[test]
fn a_written_byte_crosses_the_link_once_also_after_an_outage_and_a_read_stays_in_its_site() {
    let mut world = World::new(1, Shape::FIVE);
    let mut before = world.crossed_len();
    let mut assert_crossed = |world: &World, what: &str, percents: std::ops::Range<u64>| {
        let len = world.crossed_len() - before;
        before += len;
        assert!(
            percents.contains(&(100 * len / u64::from(BLOCK_LEN_MAX))),
            "{len} bytes for {what} of {WHOLE}"
        );
    };
    world.write(A, "/first", WHOLE);
    world.pass(1000);
    assert_crossed(&world, "a write", 100..110);
    Site::BOTH.into_iter().for_each(|site| world.verify(site));
    assert_crossed(&world, "two reads", 0..2);
    world.cut(&Site::BOTH);
    world.await_state(Only(A));
    world.write(A, "/second", WHOLE);
    world.cut(&[]);
    world.await_in_step();
    world.await_health_ok();
    assert_crossed(&world, "the repair", 100..120);
}

#[test]
fn a_far_tie_breaker_slows_no_call_and_does_not_keep_the_lead() {
    let mut world = World::new(1, Shape { preferred: None, ..Shape::THREE });
    world.move_tie_breaker_away();
    for round in 0..2 {
        let leader = world.leader;
        world.kill(&[leader]);
        world.pass(1000);
        world.start(&[leader]);
        world.pass(1500);
        assert_ne!(world.leader, TIE_BREAKER);
        let client = world.client(B, PATIENT);
        let began = world.at;
        world.run(CLIENTS[1], "the calls", async move {
            for number in 0..20 {
                client.mkdir(format!("/{round}-{number}"), 0o755).await.unwrap();
            }
        });
        let each = (world.at - began) / 20;
        assert!(each < Duration::from_millis(45), "a call takes {each:?} of simulated time");
    }
}

#[test]
fn a_client_that_is_not_told_its_site_reads_from_the_nearer_one() {
    let mut world = World::new(1, Shape::THREE);
    world.write(A, "/file", 500_000);
    for site in Site::BOTH {
        world.set_slow(site, false);
        world.set_slow(site.other(), true);
        let addresses = world.shape.addresses();
        let ledger = world.ledger.clone();
        let before = world.crossed_len();
        world.run(CLIENTS[site.index()], "the read", async move {
            let client = workload::connect("untold", &addresses).await;
            ledger.read(&client, "/file").await.unwrap();
        });
        let len = world.crossed_len() - before;
        assert!(len < 100_000, "{len} bytes cross the link for a read in {site:?}");
    }
}
