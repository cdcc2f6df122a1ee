//! Finds the buffers of the reads that a thread is making, in its system call and its memory.
//!
//! Each function may wait for a lock of the process, so a handler must call it in another thread.
//! Holds: [`reads_of`] gives only calls that the kernel is working on, not older entries of a ring.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use zerocopy::{FromBytes, IntoBytes};

/// Maximum number of buffers in a read (`IOV_MAX`), and of reads in a call that are looked at.
const COUNT_MAX: u64 = 1024;
/// These calls read into memory of the kernel.
const WITHOUT_BUFFERS: [libc::c_long; 5] =
    [libc::SYS_sendfile, libc::SYS_splice, libc::SYS_copy_file_range, libc::SYS_execve, libc::SYS_execveat];

/// A line of `/proc/PID/maps` for a mapping that is shared and writable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    addresses: Range<u64>,
    offset: u64,
    pub(crate) device: (u32, u32),
    pub(crate) number: u64,
    /// True for a ring of io_uring.
    pub(crate) is_ring: bool,
}

impl Mapping {
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let (start, end) = words.next()?.split_once('-')?;
        words.next().filter(|rights| matches!(rights.as_bytes(), [_, b'w', _, b's']))?;
        let hex = |word: &str| u64::from_str_radix(word, 16).ok();
        let offset = hex(words.next()?)?;
        let (major, minor) = words.next()?.split_once(':')?;
        let device = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        let number = words.next()?.parse().ok()?;
        let is_ring = words.next() == Some("anon_inode:[io_uring]");
        Some(Self { addresses: hex(start)?..hex(end)?, offset, device, number, is_ring })
    }
}

/// One read of a program.
#[derive(Debug)]
pub(crate) struct Read {
    /// `None` for a file that is registered with a ring.
    pub(crate) fd: Option<u64>,
    /// `None` for the position of the descriptor.
    pub(crate) offset: Option<u64>,
    /// The address and the length of each buffer.
    buffers: Vec<[u64; 2]>,
}

impl Read {
    fn new(fd: u64, offset: u64, buffers: Vec<[u64; 2]>) -> Self {
        Self { fd: Some(fd), offset: (offset != u64::MAX).then_some(offset), buffers }
    }

    /// False if the request for `offset` cannot belong to this read.
    pub(crate) fn may_cover(&self, offset: u64) -> bool {
        let len = self.buffers.iter().fold(0_u64, |sum, [_, len]| sum.saturating_add(*len));
        self.offset.is_none_or(|first| offset.checked_sub(first).is_some_and(|done| done < len))
    }

    /// The parts of a `piece` of the read's bytes that go into `mapping`: their ranges within the piece, and
    /// their offsets in the mapped file.
    pub(crate) fn parts(&self, piece: &Range<u64>, mapping: &Mapping) -> Vec<(Range<u64>, u64)> {
        let mut parts = Vec::new();
        let mut done = 0_u64;
        for &[address, len] in &self.buffers {
            let address_of = |byte: u64| address.saturating_add(byte.saturating_sub(done).min(len));
            let start = address_of(piece.start).max(mapping.addresses.start);
            let end = address_of(piece.end).min(mapping.addresses.end);
            if start < end {
                let first = done + (start - address) - piece.start;
                parts
                    .push((first..first + (end - start), mapping.offset + (start - mapping.addresses.start)));
            }
            done = done.saturating_add(len);
        }
        parts
    }
}

/// The beginning of `struct iocb`.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct AioCall {
    _tags: [u64; 2],
    kind: u16,
    _priority: u16,
    fd: u32,
    address: u64,
    len: u64,
    offset: u64,
}

impl AioCall {
    const READ: u16 = 0;
    const READV: u16 = 7;
}

/// `struct io_uring_sqe`.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct RingCall {
    kind: u8,
    flags: u8,
    _priority: u16,
    fd: u32,
    offset: u64,
    address: u64,
    len: u32,
    _rest: [u32; 9],
}

impl RingCall {
    const LEN: u64 = size_of::<Self>() as u64;
    /// The offset at which programs map the calls of a ring.
    const MAPPED_AT: u64 = 0x1000_0000;
    const READV: u8 = 1;
    const READ_FIXED: u8 = 4;
    const READ: u8 = 22;
    const FIXED_FILE: u8 = 1;
    const BUFFER_SELECT: u8 = 1 << 5;
}

/// The memory of a process.
struct Memory(File);

/// The reads of `thread`, which waits in this system call. `None` if they cannot be seen.
pub(crate) fn reads_of(
    thread: u32,
    number: libc::c_long,
    args: [u64; 4],
    mappings: &[Mapping],
) -> Option<Vec<Read>> {
    let memory = || Memory::of(thread);
    let [fd, address, count, offset] = args;
    Some(vec![match number {
        libc::SYS_read => Read::new(fd, u64::MAX, vec![[address, count]]),
        libc::SYS_pread64 => Read::new(fd, offset, vec![[address, count]]),
        libc::SYS_readv => Read::new(fd, u64::MAX, memory()?.list(address, count)?),
        libc::SYS_preadv | libc::SYS_preadv2 => Read::new(fd, offset, memory()?.list(address, count)?),
        libc::SYS_io_submit => return memory()?.submitted(args),
        libc::SYS_io_uring_enter => {
            // `fdinfo` would wait for the lock of the ring, which the thread holds.
            let path = format!("/proc/{thread}/fd/{fd}");
            let flags = AtFlags::STATX_DONT_SYNC;
            let number = statx(CWD, path, flags, StatxFlags::INO).ok()?.stx_ino;
            let part =
                |at| mappings.iter().find(|one| one.is_ring && (one.number, one.offset) == (number, at));
            return memory()?.entered(part(0)?, part(RingCall::MAPPED_AT)?);
        }
        number if WITHOUT_BUFFERS.contains(&number) => Read::new(fd, u64::MAX, Vec::new()),
        _ => return None,
    }])
}

