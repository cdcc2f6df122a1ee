//! `/dev/fuse`: reads requests, writes answers and notifications.
//!
//! Each reader thread has its own descriptor. The kernel keeps a separate list of requests in flight for each
//! descriptor, so the threads do not wait for the same lock. Each thread also reuses its own buffer. Without
//! the rings of io_uring, all requests arrive this way; with rings, only FORGET and INTERRUPT do.

use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::{Mode, OFlags};
use zerocopy::{FromBytes, IntoBytes};

use super::abi::{self, notify};
use super::encode::Encoded;
use super::error::{DEVICE, Errno};
use super::filesystem::Filesystem;
use super::handover_gate::ReplyChannel;
use super::notification::Notification;
use super::serve::{Server, Shared, Sink};

/// Room for everything in a request except the data of a write. The kernel refuses a buffer that is too short
/// for the headers of a request. Besides the headers, two names and an access list fit into this room.
const HEADERS_LEN: usize = 16 << 10;

/// Maximum number of pieces in one `writev(2)` on Linux (`UIO_MAXIOV`).
const PIECES_MAX: usize = 1024;

/// An open `/dev/fuse`. Clones share the descriptor.
#[derive(Clone, Debug)]
pub struct Device(Arc<OwnedFd>);

impl Device {
    /// Opens the device, for `mount(2)`.
    pub fn open() -> Result<Self, Errno> {
        let fd = rustix::fs::open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self(Arc::new(fd)))
    }

    /// A device that another program has opened.
    pub fn of(fd: OwnedFd) -> Self {
        Self(Arc::new(fd))
    }

    /// Another descriptor for the same mount. An answer must be written to the descriptor from which its
    /// request came.
    pub fn another(&self) -> Result<Self, Errno> {
        let device = Self::open()?;
        super::sys::clone_device(&device.0, &self.0)?;
        Ok(device)
    }

    /// Waits for the next request and appends its bytes to `buffer`, which must be empty. `None`: the mount
    /// is gone. A signal ends the wait with EINTR.
    pub fn read(&self, buffer: &mut Vec<u8>) -> Result<Option<()>, Errno> {
        loop {
            match rustix::io::read(&*self.0, spare_capacity(buffer)) {
                Ok(_) => return Ok(Some(())),
                // ENOENT: the request was cancelled while it was copied, because its caller died.
                Err(Errno::AGAIN | Errno::NOENT) => {}
                Err(Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => return Ok(None),
                Err(e) => return Err(e),
            }
        }
    }

    /// Answers a request.
    pub fn answer(&self, unique: u64, answer: Result<Encoded, Errno>) {
        let (error, encoded) = match answer {
            Ok(encoded) => (0, encoded),
            Err(errno) => (-errno.raw_os_error(), Encoded::default()),
        };
        match self.write(unique, error, encoded.pieces()) {
            // The caller died and its request was dropped, or the mount is gone.
            Ok(()) | Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => {}
            Err(e) if error == 0 => {
                // Send an error instead, or the caller would wait forever.
                logs::error!(unique, len = encoded.len(), error = %e, "the kernel refused an answer");
                let _ = self.write(unique, -Errno::IO.raw_os_error(), std::iter::empty());
            }
            Err(e) => logs::error!(unique, error = %e, "the kernel refused an answer"),
        }
    }

    /// Sends a notification.
    pub fn notify(&self, notification: &Notification) -> Result<(), Errno> {
        let name_len = |name: &Bytes| u32::try_from(name.len()).map_err(|_| Errno::NAMETOOLONG);
        match notification {
            Notification::Inode { inode, pages } => {
                // With a negative offset the kernel keeps the pages.
                let (offset, len) = pages.map_or((-1, 0), |(offset, len)| {
                    (i64::try_from(offset).unwrap_or(i64::MAX), i64::try_from(len).unwrap_or(0))
                });
                let head = abi::InvalInodeOut { inode: *inode, offset, len };
                self.write(0, notify::INVAL_INODE, [head.as_bytes()].into_iter())
            }
            Notification::Entry { parent, name } | Notification::Expiry { parent, name } => {
                // `FUSE_EXPIRE_ONLY` is the lowest bit.
                let flags = matches!(notification, Notification::Expiry { .. }).into();
                let head = abi::InvalEntryOut { parent: *parent, name_len: name_len(name)?, flags };
                self.write(0, notify::INVAL_ENTRY, [head.as_bytes(), name, b"\0"].into_iter())
            }
        }
    }

    /// Raises the kernel's size of a file so that it includes the offset `last`. Only a store of bytes does
    /// that without a request. The kernel raises the size first, and then fails to read the byte, so no page
    /// changes. Blocks while the page is locked.
    pub(super) fn lengthen(&self, inode: u64, last: u64) -> Result<(), Errno> {
        let store = abi::StoreOut { inode, offset: last, len: 1, padding: 0 };
        let len = size_of::<abi::OutHeader>() + size_of_val(&store) + 1;
        let len = u32::try_from(len).map_err(|_| Errno::INVAL)?;
        let header = abi::OutHeader { len, error: notify::STORE, unique: 0 };
        let head = [header.as_bytes(), store.as_bytes()].concat();
        match super::sys::write_before_unreadable_byte(self.0.as_fd(), &head) {
            Err(Errno::FAULT) => Ok(()),
            other => other,
        }
    }

    /// Drops the names of an inode that nothing uses (Linux 6.18).
    pub(crate) fn prune(&self, inode: u64) -> Result<(), Errno> {
        // `fuse_notify_prune_out`: the number of inodes, and twelve spare bytes.
        let head: [u32; 4] = [1, 0, 0, 0];
        self.write(0, notify::PRUNE, [head.as_bytes(), inode.as_bytes()].into_iter())
    }

    fn write<'a>(
        &self,
        unique: u64,
        error: i32,
        pieces: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), Errno> {
        let mut header = abi::OutHeader { len: 0, error, unique };
        let pieces: Vec<&[u8]> = pieces.collect();
        let len = size_of_val(&header) + pieces.iter().map(|piece| piece.len()).sum::<usize>();
        header.len = u32::try_from(len).map_err(|_| Errno::INVAL)?;
        // Join the pieces if they are too many for a single `writev(2)`.
        let joined = if pieces.len() < PIECES_MAX { Vec::new() } else { pieces.concat() };
        let mut slices = vec![IoSlice::new(header.as_bytes())];
        if joined.is_empty() {
            slices.extend(pieces.iter().map(|piece| IoSlice::new(piece)));
        } else {
            slices.push(IoSlice::new(&joined));
        }
        rustix::io::writev(self.0.as_fd(), &slices)?;
        Ok(())
    }

    /// The descriptor, shared with the caller.
    pub fn shared(&self) -> Arc<OwnedFd> {
        self.0.clone()
    }

    /// The descriptor, for `mount(2)` and for the rings.
    pub fn fd(&self) -> &OwnedFd {
        &self.0
    }
}

