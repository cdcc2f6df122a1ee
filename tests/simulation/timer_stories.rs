//! Stories about the timers of consensus: leases stay exact when the timers differ or a voter restarts, and a
//! distant voter counts. Each story has three metadata servers of its own, and no other faults.

use std::time::Duration;

use futures::future::join_all;
use pohmelfs_base::types::{ROOT_INODE, SetAttr};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_client::Client;
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::host::Host;
use super::stage::{LONG, SHORT, Server, Stage};

impl Stage {
    fn mode(&mut self, client: &Client) -> u32 {
        let client = client.clone();
        self.run(async move { client.getattr(ROOT_INODE).await }).unwrap().mode & 0o7777
    }

    fn set_mode(&mut self, client: &Client, mode: u32) {
        let client = client.clone();
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        self.run(async move { client.setattr_at(ROOT_INODE, set, false).await }).unwrap();
    }

    /// Pauses server 0 while none of its heartbeats waits for an answer. If that answer were lost, the pause
    /// would count as time without a majority, and the leader would wake up silent (`check_quorum`).
    fn pause_between_heartbeats(&mut self) {
        let sent_lens = |stage: &Self| [1, 2].map(|follower| stage.network.sent_len_to(0, follower));
        for _ in 0..20 {
            let before = sent_lens(self);
            self.pass(15);
            self.hosts[0].is_paused = true;
            // Bytes count when they arrive.
            self.pass(5);
            if sent_lens(self) == before {
                return;
            }
            self.hosts[0].is_paused = false;
        }
        panic!("server 0 is never quiet");
    }

    /// A reader has a lease from server 0 when `strike` ends that server. The reader must see a change that
    /// the next leader acknowledges.
    fn assert_exact_after(&mut self, strike: impl FnOnce(&mut Self)) {
        let reader = self.client(0);
        for _ in 0..20 {
            self.pass(100);
            self.mode(&reader);
        }
        assert!(self.hosts[META].ask(async { reader.lease_count() }) > Some(0));
        self.network.cut(0, META, true);
        strike(self);
        self.leader();
        let writer = self.client(1);
        self.set_mode(&writer, 0o700);
        assert_eq!(self.mode(&reader), 0o700, "a stale read");
    }
}

#[test]
fn a_leader_with_longer_timers_gives_no_lease_that_outlasts_those_of_its_followers() {
    Stage::new(1, [LONG, SHORT, SHORT]).assert_exact_after(|stage| stage.hosts[0].is_paused = true);
}

/// Server 1 deposes server 0 by a higher term. Server 0 campaigns, and dies once server 2 has voted for it.
/// That vote has ended the promise of server 2 to elect nobody else. The seed draws the election timeouts.
fn deposed_leader_campaigns(seed: u64) {
    let mut stage = Stage::new(seed, [LONG; META]);
    let term = |stage: &Stage, server| stage.status(server).map_or(0, |status| status.meta.unwrap().term);
    let cut = |stage: &Stage, is_cut| {
        for (from, to) in [(0, 1), (1, 0), (2, 1), (1, 2)] {
            stage.network.cut(from, to, is_cut);
        }
    };
    let first = term(&stage, 0);
    stage.pause_between_heartbeats();
    stage.set_round_trip(40);
    stage.until(|stage| (term(stage, 1) > first).then_some(()));
    cut(&stage, true);
    stage.network.reset_some(1000);
    for server in [1, 2] {
        stage.hosts[server].kill();
        stage.hosts[server].start();
    }
    stage.hosts[0].is_paused = false;
    stage.pass(LONG * 2);
    assert_eq!([0, 1, 2].map(|server| term(&stage, server)), [first, first + 1, first]);
    let reader = stage.client(0);
    let writer = stage.client(1);
    stage.set_mode(&writer, 0o750);
    for step in 0.. {
        if step == 200 {
            assert!(stage.hosts[META].ask(async { reader.lease_count() }) > Some(0));
            cut(&stage, false);
        }
        if term(&stage, 0) > first {
            break;
        }
        assert!(step < 5000, "server 0 is not deposed");
        stage.mode(&reader);
    }
    stage.network.cut(0, META, true);
    stage.until(|stage| (term(stage, 2) > first).then_some(()));
    stage.hosts[0].is_paused = true;
    stage.set_round_trip(2);
    stage.leader();
    let writer = stage.client(1);
    stage.set_mode(&writer, 0o700);
    assert_eq!(stage.mode(&reader), 0o700, "seed {seed}: a stale read");
}

#[test]
fn the_campaign_of_a_deposed_leader_cuts_no_lease_short() {
    deposed_leader_campaigns(1);
}

