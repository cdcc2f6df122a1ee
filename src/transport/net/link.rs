//! The two directions of one connection: an [`Outbox`] that many tasks fill, and a [`BufferedLink`] that one
//! task drives.
//!
//! Both ends of a connection use these types. Holds: one task owns the socket. That task reads all bytes that
//! are there, hands every frame to its [`Side`], then writes what was queued meanwhile in one
//! vectored write. So all calls in flight share the cost of a system call, and a single call waits for no
//! other.
//!
//! ```text
//!   callers or handlers --push--> Outbox --swap--> Link.writing --writev--> socket
//!                    Side::frame <--decode-- Link.input <--read-- socket
//!                      a large frame: Link.body <--read--'
//! ```

use std::collections::VecDeque;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use crate::runtime::{BUFFER_KEPT_MIN, Buffer, Instant, Interval, interval, now, timeout, yield_now};
use crate::wire::frame::{Decoder, Frame, FrameError};

use super::outbox::Outbox;
use super::pipe::Pipe;

/// Size of a read buffer. Small frames are slices of this buffer. A loopback socket delivers 64 KiB at once.
const READ_LEN: usize = 64 << 10;
/// If the read buffer has less room than this, a new buffer is allocated for the next read.
const READ_ROOM_MIN: usize = 4 << 10;
/// Length of a read after a large frame. Another large frame is likely, and the part of its body that comes
/// with its header has to be copied.
const HEADER_READ_LEN: usize = 1 << 10;
/// How long a connection may dispatch frames before it yields to the other connections of its thread.
/// Handlers start in the task that reads the requests, and one read may bring hundreds of requests.
const TURN: Duration = Duration::from_millis(2);
/// Maximum number of slices in one vectored write. Linux allows 1024, but 64 slices are enough for 32 frames
/// with blocks.
const SLICES_MAX: usize = 64;
/// Time between two looks at the progress of a calling side, while bytes are on their way.
const LOOK: Duration = Duration::from_millis(100);

/// The calling or the serving end of a connection. The link hands it the frames that arrive.
pub(super) trait Side {
    /// Takes one frame that has arrived.
    fn frame(&mut self, frame: Frame) -> Result<(), FrameError>;

    /// Called after all frames of one read have been passed to `frame`.
    fn batch_end(&mut self) {}

    /// Called after a read of `_len` bytes. `_is_amid` is true if the last bytes belong to an incomplete
    /// frame.
    fn received(&mut self, _len: usize, _is_amid: bool) {}

    /// True if this side wants to know how its bytes move ([`Side::moved`]).
    fn follows_progress(&self) -> bool {
        false
    }

    /// Called every [`LOOK`] while bytes are on their way. The peer has acknowledged `_delivered` bytes so
    /// far. `_streams` is true if a part of a long frame has arrived since the last call.
    fn moved(&mut self, _delivered: u64, _streams: bool) {}

    /// Called every few seconds.
    fn tick(&mut self, _pipe: &Pipe) {}

