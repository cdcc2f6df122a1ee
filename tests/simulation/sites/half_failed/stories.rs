//! Fixed cases for the judge of half-failed clusters.

use pohmelfs_base::types::NodeId;
use pohmelfs_base::types::sites::Site::{First as A, Second as B};
use pohmelfs_base::types::sites::SiteState::Only;
use pohmelfs_base::wire::status::sites::SitesHealth;

use super::faults::DiskFault::{Failed, Full, Hung, NearlyFull};
use super::faults::Fault::{self, *};
use super::faults::Loss::{self, Machine, Room, Server};
use super::judge::Trial;
use crate::sites::ledger::Kind;
use crate::sites::machines::{SPARE, Shape};

const PLAIN: Shape = Shape { has_sites: false, plain_policy: Some((3, 2)), ..Shape::THREE };

fn trial(shape: Shape) -> Trial {
    Trial::new(1, shape, &[Kind::Inline, Kind::Block])
}

/// Five machines with the default timers, and a fault that hangs the follower beside the leader in room a.
fn trial_with_hang() -> (Trial, Fault) {
    let mut trial = trial(Shape { is_hasty: false, ..Shape::FIVE });
    let machines = trial.world.shape.machines(A);
    let leader =
        trial.world.until("room a to lead", |world| machines.iter().position(|host| *host == world.leader));
    (trial, MetaDisk(machines[1 - leader], Hung))
}

#[track_caller]
fn assert_goes_on(shape: Shape, faults: &[Fault]) -> Trial {
    let mut trial = trial(shape);
    for fault in faults {
        assert!(trial.suffer(*fault), "no sound site has all data at {fault:?}");
    }
    trial
}

/// The cluster must not call `fatal` harmless, and must not be silent about `harmless` either.
#[track_caller]
fn assert_tells_apart(shape: Shape, fault: Fault, fatal: Loss, harmless: Loss) {
    let mut trial = trial(shape);
    trial.suffer(fault);
    assert_eq!(trial.cause_promised_loss(&[fatal, harmless]), Some(harmless));
}

/// The judge first gives the cluster time to notice a fault. A plain loss gets none.
#[test]
fn the_pause_for_a_lost_room_or_link_counts_from_the_loss() {
    for fault in [Dead(Room(A)), Cut] {
        let mut world = trial(Shape { is_hasty: false, ..Shape::FIVE }).world;
        fault.strike(&mut world);
        world.await_winner();
    }
}

#[test]
fn a_room_with_failed_disks_is_left_behind_until_they_are_mended() {
    let mut world = assert_goes_on(Shape::THREE, &[RoomDisks(B, Failed)]).world;
    world.inventory.lock()[&NodeId(102)].disk.fail_below("/".as_ref(), None);
    world.await_in_step();
    world.outlive(A);
}

#[test]
#[ignore = "variant of a_room_with_failed_disks_is_left_behind_until_they_are_mended"]
fn a_preferred_room_with_hung_disks_is_left_behind() {
    assert_goes_on(Shape { is_hasty: false, ..Shape::FIVE }, &[RoomDisks(A, Hung)]);
}

#[test]
fn a_preferred_room_with_a_dead_data_server_does_not_win_a_cut() {
    assert_goes_on(Shape::FIVE, &[Dead(Server(NodeId(104))), Cut]);
}

#[test]
fn a_room_with_a_hung_voter_does_not_keep_the_lead_in_a_cut() {
    // At least one of these disks is that of a follower beside the leader.
    for (preferred, machine) in [(None, 0), (Some(A), 0), (Some(A), 3)] {
        let shape = Shape { preferred, is_hasty: false, ..Shape::FIVE };
        assert_goes_on(shape, &[MetaDisk(machine, Hung), Cut]);
    }
}

/// By then the map has settled, so no later change of it voids the step by which room a would go on alone.
#[test]
fn a_room_whose_voter_hangs_just_after_a_cut_does_not_get_ahead() {
    let (mut trial, hang) = trial_with_hang();
    trial.begin_to_suffer(Cut, 4000);
    assert!(trial.suffer(hang), "room a has gone on alone before its voter hung");
}

#[test]
fn a_leader_whose_own_disk_hangs_at_a_cut_gives_way() {
    for millis in [0, 3000] {
        let (mut trial, _) = trial_with_hang();
        let hang = MetaDisk(trial.world.leader, Hung);
        trial.begin_to_suffer(Cut, millis);
        assert!(trial.suffer(hang), "room a has gone on alone before its leader hung");
    }
}

#[test]
fn a_preferred_room_whose_data_servers_do_not_reach_each_other_does_not_win_a_cut() {
    let mut trial = assert_goes_on(Shape { has_data_apart: true, ..Shape::FIVE }, &[NoRoute(SPARE, 3)]);
    trial.world.pass(10_000);
    assert_eq!(trial.world.status().sites.unwrap().state, SitesHealth::AtRisk);
    assert!(trial.suffer(Cut));
    assert_eq!(trial.world.view().unwrap().sites.state, Only(B));
}

#[test]
fn a_room_with_a_dead_data_server_wins_a_cut_against_one_that_cannot_commit() {
    let (mut trial, hang) = trial_with_hang();
    trial.suffer(Dead(Server(NodeId(105))));
    trial.suffer(hang);
    Cut.strike(&mut trial.world);
    trial.world.await_state(Only(B));
}

