//! All tests that run the program as real processes. They share one binary, so that the generic code of the
//! client and of tokio is compiled and linked once.
//!
//! The name of a test begins with its folder: `scripts/dev test --test processes backup::` runs
//! `tests/backup`.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod compose;
mod limits;
mod membership;
mod mount;
mod pauses;
mod proof;
mod s3;
mod server_process;
mod siege;
mod upgrade;

/// Chooses the length of a costly test. `scripts/before-release` sets `POHMELFS_FULL` to get the full one.
fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("POHMELFS_FULL").is_some() { full } else { short }
}
