//! Lets the handler of a bulk connection tell its caller that requests are in a queue that moves.
//!
//! `serve` runs such handlers in [`scope`], and `connector` receives the notices. A notice is an empty reply
//! with request id 0, which callers of all releases accept.
//! Not here: when a notice is due, and how long a caller then waits.

use std::sync::Arc;

use bytes::Bytes;

use super::outbox::Outbox;
use crate::runtime;
use crate::wire::PROTOCOL_VERSION;
use crate::wire::frame::{Flags, Header, KIND_PROGRESS};

runtime::task_local! {
    /// The outbox of the handler's connection.
    static CALLER: Arc<Outbox>;
}

pub(super) fn scope<F: Future>(outbox: Arc<Outbox>, handler: F) -> impl Future<Output = F::Output> {
    CALLER.scope(outbox, handler)
}

/// Sends a notice of progress to the caller of the running handler. Does nothing on other connections than
/// bulk ones, or before the handler has waited once.
pub fn send_progress() {
    let Ok(outbox) = CALLER.try_with(Arc::clone) else {
        return;
    };
    if let Some(header) = Header::over(PROTOCOL_VERSION, KIND_PROGRESS, Flags::RESPONSE, 0, &[], &[]) {
        outbox.push(&header, Bytes::new(), Bytes::new());
    }
}
