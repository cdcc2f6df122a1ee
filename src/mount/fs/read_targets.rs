//! Makes a read(2) arrive whose buffer is a shared mapping of a file on this mount.
//!
//! A direct read pins the pages of its buffer before the request is sent (`fuse_get_user_pages`). Any mmap(2)
//! of the mapped file, and any drop of its pages, removes pinned pages too. The kernel then copies the answer
//! into pages of no file, and reports success. No request names the buffer. So the mount looks it up in
//! `/proc`, and writes the bytes to the mapped file itself before it answers the read.
//!
//! The mount looks only if there is a sign: the thread has just read pages of a file that is open for
//! writing, or its last read went into a mapping, or the kernel has written pages back, which it does before
//! it removes a pinned one.
//! Holds: a mount on which nobody maps a file that is open for writing never looks.
//! Not here: reads with several buffers, asynchronous reads, and callers that the mount may not trace.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::super::fuse::{Answer, Caller, Errno};
use super::caller::{self, Descriptor, LOOK_MAX, SystemCall};
use super::convert::errno;
use super::{MountFs, Request};
use crate::runtime::{self, Instant};
use crate::types::InodeId;

/// Maximum number of threads that are remembered: more than read at the same time.
const THREADS_MAX: usize = 4096;
/// A thread sends its read within this time after it has pinned pages that the kernel had already.
const PINNING_MAX: Duration = Duration::from_secs(1);
/// A process that has no such mapping is spared this many times as long as the look has taken.
const SPARED_FACTOR: u32 = 20;

/// The signs that a read may go into a mapping.
#[derive(Debug, Default)]
pub(super) struct ReadTargets {
    has_signs: AtomicBool,
    signs: Mutex<Signs>,
}

#[derive(Debug, Default)]
struct Signs {
    written_back: Option<Instant>,
    threads: HashMap<u32, Thread>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Thread {
    has_sign: bool,
    /// The file whose pages it has read last.
    paged: Option<InodeId>,
    /// When its last read ended.
    read: Option<Instant>,
    spared_until: Option<Instant>,
}

impl ReadTargets {
    fn with_thread<T>(&self, thread: u32, change: impl FnOnce(&mut Thread, Option<Instant>) -> T) -> T {
        let mut signs = self.signs.lock();
        if signs.threads.len() >= THREADS_MAX {
            signs.threads.clear();
        }
        let written_back = signs.written_back;
        change(signs.threads.entry(thread).or_default(), written_back)
    }

    /// Notes that `thread` reads pages of a file that it has opened for writing.
    pub(super) fn paged(&self, thread: u32, inode: InodeId) {
        self.has_signs.store(true, Ordering::SeqCst);
        self.with_thread(thread, |thread, _| {
            if thread.paged.replace(inode) != Some(inode) {
                thread.spared_until = None;
            }
            thread.has_sign = true;
        });
    }

    /// Notes that the kernel writes pages back.
    pub(super) fn written_back(&self) {
        self.has_signs.store(true, Ordering::SeqCst);
        self.signs.lock().written_back = Some(runtime::now());
    }

    /// Notes the end of a read that arrived at `began`. True if the mount must look for its buffer.
    fn must_look(&self, thread: u32, began: Instant) -> bool {
        self.has_signs.load(Ordering::SeqCst)
            && self.with_thread(thread, |thread, written_back| {
                let now = runtime::now();
                let earlier = thread.read.replace(now);
                let is_new = |at: Instant| at + PINNING_MAX >= began && earlier.is_none_or(|read| at >= read);
                (std::mem::take(&mut thread.has_sign) || written_back.is_some_and(is_new))
                    && thread.spared_until.is_none_or(|until| now >= until)
            })
    }
}

/// A line of `/proc/PID/maps` for a mapping that is shared and writable.
#[derive(Debug, PartialEq, Eq)]
struct Mapping {
    addresses: Range<u64>,
    offset: u64,
    device: (u32, u32),
    number: u64,
}

impl Mapping {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let (start, end) = words.next()?.split_once('-')?;
        words.next().filter(|rights| matches!(rights.as_bytes(), [_, b'w', _, b's']))?;
        let hex = |word: &str| u64::from_str_radix(word, 16).ok();
        let offset = hex(words.next()?)?;
        let (major, minor) = words.next()?.split_once(':')?;
        let device = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some(Self { addresses: hex(start)?..hex(end)?, offset, device, number: words.next()?.parse().ok()? })
    }

    /// The bytes of a buffer that lie in this mapping, and the offset of the first one in the mapped file.
    fn part(&self, buffer: &Range<u64>) -> Option<(Range<u64>, u64)> {
        let (start, end) = (buffer.start.max(self.addresses.start), buffer.end.min(self.addresses.end));
        (start < end)
            .then(|| (start - buffer.start..end - buffer.start, self.offset + (start - self.addresses.start)))
    }
}

