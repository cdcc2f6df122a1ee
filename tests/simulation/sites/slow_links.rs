//! Stories about links that work, but carry less than the sites would like to send.

use std::time::Duration;

use pohmelfs_base::types::BLOCK_LEN_MAX;
use pohmelfs_base::types::sites::Site::{self, First as A, Second as B};
use pohmelfs_base::types::sites::SiteState::{CatchingUp, InStep, Only};
use pohmelfs_base::wire::status::sites::SitesHealth;
use pohmelfs_client::OpenOptions;
use pohmelfs_kit::content_of;
use pohmelfs_transport::net::simulated::Line;

use super::ledger::Kind::{Block, Inline};
use super::machines::{CLIENTS, Shape, TIE_BREAKER};
use super::world::{PATIENT, World};
use crate::stage::STEP_MAX;

const DEFAULT_TIMERS: Shape = Shape { is_hasty: false, ..Shape::THREE };

const fn line(bits_per_second: u64) -> Line {
    Line { bits_per_second, latency: Duration::from_millis(20), queue: Duration::from_millis(30) }
}

/// A site that is left alone commits nothing before the tie-breaker has the whole log.
#[test]
#[ignore = "variant of a_far_tie_breaker_slows_no_call_and_does_not_keep_the_lead"]
fn a_tie_breaker_behind_a_slow_uplink_slows_no_write_and_counts_only_when_it_keeps_up() {
    let mut world = World::new(1, DEFAULT_TIMERS);
    world.start_writers(&[Inline, Block]);
    world.network.set_line(TIE_BREAKER, Some(line(1_000_000)));
    let client = world.client(A, PATIENT);
    let began = world.at;
    // These bytes travel in the log, and the uplink needs 13 s for them even without its other traffic.
    world.run(CLIENTS[0], "the burst", async move {
        let file = client.open("/burst", OpenOptions::writing()).await.unwrap();
        for number in 0..100 {
            file.write_at(0, content_of(&format!("page {number}"), 16 << 10).into()).await.unwrap();
            file.sync().await.unwrap();
        }
    });
    assert!(world.at < began + Duration::from_secs(8), "the writes wait for the tie-breaker");
    world.ledger.tell("the burst has ended");
    // The status gets some seconds to tell a backlog from a hiccup.
    world.pass(8000);
    while world.status().sites.unwrap().state != SitesHealth::InStep {
        if world.at > began + STEP_MAX {
            world.fail("the tie-breaker does not catch up");
        }
        world.pass(1000);
    }
    world.outlive(A);
}

#[test]
#[ignore = "variant of a_slow_site_has_every_synced_byte_and_goes_on_within_15_seconds"]
fn a_catch_up_that_fills_the_link_stops_no_writer_and_ends() {
    let mut world = World::new(1, DEFAULT_TIMERS);
    world.start_writers(&[Inline, Block]);
    world.cut(&Site::BOTH);
    world.await_state(Only(A));
    // The link needs 20 s for these bytes.
    world.write(A, "/backlog", 3 * BLOCK_LEN_MAX as usize);
    world.network.set_line(world.shape.machines(B)[0], Some(line(5_000_000)));
    world.cut(&[]);
    world.await_state(CatchingUp { ahead: Some(A) });
    let began = world.at;
    let state = |world: &World| world.ledger.0.lock().view.1.as_ref().unwrap().sites.state;
    world.until("the end of the catch-up", |world| {
        if matches!(state(world), Only(_)) {
            world.fail("a site counts as lost because its link is busy");
        }
        let since = world.at.saturating_sub(Duration::from_secs(8));
        if since > began && !Site::BOTH.into_iter().all(|site| world.has_written(site, since)) {
            world.fail("the catch-up starves a writer");
        }
        (state(world) == InStep).then_some(())
    });
    assert!(world.at > began + Duration::from_secs(10), "the catch-up has not filled the link");
    world.outlive(A);
}
