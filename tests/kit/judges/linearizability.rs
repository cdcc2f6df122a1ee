//! Decides whether a history can be explained by one order of its calls, in which each call takes effect
//! between its invocation and its return, and gets the answer of the model.
//!
//! This is Wing and Gong's search with Lowe's cache of failures (Lowe, "Testing for linearizability", 2017).
//! The search places calls, that is, appends them to the order, in the order of their returns. A call is
//! pending if it is still under way, or is never answered. Two calls meet if they touch the same key of the
//! state in conflicting ways (`footprint`). The search places a pending call before the next call only if the
//! two meet. Any valid order can be brought into this form, because calls that do not meet can be swapped.
//! The search notes the keys that each failure depended on. When it backtracks over a step that touched none
//! of these keys, it tries no alternatives to that step.
//!
//! ```text
//!  placed ......|  next: the call that returned first     pending: |-- invoked before next returned
//!               |  first alone, then after one pending call that meets it, then after two, ...
//! ```
//!
//! Holds: `Linearizable` and `NotLinearizable` are final, and do not depend on luck. `GaveUp` says nothing
//! about the history.
//! Not here: the answers of the model, and how a failure is printed (`explanation`).

use std::collections::{HashMap, HashSet, VecDeque};

use super::explanation::Explanation;
use super::footprint::{Footprint, Reason};
use super::history::{Call, History};
use super::model::Model;

/// By default, a search gives up after it has asked the model this many times. That takes about ten seconds
/// in an optimised build. A history of 2,000 calls by 8 clients needs a hundredth of that time. At the limit,
/// the failures that the search remembers take less than half a GB.
pub const WORK_MAX: u64 = 2_000_000;

/// The result of a search.
#[derive(Debug)]
pub enum Verdict {
    /// There is a valid order. `work`: how often the model was asked.
    Linearizable { work: u64 },
    /// There is no valid order.
    NotLinearizable(Box<Explanation>),
    /// Undecided: callers must treat this as an error of the test. Contains the longest order found.
    GaveUp(Box<Explanation>),
}

impl Verdict {
    /// Panics with the explanation unless there is a valid order.
    pub fn expect_linearizable(&self) {
        match self {
            Self::Linearizable { .. } => {}
            Self::NotLinearizable(why) => panic!("the history is not linearizable\n{why}"),
            Self::GaveUp(why) => panic!("undecided after {} calls of the model\n{why}", why.work),
        }
    }
}

/// Searches for a valid order, starting from the state `start`.
pub fn check(history: &History, start: &Model) -> Verdict {
    check_within(history, start, WORK_MAX)
}

/// As [`check`], with a limit on how often the model is asked.
pub fn check_within(history: &History, start: &Model, work_max: u64) -> Verdict {
    Search::new(history.calls()).run(start, work_max)
}

/// The searches to make, one after the other. Each tuple is `(early_max, newest_first, share)`. Up to
/// `early_max` pending calls may be placed before the next call. If `newest_first` is true, the newest
/// pending calls are tried first. The work limit of the search is `work_max / share`.
///
/// If many unanswered calls concern the same few names, hundreds of sequences of them could come before each
/// call. So orders that need only short sequences are tried first. A search that made a bad choice early is
/// slow to recover, so it is restarted with other settings. Only the last search, which tries all sequences,
/// can show that there is no valid order.
const PASSES: [(usize, bool, u64); 6] =
    [(1, false, 64), (1, true, 32), (2, false, 16), (2, true, 8), (4, false, 4), (usize::MAX, false, 1)];

/// An empty root directory, prepared for the paths of this history.
pub fn empty_root(history: &History, mode: u32) -> Model {
    let by_identity = history.calls().iter().any(|call| {
        let (first, second) = call.op.paths();
        first.start.is_some() || second.is_some_and(|path| path.start.is_some())
    });
    Model::new(mode, by_identity)
}

struct Search<'a> {
    calls: &'a [Call],
    /// The calls that returned, in the order of their returns.
    order: Vec<usize>,
    /// For each call in `order`, the calls that may come before it although they return later or never.
    /// Answered calls come first.
    pending: Vec<Vec<usize>>,
    /// A random number for each call. The sum of these numbers over a set of calls is the hash of that set.
    marks: Vec<u64>,
    placed: Vec<bool>,
    path: Vec<usize>,
    /// The points from which the search has failed. The key is the set of placed calls and the hash of the
    /// state; the value is what the failure depended on.
    failed: HashMap<(u64, u64), Reason>,
    work: u64,
    work_max: u64,
    /// Maximum number of pending calls that may be placed before the next call in `order`.
    early_max: usize,
    newest_first: bool,
    /// True if the search has skipped a sequence of pending calls because it was longer than `early_max`.
    cut: bool,
    best: Option<Explanation>,
}

