//! Asynchronous reads and writes (`io_submit(2)` and io_uring), one at a time.

use std::fs::File;
use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd};

use memmap2::MmapOptions;

const READ: u16 = 0;
const WRITE: u16 = 1;

/// `struct iocb`, on machines with the least significant byte first.
#[repr(C)]
#[derive(Default)]
struct Call {
    unused: [u64; 2],
    kind: u16,
    priority: i16,
    fd: u32,
    address: u64,
    len: u64,
    offset: u64,
    more: [u64; 2],
}

#[allow(unsafe_code, reason = "no safe call is asynchronous")]
fn submit(file: &File, kind: u16, address: usize, len: usize, offset: u64) -> Result<usize> {
    let fd = file.as_raw_fd().cast_unsigned();
    let call = Call { kind, fd, address: address as u64, len: len as u64, offset, ..Call::default() };
    let mut context = 0_usize;
    let mut event = [0_i64; 4];
    let calls = [&raw const call];
    // SAFETY: all buffers outlive the call, whose end this block awaits. The kernel checks `address`.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, 1_usize, &raw mut context), 0);
        assert_eq!(libc::syscall(libc::SYS_io_submit, context, 1_usize, calls.as_ptr()), 1);
        while libc::syscall(libc::SYS_io_getevents, context, 1_usize, 1_usize, &raw mut event, 0_usize) != 1 {
            assert_eq!(Error::last_os_error().raw_os_error(), Some(libc::EINTR));
        }
        libc::syscall(libc::SYS_io_destroy, context);
    }
    usize::try_from(event[2]).map_err(|_| Error::from_raw_os_error(i32::try_from(-event[2]).unwrap()))
}

pub fn read(file: &File, bytes: &mut [u8], offset: u64) -> Result<usize> {
    submit(file, READ, bytes.as_mut_ptr().expose_provenance(), bytes.len(), offset)
}

pub fn write(file: &File, bytes: &[u8], offset: u64) -> Result<usize> {
    submit(file, WRITE, bytes.as_ptr().expose_provenance(), bytes.len(), offset)
}

/// A write that fails within the kernel, because nothing is mapped at its address.
pub fn write_from_nowhere(file: &File, offset: u64) -> Result<usize> {
    submit(file, WRITE, 0, 4096, offset)
}

/// What a ring is to do: the operation and its flags.
#[derive(Clone, Copy)]
pub struct InRing([u8; 2]);

impl InRing {
    pub const READ: Self = Self([22, 0]);
    pub const WRITE: Self = Self([23, 0]);
    /// With `IOSQE_ASYNC`.
    pub const READ_BY_WORKER: Self = Self([22, 16]);

    /// Makes the call in a new ring with one entry.
    #[allow(unsafe_code, reason = "no safe call is asynchronous")]
    pub fn call(self, file: &File, bytes: &mut [u8], offset: u64) -> Result<usize> {
        let address = bytes.as_mut_ptr().expose_provenance() as u64;
        let fd = file.as_raw_fd().to_ne_bytes();
        let len = u32::try_from(bytes.len()).unwrap().to_ne_bytes();
        let entry = [&self.0[..], &[0; 2], &fd, &offset.to_ne_bytes(), &address.to_ne_bytes(), &len].concat();
        // `struct io_uring_params`
        let mut params = [0_u32; 30];
        // SAFETY: `bytes` outlives the call, whose end this block awaits. Nothing else has the ring.
        let result = unsafe {
            let fd = libc::syscall(libc::SYS_io_uring_setup, 1_usize, &raw mut params);
            assert!(fd >= 0, "{}", Error::last_os_error());
            let ring = File::from_raw_fd(i32::try_from(fd).unwrap());
            let [tail, results_tail, results] = [11, 21, 25].map(|field| params[field] as usize);
            let map = |at, len| MmapOptions::new().offset(at).len(len).map_mut(&ring).unwrap();
            let mut queues = map(0, results + 16);
            let mut entries = map(0x1000_0000, entry.len());
            entries.copy_from_slice(&entry);
            queues[tail] = 1;
            let mut count = 1_usize;
            while std::ptr::read_volatile(&raw const queues[results_tail]) == 0 {
                libc::syscall(libc::SYS_io_uring_enter, fd, count, 1_usize, 1_usize, 0_usize, 0_usize);
                count = 0;
            }
            i32::from_ne_bytes(queues[results + 8..][..4].try_into().unwrap())
        };
        usize::try_from(result).map_err(|_| Error::from_raw_os_error(-result))
    }
}
