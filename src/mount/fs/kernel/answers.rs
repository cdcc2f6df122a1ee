//! Answers that the kernel may keep for longer than the client expects.
//!
//! Most callers soon send their next request, which proves that they woke in time. The other answers stay
//! here until they have surely expired. If the client gives up an inode of such an answer, the answer is
//! *outdated*, and the mount withholds the attributes of its directory.
//!
//! Holds: each thread has at most one answer that it has not taken, for a bounded time.
//! Not here: callers in another PID namespace, whose threads all have the number 0.

use std::collections::HashMap;
use std::time::Duration;

use crate::client::SLACK;
use crate::fs::wakeup::Wakeup;
use crate::runtime::{Instant, Sharded};

/// The kernel counts a time to live in ticks of at most this length.
pub(super) const TICK: Duration = Duration::from_millis(10);

/// The arrival of a request.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) struct Arrival {
    pub(in crate::fs) thread: u32,
    /// The node of the request; for a request about names, their directory.
    pub(in crate::fs) node: u64,
    pub(in crate::fs) at: Instant,
    /// [`Answers::given_up_count`] at that moment.
    given_up_count: u64,
}

#[derive(Debug)]
struct Answer {
    arrival: Arrival,
    /// The nodes of the names in the answer.
    children: Vec<u64>,
    /// The shortest and the longest time to live in the answer.
    ttls: (Duration, Duration),
    wakeup: Wakeup,
    is_outdated: bool,
    /// True if a name in the answer has got the long TTL instead.
    is_long: bool,
}

impl Answer {
    fn nodes(&self) -> impl Iterator<Item = u64> {
        self.children.iter().copied().chain([self.arrival.node])
    }
}

/// The answers to some of the threads.
#[derive(Debug, Default)]
struct Shard {
    /// By thread: the answer that the thread may not have taken yet.
    untaken: HashMap<u32, Answer>,
    /// Answers that may have been taken late, and when they expire.
    late: Vec<(Answer, Instant)>,
}

impl Shard {
    fn take(&mut self, thread: u32, now: Instant) {
        if let Some(answer) = self.untaken.remove(&thread)
            && now + TICK > answer.arrival.at + SLACK
        {
            let expiry = now + answer.ttls.1 + TICK;
            self.late.push((answer, expiry));
        }
    }

    fn all(&self) -> impl Iterator<Item = &Answer> {
        self.untaken.values().chain(self.late.iter().map(|(answer, _)| answer))
    }
}

/// Requests use this table side by side. Whoever outdates answers has it alone.
#[derive(Debug, Default)]
pub(super) struct Answers {
    shards: Sharded<Shard>,
    /// How often the client has given up inodes.
    given_up_count: u64,
    /// False if no answer is outdated.
    has_outdated: bool,
}

impl Answers {
    /// Notes a request. Its thread has taken the previous answer.
    pub(super) fn arrive(&self, thread: u32, node: u64, now: Instant) -> Arrival {
        self.shards.of(thread.into()).lock().take(thread, now);
        Arrival { thread, node, at: now, given_up_count: self.given_up_count }
    }

    /// Notes that the answer to a request gives `node` a time to live. False if the answer must give none.
    pub(super) fn give(&self, arrival: Arrival, node: u64, ttl: Duration) -> bool {
        // The client may have given up this very inode after it chose the time to live.
        if !self.is_undisturbed(arrival) || self.is_any_outdated(|answer| answer.arrival.node == node) {
            return false;
        }
        if arrival.thread != 0 {
            let mut shard = self.shards.of(arrival.thread.into()).lock();
            let answer = shard.untaken.entry(arrival.thread).or_insert_with(|| Answer {
                arrival,
                children: Vec::new(),
                ttls: (ttl, ttl),
                wakeup: Wakeup::of(arrival.thread),
                is_outdated: false,
                is_long: false,
            });
            answer.children.extend((node != arrival.node).then_some(node));
            answer.ttls = (answer.ttls.0.min(ttl), answer.ttls.1.max(ttl));
        }
        true
    }

    /// Notes that the answer to a request may get the long TTL.
    pub(super) fn note_long(&self, arrival: Arrival) {
        let mut shard = self.shards.of(arrival.thread.into()).lock();
        shard.untaken.entry(arrival.thread).and_modify(|answer| answer.is_long = true);
    }

    /// True if some thread may not have taken a name in `dir` with the long TTL yet.
    pub(super) fn has_untaken_long(&self, dir: u64) -> bool {
        let is_meant = |answer: &Answer| answer.is_long && answer.arrival.node == dir;
        self.shards.each().any(|shard| shard.lock().untaken.values().any(is_meant))
    }

    /// True if the client has given up no inode since a request arrived.
    pub(super) const fn is_undisturbed(&self, arrival: Arrival) -> bool {
        arrival.given_up_count == self.given_up_count
    }

