//! The `pohmelfs` binary. All code is in the library, so that tests call the same functions as the program.
#![allow(unexpected_cfgs, reason = "`getrandom_backend` belongs to the crate getrandom")]

// With a static glibc, that crate would read a descriptor of /dev/urandom, which it opens once. Some threads
// of a mount have their own table of descriptors, in which that number is closed or names another file.
#[cfg(all(target_env = "gnu", target_feature = "crt-static", not(getrandom_backend = "linux_getrandom")))]
compile_error!(r#"use scripts/static, or add --cfg getrandom_backend="linux_getrandom" to RUSTFLAGS"#);

use std::sync::atomic::{AtomicBool, Ordering};

use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

/// Servers allocate small records from several threads all the time: with the system's allocator, allocation
/// took a fifth of their processor time (creates from 256 callers). Why without huge pages (`no_thp`):
/// docs/decisions/0005-view.md.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `scripts/bench` looks for this text in the program's file. Only `scripts/static` sets the variable. No
/// `cfg` could replace it, because another cargo command may turn on features of our other crates alone.
const BUILD_MARK: &str = match option_env!("BUILT_FOR_PACKAGES") {
    Some(_) => concat!("pohmelfs built as ", env!("BUILT_AS"), ",packaged;"),
    None => concat!("pohmelfs built as ", env!("BUILT_AS"), ";"),
};

fn main() -> std::process::ExitCode {
    std::hint::black_box(BUILD_MARK);
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        look_names_up_without_modules();
    }
    allow_huge_pages_for_blocks();
    pohmelfs::cli::main()
}

/// True if whoever has started this process has turned huge pages off for it.
static INHERITS_HUGE_PAGE_BAN: AtomicBool = AtomicBool::new(false);

/// Runs before the constructor of mimalloc, which has priority 101.
#[allow(unsafe_code, reason = "`main` is too late to tell an inherited ban from that of mimalloc")]
#[used]
// SAFETY: the function makes one system call and sets an atomic, so it needs nothing to be initialised.
#[unsafe(link_section = ".init_array.00100")]
static BEFORE_THE_ALLOCATOR: extern "C" fn() = note_huge_page_ban;

extern "C" fn note_huge_page_ban() {
    INHERITS_HUGE_PAGE_BAN.store(transparent_huge_pages_are_disabled() == Ok(true), Ordering::Relaxed);
}

/// For `no_thp`, mimalloc has turned huge pages off in the whole process, but the buffers of blocks need them
/// (decision 0012). It still asks for none itself.
fn allow_huge_pages_for_blocks() {
    if !INHERITS_HUGE_PAGE_BAN.load(Ordering::Relaxed) {
        // If a sandbox refuses this call, it has refused that of mimalloc too.
        let _ = disable_transparent_huge_pages(false);
    }
}

/// A static glibc loads the modules that /etc/nsswitch.conf names, and crashes in some, such as `systemd`.
/// So a static program uses only the services that are built into glibc.
#[cfg(target_env = "gnu")]
#[allow(unsafe_code, reason = "no crate offers this function of glibc")]
fn look_names_up_without_modules() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    for (database, services) in [(c"passwd", c"files"), (c"group", c"files"), (c"hosts", c"files dns")] {
        // SAFETY: both strings end with a zero byte and live for ever, and no other thread runs yet.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        debug_assert_eq!(status, 0, "glibc knows the database {database:?}");
    }
}
