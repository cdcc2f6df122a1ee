//! Stories about the leases that followers give: at least one for each rule of decision 0043. Server 0 leads,
//! and the reader asks server 1.

use std::time::Duration;

use futures::future::{join, join_all};
use pohmelfs_base::types::{InodeId, ROOT_INODE, SetAttr};
use pohmelfs_base::wire::members::MembersRequest;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_client::Client;
use pohmelfs_transport::net::simulated::LinkQuality;
use pohmelfs_transport::runtime;

use super::cluster::{META, address_of, node_of};
use super::delegation_stories::mkdir;
use super::stage::{NEWCOMER, SHORT, STEP_MAX, Stage};
use super::sublessees::answers_on_sublease;

/// Inodes in a range.
const RANGE: u64 = 128;
/// Two directories in one range, which is not that of the root.
const A: InodeId = InodeId(RANGE);
const B: InodeId = InodeId(RANGE + 1);
const OLD: u32 = 0o755;
const NEW: u32 = 0o700;

struct Play {
    stage: Stage,
    reader: Client,
    writer: Client,
}

async fn mode(client: &Client, inode: InodeId) -> u32 {
    client.getattr(inode).await.unwrap().mode & 0o7777
}

async fn change(client: &Client, inode: InodeId) {
    client.setattr_at(inode, SetAttr { mode: Some(NEW), ..SetAttr::default() }, false).await.unwrap();
}

async fn after<T>(millis: u64, call: impl Future<Output = T>) -> T {
    runtime::sleep(Duration::from_millis(millis)).await;
    call.await
}

impl Play {
    /// A cluster with directories in `ranges` ranges after that of the root. The last range is half full.
    fn new(seed: u64, ranges: u64) -> Self {
        let mut stage = Stage::new(seed, [SHORT; META]);
        let mut play = Self { reader: stage.client(0), writer: stage.client(0), stage };
        play.reader.read_from(Some("meta-2")).unwrap();
        play.run(|_, writer| async move {
            let names = Vec::from_iter((0..ranges * RANGE + RANGE / 2).map(|number| number.to_string()));
            assert!(
                join_all(names.iter().map(|name| mkdir(&writer, ROOT_INODE, name)))
                    .await
                    .iter()
                    .all(Result::is_ok)
            );
        });
        play
    }

    /// Runs a call of the reader and the writer.
    fn run<F: Future<Output: Send> + Send + 'static>(
        &mut self,
        call: impl FnOnce(Client, Client) -> F,
    ) -> F::Output {
        self.stage.run(call(self.reader.clone(), self.writer.clone()))
    }

    /// Keeps the reader's leases alive for `millis`. The first 100 ms pass at once.
    fn busy_for(mut self, millis: u64) -> Self {
        self.run(|reader, _| async move {
            tokio::spawn(async move {
                for _ in 0..millis / 20 {
                    after(20, mode(&reader, ROOT_INODE)).await;
                }
            });
        });
        self.stage.pass(100);
        self
    }

    fn busy(self) -> Self {
        self.busy_for(u64::MAX)
    }

    fn mode(&mut self, inode: InodeId) -> u32 {
        self.run(|reader, _| async move { mode(&reader, inode).await })
    }

    /// Returns how long the update took.
    fn change(&mut self, inode: InodeId) -> Duration {
        self.run(|_, writer| async move {
            let began = runtime::now();
            change(&writer, inode).await;
            began.elapsed()
        })
    }

    /// The number of questions that a server has answered as a follower.
    fn answers(&self, server: usize) -> u64 {
        answers_on_sublease(&self.stage.status(server).unwrap())
    }

    /// Lets the follower give the reader a lease.
    fn lease(&mut self, inode: InodeId) {
        self.lease_from(1, inode);
    }

    fn lease_from(&mut self, server: usize, inode: InodeId) {
        let answers = self.answers(server);
        let asked = self.reader.record_use().asked;
        assert_eq!([self.mode(inode), self.mode(inode)], [OLD; 2]);
        assert_eq!(
            (self.answers(server) - answers, self.reader.record_use().asked - asked),
            (1, 1),
            "no lease"
        );
    }

    fn order(&mut self, request: MembersRequest) {
        self.run(|_, writer| async move {
            writer.request(&MetaRequest::Members(request), STEP_MAX).await.unwrap()
        });
    }

    fn cut_off_follower(&self, is_cut: bool) {
        [0, 2].into_iter().for_each(|other| self.stage.network.cut(other, 1, is_cut));
    }
}

