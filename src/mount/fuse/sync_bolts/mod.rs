//! Makes `sync(2)` and `syncfs(2)` wait for the filesystem, on kernels that send no SYNCFS (decision 0120).
//!
//! Both calls wait for the kernel's flusher, and the flusher waits for a dirty page that is locked. A hidden
//! file with such a page is a *bolt* (`bolt_file`). When the flusher comes, `bolt_keeper` has the filesystem
//! store its changes, and then releases the bolt.
//!
//! Holds: a change that is not durable gets its answer only while a bolt is set. A mount without such changes
//! has no bolt, so it keeps no request open, and delays neither a suspend nor an unmount.

pub(super) mod bolt_file;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::Sender;

use tokio::sync::oneshot;

pub(super) use self::bolt_file::is_bolt;
use self::bolt_file::{BoltWrite, Reaction};
use super::answer::Answer;
use super::error::Errno;
use super::filesystem::Filesystem;
use super::op::Request;

/// Answers a write with success or an error.
pub(super) type WriteReply = Box<dyn FnOnce(Result<(), Errno>) + Send>;

pub(super) enum Event {
    /// A change waits for a bolt, until the sender is dropped or gets an error.
    Wanted(oneshot::Sender<Errno>),
    /// A handover waits for the end of all bolts, in the same way.
    Rest(oneshot::Sender<Errno>),
    /// The mount ends.
    Closed,
    Write(u64, BoltWrite, WriteReply),
    /// The thread that has used this node has ended.
    Ended(u64, Result<(), Errno>),
    /// The private mount and all its threads have ended.
    Left(Result<(), Errno>),
    Stored(Result<(), Errno>),
}

/// What the keeper tells the requests.
#[derive(Debug, Default)]
pub(super) struct Flags {
    /// True while no change has to wait: a bolt is set, or bolts do not work here.
    pub(super) is_clear: AtomicBool,
    /// True once a trial has shown that a sync waits.
    pub(super) is_proven: AtomicBool,
}

/// The way to the keeper of a mount's bolts.
#[derive(Clone, Debug)]
pub struct SyncBolts {
    pub(super) events: Sender<Event>,
    pub(super) flags: Arc<Flags>,
}

impl SyncBolts {
    /// Call this between a change and its answer. Returns when any later sync will wait for the change. Fails
    /// if no bolt can be set, and the change cannot be stored either.
    pub(super) async fn cover(&self, filesystem: &impl Filesystem) -> Result<(), Errno> {
        if self.flags.is_clear.load(SeqCst) || !filesystem.has_unsynced() {
            return Ok(());
        }
        self.ask(Event::Wanted).await.map_or(Ok(()), Err)
    }

    /// True if a sync waits for a bolt on this machine.
    pub(super) async fn work(&self) -> bool {
        self.ask(Event::Wanted).await;
        self.flags.is_proven.load(SeqCst)
    }

    /// Has all changes stored, and returns when no bolt is left. No change may run meanwhile.
    pub(super) async fn rest(&self) {
        self.ask(Event::Rest).await;
    }

    /// Releases all bolts for good.
    pub(super) fn close(&self) {
        tell(&self.events, Event::Closed);
    }

    async fn ask(&self, event: fn(oneshot::Sender<Errno>) -> Event) -> Option<Errno> {
        let (waiter, done) = oneshot::channel();
        tell(&self.events, event(waiter));
        done.await.ok()
    }

    /// Serves a request for the file of a bolt.
    pub(super) fn serve(
        &self,
        request: &Request,
        reply: impl FnOnce(Result<Answer, Errno>) + Send + 'static,
    ) {
        match bolt_file::react(request) {
            Reaction::Answer(answer) => reply(answer),
            Reaction::Write(write, len) => {
                let reply = move |result: Result<(), Errno>| reply(result.map(|()| Answer::Written(len)));
                tell(&self.events, Event::Write(request.inode, write, Box::new(reply)));
            }
        }
    }
}

/// A keeper that has ended needs no news. A request in the event gets its answer when that is dropped.
pub(super) fn tell(events: &Sender<Event>, event: Event) {
    drop(events.send(event));
}
