//! What the operating system says about this process.

use std::io;

/// Resident memory of this process, in bytes. 0 if the system does not report it, and in a simulation, whose
/// runs must be reproducible.
#[must_use]
pub fn resident_bytes() -> u64 {
    #[cfg(feature = "simulation")]
    if super::simulated::is_simulated() {
        return 0;
    }
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split_whitespace().nth(1).and_then(|n| n.parse::<u64>().ok());
    pages.unwrap_or(0).saturating_mul(rustix::param::page_size() as u64)
}

/// Adds the address and a hint to the error `e` of a failed listen.
#[must_use]
pub fn cannot_listen(address: impl std::fmt::Display, e: &io::Error) -> io::Error {
    let hint = match e.kind() {
        io::ErrorKind::AddrInUse => ": another process listens there; stop it, or take another port",
        io::ErrorKind::AddrNotAvailable => ": no network interface of this machine has this address",
        io::ErrorKind::PermissionDenied => ": only root may take a port below 1024",
        _ => "",
    };
    io::Error::new(e.kind(), format!("cannot listen on {address} ({e}){hint}"))
}

/// Number of processors that this process may use, at least 1.
#[must_use]
pub fn processor_count() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Checks that this process can start `count` more threads.
///
/// # Errors
/// That of the first thread that does not start.
pub fn probe_threads(count: usize) -> io::Result<()> {
    let gate = parking_lot::RwLock::new(());
    std::thread::scope(|scope| {
        let _closed = gate.write();
        (0..count)
            .try_for_each(|_| std::thread::Builder::new().spawn_scoped(scope, || drop(gate.read())).map(drop))
    })
}

/// The umask of this process.
#[must_use]
pub fn umask() -> u32 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let listed =
        status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    // Without /proc, the only way to read the umask is to set it. The interim value 0o077 keeps a file
    // private if another thread makes one meanwhile.
    listed.unwrap_or_else(|| {
        let old = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        rustix::process::umask(old);
        old.as_raw_mode()
    })
}