#[test]
fn an_update_collects_the_leases_of_a_follower_in_one_round_trip() {
    let mut play = Play::new(1, 1).busy();
    play.stage.set_round_trip(10);
    play.lease(A);
    let collecting = play.change(A);
    assert_eq!([play.mode(A), play.mode(B)], [NEW, OLD]);
    let plain = play.change(B);
    assert_eq!(play.mode(B), NEW);
    println!("{collecting:?} with a collection, {plain:?} without");
    assert!(plain < collecting && collecting <= plain * 3 / 2);
}

#[test]
fn an_inode_is_not_subleased_while_its_update_is_on_its_way() {
    let mut play = Play::new(1, 2).busy();
    play.lease(InodeId(2 * RANGE));
    play.stage.set_round_trip(10);
    play.run(|reader, writer| async move { join(mode(&reader, A), change(&writer, A)).await });
    assert_eq!(play.mode(A), NEW);
}

#[test]
fn a_follower_that_lags_does_not_answer_from_before_its_sublease() {
    let mut play = Play::new(1, 2).busy();
    play.lease(InodeId(2 * RANGE));
    play.cut_off_follower(true);
    play.change(A);
    // The lost entries are sent again only after a while, so the sublease arrives first.
    play.cut_off_follower(false);
    assert_eq!(play.mode(A), NEW);
}

#[test]
fn a_follower_that_lags_does_not_deny_a_new_inode() {
    let mut play = Play::new(1, 2).busy();
    play.lease(InodeId(2 * RANGE));
    play.cut_off_follower(true);
    let new = play.run(|_, writer| async move { mkdir(&writer, A, "new").await.unwrap() });
    assert_eq!((new.0 / RANGE, play.mode(new)), (2, OLD));
}

#[test]
fn a_lost_follower_delays_one_update_by_less_than_half_a_second() {
    for fault in ["killed", "stopped", "cut off", "restarted"] {
        let mut play = Play::new(1, 2).busy();
        play.lease(A);
        play.lease(B);
        match fault {
            "stopped" => play.stage.hosts[1].is_paused = true,
            "cut off" => play.cut_off_follower(true),
            _ => play.stage.hosts[1].kill(),
        }
        if fault == "restarted" {
            play.stage.hosts[1].start();
            play.stage.pass(1500);
        }
        let [unused, first, second] = [InodeId(2 * RANGE), A, B].map(|inode| {
            let took = play.change(inode).as_millis();
            assert!(inode > B || play.mode(inode) == NEW, "{fault}: a stale read");
            took
        });
        println!("{fault}: {unused}, {first} and {second} ms");
        assert!(first < 500 && unused.max(second) < 50);
    }
}

#[test]
fn a_client_whose_leases_have_ended_asks_no_follower() {
    let mut play = Play::new(1, 1).busy_for(200);
    play.lease(A);
    play.stage.pass(1000);
    play.cut_off_follower(true);
    play.change(A);
    assert_eq!(play.mode(A), NEW);
}

#[test]
fn subleases_end_with_their_leader_and_the_next_one_subleases_anew() {
    let mut play = Play::new(1, 1).busy();
    play.lease(A);
    play.order(MembersRequest::TransferLeader { from: node_of(0), to: Some(node_of(2)) });
    play.stage.pass(2500);
    play.lease(A);
    play.change(A);
    assert_eq!(play.mode(A), NEW);
}

