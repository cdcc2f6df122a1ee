//! The memory that a ring shares with the kernel: a header and space for a payload for each entry.
//!
//! ```text
//! Region: | header 0 | header 1 | ... (288 bytes each, up to a page) | payload 0 | payload 1 | ...
//! ```
//!
//! The memory is mapped lazily: a payload takes memory from its first use until it is discarded. The kernel
//! puts a new request into the entry that it got back last, so few payloads are used. `ring` makes a [`Slot`]
//! from each entry that the kernel hands over.
//! Holds: while a `Slot` exists, the kernel does not access its entry, and there is no second `Slot` for it.
#![allow(unsafe_code, reason = "memory that is shared with the kernel")]

use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, IntoBytes};

use super::abi;
use super::encode::Encoded;
use super::error::Errno;

/// The kernel refuses an entry with a smaller payload (`FUSE_MIN_READ_BUFFER`).
const PAYLOAD_LEN_MIN: usize = 8192;
const HEADER_LEN: usize = size_of::<abi::RingHeader>();
/// The offsets of the parts of a header.
const OP_AT: usize = 128;
const ENTRY_AT: usize = 256;

/// The next program of a mount must map regions at the same addresses. So they lie in a zone that neither
/// the kernel nor the allocator chooses: from 48 TiB on, 2 GiB apart.
const ZONE: std::ops::Range<u64> = 48 << 40..64 << 40;
const ZONE_STEP: usize = 2 << 30;

/// Where a region lies.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Layout {
    pub address: usize,
    count: usize,
    payload_len: usize,
}

/// The memory of a number of entries.
#[derive(Debug)]
pub struct Region {
    base: NonNull<u8>,
    len: usize,
    count: usize,
    payload_len: usize,
    /// The size of a memory page.
    page_len: usize,
    /// For each entry, the addresses of its header and its payload. The kernel reads them when the entry is
    /// registered.
    vectors: Box<[[IoVec; 2]]>,
    /// For each payload, how many of its bytes were used since it was discarded.
    used: Box<[AtomicUsize]>,
    /// The sum of the numbers in `used`.
    used_len: AtomicUsize,
}

/// `struct iovec`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
struct IoVec {
    base: usize,
    len: usize,
}

// SAFETY: the memory is not tied to a thread, and is only accessed through a `Slot`, of which there is one
// per entry.
unsafe impl Send for Region {}
// SAFETY: as above; a shared `Region` only returns addresses and numbers.
unsafe impl Sync for Region {}

impl Region {
    /// Maps memory for `count` entries with payloads of at least `payload_len` bytes. Each payload begins at
    /// a memory page (of `page_len` bytes), so that its memory can be freed separately.
    pub fn map(count: usize, payload_len: usize, page_len: usize) -> Result<Arc<Self>, Errno> {
        let at = |address| Self::map_at(Layout { address, count, payload_len }, page_len);
        let zone = ZONE.step_by(ZONE_STEP).filter_map(|address| usize::try_from(address).ok());
        match zone.map(at).find(|mapped| !matches!(mapped, Err(Errno::EXIST))) {
            Some(Ok(region)) => Ok(region),
            // Some processors have fewer addresses.
            _ => at(0),
        }
    }

    pub fn layout(&self) -> Layout {
        Layout { address: self.base.addr().get(), count: self.count, payload_len: self.payload_len }
    }

    /// Like [`Region::map`], at a given address, or anywhere if that is 0. EEXIST if the address is in use.
    pub fn map_at(layout: Layout, page_len: usize) -> Result<Arc<Self>, Errno> {
        let Layout { address, count, payload_len } = layout;
        let payload_len = payload_len.max(PAYLOAD_LEN_MIN).next_multiple_of(page_len);
        let headers_len = (count * HEADER_LEN).next_multiple_of(page_len);
        let len = headers_len + count * payload_len;
        let mut flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        flags.set(MapFlags::FIXED_NOREPLACE, address != 0);
        let wanted = std::ptr::without_provenance_mut(address);
        // SAFETY: without `MAP_FIXED`, a new mapping overlaps no other memory.
        let base =
            unsafe { rustix::mm::mmap_anonymous(wanted, len, ProtFlags::READ | ProtFlags::WRITE, flags)? };
        let base = NonNull::new(base.cast::<u8>()).ok_or(Errno::NOMEM)?;
        let address = base.as_ptr().expose_provenance();
        let vector = |index: usize| {
            [
                IoVec { base: address + index * HEADER_LEN, len: HEADER_LEN },
                IoVec { base: address + headers_len + index * payload_len, len: payload_len },
            ]
        };
        let vectors = (0..count).map(vector).collect();
        let used = (0..count).map(|_| AtomicUsize::new(0)).collect();
        let used_len = AtomicUsize::new(0);
        Ok(Arc::new(Self { base, len, count, payload_len, page_len, vectors, used, used_len }))
    }

