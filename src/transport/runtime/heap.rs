//! Makes threads give their free memory back to the system.
//!
//! mimalloc gives each thread its own pages for each size class of allocations, up to 4 MiB a page. A thread
//! lets go of empty pages only after thousands of allocations, and a thread that waits for a disk makes few
//! allocations. So the threads of `blocking`, of a data directory and of the program's runtime call
//! [`trim_heap`].
//! Not here: the buffers of whole blocks (`buffers`).

use std::cell::Cell;
use std::time::{Duration, Instant};

// Links the library that defines `mi_collect`.
use mimalloc as _;

/// A thread trims its heap at most once in this time. mimalloc returns released pages to the system about as
/// often.
const TRIM_PERIOD: Duration = Duration::from_secs(1);

#[allow(unsafe_code, reason = "the crate `mimalloc` does not offer this function")]
// SAFETY: `mimalloc.h` declares the function with this signature. The function changes no allocation, and any
// thread may call it, even one that has never used mimalloc.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

thread_local! {
    /// When this thread last trimmed its heap, by the real clock.
    static TRIMMED: Cell<Instant> = Cell::new(Instant::now());
}

/// Lets mimalloc release the empty pages of the calling thread, unless the thread's last trim was less than
/// `TRIM_PERIOD` ago. It may take up to 16 trims until an empty page is released. A thread calls this between
/// two jobs.
pub fn trim_heap() {
    let now = Instant::now();
    if now.duration_since(TRIMMED.get()) >= TRIM_PERIOD {
        TRIMMED.set(now);
        mi_collect(false);
    }
}

#[cfg(test)]
#[allow(unsafe_code, reason = "the tests run with the system's allocator, so this one calls mimalloc itself")]
mod tests {
    use std::alloc::{GlobalAlloc, Layout};

    use mimalloc::MiMalloc;

    use super::*;

    #[test]
    fn freed_memory_of_a_quiet_thread_returns_to_the_system() {
        let layout = Layout::from_size_align(200 << 10, 1).unwrap();
        let page_len = rustix::param::page_size();
        // SAFETY: the layout is not empty, and the memory is written before it is freed.
        let page = unsafe {
            let memory = MiMalloc.alloc(layout);
            assert!(!memory.is_null());
            memory.write_bytes(7, layout.size());
            MiMalloc.dealloc(std::hint::black_box(memory), layout);
            memory.wrapping_add(memory.align_offset(page_len))
        };
        let is_resident = || {
            let mut state = 0;
            // SAFETY: the kernel writes one byte for the one page, and does not touch the page.
            assert_eq!(unsafe { libc::mincore(page.cast(), page_len, &raw mut state) }, 0);
            state & 1 == 1
        };
        assert!(is_resident(), "mimalloc has kept the page");
        let is_released = (0..600).any(|_| {
            std::thread::sleep(TRIM_PERIOD / 10);
            trim_heap();
            !is_resident()
        });
        assert!(is_released);
    }
}
