//! The threads that use the files of bolts, in a private mount. They have none of the program's descriptors.

use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;

use crate::fuse::error::Errno;
use crate::fuse::private::Inside;
use crate::fuse::sync_bolts::bolt_file::{DIRTY_PAGES, len, locked_offset};
use crate::fuse::sync_bolts::{Event, tell};
use crate::fuse::sys::SharedMapping;

/// What a thread in the private mount does, and with which node.
pub(super) type Order = (fn(&Inside<'_>, u64) -> Result<(), Errno>, u64);

/// Gives each order a thread, until no more orders can come and all threads have ended.
pub(super) fn carry_out(
    inside: &Inside<'_>,
    orders: Receiver<Order>,
    events: &Sender<Event>,
) -> Result<(), Errno> {
    thread::scope(|scope| {
        for (work, node) in orders {
            let job = move || tell(events, Event::Ended(node, work(inside, node)));
            if thread::Builder::new().name("fuse-bolt".into()).spawn_scoped(scope, job).is_err() {
                tell(events, Event::Ended(node, Err(Errno::AGAIN)));
            }
        }
    });
    Ok(())
}

fn open(inside: &Inside<'_>, node: u64) -> Result<OwnedFd, Errno> {
    match inside.open_for_writing(node) {
        // A read-only mount may become writable, or be joined by a writable one.
        Err(Errno::ROFS) => inside.mount.make_writable().and_then(|()| inside.open_for_writing(node)),
        opened => opened,
    }
}

/// Locks a dirty page, and returns when the transport has answered the write that holds the lock.
pub(super) fn hold(inside: &Inside<'_>, node: u64) -> Result<(), Errno> {
    let file = open(inside, node)?;
    // A fault that waits for a request could keep other threads of this program from mapping memory.
    rustix::io::pread(&file, &mut vec![0; len()][..], 0)?;
    let mapping = SharedMapping::of(&file, len())?;
    DIRTY_PAGES.into_iter().try_for_each(|page| mapping.dirty(page))?;
    match rustix::io::pwrite(&file, &[0], locked_offset()) {
        Err(Errno::CANCELED) => rustix::io::pwrite(&file, &[0], locked_offset() + 1).map(drop),
        other => other.and(Err(Errno::PROTO)),
    }
}

/// Calls `syncfs(2)`.
pub(super) fn sync(inside: &Inside<'_>, node: u64) -> Result<(), Errno> {
    rustix::fs::syncfs(open(inside, node)?)
}
