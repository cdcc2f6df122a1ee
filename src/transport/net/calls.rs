//! Request multiplexing: matches replies to the calls in flight on one connection, and times calls out.
//!
//! The table is a slab with generational indexes. Each call has a slot, which its request id names. The link
//! puts the answer in, and the caller awaits it there. A call may let progress on the connection move its
//! deadline, so that a slow transfer is not taken for a dead peer.
//!
//! Holds: a slot has one caller, and is free again when that caller has taken its answer or has gone away; a
//! late reply finds another generation number in the slot and is dropped; after [`Calls::close`] no caller
//! waits.
//! Not here: the clock. The users of this table give the current time as an argument.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::Instant;
use crate::wire::RpcError;

use super::Reply;

/// A reply may have to wait behind this many bytes of other replies: those to all requests that a bulk
/// connection has in flight. If more have arrived, the call's own reply is not among those that wait.
const OVERTAKEN_MAX: u64 = 64 * crate::types::BLOCK_LEN_MAX as u64;

/// Answer to a call.
pub(super) type CallAnswer = Result<Reply, RpcError>;

/// The table of slots. The id of a request names its slot, and the slot's generation number:
/// `generation << 32 | index`.
#[derive(Debug, Default)]
pub(super) struct Calls {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    slots: Vec<Slot>,
    free: Vec<u32>,
    closed: bool,
    /// The time of the next sweep for expired calls. `None`: the sweeper sleeps until a call wakes it.
    armed: Option<Instant>,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    state: State,
    started: Instant,
    deadline: Instant,
    patience: Option<Duration>,
    /// The place in the outbox at which the request ends.
    end: u64,
    /// When the request was last seen moving towards the peer.
    moved: Instant,
    /// Bytes of long replies that have arrived while the call waits.
    overtaken: u64,
    waker: Option<Waker>,
}

/// How long a call waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallWait {
    pub(super) started: Instant,
    pub(super) deadline: Instant,
    /// If given, each progress moves the deadline to this long after it.
    pub(super) patience: Option<Duration>,
}

/// What has moved on a connection since the last look.
pub(super) struct Moved {
    /// The places in the outbox that the peer had reached then, and has reached now. `None` if it has
    /// acknowledged nothing.
    pub(super) sent: Option<(u64, u64)>,
    /// Bytes of long replies that have arrived.
    pub(super) streamed: u64,
}

#[derive(Debug)]
enum State {
    Free,
    Waiting,
    Answered(CallAnswer),
}

/// A call that has begun.
pub(super) struct BegunCall {
    /// Its request id.
    pub(super) id: u64,
    /// True if the sweeper (the code that fails expired calls) must be woken, because its next sweep would
    /// come after this call's deadline.
    pub(super) arm: bool,
}

/// A call whose deadline has passed.
pub(super) struct Expired {
    /// Its request id.
    pub(super) id: u64,
    /// When it began.
    pub(super) started: Instant,
    /// When its request was last seen moving towards the peer.
    pub(super) moved: Instant,
}

fn place(id: u64) -> u32 {
    (id & 0xffff_ffff) as u32
}

fn index(id: u64) -> usize {
    place(id) as usize
}

impl Table {
    /// The slot of a call that still waits.
    fn waiting(&mut self, id: u64) -> Option<&mut Slot> {
        let slot = self.slots.get_mut(index(id))?;
        let is_it = u64::from(slot.generation) == id >> 32 && matches!(slot.state, State::Waiting);
        is_it.then_some(slot)
    }
}

impl Calls {
    /// Takes a slot; `None` if the connection is closed.
    pub(super) fn begin(&self, wait: CallWait) -> Option<BegunCall> {
        let CallWait { started, deadline, patience } = wait;
        let mut table = self.table.lock();
        if table.closed {
            return None;
        }
        let index = match table.free.pop() {
            Some(index) => index,
            None => u32::try_from(table.slots.len()).ok()?,
        };
        // Generation 0 is never used, so that no id is 0.
        let before = table.slots.get(index as usize).map_or(0, |slot| slot.generation);
        let generation = before.wrapping_add(1).max(1);
        let state = State::Waiting;
        let slot = Slot {
            generation,
            state,
            started,
            deadline,
            patience,
            end: u64::MAX,
            moved: started,
            overtaken: 0,
            waker: None,
        };
        match table.slots.get_mut(index as usize) {
            Some(free) => *free = slot,
            None => table.slots.push(slot),
        }
        let id = u64::from(generation) << 32 | u64::from(index);
        let arm = table.armed.is_none_or(|armed| deadline < armed);
        if arm {
            table.armed = Some(deadline);
        }
        Some(BegunCall { id, arm })
    }

    /// Notes the place in the outbox at which the request `id` ends.
    pub(super) fn pushed(&self, id: u64, end: u64) {
        if let Some(slot) = self.table.lock().waiting(id) {
            slot.end = end;
        }
    }

    /// Notes progress. It counts for the calls whose requests had not arrived yet, and for those whose
    /// replies may wait behind the long ones. Later requests and short replies prove nothing about a call.
    pub(super) fn moved(&self, moved: &Moved, now: Instant) {
        let mut table = self.table.lock();
        for slot in table.slots.iter_mut().filter(|slot| matches!(slot.state, State::Waiting)) {
            if moved.sent.is_some_and(|(_, reached)| reached < slot.end) {
                slot.moved = now;
            }
            let is_sent = moved.sent.is_some_and(|(before, _)| before < slot.end);
            let is_awaited = moved.streamed > 0 && slot.overtaken < OVERTAKEN_MAX;
            slot.overtaken += moved.streamed;
            if let Some(patience) = slot.patience
                && (is_sent || is_awaited)
            {
                slot.deadline = now + patience;
            }
        }
    }

