//! The feed of changes: change data capture for watched directories (decision 0063).
//!
//! A watcher *marks* a directory. `apply` runs each update through `observed`, which makes events for the
//! changes below a mark, so no operation needs to know of the feed. Each server keeps the newest events in
//! memory, and readers poll them with a cursor.
//!
//! Holds: all servers make the same events from the same log, so a reader may change servers. While nobody
//! watches, the feed costs an update one cached read.
//!
//! ```text
//! 3c 00                      when the last mark ends
//! 3c 01 dir:8                mark of a watched directory
//! 3c 02 session:8            session that reports its closes
//! 3c 03 session:8 inode:8    watched file that this session has written and not closed; in an audit, by whom
//! 3c 04 dir:8                pin of a directory that is the root of a mount or of a key
//! 3c 05                      mark of all audits
//! 3c 06                      progress of the audit logs
//! ```
//!
//! Reading order: `marks`, `ancestors`, `closes`, `deeds`, `effects`, `observe`; for readers `backlog`,
//! `visibility` and `audit_logs`.

mod ancestors;
pub(super) mod audit_logs;
mod backlog;
pub(super) mod closes;
pub(super) mod deeds;
mod effects;
pub(super) mod marks;
mod observe;
pub(super) mod pins;
#[cfg(test)]
mod tests;
mod visibility;

pub use audit_logs::{AuditLog, known_logs};
pub use backlog::{Backlog, Unread};
pub use closes::unclosed;
pub use marks::is_audited;
pub(super) use observe::observed;
pub use visibility::Visibility;

use super::Txn;
use super::command::Caller;
use super::txn::Step;
use crate::types::feed::{CLOSED_MAX, FeedUpdate};
use crate::types::{FsError, UpdateReply};

pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &FeedUpdate) -> Step<UpdateReply> {
    match update {
        FeedUpdate::Mark(dir) => marks::set(txn, caller, *dir)?,
        FeedUpdate::Audit(dir) => marks::set_audit(txn, caller, *dir)?,
        FeedUpdate::Logged(progress) => audit_logs::report(txn, progress)?,
        FeedUpdate::Pin(dir) => pins::set(txn, caller, *dir)?,
        FeedUpdate::Closed(files) if files.len() > CLOSED_MAX => return Err(FsError::Invalid.into()),
        FeedUpdate::Closed(files) => closes::close(txn, caller.session, files)?,
    }
    Ok(UpdateReply::Done)
}
