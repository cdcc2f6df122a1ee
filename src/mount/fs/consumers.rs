//! Counts the requests of the kernel by user and program, for `pohmelfs top` (decision 0109).
//!
//! Holds: a request is counted before its answer leaves, so even a short-lived caller still has its name.
//! The name comes from files in `/proc` that never wait for the mount (`caller`).

use std::sync::Arc;

use super::open_files::{Handles, OpenFile};
use super::{Common, caller};
use crate::client::{Client, ConsumerMeter};
use crate::fuse::{Answer, Errno, Op, Request};
use crate::runtime;
use crate::types::consumers::{ConsumerCounts, ConsumerName};

#[derive(Debug)]
pub(super) struct Consumers {
    meter: ConsumerMeter,
    client: Client,
    files: Arc<Handles<OpenFile>>,
    /// False if `/proc` shows another PID namespace, in which the kernel's numbers mean other threads.
    sees_callers: bool,
}

/// The user and the thread to whom a request is charged.
#[derive(Clone, Copy)]
pub(super) struct Author {
    uid: u32,
    thread: u32,
}

impl Consumers {
    pub(super) fn new(common: &Common) -> Self {
        let own = runtime::process_id().to_string();
        Self {
            meter: ConsumerMeter::default(),
            client: common.client.clone(),
            files: common.files.clone(),
            sees_callers: std::fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own.as_str()),
        }
    }

    /// `None` for a request that belongs to nobody.
    pub(super) fn author(&self, request: &Request) -> Option<Author> {
        match &request.op {
            // The kernel sends these in its own name.
            Op::Release { .. } | Op::Releasedir { .. } => None,
            Op::Write { handle, from_cache: true, .. } => {
                self.files.get(*handle).map(|open| Author { uid: open.cred.uid, thread: open.opener })
            }
            _ => Some(Author { uid: request.caller.uid, thread: request.caller.pid }),
        }
    }

    pub(super) fn count(&self, author: Option<Author>, answer: &Result<Answer, Errno>) {
        let Some(Author { uid, thread }) = author else { return };
        let mut counts = ConsumerCounts::CALL;
        match answer {
            Ok(Answer::Data(pieces)) => {
                counts.read_bytes = pieces.iter().map(|piece| piece.len() as u64).sum()
            }
            Ok(Answer::Written(len)) => counts.write_bytes = u64::from(*len),
            _ => {}
        }
        // The kernel sends 0 for a thread outside the mount's PID namespace.
        let thread = (self.sees_callers && thread != 0).then_some(thread);
        let name = |thread: Option<u32>| ConsumerName::User { uid, program: thread.and_then(program) };
        self.meter.add(uid.into(), thread, counts, name);
    }

    /// Reports the counts. Never returns.
    pub(super) async fn report(&self) {
        self.client.report_consumers(&self.meter).await;
    }
}

/// The name of the process to which `thread` belongs.
fn program(thread: u32) -> Option<Vec<u8>> {
    let (_, name) = caller::process(thread)?;
    name.strip_suffix(b"\n").map(ConsumerName::clip)
}
