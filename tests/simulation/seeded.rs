//! Replaces the operating system's random numbers by numbers derived from the seed. Hash maps and tokio use
//! these numbers, so a run could not be repeated otherwise.
//!
//! Holds: in a thread that called [`hold`], `getrandom` returns bytes derived from the seed. In all other
//! threads, it returns the kernel's random bytes.

#![allow(unsafe_code, reason = "a function of the C library is put in the place of another")]

use std::cell::Cell;

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// From now on, `getrandom` in this thread returns bytes made from `seed`.
pub fn hold(seed: u64) {
    STATE.set(Some(seed));
}

fn draw(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Replaces getrandom(2). The standard library looks the function up by its name, and finds this definition
/// before that of the C library.
///
/// # Safety
/// As for getrandom(2), `room` points to `len` writable bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(room: *mut u8, len: usize, flags: u32) -> isize {
    let Some(mut state) = STATE.try_with(Cell::get).ok().flatten() else {
        // SAFETY: the system call gets the caller's arguments unchanged, and has the same contract.
        let filled = unsafe { libc::syscall(libc::SYS_getrandom, room, len, flags) };
        return isize::try_from(filled).unwrap_or(-1);
    };
    for at in 0..len {
        // SAFETY: `at` is less than `len`, and the caller promised `len` writable bytes at `room`.
        unsafe { room.add(at).write(draw(&mut state).to_le_bytes()[0]) };
    }
    STATE.set(Some(state));
    isize::try_from(len).unwrap_or(isize::MAX)
}