    /// Polls the handlers that run in the task of the link. Returns `Ready` if they have pushed a frame.
    fn poll(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    /// True while other tasks are likely to push soon. The link lets them run before it writes.
    fn expects_more(&self) -> bool;

    /// True if this side has no work left. After [`BufferedLink::stop_reading`], the link ends only when this
    /// is true.
    fn is_done(&self) -> bool {
        true
    }
}

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Broken {
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The operating system reported an error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer sent a frame that breaks a rule.
    #[error("{error}")]
    Frame {
        /// The rule.
        error: FrameError,
        /// The id of the request, if known.
        id: Option<u64>,
    },
    /// The peer stopped in the middle of a frame, or stopped reading.
    #[error("no progress for {0:?}")]
    Stalled(Duration),
    /// The key of one end was replaced or revoked, or has expired.
    #[error("{0}")]
    Outlived(String),
}

impl Broken {
    /// True if this end has given the connection up because the peer seemed silent.
    pub(super) fn is_silence(&self) -> bool {
        match self {
            Self::Stalled(_) => true,
            Self::Io(error) => error.kind() == io::ErrorKind::TimedOut,
            Self::Closed | Self::Frame { .. } | Self::Outlived(_) => false,
        }
    }
}

enum Event {
    Read(usize),
    Written,
    Queued,
    Look,
    Tick,
}

/// The body of a large frame while it arrives. In this buffer, the payload has the same page alignment as it
/// will have in the file of its block, so direct I/O can write the payload without a copy.
struct Body {
    memory: Buffer,
    filled: usize,
}

/// One connection and its buffers.
pub(super) struct BufferedLink {
    pipe: Pipe,
    input: BytesMut,
    /// Most bytes of the next read into `input`. Grows with each read that reaches it.
    input_step: usize,
    body: Option<Body>,
    decoder: Decoder,
    writing: VecDeque<Bytes>,
    writing_bytes: usize,
    /// Reading pauses while more bytes than this wait to be sent. So a peer that reads no replies cannot make
    /// the server produce more replies.
    pause_above: usize,
    stall: Duration,
    ticks: Interval,
    looks: Interval,
    /// Bytes that the peer had acknowledged at the last look.
    delivered: u64,
    delivered_at: Instant,
    /// True if a read has ended amid a frame since the last look.
    streams: bool,
    read_at: Instant,
    written_at: Instant,
    reading: bool,
    /// True if the socket's send buffer has been full since the last time that everything was written.
    lagging: bool,
    paused: bool,
    /// True if `input` may hold complete frames that were not dispatched, because too much waits to be sent
    /// or because this connection's turn was over.
    holds_frames: bool,
}

impl BufferedLink {
    pub(super) fn new(pipe: Pipe, decoder: Decoder, pause_above: usize, stall: Duration) -> Self {
        let at = now();
        Self {
            pipe,
            input: BytesMut::with_capacity(READ_LEN),
            input_step: usize::MAX,
            body: None,
            decoder,
            writing: VecDeque::new(),
            writing_bytes: 0,
            pause_above,
            stall,
            ticks: interval((stall / 4).max(Duration::from_millis(1))),
            looks: interval(LOOK),
            delivered: 0,
            delivered_at: at,
            streams: false,
            read_at: at,
            written_at: at,
            reading: true,
            lagging: false,
            paused: false,
            holds_frames: false,
        }
    }

    pub(super) fn decoder(&mut self) -> &mut Decoder {
        &mut self.decoder
    }