    /// Outdates the answers about some nodes. Returns the nodes whose attributes the kernel must drop.
    pub(super) fn give_up(&mut self, is_meant: impl Fn(u64) -> bool) -> Vec<u64> {
        self.given_up_count += 1;
        let mut nodes = Vec::new();
        for Shard { untaken, late } in self.shards.each_mut() {
            for answer in untaken.values_mut().chain(late.iter_mut().map(|(answer, _)| answer)) {
                if !answer.is_outdated && answer.nodes().any(&is_meant) {
                    answer.is_outdated = true;
                    self.has_outdated = true;
                    nodes.extend(answer.nodes());
                }
            }
        }
        nodes
    }

    /// True if an outdated answer with names is meant. For attributes alone, it is enough that the kernel
    /// drops them.
    fn is_any_outdated(&self, is_meant: impl Fn(&Answer) -> bool) -> bool {
        let counts = |answer: &Answer| answer.is_outdated && !answer.children.is_empty() && is_meant(answer);
        self.has_outdated && self.shards.each().any(|shard| shard.lock().all().any(counts))
    }

    /// True if the caller of a request could go on to use an answer that is wrong by now: a name in the
    /// request's directory, or attributes that the same thread has brought into the kernel.
    pub(super) fn must_wait(&self, request: Arrival) -> bool {
        self.is_any_outdated(|Answer { arrival, children, ttls, .. }| {
            let is_own = arrival.thread == request.thread && children.contains(&request.node);
            (is_own || arrival.node == request.node) && request.at >= arrival.at + ttls.0 + SLACK
        })
    }

    /// True if some thread may not have taken an answer about `node` yet.
    pub(super) fn is_untaken(&mut self, node: u64) -> bool {
        let mut untaken = self.shards.each_mut().flat_map(|shard| shard.untaken.values());
        untaken.any(|answer| answer.nodes().any(|other| other == node))
    }

    /// The threads that have been silent for a tick since their answer.
    pub(super) fn silent(&mut self, now: Instant) -> Vec<Wakeup> {
        let untaken = self.shards.each_mut().flat_map(|shard| shard.untaken.values());
        untaken.map(|answer| answer.wakeup).filter(|wakeup| now >= wakeup.answered + TICK).collect()
    }

    /// Notes the result of a look at a silent thread.
    pub(super) fn looked(&self, wakeup: Wakeup, has_happened: bool, now: Instant) {
        let mut shard = self.shards.of(wakeup.thread.into()).lock();
        match shard.untaken.get_mut(&wakeup.thread).filter(|a| a.wakeup.answered == wakeup.answered) {
            Some(_) if has_happened => shard.take(wakeup.thread, now),
            Some(answer) => answer.wakeup = wakeup,
            None => {}
        }
    }

    /// Forgets expired answers. Returns the nodes of the requests whose answers outlive their time to live,
    /// and are not outdated yet.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<u64> {
        self.has_outdated = false;
        let mut nodes = Vec::new();
        for shard in self.shards.each_mut() {
            shard.late.retain(|(_, expiry)| now < *expiry);
            self.has_outdated |= shard.all().any(|answer| answer.is_outdated);
            let overdue = shard.all().filter(|a| !a.is_outdated && now >= a.arrival.at + a.ttls.0);
            nodes.extend(overdue.map(|answer| answer.arrival.node));
        }
        nodes
    }

    pub(super) fn is_empty(&mut self) -> bool {
        self.shards.each_mut().all(|shard| shard.untaken.is_empty() && shard.late.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: u64 = 5;
    const FILE: u64 = 6;

    #[test]
    fn a_directory_waits_until_an_outdated_name_is_taken_and_has_expired() {
        let mut answers = Answers::default();
        let start = crate::runtime::now();
        let lookup = answers.arrive(1, DIR, start);
        assert!(answers.give(lookup, FILE, TICK));
        assert_eq!(answers.give_up(|node| node == FILE), [FILE, DIR]);
        let early = answers.arrive(2, DIR, start + TICK);
        assert!(!answers.must_wait(early) && !answers.give(early, DIR, TICK), "nothing has changed yet");
        let walk = answers.arrive(2, DIR, start + 10 * TICK);
        answers.expire(start + 50 * TICK);
        assert!(answers.must_wait(walk));
        let open = answers.arrive(1, FILE, start + 50 * TICK);
        assert!(answers.must_wait(walk) && answers.must_wait(open));
        answers.expire(start + 52 * TICK);
        assert!(!answers.must_wait(walk) && answers.is_empty());
    }

    #[test]
    fn an_answer_that_was_taken_in_time_is_forgotten() {
        let mut answers = Answers::default();
        let start = crate::runtime::now();
        let lookup = answers.arrive(1, DIR, start);
        assert!(answers.give(lookup, FILE, TICK));
        let next = answers.arrive(1, FILE, start + TICK / 4);
        assert!(answers.give_up(|_| true).is_empty());
        assert!(!answers.give(next, FILE, TICK), "it was given up during the request");
    }
}