#[test]
fn a_learner_gives_leases_that_stay_exact_through_its_promotion_and_removal() {
    let mut play = Play::new(1, 3);
    let node = node_of(NEWCOMER);
    play.stage.start_newcomer();
    play.order(MembersRequest::Add { node, address: address_of(node) });
    play.reader = play.stage.client(0);
    play.stage.pass(2000);
    play.reader.read_from(Some(&address_of(node).0)).unwrap();
    let mut play = play.busy();
    let inodes = [1, 2, 3].map(|range| InodeId(range * RANGE));
    inodes.into_iter().for_each(|inode| play.lease_from(NEWCOMER, inode));
    let steps = [
        (None, Some(false)),
        (Some(MembersRequest::Promote { node }), Some(true)),
        (Some(MembersRequest::Remove { node }), None),
    ];
    for (inode, (order, is_voter)) in inodes.into_iter().zip(steps) {
        if let Some(order) = order {
            play.order(order);
        }
        let members = play.stage.status(0).unwrap().meta.unwrap().members;
        assert_eq!(members.iter().find(|member| member.node == node).map(|member| member.voter), is_voter);
        assert!(play.change(inode) < Duration::from_millis(500));
        assert_eq!(play.mode(inode), NEW, "a stale read; voter: {is_voter:?}");
    }
}

/// The writer changes `inode` while the reader asks for its `neighbours`. Then the writer changes these too.
async fn race(reader: &Client, writer: &Client, inode: u64, neighbours: u64) {
    let inodes = || (inode..=inode + neighbours).map(InodeId);
    let reads = join_all(inodes().map(|inode| after(runtime::random_below(25), mode(reader, inode))));
    join(reads, after(runtime::random_below(20), change(writer, InodeId(inode)))).await;
    for inode in inodes() {
        change(writer, inode).await;
        assert_eq!(mode(reader, inode).await, NEW, "a stale read of {inode}");
    }
}

/// Messages overtake each other. In the last rounds, the follower is also stopped or cut off at a random
/// moment. `POHMELFS_RACES` sets the number of seeds.
#[test]
fn subleases_and_collections_race() {
    const RANGES: u64 = 4;
    for seed in 0..super::number("POHMELFS_RACES").unwrap_or(1) {
        let mut play = Play::new(seed, RANGES).busy();
        let latency_max = Duration::from_millis(10);
        play.stage.network.set_quality(LinkQuality {
            latency_min: Duration::ZERO,
            latency_max,
            lost_of_1000: 0,
        });
        for round in 0..8 {
            let (races,) = play.run(|reader, writer| async move {
                (tokio::spawn(async move {
                    let start =
                        |range| after(50 * range, race(&reader, &writer, range * RANGE + 4 * round, 3));
                    join_all((1..=RANGES).map(start)).await
                }),)
            });
            if round >= 5 {
                for is_struck in [true, false] {
                    play.stage.pass(runtime::random_below(300));
                    play.stage.hosts[1].is_paused = is_struck && seed % 2 == 0;
                    play.cut_off_follower(is_struck && seed % 2 == 1);
                }
            }
            assert!(play.stage.run(races).is_ok(), "seed {seed}, round {round}");
            play.stage.pass(100);
        }
        assert!(play.answers(1) > 5, "seed {seed}: {} answers of the follower", play.answers(1));
    }
}

#[test]
fn a_reader_spreads_its_questions_and_passes_over_a_stopped_server() {
    let mut play = Play::new(1, 1).busy();
    play.reader.read_from(None).unwrap();
    let before = play.answers(1);
    (10..100).for_each(|inode| assert_eq!(play.mode(InodeId(inode)), OLD));
    assert_eq!([1, 2].map(|server| play.answers(server)), [before + 30, 30]);
    play.stage.hosts[1].is_paused = true;
    (100..161).for_each(|inode| assert_eq!(play.mode(InodeId(inode)), OLD));
    // The other two servers take turns, and either may begin.
    std::assert_matches!(play.answers(2), 59..=61);
}
