//! Warns of an audit log that falls behind, while the servers still have its events.
//!
//! A log loses events when the backlog overflows, when all servers restart, or when its mark ends.

use crate::namespace::feed::{self, AuditLog, Unread};
use crate::runtime;
use crate::state::State;
use crate::types::Timestamp;
use crate::types::feed::{MARK_MS, RENEW_MS, REPORT_MS};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::metric::{META_AUDIT_LAG, META_AUDIT_UNREAD};

/// A sound writer reports an event within two seconds, or within ten across a failover.
const LAG_SECS_MAX: u64 = 20;
/// The rest of the backlog is the operator's time to act.
const UNREAD_PERCENT_MAX: u64 = 25;
const SILENT_MS_MAX: u64 = 3 * REPORT_MS;

pub(super) fn findings(state: &State) -> Vec<Finding> {
    let now = runtime::wall_clock();
    with_unread(state, now).iter().filter_map(|(log, unread)| judge(log, *unread, now)).collect()
}

pub(super) fn gauges(state: &State) -> [(&'static str, u64); 2] {
    let now = runtime::wall_clock();
    let logs = with_unread(state, now);
    let len = logs.iter().map(|(_, unread)| unread.len).max();
    let lag = logs.iter().map(|(_, unread)| lag_secs(*unread, now)).max();
    [(META_AUDIT_UNREAD, len.unwrap_or(0)), (META_AUDIT_LAG, lag.unwrap_or(0))]
}

fn with_unread(state: &State, now: Timestamp) -> Vec<(AuditLog, Unread)> {
    // A state that cannot be read has a finding of its own.
    let logs = state.read(|view| feed::known_logs(view, now)).unwrap_or_default();
    let backlog = state.backlog();
    let measure = |log: AuditLog| {
        let unread = backlog.borrow().unread(log.progress.cursor);
        (log, unread)
    };
    logs.into_iter().map(measure).collect()
}

fn lag_secs(unread: Unread, now: Timestamp) -> u64 {
    unread.since.map_or(0, |since| u64::try_from(now.secs() - since.secs()).unwrap_or(0))
}

fn judge(log: &AuditLog, unread: Unread, now: Timestamp) -> Option<Finding> {
    let name = log.progress.name.escape_debug();
    let silent_ms = log.silent_ms(now);
    let minutes = silent_ms / 60_000;
    let lag = lag_secs(unread, now);
    let percent = unread.percent();
    let is_filling = percent >= UNREAD_PERCENT_MAX;
    let has_lapsed = silent_ms >= MARK_MS - RENEW_MS;
    let finding = if has_lapsed || (log.progress.is_stopped && !is_filling) {
        Finding::new(
            HealthCode::AuditLogStopped,
            format!("the writer of the audit log {name} stopped {minutes} min ago"),
            "start it again: the log loses events after an hour, or sooner in a busy cluster",
        )
    } else if lag >= LAG_SECS_MAX || is_filling {
        Finding::new(
            HealthCode::AuditLogBehind,
            format!(
                "the audit log {name} is {lag} s behind, which takes {percent}% of the memory for events"
            ),
            "see whether its writer runs and its disk has room, before the servers drop these events",
        )
    } else if silent_ms >= SILENT_MS_MAX {
        Finding::new(
            HealthCode::AuditLogBehind,
            format!("the writer of the audit log {name} has been silent for {minutes} min"),
            "start it again: the log loses events after an hour",
        )
    } else {
        return None;
    };
    Some(finding.about(log.progress.name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::feed::LogProgress;

    #[test]
    fn each_way_to_lose_events_shows_beforehand() {
        let began = Timestamp::from_parts(1000, 0);
        let code = |is_stopped, len: u64, secs: u64| {
            let progress =
                LogProgress { name: "a:/log".into(), cursor: "1-2-3".parse().unwrap(), is_stopped };
            let unread = Unread { len, since: (len > 0).then_some(began) };
            let log = AuditLog { progress, reported: began };
            judge(&log, unread, began.plus_millis(secs * 1000)).map(|finding| finding.code())
        };
        assert_eq!(code(false, 0, 100), None, "a quiet cluster");
        assert_eq!(code(false, 1 << 20, 5), None, "a busy cluster");
        assert_eq!(code(false, 500, 30), Some(HealthCode::AuditLogBehind), "a full disk");
        assert_eq!(code(false, 20 << 20, 1), Some(HealthCode::AuditLogBehind), "a storm");
        assert_eq!(code(false, 0, 200), Some(HealthCode::AuditLogBehind), "a dead writer");
        assert_eq!(code(false, 0, 4000), Some(HealthCode::AuditLogStopped));
        assert_eq!(code(true, 20 << 20, 30), Some(HealthCode::AuditLogBehind));
        assert_eq!(code(true, 500, 30), Some(HealthCode::AuditLogStopped));
    }
}
