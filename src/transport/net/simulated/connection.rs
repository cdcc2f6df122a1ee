//! Both ends of one simulated connection, and the packets between them.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::task::Waker;

use bytes::Bytes;

use super::HostId;

/// The limit for the unread bytes of one end, and for the bytes in transit. It models the kernel's buffers.
pub(super) const WINDOW: usize = 1 << 20;

/// How far the connection is established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The caller's request to connect reaches the listener's host at this time.
    Asking(u64),
    /// The answer reaches the caller at the time `at`.
    Answering { at: u64, refused: bool },
    /// Both ends know that the connection exists.
    Open,
}

/// One connection. In `ends`, the caller's end comes first.
#[derive(Debug)]
pub(super) struct SimulatedConnection {
    pub(super) stage: Stage,
    pub(super) ends: [End; 2],
}

/// The state of one end.
#[derive(Debug)]
pub(super) struct End {
    pub(super) host: HostId,
    pub(super) address: SocketAddr,
    /// Bytes that have arrived and were not read yet.
    pub(super) inbox: VecDeque<Bytes>,
    pub(super) inbox_len: usize,
    /// The other end has said that it sends nothing more.
    pub(super) is_closed: bool,
    /// Segments on their way to the other end, in order.
    pub(super) outbox: VecDeque<Segment>,
    pub(super) outbox_len: usize,
    /// This end sends nothing more.
    pub(super) is_shut: bool,
    pub(super) broken: Option<io::ErrorKind>,
    /// Halves of the stream that still exist.
    pub(super) halves: u8,
    /// No process on this host has the connection open any more.
    pub(super) is_gone: bool,
    /// How long the other end may stay silent, in nanoseconds.
    pub(super) silence: u64,
    /// When the other end last gave a sign of life.
    pub(super) heard: u64,
    /// When the other end last acknowledged bytes.
    pub(super) acknowledged: u64,
    /// The send time of the oldest bytes that were delivered but not acknowledged, because the way back is
    /// cut.
    pub(super) unacknowledged: Option<u64>,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

/// A segment on its way.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) sent: u64,
    pub(super) arrives: u64,
    /// True once the segment has had its turn at the lines on its way.
    pub(super) is_carried: bool,
    pub(super) what: What,
}

impl Segment {
    pub(super) fn len(&self) -> usize {
        if let What::Data(bytes) = &self.what { bytes.len() } else { 0 }
    }
}

/// Contents of a segment.
#[derive(Debug)]
pub(super) enum What {
    Data(Bytes),
    Close,
    Reset,
}

impl SimulatedConnection {
    /// True if a step at `now` would change nothing. That holds for most connections at most ticks.
    pub(super) fn is_at_rest(&self, now: u64) -> bool {
        let rests = |end: &End| {
            end.outbox.is_empty() && end.unacknowledged.is_none() && now - end.heard <= end.silence
        };
        matches!(self.stage, Stage::Open) && rests(&self.ends[0]) && rests(&self.ends[1])
    }
}

impl End {
    pub(super) fn new(host: HostId, address: SocketAddr, silence: u64, at: u64) -> Self {
        Self {
            host,
            address,
            inbox: VecDeque::new(),
            inbox_len: 0,
            is_closed: false,
            outbox: VecDeque::new(),
            outbox_len: 0,
            is_shut: false,
            broken: None,
            halves: 2,
            is_gone: false,
            silence,
            heard: at,
            acknowledged: at,
            unacknowledged: None,
            reader: None,
            writer: None,
        }
    }

    /// True if nothing more can come from this end.
    pub(super) fn is_over(&self) -> bool {
        self.is_gone && self.outbox.is_empty()
    }

    /// Sends a segment. It arrives after all earlier ones.
    pub(super) fn send(&mut self, what: What, sent: u64, arrives: u64) {
        let before = self.outbox.back().map_or(0, |segment| segment.arrives);
        if let What::Data(bytes) = &what {
            self.outbox_len += bytes.len();
        }
        self.outbox.push_back(Segment { sent, arrives: arrives.max(before), is_carried: false, what });
    }

    /// Breaks the connection at this end: nothing more is received or sent.
    pub(super) fn break_off(&mut self, why: io::ErrorKind, woken: &mut Vec<Waker>) {
        if self.broken.is_none() {
            self.broken = Some(why);
        }
        self.outbox.clear();
        self.outbox_len = 0;
        woken.extend(self.reader.take());
        woken.extend(self.writer.take());
    }

    /// Takes the first segment out of the outbox.
    pub(super) fn take_sent(&mut self) -> Option<Segment> {
        let segment = self.outbox.pop_front()?;
        if let What::Data(bytes) = &segment.what {
            self.outbox_len -= bytes.len();
        }
        Some(segment)
    }

    /// No process on this host has the connection open any more.
    pub(super) fn forget(&mut self) {
        self.is_gone = true;
        self.inbox.clear();
        self.inbox_len = 0;
        self.reader = None;
        self.writer = None;
    }
}
