//! Gives codes to the health reasons and notes of releases 0.1 to 0.6, which send only sentences.
//!
//! Holds: a reason keeps the severity that its sender gave it, and an unknown sentence gets
//! [`HealthCode::Other`]. The phrases are those of the released programs, so a new code or a new wording
//! changes nothing here.

use serde::{Deserialize, Deserializer};

use super::mirrors::MirrorStatus;
use super::sites::{ClusterReport, SitesStatus};
use super::{ClusterStatus, Health, HealthCheckStatus, HealthReason, ServerReport, ServerStatus};
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::measures::{DiskLatency, LinkLoss};

/// The first phrase that fits decides, among the codes of the right severity. `*` stands for any text.
/// Sentences that quote an error come first, because the error may contain another phrase.
const PHRASES: &[(HealthCode, &str)] = &[
    (HealthCode::MetaServerCutOff, "is not ready: no leader speaks to this server: check that"),
    (HealthCode::MetaServerNotReady, "is not ready:"),
    (HealthCode::MetaServerNotReady, "cannot read the policies"),
    (HealthCode::ServerMoved, "a server with its id runs at"),
    (HealthCode::MetaServerJoining, "has no vote yet"),
    (HealthCode::MetaServerJoining, "has no state of the cluster"),
    (HealthCode::MetaServerDown, "metadata server * does not answer"),
    (HealthCode::MetaSnapshotFailed, "cannot store the leader's snapshot"),
    (HealthCode::MetaSnapshotFailed, "damaged or missing snapshot"),
    (HealthCode::SitesAtRisk, "the loss of site"),
    (HealthCode::DiskRefusesBlocks, "has free space, but takes no blocks"),
    (HealthCode::DiskMissing, "of data server * is missing"),
    (HealthCode::DiskReadOnly, "of data server * is read-only"),
    (HealthCode::DiskFailed, "of data server * has failed"),
    (HealthCode::DiskSilent, "of data server * does not answer"),
    (HealthCode::DataServerCutOff, "no metadata server has answered data server"),
    (HealthCode::RepairUnfinished, "the repair"),
    (HealthCode::NoLeader, "no metadata leader is known"),
    (HealthCode::FoundersMissing, "that answer have empty disks"),
    (HealthCode::MajorityLost, "no leader can be elected"),
    (HealthCode::CommitsStalled, "has stored an update for"),
    (HealthCode::StatesDiffer, "have different states"),
    (HealthCode::HistoriesDiffer, "have different histories"),
    (HealthCode::MetadataWentBack, "the metadata went back to an older state"),
    (HealthCode::RestoreRunning, "the cluster is being restored"),
    (HealthCode::MetaServerBehind, "lacks * log entries"),
    (HealthCode::MetaServerBehind, "has been behind the leader"),
    (HealthCode::MetaLinkDown, "gets no answer from"),
    (HealthCode::MetaLinkDropsEntries, "carries heartbeats, but no entries"),
    (HealthCode::MetaLinkSlow, "is slow: entries wait"),
    (HealthCode::TimersTooShort, "too long for the timers"),
    (HealthCode::MetaDiskSlow, "is slow: a write to its log"),
    (HealthCode::MetaDiskLow, "MiB free"),
    (HealthCode::MetaDiskLow, "second copy of its raft log"),
    (HealthCode::MetaDisksFull, "disks of the metadata servers are full"),
    (HealthCode::ClockSkew, "those of the others"),
    (HealthCode::ServerRunsTwice, "runs twice"),
    (HealthCode::DataServerDown, "data server * is down"),
    (HealthCode::DataServerDown, "data server * is suspect"),
    (HealthCode::DataServerReplaced, "data server * is down"),
    (HealthCode::DataServerReplaced, "data server * is suspect"),
    (HealthCode::DataServerDraining, "data server * is draining"),
    (HealthCode::DataServerStarting, "data server * is starting"),
    (HealthCode::DataServerStarting, "has not reported to the leader"),
    (HealthCode::DataServerCatchingUp, "checks whether it lacks"),
    (HealthCode::DataServerCatchingUp, "and checks for more"),
    (HealthCode::DataServerCatchingUp, "blocks and fetches them"),
    (HealthCode::DataServerUnreachable, "does not answer other data servers"),
    (HealthCode::DataServerMemory, "its memory allows"),
    (HealthCode::FetchFailing, "keeps failing to fetch"),
    (HealthCode::FetchLacksRoom, "has no room for * blocks that it lacks"),
    (HealthCode::DiskInodesLow, "runs out of inodes"),
    (HealthCode::DeletionsFailing, "cannot delete * files"),
    (HealthCode::MirrorsMissing, "lack a mirror"),
    (HealthCode::ScrubOverdue, "is overdue by"),
    (HealthCode::DataServerFull, "no room for another block"),
    (HealthCode::SpaceShort, "no room for another block"),
    (HealthCode::SpaceExhausted, "no room for another block"),
    (HealthCode::TooFewDataServers, "data servers are registered"),
    (HealthCode::TooFewDataServers, "standard data servers, but there are"),
    (HealthCode::NoWriteQuorum, "that the write rule asks for"),
    (HealthCode::NoWholeGroup, "no group has all of its data servers"),
    (HealthCode::GroupsShort, "groups have fewer than"),
    (HealthCode::GroupsUnreadable, "too few running servers to be read"),
    (HealthCode::GroupsUnreadable, "groups miss a server"),
    (HealthCode::GroupsUnreadable, "groups have lost more servers"),
    (HealthCode::PolicyWritesFail, "fail: too few data servers"),
    (HealthCode::BlocksBelowPolicy, "than their policy asks for"),
    (HealthCode::RedundancyExhausted, "the loss of"),
    (HealthCode::JobPaused, "is paused"),
    (HealthCode::JobWaiting, "blocks waits for"),
    (HealthCode::FastTierSpills, "the fast tier"),
    (HealthCode::Maintenance, "is in maintenance for"),
    (HealthCode::SiteAlone, "goes on alone"),
    (HealthCode::SitesCatchingUp, "catches up: site"),
    (HealthCode::SitesCatchingUp, "the sites catch up"),
    (HealthCode::SitesHalted, "changes are halted"),
    (HealthCode::SitesUnknown, "cannot tell whether each site"),
    (HealthCode::ChosenRisk, "by choice, the loss of"),
    (HealthCode::FewReplicas, "data servers run, but the cluster has"),
    (HealthCode::SharedDisk, "share one disk"),
    (HealthCode::DumpOverdue, "was never dumped"),
    (HealthCode::DumpOverdue, "the last dump of the metadata"),
    (HealthCode::BlocksRetained, "are retained for dumps"),
    (HealthCode::RepairDeferred, "and the repair waits for it"),
    (HealthCode::ConfigDiffers, "the configuration * but the cluster has"),
    (HealthCode::TimersDiffer, "timers.election_ms_max is"),
    (HealthCode::FileTimesAhead, "the newest time of a file"),
    (HealthCode::PackingAdvised, "the contents of small files take"),
    (HealthCode::PackingStopped, "no more small files are packed"),
    (HealthCode::ClientFenced, "fences its holders"),
    (HealthCode::ClientFenced, "fences stand on"),
    (HealthCode::UpgradeUnfinished, "`pohmelfs cluster upgrade`"),
    (HealthCode::NoKeys, "no key: everybody"),
    (HealthCode::KeylessAllowed, "lets everybody in"),
    (HealthCode::KeylessAllowed, "is connected without a key"),
    (HealthCode::KeyExpiring, "the key * expire"),
    (HealthCode::OldAuthority, "the old authority still counts"),
];