    /// Reads a single frame, for the hellos. The caller limits the time.
    pub(super) async fn read_frame(&mut self) -> Result<Frame, Broken> {
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(frame);
            }
            self.reserve_for_read();
            if std::future::poll_fn(|cx| self.poll_read(cx)).await? == 0 {
                return Err(Broken::Closed);
            }
        }
    }

    /// Writes everything that is queued. The caller limits the time.
    pub(super) async fn flush(&mut self, outbox: &Outbox) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_flush(cx, outbox)).await
    }

    /// Call this after a last error was sent to the peer. Closes our direction, then reads and discards bytes
    /// for at most `bound`. Closing a socket with unread bytes would reset the connection, and the peer could
    /// lose that last error.
    #[macros::boxed]
    pub(super) async fn linger(&mut self, bound: Duration) {
        match timeout(bound, self.pipe.drain()).await {
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(error)) => logs::debug!(%error, "connection broke while it was being closed"),
        }
    }

    /// Sets how long the peer may acknowledge nothing.
    pub(super) fn set_silence(&self, silence: Duration) -> io::Result<()> {
        self.pipe.set_silence(silence)
    }

    /// See [`Pipe::move_here`].
    pub(super) fn move_here(&mut self) -> io::Result<()> {
        self.pipe.move_here()
    }

    /// Makes the end of this link discard what the socket has not sent. Otherwise the kernel would go on
    /// sending it, beside the next connection.
    pub(super) fn discard(&self) {
        self.pipe.discard();
    }

    /// Stops reading. [`BufferedLink::run`] continues until its side is done.
    pub(super) fn stop_reading(&mut self) {
        self.reading = false;
    }

    /// Moves frames in both directions until the connection breaks. After [`BufferedLink::stop_reading`],
    /// also ends once `side` is done and everything is written. Dropping the future loses nothing: all state
    /// is in the link.
    pub(super) async fn run(&mut self, outbox: &Outbox, side: &mut impl Side) -> Result<(), Broken> {
        self.read_at = now();
        self.written_at = self.read_at;
        // A frame may have arrived together with the hello.
        self.dispatch(outbox, side)?;
        loop {
            if self.holds_frames && !self.is_backed_up(outbox) {
                // Yield to the other connections of this thread, then poll the handlers of this one.
                yield_now().await;
                // The result of `poll` is not needed, because the outbox is written below in any case.
                let _ = std::future::poll_fn(|cx| Poll::Ready(side.poll(cx))).await;
                self.dispatch(outbox, side)?;
                self.flush_some(outbox).await?;
                if self.holds_frames && !self.is_backed_up(outbox) {
                    continue;
                }
            }
            if !self.reading && side.is_done() && self.writing.is_empty() && outbox.byte_count() == 0 {
                return Ok(());
            }
            match std::future::poll_fn(|cx| self.poll_event(cx, outbox, side)).await? {
                Event::Read(0) => return Err(Broken::Closed),
                Event::Read(len) => {
                    self.read_at = now();
                    self.dispatch(outbox, side)?;
                    let is_amid = self.decoder.is_amid(&self.input);
                    self.streams |= is_amid;
                    side.received(len, is_amid);
                    self.flush_some(outbox).await?;
                }
                Event::Queued => {
                    // The first task that pushed has woken this task, and other tasks are about to push too.
                    // Yield once, so that a single write sends all their frames.
                    if side.expects_more() {
                        yield_now().await;
                        // The result of `poll` is not needed, because the outbox is written below in any
                        // case.
                        let _ = std::future::poll_fn(|cx| Poll::Ready(side.poll(cx))).await;
                    }
                    self.flush_some(outbox).await?;
                }
                Event::Written => {}
                Event::Look => {
                    self.look(outbox);
                    side.moved(self.delivered, std::mem::take(&mut self.streams));
                }
                Event::Tick => {
                    side.tick(&self.pipe);
                    if !self.writing.is_empty() && !side.follows_progress() {
                        self.look(outbox);
                    }
                    self.check_progress()?;
                }
            }
        }
    }

    /// Asks the kernel what the peer has acknowledged. That a socket takes bytes says too little: its buffer
    /// may hold many seconds of a slow link, and it takes more only when a third of that buffer is free.
    fn look(&mut self, outbox: &Outbox) {
        let delivered = outbox.taken().saturating_sub(self.pipe.unacknowledged());
        if delivered > self.delivered {
            self.delivered = delivered;
            self.delivered_at = now();
        }
    }

    fn check_progress(&self) -> Result<(), Broken> {
        let at = now();
        let owes_bytes = self.reading && self.decoder.is_amid(&self.input) && at - self.read_at > self.stall;
        let takes_none = !self.writing.is_empty() && at - self.written_at.max(self.delivered_at) > self.stall;
        if takes_none || (owes_bytes && !self.paused && !self.holds_frames) {
            Err(Broken::Stalled(self.stall))
        } else {
            Ok(())
        }
    }

    fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &Outbox,
        side: &mut impl Side,
    ) -> Poll<Result<Event, Broken>> {
        self.paused = self.is_backed_up(outbox);
        // Before the read, because a busy connection always has something to read.
        let is_under_way = self.streams || self.delivered < outbox.taken();
        if side.follows_progress() && is_under_way && self.looks.poll_tick(cx).is_ready() {
            return Poll::Ready(Ok(Event::Look));
        }
        if self.reading && !self.paused && !self.holds_frames {
            self.reserve_for_read();
            if let Poll::Ready(read) = self.poll_read(cx) {
                return Poll::Ready(Ok(Event::Read(read?)));
            }
        }
        let pushed = side.poll(cx).is_ready();
        if self.writing.is_empty() {
            outbox.register(cx.waker());
            if pushed || outbox.byte_count() > 0 {
                return Poll::Ready(Ok(Event::Queued));
            }
        } else if let Poll::Ready(written) = self.poll_flush(cx, outbox) {
            written?;
            return Poll::Ready(Ok(Event::Written));
        }
        self.ticks.poll_tick(cx).map(|_| Ok(Event::Tick))
    }

    /// True if so many bytes wait to be sent that reading must pause. Always false at the calling end: if
    /// both ends paused, each would wait for the other to read, and they would deadlock.
    fn is_backed_up(&self, outbox: &Outbox) -> bool {
        self.pause_above != usize::MAX && self.writing_bytes + outbox.byte_count() > self.pause_above
    }

    /// Reads what has arrived, into the body of a large frame if one is under way, else into `input`.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Some(body) = &mut self.body else {
            let mut room = (&mut self.input).limit(self.input_step);
            let len = std::task::ready!(pin!(self.pipe.read_buf(&mut room)).poll(cx))?;
            if len == self.input_step {
                self.input_step = len.saturating_mul(16);
            }
            return Poll::Ready(Ok(len));
        };
        let mut room = ReadBuf::new(&mut body.memory[body.filled..]);
        std::task::ready!(Pin::new(&mut self.pipe).poll_read(cx, &mut room))?;
        let len = room.filled().len();
        body.filled += len;
        Poll::Ready(Ok(len))
    }

    fn reserve_for_read(&mut self) {
        if self.body.is_some() {
            return;
        }
        let lacking = self.decoder.lacking(&self.input);
        if let Some(header) = self.decoder.header()
            && lacking > 0
            && header.body_len() >= BUFFER_KEPT_MIN
        {
            // The payload begins at a page, so that a data server can write it to its disk without a copy.
            let mut memory = Buffer::new(header.body_len(), header.meta_len as usize, 0);
            let filled = self.input.len();
            memory[..filled].copy_from_slice(&self.input);
            self.input.clear();
            self.input_step = HEADER_READ_LEN;
            self.body = Some(Body { memory, filled });
            return;
        }
        let room = self.input.capacity() - self.input.len();
        if lacking > room || (room < READ_ROOM_MIN && lacking < READ_ROOM_MIN) {
            self.input.reserve(lacking.max(READ_LEN));
        }
    }

    fn decode(&mut self) -> Result<Option<Frame>, Broken> {
        let decoded = match self.body.take_if(|body| body.filled == body.memory.len()) {
            Some(Body { memory, filled }) => self.decoder.finish(memory.freeze(filled)).map(Some),
            None if self.body.is_some() => Ok(None),
            None => self.decoder.next(&mut self.input),
        };
        decoded.map_err(|error| Broken::Frame { error, id: self.decoder.id() })
    }

    fn dispatch(&mut self, outbox: &Outbox, side: &mut impl Side) -> Result<(), Broken> {
        let mut outcome = Ok(());
        let began = now();
        loop {
            self.holds_frames = self.is_backed_up(outbox) || began.elapsed() > TURN;
            if self.holds_frames {
                break;
            }
            match self.decode() {
                Ok(Some(frame)) => {
                    let id = frame.header.id;
                    if let Err(error) = side.frame(frame) {
                        outcome = Err(Broken::Frame { error, id: Some(id) });
                        break;
                    }
                }
                Ok(None) => break,
                Err(broken) => {
                    outcome = Err(broken);
                    break;
                }
            }
        }
        // Complete the batch even after a bad frame, because the frames before it were good.
        side.batch_end();
        outcome
    }

    /// Writes as much as the socket takes without waiting.
    async fn flush_some(&mut self, outbox: &Outbox) -> io::Result<()> {
        std::future::poll_fn(|cx| match self.poll_flush(cx, outbox) {
            Poll::Ready(written) => Poll::Ready(written),
            Poll::Pending => Poll::Ready(Ok(())),
        })
        .await
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>, outbox: &Outbox) -> Poll<io::Result<()>> {
        let mut moved = false;
        loop {
            if self.writing.is_empty() {
                outbox.take_into(&mut self.writing);
                self.writing_bytes = self.writing.iter().map(Bytes::len).sum();
                if self.writing.is_empty() {
                    if std::mem::take(&mut self.lagging) {
                        outbox.note_drained();
                    }
                    return Poll::Ready(Ok(()));
                }
                self.written_at = now();
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let mut count = 0;
            for (slice, part) in slices.iter_mut().zip(&self.writing) {
                *slice = IoSlice::new(part);
                count += 1;
            }
            let Poll::Ready(written) = self.pipe.poll_write(cx, &slices[..count]) else {
                if moved {
                    self.written_at = now();
                }
                outbox.note_blocked(self.written_at);
                self.lagging = true;
                return Poll::Pending;
            };
            let written = written?;
            moved = true;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            outbox.note_taken(written);
            self.advance(written);
        }
    }

    fn advance(&mut self, mut written: usize) {
        self.writing_bytes -= written;
        while written > 0 {
            let Some(front) = self.writing.front_mut() else { return };
            if front.len() > written {
                front.advance(written);
                self.written_at = now();
                return;
            }
            written -= front.len();
            self.writing.pop_front();
        }
    }
}
