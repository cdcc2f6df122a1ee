//! The status of two sites.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::NodeId;

/// Whether a site may be lost, in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SitesHealth {
    /// Either site may be lost.
    InStep,
    /// Writes go to both sites, but the loss of one would do harm now.
    AtRisk,
    /// One site goes on alone.
    Only,
    /// Older writes are being copied.
    CatchingUp,
    /// Changes wait for a silent site, or for an operator.
    Halted,
    /// No leader has told the state.
    #[default]
    #[serde(other)]
    Unknown,
}

impl SitesHealth {
    /// Each value with its word in JSON and in metrics.
    pub const WORDS: [(Self, &'static str); 6] = [
        (Self::InStep, "in_step"),
        (Self::AtRisk, "at_risk"),
        (Self::Only, "only"),
        (Self::CatchingUp, "catching_up"),
        (Self::Halted, "halted"),
        (Self::Unknown, "unknown"),
    ];
}

/// Two sites and their tie-breaker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SitesStatus {
    /// Whether a site may be lost.
    pub state: SitesHealth,
    /// The state as a sentence for people.
    pub summary: String,
    /// Since when some data is in one site only, in seconds since 1970.
    pub one_copy_since: Option<i64>,
    /// The site that has all data, while the other one may not.
    pub ahead: Option<String>,
    /// The site that goes on if only the link breaks.
    pub preferred: Option<String>,
    /// While the sites catch up: an estimate of the bytes that are left to copy.
    pub bytes_left: Option<u64>,
    /// While the sites catch up: an estimate of the time that is left.
    pub seconds_left: Option<u64>,
    /// True if directories keep one replica. The state does not hold for their files.
    pub has_one_site_files: bool,
    /// Both sites.
    pub sites: Vec<SiteStatus>,
    /// The id of the tie-breaker; two ids while it is being replaced.
    #[schema(value_type = Vec<u64>)]
    pub tie_breakers: Vec<NodeId>,
}

/// One site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SiteStatus {
    /// Its name.
    pub name: String,
    /// The ids of its metadata and data servers.
    #[schema(value_type = Vec<u64>)]
    pub nodes: Vec<NodeId>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::wire::status::ClusterStatus;

    #[test]
    fn a_status_has_the_key_only_if_there_are_sites() {
        let mut report = ClusterStatus::default();
        assert_eq!(json!(report).get("sites"), None);
        for (state, word) in SitesHealth::WORDS {
            report.sites = Some(SitesStatus { state, ..SitesStatus::default() });
            assert_eq!(json!(report)["sites"]["state"], word);
            assert_eq!(from_value::<ClusterStatus>(json!(report)).unwrap(), report);
        }
        assert_eq!(from_value::<SitesHealth>(json!("newer")).unwrap(), SitesHealth::Unknown);
    }
}