fn finding(severity: Severity, what: &str, hint: &str) -> Finding {
    let fits = |phrase: &str| {
        phrase.split('*').try_fold(what, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    };
    let known = PHRASES.iter().find(|(code, phrase)| code.severity() == severity && fits(phrase));
    let mut finding = Finding::new(known.map_or(HealthCode::Other, |(code, _)| *code), what, hint);
    finding.severity = severity;
    finding
}

fn of_note(note: &str) -> Finding {
    finding(Severity::Note, note, "")
}

fn of_reason(HealthReason { health, what, hint }: &HealthReason) -> Finding {
    let severity = match health {
        Health::Ok => Severity::Ok,
        Health::Degraded => Severity::Degraded,
        Health::Down => Severity::Down,
    };
    finding(severity, what, hint)
}

/// The finding behind a trouble that the server `sender` has reported.
#[must_use]
pub fn of_trouble(sender: NodeId, what: &str, hint: &str) -> Finding {
    let severity =
        if what.starts_with(HealthCheckStatus::WENT_BACK) { Severity::Down } else { Severity::Degraded };
    let finding = finding(severity, what, hint);
    match finding.code() {
        // Several servers may report the same one of these, and the reports must stay equal.
        HealthCode::DataServerUnreachable
        | HealthCode::HistoriesDiffer
        | HealthCode::TimersTooShort
        | HealthCode::BlocksBelowPolicy
        | HealthCode::Other => finding,
        _ => finding.on([sender]),
    }
}

/// True if a metadata server is not ready only because it hears no leader.
#[must_use]
pub fn is_cut_off(status: &ServerStatus) -> bool {
    status.reason.starts_with("no leader speaks to this server: check that")
}

/// The keys of a report in JSON. An older program sends no findings, and drops them when it relays a status.
#[derive(Deserialize)]
struct Received<S> {
    #[serde(flatten)]
    status: S,
    findings: Option<Vec<Finding>>,
}

impl From<ServerStatus> for ServerReport {
    fn from(status: ServerStatus) -> Self {
        let troubles = status.troubles.iter().map(|told| of_trouble(told.node, &told.what, &told.hint));
        let notes = status.meta.iter().flat_map(|meta| &meta.notes).chain(&status.key_notes);
        let findings = troubles.chain(notes.map(|note| of_note(note))).collect();
        Self { status, findings, disk_latency: Vec::new(), links: Vec::new() }
    }
}

impl<'de> Deserialize<'de> for ServerReport {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct WithMeasures {
            #[serde(flatten)]
            status: ServerStatus,
            #[serde(default)]
            disk_latency: Vec<DiskLatency>,
            #[serde(default)]
            links: Vec<LinkLoss>,
        }
        let Received { status: WithMeasures { status, disk_latency, links }, findings } =
            Received::deserialize(from)?;
        Ok(match findings {
            Some(findings) => Self { status, findings, disk_latency, links },
            None => status.into(),
        })
    }
}

