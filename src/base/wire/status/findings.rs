//! Puts findings into a status: with their codes, and as sentences.
//!
//! Holds: the health, the reasons, the failed checks and the notes of a status all follow from its findings.

use std::cmp::Reverse;

use super::{ClusterStatus, Health, HealthCheckStatus, HealthReason, ServerStatus};
use crate::wire::health::{Finding, HealthCode, Severity};

impl ServerStatus {
    /// Completes a status that has no findings yet.
    #[must_use]
    pub fn with_findings(mut self, findings: Vec<Finding>) -> Self {
        for finding in &findings {
            if finding.severity != Severity::Note {
                self.failed_checks.push(HealthCheckStatus::new(self.node, finding));
            } else if finding.code().is_about_keys() {
                self.key_notes.push(finding.to_string());
            } else if let Some(meta) = &mut self.meta {
                meta.notes.push(finding.to_string());
            }
        }
        Self { findings, ..self }
    }

    /// Its first finding with this code.
    #[must_use]
    pub fn finding(&self, code: HealthCode) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code() == code)
    }
}

impl ClusterStatus {
    /// Completes a status that has no findings yet. Findings of one severity keep their order.
    #[must_use]
    pub fn with_findings(mut self, mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|finding| Reverse(finding.severity));
        for finding in &findings {
            match (health_of(finding.severity), finding.code()) {
                (Some(health), _) => {
                    let hint = finding.hint_with_consequences();
                    self.reasons.push(HealthReason { health, what: finding.what.clone(), hint });
                }
                (None, HealthCode::UpgradeUnfinished) => self.level_note = Some(finding.to_string()),
                // The field `grace` says more.
                (None, HealthCode::RestoreGrace) => {}
                (None, _) => self.notes.push(finding.to_string()),
            }
        }
        self.health = self.reasons.first().map_or(Health::Ok, |worst| worst.health);
        Self { findings, ..self }
    }

    /// Its first finding with this code.
    #[must_use]
    pub fn finding(&self, code: HealthCode) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code() == code)
    }
}

const fn health_of(severity: Severity) -> Option<Health> {
    match severity {
        Severity::Note => None,
        Severity::Ok => Some(Health::Ok),
        Severity::Degraded => Some(Health::Degraded),
        Severity::Down => Some(Health::Down),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn report(findings: impl Into<Vec<Finding>>) -> ClusterStatus {
        ClusterStatus::default().with_findings(findings.into())
    }

    #[test]
    fn the_health_is_that_of_the_worst_finding() {
        let of = |codes: &[HealthCode]| {
            let status = report(Vec::from_iter(codes.iter().map(|code| Finding::new(*code, "", ""))));
            (status.health, status.reasons.len(), status.notes.len(), status.level_note.is_some())
        };
        assert_eq!(of(&[HealthCode::DumpOverdue, HealthCode::RestoreGrace]), (Health::Ok, 0, 1, false));
        assert_eq!(
            of(&[HealthCode::UpgradeUnfinished, HealthCode::DiskFailed]),
            (Health::Degraded, 1, 0, true)
        );
        assert_eq!(
            of(&[HealthCode::JobPaused, HealthCode::MetadataWentBack, HealthCode::DiskFailed]),
            (Health::Down, 3, 0, false)
        );
    }

    #[test]
    fn the_code_of_a_newer_program_passes_through_with_its_severity() {
        let mut newer = json!(Finding::new(HealthCode::NoLeader, "what", "hint"));
        newer["code"] = json!("newer-code");
        let report = report([from_value(newer.clone()).unwrap()]);
        assert_eq!((report.health, report.findings[0].code()), (Health::Down, HealthCode::Other));
        assert_eq!(json!(report)["findings"][0], newer);
    }

    #[test]
    fn wording_of_the_lists_without_codes() {
        let reason = Finding::new(HealthCode::DiskFailed, "broken", "mend it").causing("one").causing("two");
        let status = report([reason, Finding::new(HealthCode::DumpOverdue, "no dump", "make one")]);
        assert_eq!(status.reasons[0].hint, "mend it. Consequences: one; two");
        assert_eq!(status.notes, ["no dump: make one"]);
    }
}
