//! A bounded queue of the newest events, in the memory of one metadata server.
//!
//! Like a ring buffer, the backlog drops its oldest events when it is full. It does not track its readers, so
//! a slow reader cannot hold it up. Such a reader learns that it has missed events.
//! Holds: the backlog has all events from `first` up to the log index `applied`.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::namespace::txn::events::{Ancestor, Event};
use crate::types::audit::Effect;
use crate::types::feed::{Cursor, Position};
use crate::types::{LogIndex, Name, Timestamp};

/// The backlog takes at most this many bytes. That is about 300,000 events, so a reader may pause while a
/// source tree of Linux is unpacked.
const LEN_MAX: u64 = 64 << 20;
/// One read returns at most this many events, because `apply` waits during the read.
const READ_EVENTS_MAX: usize = 4096;
/// The allocator adds about this many bytes to each allocation.
const OVERHEAD: usize = 16;

/// An event, with its position and the value of [`Backlog::added_len`] before it.
type Entry = (Position, Arc<Event>, u64);

/// The newest events.
#[derive(Debug, Default)]
pub struct Backlog {
    events: VecDeque<Entry>,
    /// The bytes of memory of all events so far, including the dropped ones.
    added_len: u64,
    first: Position,
    applied: LogIndex,
}

/// Events without a gap, and the position after them.
pub struct Stretch {
    pub(super) events: Vec<Entry>,
    pub(super) end: Position,
    pub(super) has_more: bool,
}

/// The events that a reader has yet to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unread {
    /// Their bytes of memory.
    pub len: u64,
    /// The time of the first one, if an audit ran.
    pub since: Option<Timestamp>,
}

impl Unread {
    /// How much of the backlog they take.
    #[must_use]
    pub const fn percent(self) -> u64 {
        self.len * 100 / LEN_MAX
    }
}

fn weight_of_name(name: &Name) -> usize {
    OVERHEAD + name.as_bytes().len()
}

fn weight_of_ancestor(dir: &Ancestor) -> usize {
    let acl = dir.acl.as_deref().map_or(0, |acl| {
        3 * OVERHEAD + size_of_val(acl) + size_of_val(&acl.users[..]) + size_of_val(&acl.groups[..])
    });
    size_of::<Ancestor>() + dir.name.as_ref().map_or(2 * OVERHEAD, weight_of_name) + acl
}

/// The bytes that an audit adds to an event. Lets the event share its origin with the one before it.
fn weight_of_audit(event: &mut Event, last: Option<&Event>) -> usize {
    let Some(stamp) = event.stamp.as_deref_mut() else { return 0 };
    let mut len = 2 * OVERHEAD + size_of_val(stamp) + event.effects.iter().map(Effect::weight).sum::<usize>();
    match (&mut stamp.1.origin, last.and_then(|last| last.stamp.as_ref()?.1.origin.as_ref())) {
        (Some(origin), Some(shared)) if *origin == *shared => *origin = shared.clone(),
        (Some(origin), _) => len += 8 * OVERHEAD + size_of_val(&**origin) + origin.weight(),
        (None, _) => {}
    }
    let Some((way, deed)) = event.deed.as_deref() else { return len };
    len += way.iter().flat_map(|way| way.iter()).map(weight_of_ancestor).sum::<usize>();
    len + 5 * OVERHEAD + size_of_val(deed) + deed.weight()
}

impl Backlog {
    /// The backlog of a state that has reached `applied` without this process applying the log.
    #[must_use]
    pub fn after(applied: LogIndex) -> Self {
        Self { first: (applied.0 + 1, 0), applied, ..Self::default() }
    }

    /// Takes the events of the next log entry.
    pub fn add(&mut self, index: LogIndex, events: Vec<Event>) {
        self.applied = index;
        for (number, mut event) in (0..).zip(events) {
            let last = self.events.back().and_then(|(_, last, _)| last.at.as_ref());
            // Half of the queue may be spare room.
            let mut len = 2 * size_of::<Entry>() + size_of::<Event>() + OVERHEAD;
            len += weight_of_audit(&mut event, self.events.back().map(|(_, last, _)| &**last));
            len +=
                event.permissions.iter().flat_map(|both| both.iter()).map(weight_of_ancestor).sum::<usize>();
            for (way, name) in event.at.iter_mut().chain(&mut event.from) {
                len += weight_of_name(name);
                match last {
                    Some((shared, _)) if *shared == *way => *way = shared.clone(),
                    _ => len += way.iter().map(weight_of_ancestor).sum::<usize>(),
                }
            }
            self.events.push_back(((index.0, number), Arc::new(event), self.added_len));
            self.added_len += len as u64;
            while let Some(&((index, number), _, before)) = self.events.front()
                && self.added_len - before > LEN_MAX
            {
                self.events.pop_front();
                self.first = (index, number + 1);
            }
        }
    }

    /// The position from which no event is missing.
    pub(super) const fn first(&self) -> Position {
        self.first
    }

    /// The position after the newest event.
    pub(super) fn newest(&self) -> Position {
        self.events.back().map_or(self.first, |((index, number), ..)| (*index, number + 1))
    }

    /// The events after `cursor` that the backlog still has.
    #[must_use]
    pub fn unread(&self, cursor: Cursor) -> Unread {
        let start = self.events.partition_point(|kept| kept.0 < cursor.next);
        self.events.get(start).map_or_else(Unread::default, |(_, event, before)| Unread {
            len: self.added_len - before,
            since: event.stamp.as_ref().map(|stamp| stamp.0),
        })
    }

    /// The next events from `from` on, up to the log index `until`. `None` if some may be missing.
    #[must_use]
    pub fn read(&self, from: Position, until: LogIndex) -> Option<Stretch> {
        (from >= self.first).then(|| {
            let end = from.max((until.min(self.applied).0 + 1, 0));
            let [start, stop] = [from, end].map(|edge| self.events.partition_point(|kept| kept.0 < edge));
            let mut rest = self.events.range(start..stop);
            let events = rest.by_ref().take(READ_EVENTS_MAX).cloned().collect();
            let more = rest.next().map(|kept| kept.0);
            Stretch { events, end: more.unwrap_or(end), has_more: more.is_some() }
        })
    }
}
