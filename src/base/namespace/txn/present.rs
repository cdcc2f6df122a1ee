//! The present time: what the leader's wall clock showed when it proposed a command (decision 0102).
//!
//! The time of commands never goes back, so it stays ahead after a clock was wrong. It orders changes and
//! gives ages. The present time is for dates by which people select: those of versions and of audit lines.
//! Holds: it depends only on the command's log entry, however the entries are split into runs.

use crate::namespace::{Command, Op};
use crate::types::Timestamp;

#[derive(Default)]
pub(in crate::namespace) struct Present {
    now: Timestamp,
    /// For how many more commands the last [`Op::Clock`] holds.
    command_count: u64,
}

impl Present {
    pub(in crate::namespace) fn begin_command(&mut self, command: &Command) {
        if let Op::Clock { now, command_count } = command.op {
            *self = Self { now, command_count };
        } else if self.command_count > 0 {
            self.command_count -= 1;
        } else {
            self.now = command.at;
        }
    }

    pub(in crate::namespace) const fn now(&self) -> Timestamp {
        self.now
    }
}
