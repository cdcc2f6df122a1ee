//! The accept loop of every listener: of servers, of HTTP, and of the sockets of a mount.
//!
//! Holds: a listener outlasts any failure to accept, and meanwhile neither spins nor floods the log.
//! Not here: how many connections a listener allows, and what it speaks.

use std::io;
use std::time::Duration;

use crate::runtime::{Failures, sleep};

/// Pause after a failure, which mostly means that no descriptor is free: long enough not to spin, short
/// enough not to be noticed.
const PAUSE: Duration = Duration::from_millis(50);

/// Calls `accept` until it gives a connection. Dropping the future loses nothing, if that holds for `accept`.
///
/// `warn` gets the failures that belong in the log, with their count. The caller writes the line, so that
/// `--log` selects it by the caller's module.
pub async fn next_connection<T, F: Future<Output = io::Result<T>>>(
    accept: impl Fn() -> F,
    failures: &Failures,
    warn: impl Fn(io::Error, u64),
) -> T {
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) => {
                if let Some(count) = failures.failed(&error) {
                    warn(error, count);
                }
            }
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::runtime::now;

    #[tokio::test(start_paused = true)]
    async fn a_listener_without_descriptors_pauses_warns_once_and_goes_on() {
        let tries = Cell::new(0);
        let warnings = Cell::new(0);
        let began = now();
        let accept = || async {
            tries.set(tries.get() + 1);
            if tries.get() > 100 { Ok("connection") } else { Err(rustix::io::Errno::MFILE.into()) }
        };
        let accepted =
            next_connection(accept, &Failures::new(), |_, _| warnings.set(warnings.get() + 1)).await;
        assert_eq!((accepted, warnings.get(), began.elapsed()), ("connection", 1, PAUSE * 100));
    }
}