/// The reads for `offset` that are still in the rings of a process, running or ended.
pub(crate) fn left_in(thread: u32, rings: &[Mapping], offset: u64) -> Option<Vec<Read>> {
    let memory = Memory::of(thread)?;
    let step = usize::try_from(COUNT_MAX * RingCall::LEN).ok()?;
    let mut reads = Vec::new();
    for Mapping { addresses, .. } in rings.iter().filter(|ring| ring.offset == RingCall::MAPPED_AT) {
        for at in addresses.clone().step_by(step) {
            // Another thread may have closed its ring.
            let calls = memory.list(at, (addresses.end - at) / RingCall::LEN).unwrap_or_default();
            reads.extend(
                calls.iter().filter_map(|call| memory.read_of(call)).filter(|read| read.may_cover(offset)),
            );
            reads.truncate(usize::try_from(COUNT_MAX).ok()?);
        }
    }
    Some(reads)
}

impl Memory {
    fn of(thread: u32) -> Option<Self> {
        File::open(format!("/proc/{thread}/mem")).ok().map(Self)
    }

    fn get<T: FromBytes + IntoBytes>(&self, address: u64) -> Option<T> {
        self.list(address, 1)?.pop()
    }

    fn list<T: FromBytes + IntoBytes>(&self, address: u64, count: u64) -> Option<Vec<T>> {
        let mut all: Vec<T> = (0..count.min(COUNT_MAX)).map(|_| T::new_zeroed()).collect();
        self.0.read_exact_at(all.as_mut_slice().as_mut_bytes(), address).ok()?;
        Some(all)
    }

    /// The reads of `io_submit(2)`.
    fn submitted(&self, [_, count, list, _]: [u64; 4]) -> Option<Vec<Read>> {
        let mut reads = Vec::new();
        for address in self.list(list, count)? {
            let call: AioCall = self.get(address)?;
            let buffers = match call.kind {
                AioCall::READ => vec![[call.address, call.len]],
                AioCall::READV => self.list(call.address, call.len)?,
                _ => continue,
            };
            reads.push(Read::new(call.fd.into(), call.offset, buffers));
        }
        Some(reads)
    }

    /// The reads of `io_uring_enter(2)`. The kernel moves the head of the ring only after it has begun all of
    /// them (`io_submit_sqes`).
    fn entered(&self, ring: &Mapping, calls: &Mapping) -> Option<Vec<Read>> {
        // `struct io_rings`, from Linux 6.6 on.
        let [head, tail, _, _, mask, _, count]: [u32; 7] = self.get(ring.addresses.start)?;
        let place = |index: u32| calls.addresses.start + u64::from(index) * RingCall::LEN;
        let is_blank = |index| self.get::<[u64; 8]>(place(index)) == Some([0; 8]);
        // Entries of the double length leave the second place blank, and use places behind the last one.
        let is_wide = (tail > 1 && count > 1 && is_blank(1))
            || (place(count) < calls.addresses.end && !is_blank(count));
        let pending = tail.wrapping_sub(head);
        if count != mask.wrapping_add(1) || u64::from(pending) > COUNT_MAX.min(count.into()) || is_wide {
            return None;
        }
        let calls = (0..pending).filter_map(|index| self.get(place(head.wrapping_add(index) & mask)));
        Some(calls.filter_map(|call| self.read_of(&call)).collect())
    }

    fn read_of(&self, call: &RingCall) -> Option<Read> {
        let buffers = match call.kind {
            _ if call.flags & RingCall::BUFFER_SELECT != 0 => return None,
            RingCall::READ | RingCall::READ_FIXED => vec![[call.address, call.len.into()]],
            RingCall::READV => self.list(call.address, call.len.into())?,
            _ => return None,
        };
        let read = Read::new(call.fd.into(), call.offset, buffers);
        let fd = if call.flags & RingCall::FIXED_FILE == 0 { read.fd } else { None };
        Some(Read { fd, ..read })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_parts_of_buffers_in_a_shared_writable_mapping_count() {
        let line = |rights| format!("7000-9000 {rights} 00100000 00:2c 17   /mnt/a file");
        assert_eq!([Mapping::parse(&line("r--s")), Mapping::parse(&line("rw-p"))], [None, None]);
        let mapping = Mapping::parse(&line("rw-s")).unwrap();
        assert_eq!((mapping.device, mapping.number), ((0, 44), 17));
        let read = Read::new(3, 5, vec![[0x6ff0, 0x20], [0x9000, 0x10], [0x8ff0, 0x20]]);
        assert_eq!(read.parts(&(0..u64::MAX), &mapping), [(0x10..0x20, 0x10_0000), (0x30..0x40, 0x10_1ff0)]);
        assert_eq!(read.parts(&(0x18..0x34), &mapping), [(0..8, 0x10_0008), (0x18..0x1c, 0x10_1ff0)]);
        assert_eq!(read.parts(&(0x20..0x30), &mapping), []);
        assert_eq!([4, 5, 0x54, 0x55].map(|offset| read.may_cover(offset)), [false, true, true, false]);
    }
}
