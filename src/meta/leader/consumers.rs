//! The last report of each session on its busiest consumers (decision 0109).
//!
//! Holds: a report replaces only that of its own session, has a bounded size, and is kept for a few seconds.
//! Not here: whether the session is open and the caller's own (`service/consumers`, `rights/guard`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::namespace::Opener;
use crate::runtime::Instant;
use crate::types::SessionId;
use crate::types::consumers::{ConsumerCounts, ConsumerName, ConsumerReport};
use crate::wire::RpcError;
use crate::wire::status::consumers::ConsumerStatus;
use crate::wire::status::percent_encode;

/// How long a report is shown. A busy client sends one each second, and an idle one none.
const SHOWN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct ConsumerTable {
    reports: BTreeMap<SessionId, Received>,
    swept: Option<Instant>,
}

struct Received {
    at: Instant,
    opener: Opener,
    report: ConsumerReport,
}

impl ConsumerTable {
    /// Keeps the report of a session that `opener` has opened, unless the report exceeds its bounds.
    pub(crate) fn note(
        &mut self,
        report: ConsumerReport,
        opener: Opener,
        now: Instant,
    ) -> Result<(), RpcError> {
        if !report.is_within_bounds() {
            return Err(RpcError::Refused { reason: "the report on consumers exceeds its bounds".into() });
        }
        if self.swept.is_none_or(|swept| now >= swept + SHOWN) {
            self.reports.retain(|_, received| now < received.at + SHOWN);
            self.swept = Some(now);
        }
        self.reports.insert(report.session, Received { at: now, opener, report });
        Ok(())
    }

    /// The rows of all recent reports.
    pub(crate) fn rows(&self, now: Instant) -> Vec<ConsumerStatus> {
        let recent = self.reports.values().filter(|received| now < received.at + SHOWN);
        recent.flat_map(Received::rows).collect()
    }
}

impl Received {
    fn rows(&self) -> impl Iterator<Item = ConsumerStatus> {
        self.report.rows.iter().map(move |(name, counts)| self.row(name, *counts))
    }

    fn row(&self, name: &ConsumerName, counts: ConsumerCounts) -> ConsumerStatus {
        let rate = |count: u64| count.saturating_mul(1000).div_ceil(u64::from(self.report.span_ms));
        let mut row = ConsumerStatus {
            host: encoded(&self.report.host),
            client: self.report.session.0,
            calls: rate(counts.calls),
            read_bytes: rate(counts.read_bytes),
            write_bytes: rate(counts.write_bytes),
            ..ConsumerStatus::default()
        };
        if let Opener::Key(serial) = &self.opener {
            row.key_serial = serial.to_string();
        }
        let kind = match name {
            ConsumerName::User { uid, program } => {
                row.uid = Some(*uid);
                row.program = program.as_deref().map(encoded);
                "user"
            }
            ConsumerName::AccessKey(name) => {
                row.access_key = Some(encoded(name));
                "access_key"
            }
            ConsumerName::Anonymous => "anonymous",
            ConsumerName::Others => "others",
        };
        ConsumerStatus { kind: kind.into(), ..row }
    }
}

/// Also encodes the marks that change the direction of text, with which one name could look like another.
fn encoded(name: &[u8]) -> String {
    let mut text = String::new();
    for c in percent_encode(name).chars() {
        if matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            text.extend(c.to_string().bytes().map(|byte| format!("%{byte:02X}")));
        } else {
            text.push(c);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;

    fn report(session: u64, program: &[u8], calls: u64) -> ConsumerReport {
        let name = ConsumerName::User { uid: 7, program: Some(program.to_vec()) };
        let rows = vec![(name, ConsumerCounts { calls, ..ConsumerCounts::default() })];
        ConsumerReport { session: SessionId(session), host: b"h".to_vec(), span_ms: 2000, rows }
    }

    #[test]
    fn a_report_of_consumers_replaces_that_of_its_session_and_expires() {
        let mut table = ConsumerTable::default();
        let now = runtime::now();
        for sent in [report(1, b"old", u64::MAX), report(2, b"\x1b\xff", 10), report(1, b"new", 1)] {
            table.note(sent, Opener::Keyless, now).unwrap();
        }
        let rows = table.rows(now);
        let seen = Vec::from_iter(rows.iter().map(|row| (row.client, row.program.as_deref(), row.calls)));
        assert_eq!(seen, [(1, Some("new"), 1), (2, Some("%1B%FF"), 5)]);

        assert!(table.rows(now + SHOWN).is_empty());
        table.note(report(3, b"late", u64::MAX), Opener::Keyless, now + SHOWN).unwrap();
        assert_eq!(table.reports.len(), 1);
        assert_eq!(table.rows(now + SHOWN).len(), 1);
    }

    #[test]
    fn the_name_of_a_consumer_cannot_reverse_the_text() {
        assert_eq!(encoded("ä\u{202e}b\u{2067}%".as_bytes()), "ä%E2%80%AEb%E2%81%A7%25");
    }

    #[test]
    fn a_report_of_consumers_beyond_its_bounds_is_refused() {
        let good = report(1, b"p", 1);
        let long = [b'x'; ConsumerName::LEN_MAX + 1];
        let mut table = ConsumerTable::default();
        for bad in [
            report(1, &long, 1),
            ConsumerReport { host: long.to_vec(), ..good.clone() },
            ConsumerReport { span_ms: 0, ..good.clone() },
            ConsumerReport { rows: vec![good.rows[0].clone(); ConsumerReport::ROWS_MAX + 1], ..good.clone() },
        ] {
            assert!(table.note(bad, Opener::Keyless, runtime::now()).is_err());
        }
        assert!(table.reports.is_empty());
    }
}
