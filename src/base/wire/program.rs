//! The program at one end of a connection: its version, for people, and the format levels that it knows.
//!
//! Every hello names the sender's program, so each end of a connection knows what the other end can do.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::LevelRange;

/// Longest version of a program in a hello, in bytes.
pub const PROGRAM_VERSION_LEN_MAX: usize = 64;

/// A program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The program's version, for people.
    pub version: String,
    /// The format levels that it knows.
    pub levels: LevelRange,
}

impl Program {
    /// The running program.
    #[must_use]
    pub fn this() -> Self {
        Self { version: env!("CARGO_PKG_VERSION").to_owned(), levels: LevelRange::OURS }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "program {}, which knows level {}", self.version, self.levels)
    }
}