impl From<ClusterStatus> for ClusterReport {
    fn from(status: ClusterStatus) -> Self {
        let notes = status.level_note.iter().chain(&status.notes).map(|note| of_note(note));
        let findings = status.reasons.iter().map(of_reason).chain(notes).collect();
        Self { status, sites: None, findings, mirrors: Vec::new() }
    }
}

impl<'de> Deserialize<'de> for ClusterReport {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct WithSites {
            #[serde(flatten)]
            status: ClusterStatus,
            sites: Option<SitesStatus>,
            #[serde(default)]
            mirrors: Vec<MirrorStatus>,
        }
        let Received { status: WithSites { status, sites, mirrors }, findings } =
            Received::deserialize(from)?;
        Ok(match findings {
            Some(findings) => Self { status, sites, findings, mirrors },
            None => Self { sites, ..status.into() },
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_reasons_of_an_older_program_get_codes_and_keep_their_severity() {
        for (health, what, code) in [
            ("degraded", "data server d is down", HealthCode::DataServerDown),
            ("ok", "data server d is down", HealthCode::DataServerReplaced),
            (
                "degraded",
                "metadata server m is not ready: its disk does not answer",
                HealthCode::MetaServerNotReady,
            ),
            (
                "degraded",
                "directory /a of data server d is missing (it does not answer)",
                HealthCode::DiskMissing,
            ),
            (
                "down",
                "data server d has no room for another block: writing fails (ENOSPC)",
                HealthCode::SpaceExhausted,
            ),
            ("down", "something else", HealthCode::Other),
        ] {
            let older =
                json!({ "reasons": [{ "health": health, "what": what }], "notes": ["a, b share one disk"] });
            let findings = from_value::<ClusterReport>(older).unwrap().findings;
            let said =
                Vec::from_iter(findings.iter().map(|finding| (finding.code(), finding.severity.word())));
            assert_eq!(said, [(code, health), (HealthCode::SharedDisk, "note")]);
        }
    }

    /// A leader sends its own view of the sites to its peers, under the same key as in the cluster's status.
    #[test]
    fn the_report_of_a_server_ignores_the_key_of_the_sites() {
        let told = json!({ "name": "meta-1", "sites": { "sites": { "state": "InStep" } } });
        assert_eq!(from_value::<ServerReport>(told).unwrap().status.name, "meta-1");
    }

    #[test]
    fn no_phrase_is_hidden_by_an_earlier_one() {
        for (code, phrase) in PHRASES {
            assert_eq!(finding(code.severity(), phrase, "").code(), *code);
        }
    }

    #[test]
    fn only_metadata_that_went_back_takes_a_cluster_with_older_data_servers_down() {
        let of = |what| of_trouble(NodeId(101), what, "").severity;
        assert_eq!(of("the metadata went back to an older state: data server d has seen"), Severity::Down);
        assert_eq!(of("directory /a of data server d has failed"), Severity::Degraded);
    }
}
