//! All tests that run the program as real processes. They share one binary, so that the generic code of the
//! client and of tokio is compiled and linked once.
//!
//! The name of a test begins with its folder: `scripts/dev test --test processes backup::` runs
//! `tests/backup`.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod compose;
mod guide;
mod limits;
mod membership;
mod mount;
mod pauses;
mod proof;
mod s3;
mod server_process;
mod siege;
mod stored;
mod upgrade;

/// Where tests in Python find `tests/pykit`, and the packages that `scripts/helpers/setup` installs.
const PYTHON_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests:", env!("CARGO_MANIFEST_DIR"), "/target/tools/python");

fn python() -> std::process::Command {
    let mut command = std::process::Command::new("python3");
    command.env("PYTHONPATH", PYTHON_PATH);
    command
}

/// Chooses the length of a costly test. `scripts/before-release` sets `POHMELFS_FULL` to get the full one.
fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("POHMELFS_FULL").is_some() { full } else { short }
}