#[test]
fn the_tie_breaker_takes_the_lead_from_a_fitter_room_that_cannot_commit() {
    let (mut trial, hang) = trial_with_hang();
    trial.suffer(Dead(Server(NodeId(105))));
    // The verdict for room a settles meanwhile.
    trial.world.pass(4000);
    hang.strike(&mut trial.world);
    Cut.strike(&mut trial.world);
    trial.world.await_state(Only(B));
}

#[test]
#[ignore = "variant of a_preferred_room_with_a_dead_data_server_does_not_win_a_cut"]
fn a_preferred_room_with_a_full_metadata_disk_does_not_win_a_cut() {
    assert_goes_on(Shape::THREE, &[MetaDisk(0, NearlyFull), Cut]);
}

#[test]
#[ignore = "variant of a_preferred_room_with_a_dead_data_server_does_not_win_a_cut"]
fn a_full_room_refuses_writes_until_it_loses_a_cut() {
    let mut trial = trial(Shape::THREE);
    assert!(!trial.suffer(RoomDisks(A, Full)), "writers get no ENOSPC");
    assert!(trial.suffer(Cut));
}

#[test]
fn a_full_leader_without_a_route_to_the_tie_breaker_hands_over() {
    let faults = [NoRouteToTieBreaker(A), MetaDisk(0, NearlyFull)];
    assert_goes_on(Shape::THREE, &faults);
}

#[test]
#[ignore = "variant of a_full_leader_without_a_route_to_the_tie_breaker_hands_over"]
fn a_full_leader_that_loses_a_route_later_hands_over() {
    assert_goes_on(Shape::THREE, &[MetaDisk(0, NearlyFull), NoRouteToTieBreaker(A)]);
}

#[test]
#[ignore = "variant of a_full_leader_without_a_route_to_the_tie_breaker_hands_over"]
fn without_sites_a_full_leader_that_misses_a_voter_hands_over() {
    let mut trial = trial(PLAIN);
    let leader = trial.world.leader;
    trial.suffer(NoRoute(leader, (leader + 1) % 3));
    trial.suffer(MetaDisk(leader, NearlyFull));
    trial.demand_service("two voters have room, and reach each other");
    assert_ne!(trial.world.leader, leader);
}

#[test]
fn a_room_without_a_route_to_the_tie_breaker_needs_the_other_room() {
    assert_tells_apart(Shape::THREE, NoRouteToTieBreaker(B), Room(A), Room(B));
}

#[test]
#[ignore = "variant of a_room_without_a_route_to_the_tie_breaker_needs_the_other_room"]
fn two_followers_without_a_route_need_the_leader() {
    let mut trial = trial(PLAIN);
    let leader = trial.world.leader;
    let [one, other] = [1, 2].map(|step| (leader + step) % 3);
    trial.suffer(NoRoute(one, other));
    assert_eq!(trial.cause_promised_loss(&[Machine(leader), Machine(one)]), Some(Machine(one)));
}

#[test]
fn a_stop_is_not_called_harmless_in_the_moment_after_another_death() {
    let mut trial = trial(Shape { is_hasty: false, ..PLAIN });
    let leader = trial.world.leader;
    let stop = Server(trial.world.shape.data_servers(leader)[0]);
    trial.world.pass(6000);
    assert!(trial.is_stop_harmless(stop));
    trial.begin_to_suffer(Dead(Machine((leader + 1) % 3)), 100);
    assert!(!trial.is_stop_harmless(stop));
}

#[test]
fn a_voter_with_a_full_disk_stands_in_for_no_other() {
    assert_tells_apart(PLAIN, MetaDisk(2, NearlyFull), Machine(1), Machine(2));
}

#[test]
#[ignore = "variant of a_voter_with_a_full_disk_stands_in_for_no_other"]
fn a_voter_with_a_hung_disk_stands_in_for_no_other() {
    assert_tells_apart(Shape { is_hasty: false, ..PLAIN }, MetaDisk(2, Hung), Machine(1), Machine(2));
}

/// Nothing is committed any more, so no voter lacks a committed entry.
#[test]
fn no_stop_is_called_harmless_while_a_hung_disk_halts_all_commits() {
    for (shape, hung_after_leader) in [(Shape::THREE, 0), (PLAIN, 0), (PLAIN, 2)] {
        let mut trial = trial(Shape { is_hasty: false, ..shape });
        let leader = trial.world.leader;
        let dead = Machine((leader + 1) % 3);
        trial.suffer(Dead(dead));
        trial.suffer(MetaDisk((leader + hung_after_leader) % 3, Hung));
        assert!(!trial.is_stop_harmless(dead), "{shape:?}, {hung_after_leader}");
    }
}

#[test]
#[ignore = "variant of a_voter_with_a_full_disk_stands_in_for_no_other"]
fn no_stop_is_promised_to_let_writes_go_on_while_most_voters_are_full() {
    let mut trial = trial(PLAIN);
    trial.suffer(MetaDisk(0, NearlyFull));
    trial.suffer(MetaDisk(1, NearlyFull));
    assert_eq!(trial.cause_promised_loss(&[Server(NodeId(103))]), None);
}