/// Only some election timeouts are short enough for two elections within a lease.
#[test]
#[ignore = "variant of the_campaign_of_a_deposed_leader_cuts_no_lease_short"]
fn the_campaign_of_a_deposed_leader_cuts_no_lease_short_with_any_timeouts() {
    (2..=16).for_each(deposed_leader_campaigns);
}

/// The last heartbeat is up to 50 ms older than the strike.
#[test]
fn a_killed_or_silent_leader_is_replaced_when_its_lease_ends() {
    for (seed, is_killed, restarts) in [(1, true, false), (2, true, true), (3, false, false)] {
        Stage::new(seed, [SHORT; META]).assert_exact_after(|stage| {
            if is_killed {
                stage.hosts[0].kill();
            } else {
                stage.hosts[0].is_paused = true;
            }
            if restarts {
                stage.servers[&0].lock().source = None;
                stage.hosts[0].start();
            }
            let began = stage.at;
            stage.leader();
            let pause = (stage.at - began).as_millis();
            assert!((350..530).contains(&pause), "seed {seed}: {pause} ms");
        });
    }
}

/// A query goes first, so that the silent server has missed a probe before the update asks for one.
#[test]
#[ignore = "variant of a_killed_or_silent_leader_is_replaced_when_its_lease_ends"]
fn a_client_waits_hardly_longer_for_silent_leaders_than_for_killed_ones() {
    let [killed, silent] = [true, false].map(|is_killed| {
        let mut stage = Stage::new(1, [SHORT; META]);
        stage.set_round_trip(2);
        let client = stage.client(0);
        [0o701, 0o702, 0o703, 0o704, 0o705].map(|mode| {
            for _ in 0..25 {
                stage.set_mode(&client, 0o700);
                stage.pass(100);
            }
            let leader = stage.leader();
            let began = stage.at;
            if is_killed {
                stage.hosts[leader].kill();
                stage.servers[&leader].lock().source = None;
            } else {
                stage.hosts[leader].is_paused = true;
            }
            stage.mode(&client);
            stage.set_mode(&client, mode);
            let pause = stage.at - began;
            stage.pass(500);
            if is_killed {
                stage.hosts[leader].start();
            }
            stage.hosts[leader].is_paused = false;
            pause
        })
    });
    println!("pauses: killed {killed:?}, silent {silent:?}");
    let usual = killed.iter().sum::<Duration>() / 5;
    assert!(silent.iter().all(|pause| *pause <= usual * 5 / 4), "killed {killed:?}, silent {silent:?}");
}

/// The calls begin at different moments of the silence, and some of them first ask a follower in vain. The
/// first one to notice the silence ends the waits of all.
#[test]
#[ignore = "variant of a_killed_or_silent_leader_is_replaced_when_its_lease_ends"]
fn calls_that_begin_during_a_silence_end_with_the_election() {
    for (seed, gap_ms) in [(1, 40), (2, 17), (3, 85)] {
        let mut stage = Stage::new(seed, [SHORT; META]);
        stage.set_round_trip(2);
        let client = stage.client(0);
        let pauses = [0; 4].map(|_| {
            for _ in 0..10 {
                stage.set_mode(&client, 0o700);
                stage.pass(50);
                stage.mode(&client);
            }
            let leader = stage.leader();
            let began = stage.at;
            let client = client.clone();
            stage.hosts[leader].is_paused = true;
            let call = move |start_ms: u64| {
                let client = client.clone();
                async move {
                    runtime::sleep(Duration::from_millis(start_ms)).await;
                    client.stat(format!("/{start_ms}")).await.unwrap_err();
                    client.mkdir(format!("/{leader}-{}-{start_ms}", began.as_millis()), 0o755).await.unwrap();
                }
            };
            stage.run(join_all((0..400).step_by(gap_ms).map(call)));
            let pause = (stage.at - began).as_millis();
            stage.pass(500);
            stage.hosts[leader].is_paused = false;
            stage.pass(500);
            pause
        });
        assert!(pauses.iter().all(|pause| *pause < 560), "seed {seed}: {pauses:?} ms");
    }
}

/// The reply to the first update brings a lease that is over by the client's count, but not by the leader's.
#[test]
fn an_update_that_has_waited_for_an_election_does_not_delay_the_next() {
    for (seed, is_killed) in [(1, true), (2, false)] {
        let mut stage = Stage::new(seed, [SHORT; META]);
        stage.set_round_trip(2);
        let client = stage.client(0);
        stage.set_mode(&client, 0o700);
        stage.pass(1000);
        stage.mode(&client);
        if is_killed {
            stage.hosts[0].kill();
        } else {
            stage.hosts[0].is_paused = true;
        }
        stage.set_mode(&client, 0o701);
        let began = stage.at;
        stage.set_mode(&client, 0o702);
        let pause = (stage.at - began).as_millis();
        assert!(pause < 100, "seed {seed}: {pause} ms");
    }
}