    /// Notes that the peer makes progress with the requests of this connection.
    pub(super) fn prolong(&self, now: Instant) {
        let mut table = self.table.lock();
        for slot in table.slots.iter_mut().filter(|slot| matches!(slot.state, State::Waiting)) {
            if let Some(patience) = slot.patience {
                slot.deadline = now + patience;
            }
        }
    }

    /// Answers many calls under one lock, then wakes their callers. Returns the time at which the last of
    /// these calls began. An answer is dropped if its caller has gone away.
    pub(super) fn answer(
        &self,
        answers: &mut Vec<(u64, CallAnswer)>,
        wakers: &mut Vec<Waker>,
    ) -> Option<Instant> {
        let mut latest = None;
        {
            let mut table = self.table.lock();
            for (id, answer) in answers.drain(..) {
                if let Some(slot) = table.waiting(id) {
                    slot.state = State::Answered(answer);
                    latest = Some(slot.started);
                    wakers.extend(slot.waker.take());
                }
            }
        }
        wakers.drain(..).for_each(Waker::wake);
        latest
    }

    /// The answer to call `id`, once it has arrived.
    pub(super) fn poll(&self, id: u64, cx: &mut Context<'_>) -> Poll<CallAnswer> {
        let mut table = self.table.lock();
        let slot = &mut table.slots[index(id)];
        match std::mem::replace(&mut slot.state, State::Waiting) {
            State::Answered(answer) => {
                slot.state = State::Free;
                table.free.push(place(id));
                Poll::Ready(answer)
            }
            State::Waiting => {
                if !slot.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                    slot.waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            State::Free => unreachable!("call {id:#x} is polled after its end"),
        }
    }

    /// Frees the slot of call `id`, whose caller went away without taking the answer. Returns true if the
    /// peer may still be working on the request.
    pub(super) fn forget(&self, id: u64) -> bool {
        let mut table = self.table.lock();
        let slot = &mut table.slots[index(id)];
        let was_waiting = matches!(slot.state, State::Waiting);
        slot.state = State::Free;
        slot.waker = None;
        table.free.push(place(id));
        was_waiting
    }

    /// The calls whose deadline has passed, and the time of the next sweep (`None`: no call waits).
    pub(super) fn sweep(&self, now: Instant) -> (Vec<Expired>, Option<Instant>) {
        let mut table = self.table.lock();
        let mut expired = Vec::new();
        let mut next: Option<Instant> = None;
        for (index, slot) in table.slots.iter().enumerate() {
            if !matches!(slot.state, State::Waiting) {
                continue;
            }
            if slot.deadline <= now {
                let id = u64::from(slot.generation) << 32 | index as u64;
                expired.push(Expired { id, started: slot.started, moved: slot.moved });
            } else if next.is_none_or(|next| slot.deadline < next) {
                next = Some(slot.deadline);
            }
        }
        table.armed = next;
        (expired, next)
    }

    /// The time of the next sweep.
    pub(super) fn armed(&self) -> Option<Instant> {
        self.table.lock().armed
    }

    /// Number of calls that have no answer yet, or whose answer was not taken yet.
    pub(super) fn count(&self) -> usize {
        let table = self.table.lock();
        table.slots.len() - table.free.len()
    }

    /// Fails all calls that wait. No call can begin afterwards.
    pub(super) fn close(&self, error: &RpcError) {
        let mut wakers = Vec::new();
        {
            let mut table = self.table.lock();
            table.closed = true;
            for slot in &mut table.slots {
                if matches!(slot.state, State::Waiting) {
                    slot.state = State::Answered(Err(error.clone()));
                    wakers.extend(slot.waker.take());
                }
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_progress_prolongs_a_patient_call() {
        let calls = Calls::default();
        let started = crate::runtime::now();
        let second = Duration::from_secs(1);
        let begin = |patience, end| {
            let id = calls.begin(CallWait { started, deadline: started + second * 2, patience }).unwrap().id;
            calls.pushed(id, end);
            id
        };
        let expired = |at: u32| {
            let ids = Vec::from_iter(calls.sweep(started + second * at).0.iter().map(|call| call.id));
            ids.iter().for_each(|id| assert!(calls.forget(*id)));
            ids
        };
        let first = begin(Some(second * 2), 100);
        let hard = begin(None, 200);
        let last = begin(Some(second * 2), 300);
        calls.moved(&Moved { sent: Some((0, 150)), streamed: 0 }, started + second);
        assert_eq!(expired(2), [hard]);
        calls.moved(&Moved { sent: Some((150, 300)), streamed: 0 }, started + second * 2);
        assert_eq!(expired(3), [first]);
        calls.moved(&Moved { sent: None, streamed: OVERTAKEN_MAX }, started + second * 3);
        assert!(expired(4).is_empty());
        calls.moved(&Moved { sent: None, streamed: 1 }, started + second * 4);
        assert_eq!(expired(5), [last], "so many replies have passed that its own is not in the queue");

        let queued = begin(Some(second * 2), 400);
        let hard = begin(None, 500);
        calls.prolong(started + second);
        assert_eq!([expired(2), expired(3)], [[hard], [queued]]);
    }
}