    /// Bytes of payloads that occupy memory.
    pub fn used_len(&self) -> usize {
        self.used_len.load(Ordering::Relaxed)
    }

    /// Bytes of this payload that occupy memory.
    pub fn used_by(&self, index: usize) -> usize {
        self.used[index].load(Ordering::Relaxed)
    }

    fn note_use(&self, index: usize, len: usize) {
        let before = self.used[index].fetch_max(len, Ordering::Relaxed);
        self.used_len.fetch_add(len.saturating_sub(before), Ordering::Relaxed);
    }

    /// Frees the memory of a payload. It then reads as zeros.
    ///
    /// # Safety
    /// Neither the kernel nor a `Slot` uses the entry, and its payload holds no data that is still needed.
    pub unsafe fn discard(&self, index: usize) {
        let used = self.used[index].swap(0, Ordering::Relaxed);
        if used == 0 {
            return;
        }
        self.used_len.fetch_sub(used, Ordering::Relaxed);
        // SAFETY: the range consists of whole pages of this mapping, and these pages are not in use.
        let advised = unsafe {
            rustix::mm::madvise(
                self.payload(index).cast(),
                used.next_multiple_of(self.page_len),
                Advice::LinuxDontNeed,
            )
        };
        if let Err(e) = advised {
            logs::debug!(error = %e, "cannot free the memory of a payload");
        }
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The address of the two vectors of an entry, valid as long as the region exists.
    pub fn vectors(&self, index: usize) -> u64 {
        self.vectors[index].as_ptr().expose_provenance() as u64
    }

    fn header(&self, index: usize) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut(self.vectors[index][0].base)
    }

    fn payload(&self, index: usize) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut(self.vectors[index][1].base)
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: mapped by `map` with this length. No `Slot` exists any more, because each owns a reference
        // to the region. The kernel writes only during system calls of the ring's thread, which owns a
        // reference too, or in that thread's workers, which get no request once the mount is gone.
        if let Err(e) = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.len) } {
            logs::error!(error = %e, "cannot unmap the memory of a ring");
        }
    }
}

/// An entry that holds a request. It is returned to the kernel with the answer.
#[derive(Debug)]
pub struct Slot {
    region: Arc<Region>,
    index: usize,
}

impl Slot {
    /// Takes over an entry from the kernel.
    ///
    /// # Safety
    /// The kernel has handed over entry `index` of `region` with a completion, and no `Slot` was made from
    /// that completion yet.
    pub unsafe fn take(region: Arc<Region>, index: usize) -> Self {
        assert!(index < region.count);
        Self { region, index }
    }

    /// The memory in which the entry lies.
    pub const fn region(&self) -> &Arc<Region> {
        &self.region
    }

    /// The index of the entry.
    pub const fn index(&self) -> usize {
        self.index
    }

    /// Gives the entry back to the kernel. Returns its index.
    pub fn give_back(self) -> usize {
        self.index
    }

    /// The header, the arguments and the payload of the request; `None` if they are malformed.
    pub fn request(&self) -> Option<(abi::InHeader, &[u8], &[u8])> {
        // SAFETY: the header is `HEADER_LEN` mapped bytes, which only this slot uses now.
        let bytes = unsafe { std::slice::from_raw_parts(self.region.header(self.index), HEADER_LEN) };
        let (header, _) = abi::InHeader::read_from_prefix(bytes).ok()?;
        let (entry, _) = abi::RingEntry::read_from_prefix(&bytes[ENTRY_AT..]).ok()?;
        let payload_len = entry.payload_len as usize;
        let op_len = (header.len as usize).checked_sub(size_of_val(&header) + payload_len)?;
        if payload_len > self.region.payload_len {
            return None;
        }
        self.region.note_use(self.index, payload_len);
        let op = bytes[OP_AT..ENTRY_AT].get(..op_len)?;
        // SAFETY: the range lies within the payload, whose length was checked, and only this slot uses it
        // now.
        let payload = unsafe { std::slice::from_raw_parts(self.region.payload(self.index), payload_len) };
        Some((header, op, payload))
    }

    /// The number by which the kernel identifies the request. It is valid even if the request is malformed.
    pub fn commit_id(&self) -> u64 {
        // SAFETY: the header is `HEADER_LEN` mapped bytes, which only this slot uses now.
        let bytes = unsafe { std::slice::from_raw_parts(self.region.header(self.index), HEADER_LEN) };
        abi::RingEntry::read_from_prefix(&bytes[ENTRY_AT..]).map_or(0, |(entry, _)| entry.commit_id)
    }

