//! The kernel's FUSE protocol, over `/dev/fuse` and over io_uring.
//!
//! This module does the job of libfuse's low-level API: requests name inodes by number, and may be answered
//! in any order. Each handler is a future. The receiving thread polls it once, so an answer from a cache
//! wakes no other thread; a handler that has to wait continues as a task.
//!
//! [`Mount::start`] mounts a [`Filesystem`]. Requests of the kernel arrive there as [`Request`]s, and its
//! [`Answer`]s go back.
//! Not here: the contents of the filesystem; this module knows nothing of the client.
//!
//! ```text
//! kernel ── /dev/fuse or rings ── parse ──> Filesystem::call ──> encode ── the same way back
//!                                  forget, interrupt              Notifier: drop what you cached
//! ```

mod abi;
mod answer;
mod attach;
mod attr_refresh;
mod blocking_answers;
mod bolt_keeper;
mod burst;
mod connection;
mod dead_mounts;
mod device;
mod dir_page;
mod encode;
mod error;
mod filesystem;
mod handover_gate;
mod init;
mod interrupt;
mod lifecycle;
mod mount_check;
pub mod mountinfo;
mod mountpoint;
mod notification;
mod notify;
mod notify_threads;
mod op;
mod options;
mod parse;
mod path_walk;
mod private;
pub(crate) mod read_buffers;
mod request_timeout;
mod ring;
mod ring_memory;
mod serve;
mod session;
mod size_probe;
mod stats;
mod sync_bolts;
mod sys;
mod uring;

pub use answer::{Answer, Attr, DirPage, Entry, OpenFlags, Opened, Statfs};
pub use attach::{join, remount};
pub(crate) use attr_refresh::AttrRefresh;
pub use blocking_answers::MappedPages;
pub(crate) use connection::Connection;
pub use dead_mounts::{dead_mount_on, detach_uncovered};
pub(crate) use device::Device;
pub use error::{Errno, MountError};
pub use filesystem::Filesystem;
pub(crate) use handover_gate::{HeldCall, ReplyChannel};
pub use interrupt::Interrupt;
#[cfg(test)]
pub(super) use interrupt::Interrupts;
pub use mountinfo::FS_TYPE;
pub use mountpoint::receive;
pub use notification::Notification;
#[cfg(test)]
pub(super) use notify::Next;
pub use notify::{Notifier, QUEUE_MAX};
pub use op::{Caller, Lock, LockCall, LockKind, Op, Request, Seek, SetAttr, XattrMode};
pub(crate) use options::Shows;
pub use options::Submount;
pub use options::{Negotiated, Options, Transport};
pub(crate) use path_walk::PathWalker;
pub(crate) use private::{Inside, PrivateMount};
pub(crate) use request_timeout::may_abort;
pub use session::Mount;
pub(crate) use session::handover::{HandedTransport, Inherited};
pub use stats::{OpSnapshot, Stats, StatsSnapshot};
pub(crate) use sys::{boot_ticks, compare_open_files};