/// Server 2 has not heard the leader for long, so only server 1 stands behind the leases. It restarts, with
/// the same timers or with shorter ones.
#[test]
fn a_restarted_voter_and_a_cut_off_one_elect_nobody_while_old_leases_last() {
    for (seed, restarts_with) in [(1, LONG), (2, LONG), (3, SHORT)] {
        let mut stage = Stage::new(seed, [LONG; META]);
        stage.network.cut(0, 2, true);
        stage.pass(LONG);
        stage.assert_exact_after(|stage| {
            stage.hosts[..2].iter_mut().for_each(Host::kill);
            *stage.servers[&1].lock() =
                Server { election_ms_max: restarts_with, edit: |_| (), source: None, keeps_history: false };
            stage.hosts[1].start();
            let began = stage.at;
            stage.leader();
            assert!(stage.at - began >= Duration::from_millis(LONG), "a leader after {:?}", stage.at - began);
        });
    }
}

#[test]
fn two_voters_that_are_150_ms_apart_keep_one_leader() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.set_round_trip(150);
    stage.hosts[0].kill();
    let client = stage.client(1);
    let term = |stage: &Stage| stage.status(1).unwrap().meta.unwrap().term;
    let first = term(&stage);
    for mode in 0o700..0o705 {
        stage.pass(3000);
        stage.set_mode(&client, mode);
        assert_eq!((stage.mode(&client), term(&stage)), (mode, first));
    }
    assert_eq!(stage.status(1).unwrap().failed_checks, []);
}

#[test]
fn a_longer_round_trip_is_a_trouble_whose_wording_names_the_timers_to_set() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.set_round_trip(220);
    let trouble = stage.until(|stage| stage.finding(0, HealthCode::TimersTooShort));
    assert!(trouble.what.contains("round trip") && trouble.what.contains("takes 22"), "{trouble:?}");
    assert!(trouble.hint.contains("heartbeat_ms = 250"), "{trouble:?}");
}

impl Stage {
    fn newest_term(&mut self) -> u64 {
        let leader = self.leader();
        self.status(leader).unwrap().meta.unwrap().term
    }

    /// Stops the leader for `millis`, `count` times. Returns the number of elections.
    fn stall_leaders(&mut self, count: usize, millis: u64) -> u64 {
        let before = self.newest_term();
        for _ in 0..count {
            let leader = self.leader();
            self.hosts[leader].is_paused = true;
            self.pass(millis);
            self.hosts[leader].is_paused = false;
            self.pass(700);
        }
        self.newest_term() - before
    }
}

#[test]
fn leaders_that_keep_stalling_are_tolerated_until_all_is_calm_again() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let elections =
        [(4, 600), (5, 600), (1, 1000), (5, 2000)].map(|(count, ms)| stage.stall_leaders(count, ms));
    std::assert_matches!(elections, [1 | 2, 0, 0, 0]);
    stage.pass(65_000);
    assert_eq!(stage.stall_leaders(1, 600), 1);
}

/// Near misses have raised the tolerance of both followers to 3.2 s. Silence breaks a connection sooner.
#[test]
#[ignore = "variant of leaders_that_keep_stalling_are_tolerated_until_all_is_calm_again"]
fn tolerant_followers_replace_a_killed_leader_at_once_and_a_silent_or_deaf_one_later() {
    for (fault, expected) in [("killed", 350..530), ("silent", 2000..3400), ("deaf", 350..7000)] {
        let mut stage = Stage::new(1, [SHORT; META]);
        assert_eq!([320, 600, 1200].map(|millis| stage.stall_leaders(1, millis)), [0; 3]);
        stage.assert_exact_after(|stage| {
            match fault {
                "killed" => stage.hosts[0].kill(),
                "silent" => stage.hosts[0].is_paused = true,
                _ => (1..META).for_each(|follower| stage.network.cut(follower, 0, true)),
            }
            let began = stage.at;
            let leads = |stage: &Stage, server| {
                stage.status(server).unwrap().meta.unwrap().raft_state == RaftState::Leader
            };
            stage.until(|stage| (1..META).find(|server| leads(stage, *server)));
            let pause = (stage.at - began).as_millis();
            assert!(expected.contains(&pause), "{fault}: {pause} ms");
        });
    }
}