impl MountFs {
    /// Answers a read request. It comes from read(2), unless it `fills_pages` of the kernel.
    pub(super) async fn read_call(
        &self,
        thread: u32,
        handle: u64,
        offset: u64,
        len: u32,
        flags: u32,
        fills_pages: bool,
    ) -> Result<Answer, Errno> {
        if fills_pages {
            return self.read_pages(thread, handle, offset, len, flags).await;
        }
        let began = runtime::now();
        let answer = self.read(handle, offset, len, flags).await?;
        if let Answer::Data(parts) = &answer
            && self.shared.read_targets.must_look(thread, began)
            && let Some(source) = self.shared.files.get(handle)
        {
            Box::pin(self.deliver(thread, source.file.inode(), offset, parts)).await?;
        }
        Ok(answer)
    }

    /// Writes the bytes that `thread` has read at `offset` of `source` to the files that its buffer maps.
    async fn deliver(&self, thread: u32, source: InodeId, offset: u64, parts: &[Bytes]) -> Result<(), Errno> {
        let began = runtime::now();
        let lines =
            move || Some(caller::proc_file(thread, "maps")?.lines().filter_map(Mapping::parse).collect());
        let mut mappings: Vec<Mapping> = caller::look(LOOK_MAX, lines).await.unwrap_or_default();
        // FUSE filesystems have the major number 0.
        mappings.retain(|mapping| {
            let is_file = mapping.device.0 == 0 && mapping.number != Request::ROOT;
            is_file && self.shared.inodes.may_be_dirty(InodeId(mapping.number))
        });
        if mappings.is_empty() {
            let until = runtime::now() + began.elapsed() * SPARED_FACTOR;
            self.shared.read_targets.with_thread(thread, |thread, _| thread.spared_until = Some(until));
            return Ok(());
        }
        let Some(SystemCall { number, args: [fd, address, count, position] }) = SystemCall::of(thread).await
        else {
            return Ok(());
        };
        let whole = address..address.saturating_add(count);
        if ![libc::SYS_read, libc::SYS_pread64].contains(&number)
            || mappings.iter().all(|mapping| mapping.part(&whole).is_none())
        {
            return Ok(());
        }
        let Some(descriptor) = Descriptor::of(thread, fd, source.0).await else { return Ok(()) };
        let first = if number == libc::SYS_read { descriptor.position } else { position };
        let Some(done) = offset.checked_sub(first).filter(|done| *done < count) else { return Ok(()) };
        let bytes = Bytes::from(parts.concat());
        let start = address.saturating_add(done);
        let buffer = start..whole.end.min(start.saturating_add(bytes.len() as u64));
        self.shared.read_targets.with_thread(thread, |thread, _| thread.has_sign = true);
        for mapping in mappings.iter().filter(|mapping| mapping.device == descriptor.device) {
            if let Some((part, at)) = mapping.part(&buffer) {
                let index = |at: u64| usize::try_from(at).expect("within the bytes");
                let part = bytes.slice(index(part.start)..index(part.end));
                self.write_mapped(InodeId(mapping.number), at, part).await?;
            }
        }
        Ok(())
    }

    /// Has the effect of storing `bytes` into a mapping of a file.
    async fn write_mapped(&self, inode: InodeId, offset: u64, mut bytes: Bytes) -> Result<(), Errno> {
        let found =
            self.shared.files.find(|open| open.writable && open.readable && open.file.inode() == inode);
        let Some((handle, open)) = found else { return Ok(()) };
        // A mapping does not make its file longer.
        let size = open.file.attr().await.map_err(|e| errno(&e))?.size;
        bytes.truncate(usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX));
        if !bytes.is_empty() {
            let opener = Caller { uid: open.cred.uid, gid: open.cred.gid, ..Caller::default() };
            self.write_beside_pages(opener, handle, offset, bytes, 0, false).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_part_of_a_buffer_in_a_shared_writable_mapping_counts() {
        let line = |rights| format!("7000-9000 {rights} 00100000 00:2c 17   /mnt/a file");
        assert_eq!([Mapping::parse(&line("r--s")), Mapping::parse(&line("rw-p"))], [None, None]);
        let mapping = Mapping::parse(&line("rw-s")).unwrap();
        assert_eq!((mapping.device, mapping.number), ((0, 44), 17));
        assert_eq!(mapping.part(&(0x6ff0..0x7010)), Some((0x10..0x20, 0x10_0000)));
        assert_eq!(mapping.part(&(0x8ff0..0x9010)), Some((0..0x10, 0x10_1ff0)));
        assert_eq!(mapping.part(&(0x9000..0x9010)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn each_sign_causes_one_look() {
        let targets = ReadTargets::default();
        let looks = async |thread| {
            runtime::sleep(PINNING_MAX / 10).await;
            targets.must_look(thread, runtime::now())
        };
        assert!(!looks(7).await);
        targets.paged(7, InodeId(5));
        assert_eq!([looks(8).await, looks(7).await, looks(7).await], [false, true, false]);
        targets.written_back();
        assert_eq!([looks(8).await, looks(7).await, looks(7).await], [true, true, false]);
    }
}