/// A state of the search: all calls before `position` are placed, and the call there is next.
struct Frame {
    position: usize,
    state: Model,
    set: u64,
    reason: Reason,
    /// The keys touched by the calls that lead from the previous frame to this one.
    touched: Footprint,
    placed_before: usize,
    options: VecDeque<Step>,
    /// The sequences of pending calls that the latest `expand` has tried in front of the next call. They all
    /// have the same length.
    tried: Option<Vec<Step>>,
    seen: HashSet<(u64, u64)>,
}

/// A sequence of calls, and the state that it leads to.
#[derive(Clone)]
struct Step {
    calls: Vec<usize>,
    state: Model,
    touched: Footprint,
}

impl<'a> Search<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut order: Vec<usize> = (0..calls.len()).filter(|i| calls[*i].returned().is_some()).collect();
        order.sort_by_key(|i| calls[*i].returned());
        // A read without an answer can be left out.
        let unknown: Vec<usize> =
            (0..calls.len()).filter(|i| calls[*i].returned().is_none() && !calls[*i].op.is_read()).collect();
        let pending = |at: usize| {
            let next = calls[order[at]].returned();
            let before = move |i: &usize| Some(calls[*i].invoked) < next;
            // Look at all later calls. If each client had only one call under way, this scan could stop after
            // finding one call for each client, but a history does not guarantee that.
            let answered = order[at + 1..].iter().copied().filter(before);
            answered.chain(unknown.iter().copied().filter(before)).collect()
        };
        let pending = (0..order.len()).map(pending).collect();
        let mut seed = 0;
        let marks = calls.iter().map(|_| splitmix64(&mut seed)).collect();
        Self {
            calls,
            order,
            pending,
            marks,
            placed: vec![false; calls.len()],
            path: Vec::new(),
            failed: HashMap::new(),
            work: 0,
            work_max: 0,
            early_max: 0,
            newest_first: false,
            cut: false,
            best: None,
        }
    }

    fn run(mut self, start: &Model, work_max: u64) -> Verdict {
        let mut gave_up = false;
        for (early_max, newest_first, share) in PASSES {
            self.early_max = early_max;
            self.newest_first = newest_first;
            self.work_max = work_max / share;
            self.cut = false;
            self.failed.clear();
            self.path.clear();
            self.placed.fill(false);
            match self.pass(start) {
                Some(true) => return Verdict::Linearizable { work: self.work },
                Some(false) if !self.cut => {
                    gave_up = false;
                    break;
                }
                Some(false) | None => gave_up = true,
            }
        }
        let Some(mut best) = self.best.take() else { panic!("a search failed and was nowhere") };
        best.work = self.work;
        if gave_up { Verdict::GaveUp(Box::new(best)) } else { Verdict::NotLinearizable(Box::new(best)) }
    }

    /// Makes one search, and returns whether it found a valid order. Returns `None` at the work limit.
    fn pass(&mut self, start: &Model) -> Option<bool> {
        let mut stack = vec![Frame::new(start.clone(), 0, Footprint::default(), 0)];
        while let Some(frame) = stack.last_mut() {
            if frame.position == self.order.len() {
                return Some(true);
            }
            if let Some(step) = frame.options.pop_front() {
                let set = step.calls.iter().fold(frame.set, |set, call| set.wrapping_add(self.marks[*call]));
                if let Some(reason) = self.failed.get(&(set, step.state.hash())) {
                    frame.learn(reason, &step.touched);
                    continue;
                }
                let mut next = Frame::new(step.state, set, step.touched, self.path.len());
                step.calls.iter().for_each(|call| self.placed[*call] = true);
                self.path.extend(step.calls);
                next.position = frame.position;
                while self.order.get(next.position).is_some_and(|call| self.placed[*call]) {
                    next.position += 1;
                }
                stack.push(next);
                continue;
            }
            if self.work > self.work_max {
                self.note(frame);
                return None;
            }
            if self.expand(frame) {
                continue;
            }
            self.note(frame);
            let Some(frame) = stack.pop() else { break };
            self.path.drain(frame.placed_before..).for_each(|call| self.placed[call] = false);
            if let Some(below) = stack.last_mut() {
                below.learn(&frame.reason, &frame.touched);
            }
            self.failed.insert((frame.set, frame.state.hash()), frame.reason);
        }
        Some(false)
    }

    /// Looks for more ways to place the next call. Each time, it tries one more pending call in front of the
    /// next call than the time before. False if there is no such longer sequence.
    fn expand(&mut self, frame: &mut Frame) -> bool {
        let next = self.order[frame.position];
        let Some(tried) = frame.tried.take() else {
            let alone = Step { calls: Vec::new(), state: frame.state.clone(), touched: Footprint::default() };
            self.close(frame, &alone, next);
            frame.seen.insert((0, frame.state.hash()));
            frame.tried = Some(vec![alone]);
            return true;
        };
        let mut longer = Vec::new();
        for step in &tried {
            let relatives = self.relatives(frame, step, next);
            if step.calls.len() == self.early_max {
                self.cut |= !relatives.is_empty();
                continue;
            }
            for call in relatives {
                if let Some(step) = self.extend(step, call)
                    && frame.seen.insert((self.set(&step.calls), step.state.hash()))
                {
                    self.close(frame, &step, next);
                    longer.push(step);
                }
            }
            if self.work > self.work_max {
                break;
            }
        }
        let more = !longer.is_empty();
        frame.tried = Some(longer);
        more
    }

    /// The pending calls that meet (conflict with) the next call, directly or through a chain of other
    /// pending calls.
    fn relatives(&self, frame: &mut Frame, step: &Step, next: usize) -> Vec<usize> {
        let print = |call: &Call| step.state.footprint(&call.op, call.outcome());
        let mut family = print(&self.calls[next]);
        let free = |call: &usize| !self.placed[*call] && !step.calls.contains(call);
        let mut rest: Vec<(usize, Footprint)> = self.pending[frame.position]
            .iter()
            .copied()
            .filter(free)
            .map(|call| (call, print(&self.calls[call])))
            .collect();
        let mut relatives = Vec::new();
        loop {
            let (near, far): (Vec<_>, Vec<_>) = rest.into_iter().partition(|(_, p)| p.meets(&family));
            if near.is_empty() {
                break;
            }
            for (call, print) in near {
                family.extend(&print);
                relatives.push(call);
            }
            rest = far;
        }
        frame.reason.add(&family);
        if self.newest_first {
            relatives.sort_by_key(|call| std::cmp::Reverse(self.calls[*call].invoked));
        }
        relatives.sort_by_key(|call| self.calls[*call].returned().is_none());
        relatives
    }

    /// Appends the pending `call` to `step`. Returns `None` if the call's answer is wrong in the state after
    /// `step`. Also returns `None` for an unanswered call that would change nothing.
    fn extend(&mut self, step: &Step, call: usize) -> Option<Step> {
        let Call { op, .. } = &self.calls[call];
        let outcome = self.calls[call].outcome();
        self.work += 1;
        if outcome.is_some_and(|told| step.state.refuses(op, told)) {
            return None;
        }
        let mut longer = step.clone();
        match outcome {
            Some(outcome) => longer.state.accept(op, outcome).ok()?,
            None => {
                // If the model fails this unanswered call, the call changes nothing, and need not be placed.
                longer.state.apply(op).ok()?;
                if longer.state.hash() == step.state.hash() {
                    return None;
                }
            }
        }
        longer.touched.extend(&step.state.footprint(op, outcome));
        longer.calls.push(call);
        Some(longer)
    }

    /// If the call `next` can follow `step`, adds `step` followed by `next` to the options of `frame`.
    fn close(&mut self, frame: &mut Frame, step: &Step, next: usize) {
        let call = &self.calls[next];
        let print = step.state.footprint(&call.op, call.outcome());
        frame.reason.add(&print);
        self.work += 1;
        if call.outcome().is_some_and(|told| step.state.refuses(&call.op, told)) {
            return;
        }
        let mut way = step.clone();
        if call.outcome().is_some_and(|told| way.state.accept(&call.op, told).is_ok()) {
            way.touched.extend(&print);
            way.calls.push(next);
            frame.options.push_back(way);
        }
    }

    fn set(&self, calls: &[usize]) -> u64 {
        calls.iter().fold(0, |set, call| set.wrapping_add(self.marks[*call]))
    }

    /// Keeps the explanation of the frame that came furthest.
    fn note(&mut self, frame: &Frame) {
        if self.best.as_ref().is_none_or(|best| best.position < frame.position) {
            let next = self.order[frame.position];
            let pending = self.pending[frame.position].iter().copied().filter(|call| !self.placed[*call]);
            self.best = Some(Explanation::new(
                self.calls,
                frame.position,
                &self.path,
                next,
                pending.collect(),
                &frame.state,
            ));
        }
    }
}

