//! The status of the ends of mirrors.
//!
//! Holds: only `/holdings` and `pohmelfs status` have the fields with names. `/cluster` needs no login, so it
//! lacks them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::wire::health::HealthCode;

/// One end of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MirrorStatus {
    /// The inode of its directory.
    pub inode: u64,
    /// `source`, `leaving`, `handed-over`, `target` or `promoting`.
    pub role: String,
    /// The seconds of changes that the target may lack.
    pub lag_secs: u64,
    /// The lag beyond which the mirror is late.
    pub late_secs: u64,
    /// True if it is a source, although the other end was promoted.
    pub is_superseded: bool,
    /// True if the last round has failed or lacks files, or if a change of roles is not finished.
    pub has_trouble: bool,
    /// What an operator should know, if the mirror does not simply work. It names no file.
    pub alarm: Option<String>,
    /// The path of its directory, percent-encoded; absent for a caller who may not see names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The other end, in words; absent like the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Why the last round has failed, or lacks files; absent like the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

impl MirrorStatus {
    /// The code of its alarm, if it has one.
    #[must_use]
    pub const fn code(&self) -> Option<HealthCode> {
        if self.is_superseded {
            Some(HealthCode::MirrorSuperseded)
        } else if self.has_trouble {
            Some(HealthCode::MirrorTrouble)
        } else if self.alarm.is_some() {
            Some(HealthCode::MirrorLate)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, to_value};

    use super::*;
    use crate::wire::status::ClusterStatus;

    #[test]
    fn a_report_has_the_key_only_if_there_are_mirrors() {
        let plain = to_value(ClusterStatus::default()).unwrap();
        assert!(plain.get("mirrors").is_none());
        assert_eq!(from_value::<ClusterStatus>(plain).unwrap(), ClusterStatus::default());

        let mirrors = vec![MirrorStatus { inode: 7, lag_secs: 3, ..MirrorStatus::default() }];
        let report = ClusterStatus { mirrors, ..ClusterStatus::default() };
        assert_eq!(from_value::<ClusterStatus>(to_value(&report).unwrap()).unwrap(), report);
    }
}
