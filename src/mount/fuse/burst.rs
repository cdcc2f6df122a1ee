//! Recognises a burst of requests that are answered from memory.
//!
//! During a burst, the thread of a queue (`uring`) waits in its ring and not in its runtime. One system call
//! then sends an answer and fetches the next request, instead of four (decision 0014).
//! Holds: a burst ends as soon as a handler has to wait or leaves a task behind, and at the second tick
//! without requests.

/// A burst begins with this many requests, and needs as many for each tick. Fewer would not repay the timer.
const REQUESTS_MIN: usize = 8;

/// The recent requests of one queue.
#[derive(Debug, Default)]
pub struct Burst {
    request_count: usize,
    task_count: usize,
}

impl Burst {
    pub const fn is_on(&self) -> bool {
        self.request_count >= REQUESTS_MIN
    }

    pub const fn note_request(&mut self) {
        self.request_count = self.request_count.saturating_add(1);
    }

    /// Notes how many tasks the thread's runtime has. A change ends the burst: a release or a read-ahead goes
    /// on after its answer, and a caller on another processor may wait for it.
    pub const fn note_tasks(&mut self, task_count: usize) {
        if task_count != self.task_count {
            self.task_count = task_count;
            self.end();
        }
    }

    /// Notes that the timer of the ring has run out.
    pub const fn tick(&mut self) {
        self.request_count = if self.request_count >= 2 * REQUESTS_MIN { REQUESTS_MIN } else { 0 };
    }

    pub const fn end(&mut self) {
        self.request_count = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_lasts_only_while_requests_keep_coming() {
        let mut burst = Burst::default();
        let is_on_after_tick = [1000, REQUESTS_MIN, REQUESTS_MIN - 1, 1000, 0].map(|count| {
            (0..count).for_each(|_| burst.note_request());
            assert!(burst.is_on());
            burst.tick();
            burst.is_on()
        });
        assert_eq!(is_on_after_tick, [true, true, false, true, false]);
    }

    #[test]
    fn a_new_task_ends_a_burst_but_a_lasting_one_prevents_none() {
        let mut burst = Burst::default();
        let is_on = [0, 1, 1, 2].map(|task_count| {
            (0..REQUESTS_MIN).for_each(|_| burst.note_request());
            burst.note_tasks(task_count);
            burst.is_on()
        });
        assert_eq!(is_on, [true, false, true, false]);
    }
}
