//! How long the leader may be silent: longer after needless elections, and shorter again when all is calm.
//!
//! On starved machines a live leader often misses its time, and its successor fares no better. So a node
//! doubles its *tolerance* when it was replaced as the leader but came back almost at once, and when its own
//! leader comes back after more than half of the tolerance.
//!
//! `peer` notes the leader's messages, and `watch` the terms. Holds: until the tolerance has passed, this
//! node neither asks for a pre-vote nor gives one, unless the connection to the leader has broken. The
//! tolerance is never below `election_max`, and leases rest on that time alone (`leader_lease`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::raft::{Leader, Timers};
use crate::runtime::{self, Instant};
use crate::types::NodeId;

/// Most that the tolerance adds to `election_max`. An election must still fit into a session.
pub(crate) const EXTRA_MAX: Duration = Duration::from_millis(2800);
/// The tolerance halves after this time without a silence that would double it again.
const CALM: Duration = Duration::from_secs(20);

/// The tolerance of this node. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Tolerance(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    timers: Timers,
    doublings: u32,
    calm_since: Instant,
    /// The newest term that this node knows of.
    term: u64,
    /// The leader of that term, and when it last spoke to this node.
    heard: Option<(Leader, Instant)>,
    /// True if the connection to that leader has broken since.
    is_gone: bool,
}

impl State {
    fn longest(&self) -> Duration {
        self.timers.election_max + EXTRA_MAX
    }

    fn span(&mut self) -> Duration {
        while self.doublings > 0 && self.calm_since.elapsed() >= CALM {
            self.doublings -= 1;
            self.calm_since += CALM;
        }
        self.timers.election_max.saturating_mul(1 << self.doublings).min(self.longest())
    }

    /// A leader has turned out to be alive after this `silence`.
    fn came_back(&mut self, silence: Duration) {
        let late = silence.saturating_sub(self.timers.heartbeat);
        let span = self.span();
        if late > span / 4 {
            self.calm_since = runtime::now();
        }
        if late > span / 2 && span < self.longest() {
            self.doublings += 1;
            let tolerance = self.span();
            logs::info!(
                ?silence,
                ?tolerance,
                "a live leader was late: this server waits longer before an election"
            );
        }
    }
}

impl Tolerance {
    pub(crate) fn new(timers: &Timers) -> Self {
        let timers = timers.clone();
        let calm_since = runtime::now();
        let state = State { timers, doublings: 0, calm_since, term: 0, heard: None, is_gone: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// The silence after which this node wants another leader.
    pub(crate) fn get(&self) -> Duration {
        let mut state = self.0.lock();
        if state.is_gone { state.timers.election_max } else { state.span() }
    }

    /// `leader` speaks to this node now.
    pub(crate) fn heard(&self, leader: Leader) {
        let mut state = self.0.lock();
        let now = runtime::now();
        match state.heard {
            _ if state.term > leader.term => return,
            // No tolerance would have bridged a longer silence.
            Some((same, at)) if same == leader && now - at < state.longest() => state.came_back(now - at),
            _ => {}
        }
        state.term = leader.term;
        state.heard = Some((leader, now));
        state.is_gone = false;
    }

    /// This node has reached `term`, so it no longer waits for earlier leaders.
    pub(crate) fn enter(&self, term: u64) {
        let mut state = self.0.lock();
        if term > state.term {
            state.term = term;
            state.heard = None;
            state.is_gone = false;
        }
    }

    /// This node has learnt of its successor, `silence` after a majority last heard it. If that is soon after
    /// the election, the election has saved callers next to nothing.
    pub(crate) fn replaced(&self, silence: Duration) {
        let mut state = self.0.lock();
        if silence < state.span() * 7 / 4 {
            state.came_back(silence);
        }
    }

    /// Notes whether the connection to the silent leader has broken, so that waiting longer is useless.
    pub(crate) fn set_gone(&self, is_gone: bool) {
        self.0.lock().is_gone = is_gone;
    }

    /// True while this node waits for its leader beyond the lease, and `candidate` is another node.
    pub(crate) fn opposes(&self, candidate: NodeId) -> bool {
        let span = self.get();
        let state = self.0.lock();
        span > state.timers.election_max
            && state.heard.is_some_and(|(leader, at)| leader.node != candidate && at.elapsed() < span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_leaders_double_the_tolerance_up_to_a_bound_and_calm_halves_it() {
        let tolerance = Tolerance::new(&Timers::default());
        let ms = Duration::from_millis;
        let leader = Leader { node: NodeId(1), term: 3 };
        tolerance.replaced(ms(20));
        tolerance.replaced(ms(5000));
        assert_eq!(tolerance.get(), ms(400), "a hand-over, and an election that was needed");
        let mut seen = Vec::new();
        for silence in [0, 200, 9000, 300, 300, 700, 1500, 3000] {
            runtime::sleep(ms(silence)).await;
            tolerance.heard(leader);
            seen.push(tolerance.get().as_millis());
        }
        assert_eq!(seen, [400, 400, 400, 800, 800, 1600, 3200, 3200]);
        assert!(tolerance.opposes(NodeId(2)) && !tolerance.opposes(leader.node));
        tolerance.set_gone(true);
        assert!(!tolerance.opposes(NodeId(2)));
        tolerance.set_gone(false);
        for expected in [1600, 800, 400, 400] {
            runtime::sleep(CALM).await;
            assert_eq!(tolerance.get(), ms(expected));
        }
        tolerance.heard(leader);
        runtime::sleep(ms(900)).await;
        tolerance.enter(4);
        tolerance.heard(leader);
        assert_eq!(tolerance.get(), ms(400), "this leader was rightly replaced");
        tolerance.replaced(ms(600));
        assert_eq!(tolerance.get(), ms(800));
    }
}