impl Frame {
    fn new(state: Model, set: u64, touched: Footprint, placed_before: usize) -> Self {
        Self {
            position: 0,
            state,
            set,
            reason: Reason::default(),
            touched,
            placed_before,
            options: VecDeque::new(),
            tried: None,
            seen: HashSet::new(),
        }
    }

    /// Records that the search has failed after a step from this frame. If the failure depended on keys that
    /// the step touched, another step may succeed. Otherwise all other steps would fail too, so they are
    /// dropped.
    fn learn(&mut self, reason: &Reason, touched: &Footprint) {
        if reason.meets(touched) {
            self.reason.extend(reason);
        } else {
            self.reason = reason.clone();
            self.options.clear();
            self.tried = Some(Vec::new());
        }
    }
}

/// A fast random number generator with the same results on every machine (Steele, Lea, Flood, "Fast
/// splittable pseudorandom number generators", 2014).
pub fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::super::history::{Attr, Errno, Identity, Kind, Outcome, Path, Value};
    use super::super::stories::*;
    use super::*;

    fn judge(lines: Vec<Line>) -> Verdict {
        let history = story(lines);
        check(&history, &empty_root(&history, 0o755))
    }

    #[track_caller]
    fn good(lines: Vec<Line>) {
        judge(lines).expect_linearizable();
    }

    #[track_caller]
    fn bad(lines: Vec<Line>) -> Box<Explanation> {
        match judge(lines) {
            Verdict::NotLinearizable(why) => why,
            other => panic!("{other:?}"),
        }
    }

    fn file(size: u64) -> Outcome {
        Ok(Value::Attr(Attr { kind: Kind::File, nlink: 1, mode: 0o644, size, identity: None }))
    }

    fn was_there() -> Outcome {
        Ok(Value::Found { kind: Kind::File, identity: None })
    }

    #[test]
    fn correct_calls_in_sequence_are_accepted() {
        good(vec![
            call(1, 0, 1, create("/a"), made()),
            call(1, 2, 3, append("/a", "x"), ok()),
            call(2, 4, 5, read("/a"), bytes("x")),
            call(2, 6, 7, stat("/a"), file(1)),
        ]);
    }

    #[test]
    fn calls_at_the_same_time_take_either_order() {
        for seen in ["xy", "yx"] {
            good(vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 9, append("/a", "x"), ok()),
                call(2, 3, 8, append("/a", "y"), ok()),
                call(3, 10, 11, read("/a"), bytes(seen)),
            ]);
        }
    }

    #[test]
    fn the_judge_reports_a_stale_read_after_an_acknowledged_write() {
        let lines = |read_from| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 3, write("/a", "old"), ok()),
                call(1, 4, 6, write("/a", "new"), ok()),
                call(2, read_from, 9, read("/a"), bytes("old")),
            ]
        };
        good(lines(5));
        let why = bad(lines(7));
        let text = why.to_string();
        assert_eq!((why.next, why.says.as_str()), (3, "\"new\""));
        assert!(text.contains("read /a => \"old\"") && text.contains("write /a = \"new\" => ok"), "{text}");
        assert!(text.contains("/a  File 0644 nlink 1 \"new\""), "{text}");
    }

    #[test]
    fn the_judge_reports_the_loss_of_an_acknowledged_create() {
        bad(vec![call(1, 0, 1, create("/a"), made()), call(2, 2, 3, stat("/a"), no(Errno::NotFound))]);
        bad(vec![call(1, 0, 1, create("/a"), made()), call(2, 2, 3, readdir("/"), names(&[]))]);
        bad(vec![call(1, 0, 1, create("/a"), made()), call(2, 2, 3, stat("/a"), no(Errno::Other(5)))]);
        bad(vec![call(1, 0, 1, create("/a"), made()), call(2, 2, 3, create("/a"), made())]);
    }

    #[test]
    fn the_judge_reports_a_create_that_took_effect_twice() {
        // The first create is applied again after another client has removed the file.
        bad(vec![
            call(1, 0, 9, create("/a"), made()),
            call(2, 1, 2, unlink("/a"), ok()),
            call(2, 3, 4, stat("/a"), no(Errno::NotFound)),
            call(2, 5, 6, stat("/a"), file(0)),
        ]);
        // The create is applied twice, and the client gets the answer to the second attempt: `Exists`.
        bad(vec![call(1, 0, 1, create("/a"), no(Errno::Exists)), call(1, 2, 3, stat("/a"), file(0))]);
    }

    #[test]
    fn two_exclusive_creates_that_both_succeed_are_found() {
        let both = |second| vec![call(1, 0, 5, create("/a"), made()), call(2, 1, 4, create("/a"), second)];
        good(both(no(Errno::Exists)));
        bad(both(made()));
    }

    #[test]
    fn the_judge_reports_a_half_visible_rename() {
        let during = |a: Outcome, b: Outcome| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 9, rename("/a", "/b"), ok()),
                call(2, 3, 4, lookup("/a"), a),
                call(2, 5, 6, lookup("/b"), b),
            ]
        };
        good(during(was_there(), was_there()));
        good(during(was_there(), no(Errno::NotFound)));
        good(during(no(Errno::NotFound), was_there()));
        // The file is visible under neither name.
        bad(during(no(Errno::NotFound), no(Errno::NotFound)));
        // A listing must show exactly one of the two names.
        let listed = |seen: &[&str]| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 9, rename("/a", "/b"), ok()),
                call(2, 3, 4, readdir("/"), names(seen)),
            ]
        };
        good(listed(&["b"]));
        bad(listed(&["a", "b"]));
        bad(listed(&[]));
    }

    #[test]
    fn the_judge_reports_a_doubled_lost_torn_or_reordered_append() {
        let seen = |seen| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 3, append("/a", "one"), ok()),
                call(1, 4, 5, append("/a", "two"), ok()),
                call(2, 6, 7, read("/a"), bytes(seen)),
            ]
        };
        good(seen("onetwo"));
        for wrong in ["oneonetwo", "one", "two", "onetw", "twoone", ""] {
            bad(seen(wrong));
        }
    }

    #[test]
    fn reads_that_go_back_in_time_are_found() {
        let reads = |second| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 9, write("/a", "new"), ok()),
                call(2, 3, 4, read("/a"), bytes("new")),
                call(3, 5, 6, read("/a"), bytes(second)),
            ]
        };
        good(reads("new"));
        bad(reads(""));
    }

    #[test]
    fn a_call_without_an_answer_may_have_taken_effect() {
        let after = |seen: &[&str]| vec![lost(1, 0, create("/a")), call(2, 5, 6, readdir("/"), names(seen))];
        good(after(&[]));
        good(after(&["a"]));
        bad(after(&["a", "b"]));
        // The create may take effect late, but once a listing has shown the name, the name must stay.
        let twice = |first: &[&str], second: &[&str]| {
            vec![
                lost(1, 0, create("/a")),
                call(2, 5, 6, readdir("/"), names(first)),
                call(2, 7, 8, readdir("/"), names(second)),
            ]
        };
        good(twice(&[], &["a"]));
        bad(twice(&["a"], &[]));
    }

    #[test]
    fn an_unanswered_call_may_depend_on_another_unanswered_call() {
        let lines = |with_mkdir: bool| {
            let mut lines = vec![lost(2, 1, create("/d/f")), call(3, 5, 6, lookup("/d/f"), was_there())];
            if with_mkdir {
                lines.push(lost(1, 0, mkdir("/d")));
            }
            lines
        };
        good(lines(true));
        bad(lines(false));
    }

    #[test]
    fn an_identity_stays_with_its_node() {
        let found = |number| Ok(Value::Found { kind: Kind::File, identity: Some(Identity(number)) });
        let lines = |second| {
            vec![
                call(1, 0, 1, create("/a"), made()),
                call(1, 2, 3, lookup("/a"), found(7)),
                call(1, 4, 5, rename("/a", "/b"), ok()),
                call(1, 6, 7, chmod(Path::of(Identity(7)), 0o644), ok()),
                call(2, 8, 9, lookup("/b"), second),
            ]
        };
        good(lines(found(7)));
        bad(lines(found(8)));
    }

    #[test]
    fn a_search_gives_up_at_its_work_limit() {
        let lines = vec![call(1, 0, 1, create("/a"), made()), call(1, 2, 3, stat("/a"), no(Errno::NotFound))];
        let history = story(lines);
        let verdict = check_within(&history, &empty_root(&history, 0o755), 1);
        let Verdict::GaveUp(why) = verdict else { panic!("{verdict:?}") };
        assert_eq!((why.placed, why.calls), (1, 2));
    }
}
