//! Reports how far an audit log has come, so that the status can warn before the log loses events.
//!
//! Holds: a report that fails does not stop the log.

use std::path::Path;
use std::time::Duration;

use crate::cli::text;
use crate::client::{Client, Cursor};
use crate::runtime::{self, Instant};
use crate::types::feed::{AuditPage, LogProgress, REPORT_MS};

/// The least time between two reports. Each is a commit.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Reporter {
    client: Client,
    name: String,
    /// The cursor after the last durable line.
    stored: Option<Cursor>,
    /// The cursor that the cluster knows, unless a gap has outdated it.
    reported: Option<Cursor>,
    tried: Instant,
}

impl Reporter {
    pub(super) fn new(client: Client, log: &Path) -> Self {
        let system = rustix::system::uname();
        let mut name = format!("{}:{}", system.nodename().to_string_lossy(), log.display());
        name.truncate(name.floor_char_boundary(LogProgress::NAME_LEN_MAX));
        Self { client, name, stored: None, reported: None, tried: runtime::now() }
    }

    pub(super) async fn begin(&mut self, cursor: Cursor) {
        self.stored = Some(cursor);
        self.report(false).await;
    }

    /// Call this once the lines of `page` are durable.
    pub(super) async fn follow(&mut self, page: &AuditPage) {
        self.stored = Some(page.next);
        if page.gap.is_some() {
            self.reported = None;
        }
        let is_outdated = self.reported.is_none_or(|cursor| page.has_events_after(cursor));
        let pause = if is_outdated { PAUSE } else { Duration::from_millis(REPORT_MS) };
        if self.tried.elapsed() >= pause {
            self.report(false).await;
        }
    }

    pub(super) async fn stop(&mut self) {
        self.report(true).await;
    }

    async fn report(&mut self, is_stopped: bool) {
        let Some(cursor) = self.stored else { return };
        match self.client.report_audit_log(LogProgress { name: self.name.clone(), cursor, is_stopped }).await
        {
            Ok(()) => self.reported = Some(cursor),
            Err(error) => text::complain(&format!("cannot report the progress of the log: {error}")),
        }
        self.tried = runtime::now();
    }
}
