//! The types, the state machine and the messages of POHMELFS. Nothing here waits, or does any I/O.

pub mod types;

pub mod namespace;
pub mod placement;

pub mod wire;

#[cfg(any(test, feature = "testing"))]
pub mod golden;