    /// Writes the answer into the entry.
    pub fn answer(&mut self, unique: u64, answer: Result<Encoded, Errno>) {
        let answer = answer.and_then(|encoded| {
            if encoded.len() > self.region.payload_len { Err(Errno::IO) } else { Ok(encoded) }
        });
        let mut payload_len = 0;
        let error = match &answer {
            Ok(encoded) => {
                // SAFETY: the payload has this many mapped bytes, which only this slot uses now.
                let payload = unsafe {
                    std::slice::from_raw_parts_mut(self.region.payload(self.index), self.region.payload_len)
                };
                for piece in encoded.pieces() {
                    payload[payload_len..payload_len + piece.len()].copy_from_slice(piece);
                    payload_len += piece.len();
                }
                self.region.note_use(self.index, payload_len);
                0
            }
            Err(errno) => -errno.raw_os_error(),
        };
        // The conversion cannot fail: a payload has a few MiB at most.
        let payload_len = u32::try_from(payload_len).unwrap_or(0);
        let len = u32::try_from(size_of::<abi::OutHeader>()).unwrap_or(0) + payload_len;
        let out = abi::OutHeader { len, error, unique };
        let entry = abi::RingEntry { payload_len, ..Default::default() };
        // SAFETY: the header is `HEADER_LEN` mapped bytes, which only this slot uses now.
        let header = unsafe { std::slice::from_raw_parts_mut(self.region.header(self.index), HEADER_LEN) };
        header[..size_of_val(&out)].copy_from_slice(out.as_bytes());
        header[ENTRY_AT..].copy_from_slice(entry.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::answer::Answer;
    use crate::fuse::encode::encode;
    use crate::fuse::parse::Expected;

    #[test]
    fn malformed_requests_and_answers_that_are_too_long_are_noticed() {
        let region = Region::map(2, 5000, 4096).unwrap();
        // SAFETY: this test never gives the memory to the kernel.
        let mut slot = unsafe { Slot::take(region.clone(), 1) };
        assert!(slot.request().is_none(), "a length of zero");
        let header = |slot: &Slot| {
            // SAFETY: as above; read only.
            unsafe { std::slice::from_raw_parts(slot.region.header(1), HEADER_LEN) }.to_vec()
        };
        let answer = |len| {
            let data = Answer::data(vec![7; len].into());
            encode(data, Expected::Data { len_max: 1 << 20 })
        };
        slot.answer(9, answer(8192));
        let (out, _) = abi::OutHeader::read_from_prefix(&header(&slot)).unwrap();
        assert_eq!((out.len, out.error, out.unique), (16 + 8192, 0, 9));
        slot.answer(10, answer(8193));
        let (out, _) = abi::OutHeader::read_from_prefix(&header(&slot)).unwrap();
        assert_eq!((out.len, out.error, out.unique), (16, -5, 10));

        let first = |slot: &Slot| {
            // SAFETY: as above.
            unsafe { slot.region.payload(1).read() }
        };
        assert_eq!((region.used_len(), first(&slot)), (8192, 7));
        // SAFETY: as above.
        unsafe { region.discard(1) };
        assert_eq!((region.used_len(), first(&slot)), (0, 0), "no memory until the next use");
    }

    /// Each payload has its own memory pages, whatever the size of a page, so that the payload's memory can
    /// be freed separately.
    #[test]
    fn each_payload_has_memory_pages_of_its_own() {
        for page_len in [4 << 10, 16 << 10, 64 << 10] {
            for payload_len in [1, 5000, 1 << 20] {
                let region = Region::map(100, payload_len, page_len).unwrap();
                let payloads: Vec<usize> = region
                    .vectors
                    .iter()
                    .map(|[_, payload]| payload.base - region.vectors[0][0].base)
                    .collect();
                assert!(payloads.iter().all(|at| at % page_len == 0), "{payload_len} in pages of {page_len}");
                assert!(payloads[0] >= 100 * HEADER_LEN);
                assert!(region.payload_len >= payload_len.max(PAYLOAD_LEN_MIN));
                assert_eq!(payloads[99] + region.payload_len, region.len);
                // SAFETY: this test never gives the memory to the kernel.
                let mut slot = unsafe { Slot::take(region.clone(), 99) };
                slot.answer(1, encode(Answer::data(vec![7; 10].into()), Expected::Data { len_max: 10 }));
                // SAFETY: as above.
                unsafe { region.discard(99) };
                assert_eq!(region.used_len(), 0);
            }
        }
    }
}
