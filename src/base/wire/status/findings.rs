//! Puts findings into a status: with their codes beside its keys, and as sentences into its released fields.
//!
//! Holds: the health, the reasons, the troubles and the notes of a status all follow from its findings.

use std::cmp::Reverse;

use serde::Serialize;
use utoipa::ToSchema;

use super::sites::{ClusterReport, SitesStatus};
use super::{ClusterStatus, Health, HealthCheckStatus, HealthReason, ServerStatus};
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::measures::{DiskLatency, LinkLoss};
use crate::wire::message::HealthCheck;

/// What one server says about itself, with its findings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
#[non_exhaustive]
pub struct ServerReport {
    /// The keys that every release has.
    #[serde(flatten)]
    pub status: ServerStatus,
    /// Its troubles and notes, with their codes.
    pub findings: Vec<Finding>,
    /// The latency of each directory of a data server.
    pub disk_latency: Vec<DiskLatency>,
    /// The loss on the links to other machines.
    pub links: Vec<LinkLoss>,
}

impl ServerReport {
    /// Completes a status that has no troubles and no notes yet.
    #[must_use]
    pub fn new(mut status: ServerStatus, findings: Vec<Finding>) -> Self {
        for finding in &findings {
            if finding.severity != Severity::Note {
                status.troubles.push(HealthCheckStatus::new(status.node, finding.to_trouble()));
            } else if finding.code().is_about_keys() {
                status.key_notes.push(finding.to_string());
            } else if let Some(meta) = &mut status.meta {
                meta.notes.push(finding.to_string());
            }
        }
        Self { status, findings, disk_latency: Vec::new(), links: Vec::new() }
    }

    /// Its first finding with this code.
    #[must_use]
    pub fn finding(&self, code: HealthCode) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code() == code)
    }
}

impl ClusterReport {
    /// Completes a status that has no reasons and no notes yet. Findings of one severity keep their order.
    #[must_use]
    pub fn new(mut status: ClusterStatus, sites: Option<SitesStatus>, mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|finding| Reverse(finding.severity));
        for finding in &findings {
            match (health_of(finding.severity), finding.code()) {
                (Some(health), _) => {
                    let HealthCheck { what, hint } = finding.to_trouble();
                    status.reasons.push(HealthReason { health, what, hint });
                }
                (None, HealthCode::UpgradeUnfinished) => status.level_note = Some(finding.to_string()),
                // Released programs make this note themselves, from `grace`.
                (None, HealthCode::RestoreGrace) => {}
                (None, _) => status.notes.push(finding.to_string()),
            }
        }
        status.health = status.reasons.first().map_or(Health::Ok, |worst| worst.health);
        Self { status, sites, findings, mirrors: Vec::new() }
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

    fn report(findings: impl Into<Vec<Finding>>) -> ClusterReport {
        ClusterReport::new(ClusterStatus::default(), None, findings.into())
    }

    #[test]
    fn the_health_is_that_of_the_worst_finding() {
        let of = |codes: &[HealthCode]| {
            let status = report(Vec::from_iter(codes.iter().map(|code| Finding::new(*code, "", "")))).status;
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
        assert_eq!((report.status.health, report.findings[0].code()), (Health::Down, HealthCode::Other));
        assert_eq!(json!(report)["findings"][0], newer);
    }

    #[test]
    fn wording_of_the_released_fields() {
        let reason = Finding::new(HealthCode::DiskFailed, "broken", "mend it").causing("one").causing("two");
        let status = report([reason, Finding::new(HealthCode::DumpOverdue, "no dump", "make one")]).status;
        assert_eq!(status.reasons[0].hint, "mend it. Consequences: one; two");
        assert_eq!(status.notes, ["no dump: make one"]);
    }
}
