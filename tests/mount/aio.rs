//! Asynchronous reads and writes (`io_submit(2)`), one at a time.

use std::fs::File;
use std::io::{Error, Result};
use std::os::fd::AsRawFd;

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
    let (mut context, mut event, calls) = (0_usize, [0_i64; 4], [&raw const call]);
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
