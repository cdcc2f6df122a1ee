//! Shows a simulation the commands that its servers apply, so that it can tell what a run has exercised.
//!
//! Only builds for tests have this module.

use std::cell::Cell;

use crate::namespace::{Command, Op, Reply};

thread_local! {
    static OBSERVER: Cell<Option<fn(&Op)>> = const { Cell::new(None) };
}

/// Calls `observer` each time that a server applies a command successfully in this thread.
pub fn install(observer: fn(&Op)) {
    OBSERVER.set(Some(observer));
}

/// Both arguments have one element for each log entry.
pub(super) fn show(commands: &[Vec<Command>], replies: &[Vec<Reply>]) {
    let Some(observer) = OBSERVER.get() else { return };
    for (command, reply) in commands.iter().flatten().zip(replies.iter().flatten()) {
        if reply.is_ok() {
            observer(&command.op);
        }
    }
}
