//! All tests that run the program as real processes. They share one binary, so that the generic code of the
//! client and of tokio is compiled and linked once.
//!
//! The name of a test begins with its folder: `cargo test --test processes backup::` runs `tests/backup`.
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