/// The answer is written to the descriptor from which the request came.
#[derive(Clone)]
pub struct DeviceSink {
    pub device: Device,
    /// The place of the descriptor among those of the mount.
    pub index: usize,
}

impl Sink for DeviceSink {
    fn origin(&self) -> ReplyChannel {
        ReplyChannel::Device(self.index)
    }

    fn send(self, unique: u64, answer: Result<Encoded, Errno>) {
        self.device.answer(unique, answer);
    }

    fn send_aside(self, unique: u64, answer: Result<Encoded, Errno>, shared: &Shared) {
        let answering = shared.gate.answering();
        shared.answer_threads.run(move || {
            self.send(unique, answer);
            drop(answering);
        });
    }

    /// A waiting request needs nothing but memory, so any number may wait.
    fn may_wait(&mut self) -> bool {
        true
    }
}

/// A buffer for the longest request.
pub fn buffer(io_len_max: u32) -> Vec<u8> {
    Vec::with_capacity(io_len_max as usize + HEADERS_LEN)
}

/// Reads and serves requests until the mount is gone.
pub fn serve_all<F: Filesystem>(sink: &DeviceSink, server: &Server<F>) {
    let mut requests = buffer(server.limits.io_len_max);
    server.shared.gate.keep_reading(|| {
        requests.clear();
        match sink.device.read(&mut requests) {
            Ok(Some(())) => {}
            Ok(None) => return false,
            Err(Errno::INTR) => return true,
            Err(e) => {
                logs::error!(error = %e, "reading /dev/fuse failed: this reader ends");
                return false;
            }
        }
        let Ok((header, body)) = abi::InHeader::read_from_prefix(&requests) else {
            logs::error!(len = requests.len(), "the kernel sent less than a header");
            return true;
        };
        if server.control(&header, body) {
            return true;
        }
        let body = if requests.len() > requests.capacity() / 2 {
            // A large write: pass the buffer on without a copy, and allocate a new one for the next request.
            let whole = std::mem::replace(&mut requests, buffer(server.limits.io_len_max));
            Bytes::from(whole).slice(size_of::<abi::InHeader>()..)
        } else {
            Bytes::copy_from_slice(body)
        };
        server.serve(&header, body, sink.clone());
        true
    });
}
