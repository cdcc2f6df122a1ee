//! Tells the kernel to drop what it has cached.
//!
//! Any code may call a [`Notifier`], including handlers, because it only adds to a queue. `notify_threads`
//! writes the notifications, because a notification may need a kernel lock, and the call that holds this lock
//! may be waiting for a handler.
//! Holds: the queue is bounded. Only the drops of cached pages wait for the kernel. The kernel may have to
//! wait for answers to other requests before it can finish such a drop, so each drop occupies a thread.
//! `barrier`, `drop_name` and `expire_name` bypass the queue: the calling thread writes them.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::error::Errno;
use super::notification::Notification;
use super::size_probe::SizeProbe;

/// Maximum number of notifications in the queue. The queue fills up if cached data becomes outdated faster
/// than the kernel drops it. [`Notifier::send`] reports that; the caller then waits, or relies on the cached
/// data to expire at the end of its ttl.
pub const QUEUE_MAX: usize = 64 << 10;

/// A request to drop pages of an inode. Its caller waits until they are dropped.
#[derive(Debug)]
pub struct PageDrop {
    /// The inode.
    pub inode: u64,
    /// Offset and length, as in [`Notification::Inode`].
    pub range: (u64, u64),
    /// True if the pages stay, and the kernel only learns that the file reaches the end of `range`.
    pub(crate) only_lengthens: bool,
    dropped: oneshot::Sender<()>,
}

impl PageDrop {
    /// Tells the caller that the kernel has dropped the pages. If this value is discarded without this call,
    /// the caller gets an error.
    pub fn done(self) {
        // The caller may have stopped waiting.
        let _ = self.dropped.send(());
    }
}

/// What the notifier thread has to do next.
#[derive(Debug)]
pub enum Next {
    /// Write a notification, which the kernel handles at once.
    Tell(Notification),
    /// Drop pages. The kernel may have to wait for the answers to other requests first, so this can take
    /// long.
    DropPages(PageDrop),
}

/// Sends notifications to the kernel. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub struct Notifier {
    queue: Arc<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

/// Writes a notification to the kernel.
#[derive(Clone)]
struct Writer(Arc<dyn Fn(&Notification) + Send + Sync>);

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writer")
    }
}

#[derive(Debug, Default)]
struct State {
    waiting: std::collections::VecDeque<Notification>,
    /// Pending page drops: at most one for each waiting caller.
    pages: std::collections::VecDeque<PageDrop>,
    /// Set while the filesystem is mounted.
    writer: Option<Writer>,
    size_probe: Option<SizeProbe>,
    closed: bool,
}

impl Notifier {
    /// Called when the filesystem is mounted, with the function that writes to its device.
    pub(super) fn connect(
        &self,
        size_probe: SizeProbe,
        write: impl Fn(&Notification) + Send + Sync + 'static,
    ) {
        let mut state = self.queue.state.lock();
        state.writer = Some(Writer(Arc::new(write)));
        state.size_probe = Some(size_probe);
    }

    fn write(&self, notification: &Notification) {
        let writer = self.queue.state.lock().writer.clone();
        if let Some(Writer(write)) = writer {
            write(notification);
        }
    }

    /// Makes the kernel drop the attributes of an inode, also those in answers that are still on their way.
    /// The kernel waits for no request to do that, so any handler may call this.
    pub(crate) fn barrier(&self, inode: u64) {
        self.write(&Notification::Inode { inode, pages: None });
    }

    /// Makes the kernel drop a name. Blocks while a call holds the lock of the directory, so no handler may
    /// call this.
    pub(crate) fn drop_name(&self, parent: u64, name: &[u8]) {
        self.write(&Notification::Entry { parent, name: Bytes::copy_from_slice(name) });
    }

    /// Makes the kernel ask for a name again. Blocks as [`Notifier::drop_name`] does.
    pub(crate) fn expire_name(&self, parent: u64, name: &[u8]) {
        self.write(&Notification::Expiry { parent, name: Bytes::copy_from_slice(name) });
    }

    /// Queues a notification. Returns false if the queue is full and the notification is lost. If the mount
    /// is gone, the notification is ignored.
    #[must_use]
    pub fn send(&self, notification: Notification) -> bool {
        let mut state = self.queue.state.lock();
        if state.closed {
            return true;
        }
        if state.waiting.len() >= QUEUE_MAX {
            return false;
        }
        state.waiting.push_back(notification);
        self.queue.changed.notify_one();
        true
    }

    /// Tells the kernel to drop all pages of an inode, and returns when they are gone.
    ///
    /// The kernel first writes back what programs have written to the pages: that arrives as
    /// [`Op::Write`](super::Op::Write) with `from_cache`. The kernel also waits for reads of pages that are
    /// under way. So a handler of a read, a write or a truncate must not call this, and a caller must not
    /// hold a lock that such a handler needs. Returns at once if the mount is gone.
    ///
    /// # Errors
    /// EAGAIN if the system could not start a thread.
    pub async fn drop_pages(&self, inode: u64) -> Result<(), Errno> {
        self.drop_range(inode, (0, 0)).await
    }

    /// Like [`Notifier::drop_pages`], but only for the pages that `range` (offset and length) touches. The
    /// handler of a write(2) may call this function, but only with a timeout.
    ///
    /// # Errors
    /// As [`Notifier::drop_pages`].
    pub async fn drop_range(&self, inode: u64, range: (u64, u64)) -> Result<(), Errno> {
        self.queue_drop(inode, range, false).await
    }

    /// Raises the kernel's size of a file to `size`. The kernel then waits for the last page, so the rules of
    /// [`Notifier::drop_pages`] apply. The size rises even if the caller stops waiting.
    pub(crate) async fn lengthen(&self, inode: u64, size: u64) -> Result<(), Errno> {
        match size.checked_sub(1) {
            Some(last) => self.queue_drop(inode, (last, 1), true).await,
            None => Ok(()),
        }
    }

    /// Lets the mount ask the kernel about its sizes, while the filesystem is mounted.
    pub(crate) fn size_probe(&self) -> Option<SizeProbe> {
        self.queue.state.lock().size_probe.clone()
    }

    async fn queue_drop(&self, inode: u64, range: (u64, u64), only_lengthens: bool) -> Result<(), Errno> {
        let (dropped, answer) = oneshot::channel();
        {
            let mut state = self.queue.state.lock();
            if state.closed {
                return Ok(());
            }
            state.pages.push_back(PageDrop { inode, range, only_lengthens, dropped });
            self.queue.changed.notify_one();
        }
        answer.await.map_err(|_| Errno::AGAIN)
    }

    /// Waits for the next notification, for the thread that writes them. `None` once the mount is gone.
    pub fn next(&self) -> Option<Next> {
        let mut state = self.queue.state.lock();
        loop {
            if state.closed {
                return None;
            }
            if let Some(pages) = state.pages.pop_front() {
                return Some(Next::DropPages(pages));
            }
            if let Some(notification) = state.waiting.pop_front() {
                return Some(Next::Tell(notification));
            }
            self.queue.changed.wait(&mut state);
        }
    }

    /// The next notification, if there is one.
    #[cfg(test)]
    pub fn try_next(&self) -> Option<Notification> {
        self.queue.state.lock().waiting.pop_front()
    }

    /// Called when the mount is gone: drops the queued notifications.
    pub fn close(&self) {
        let mut state = self.queue.state.lock();
        state.closed = true;
        state.writer = None;
        state.size_probe = None;
        state.waiting.clear();
        state.pages.drain(..).for_each(PageDrop::done);
        self.queue.changed.notify_all();
    }
}
