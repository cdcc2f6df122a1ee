//! Record locks (`fcntl(2)`) on ranges of bytes, owned by a process or by an open file.

use std::fs::File;
use std::io::{Error, Result};
use std::ops::Range;
use std::os::fd::AsRawFd;

/// The owner of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// The process: `F_SETLK`.
    Process,
    /// The open file: `F_OFD_SETLK`.
    OpenFile,
}

/// What to do with a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    Read,
    Write,
    Unlock,
}

fn lock_of(want: Want, bytes: &Range<u64>) -> libc::flock {
    let kind = match want {
        Want::Read => libc::F_RDLCK,
        Want::Write => libc::F_WRLCK,
        Want::Unlock => libc::F_UNLCK,
    };
    libc::flock {
        l_type: i16::try_from(kind).unwrap(),
        l_whence: i16::try_from(libc::SEEK_SET).unwrap(),
        l_start: i64::try_from(bytes.start).unwrap(),
        l_len: i64::try_from(bytes.end - bytes.start).unwrap(),
        l_pid: 0,
    }
}

#[allow(unsafe_code, reason = "no safe call has ranges or open files")]
fn call(file: &File, command: i32, lock: &mut libc::flock) -> Result<()> {
    // SAFETY: the descriptor is open. These commands read and write only `lock`, which is valid during the
    // call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, lock) } {
        0 => Ok(()),
        _ => Err(Error::last_os_error()),
    }
}

/// Takes, changes or gives up a lock; fails with EAGAIN if another lock conflicts.
pub fn set(file: &File, family: Family, want: Want, bytes: &Range<u64>) -> Result<()> {
    let command = match family {
        Family::Process => libc::F_SETLK,
        Family::OpenFile => libc::F_OFD_SETLK,
    };
    call(file, command, &mut lock_of(want, bytes))
}

/// As [`set`], but waits while another lock conflicts.
pub fn set_waiting(file: &File, family: Family, want: Want, bytes: &Range<u64>) -> Result<()> {
    let command = match family {
        Family::Process => libc::F_SETLKW,
        Family::OpenFile => libc::F_OFD_SETLKW,
    };
    call(file, command, &mut lock_of(want, bytes))
}

/// True if no other lock conflicts with the wanted one. Takes no lock.
pub fn is_free(file: &File, family: Family, want: Want, bytes: &Range<u64>) -> Result<bool> {
    let command = match family {
        Family::Process => libc::F_GETLK,
        Family::OpenFile => libc::F_OFD_GETLK,
    };
    let mut lock = lock_of(want, bytes);
    call(file, command, &mut lock)?;
    Ok(i32::from(lock.l_type) == libc::F_UNLCK)
}

/// The process id of the owner of a conflicting lock (`F_GETLK`); 0 if the kernel does not know it.
pub fn holder(file: &File, want: Want, bytes: &Range<u64>) -> Result<Option<i32>> {
    let mut lock = lock_of(want, bytes);
    call(file, libc::F_GETLK, &mut lock)?;
    Ok((i32::from(lock.l_type) != libc::F_UNLCK).then_some(lock.l_pid))
}
