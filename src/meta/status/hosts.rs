//! Ties the status to machines: which hosts are in maintenance, and where the servers of a reason run.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::HumanDuration;

use super::MetaStatusSource;
use super::health::Maintenance;
use crate::namespace::machines;
use crate::types::{NodeAddress, NodeId, Timestamp};
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::status::ClusterStatus;
use crate::{runtime, shared_settings};

impl MetaStatusSource {
    pub(super) fn maintenance(&self) -> Maintenance {
        let now = runtime::wall_clock();
        self.parts.state.read(|view| machines::maintenance(view, now)).unwrap_or_default()
    }

    /// A note if the file of this server differs from the settings of the cluster.
    pub(super) fn settings_note(&self) -> Option<Finding> {
        let cluster = self.parts.state.read(machines::settings).ok()??;
        shared_settings::note(NodeAddress(self.address.clone()).host(), self.settings, cluster)
    }
}

/// Adds the hosts to the advice of reasons, and a reason for each maintenance. A server that is away for
/// maintenance still lowers the health, because its replicas are missing all the same.
pub(super) fn add(
    findings: &mut Vec<Finding>,
    status: &ClusterStatus,
    maintenance: &Maintenance,
    now: Timestamp,
) {
    let data = status.data.iter().filter(|d| !d.is_removed()).map(|d| (d.node, &*d.name, &d.address));
    let all = status.meta.iter().map(|m| (m.node, &*m.name, &m.address)).chain(data);
    let servers: Vec<(NodeId, &str, String)> = all
        .filter(|(_, name, address)| !name.is_empty() && !address.is_empty())
        .map(|(node, name, address)| (node, name, NodeAddress(address.clone()).host().to_owned()))
        .collect();
    // A risk names its failure domains or machines itself.
    for reason in findings.iter_mut().filter(|f| f.severity != Severity::Note && !f.code().is_risk()) {
        let named = servers.iter().filter(|(node, name, host)| name != host && reason.nodes.contains(node));
        let places = Vec::from_iter(named.map(|(_, name, host)| format!("{name} is on {host}")));
        if !places.is_empty() {
            reason.hint += &format!(" ({})", places.join(", "));
        }
    }
    let mut hosts: BTreeMap<(&str, Timestamp), Vec<(NodeId, &str)>> = BTreeMap::new();
    for (node, name, host) in &servers {
        if let Some(until) = maintenance.get(node) {
            hosts.entry((host, *until)).or_default().push((*node, name));
        }
    }
    findings.extend(hosts.into_iter().map(|((host, until), servers)| {
        let (nodes, names): (Vec<_>, Vec<_>) = servers.into_iter().unzip();
        let left = Duration::from_nanos(until.0.saturating_sub(now.0).unsigned_abs());
        Finding::new(
            HealthCode::Maintenance,
            format!("{host} is in maintenance for {}, with {}", HumanDuration(left), names.join(", ")),
            format!("`pohmelfs cluster maintenance {host} --cancel` ends it early"),
        )
        .on(nodes)
        .about(host)
        .causing("no other server takes its place")
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::DataNodeStatus;

    #[test]
    fn the_wording_of_advice_names_the_hosts_of_its_servers() {
        let data = [(1, "a:1"), (12, "[fd00::1]:1")].map(|(id, address)| DataNodeStatus {
            node: NodeId(id),
            name: format!("data-{id}"),
            address: address.into(),
            ..Default::default()
        });
        let mut findings = vec![Finding::new(HealthCode::DiskFailed, "a disk", "mend it").on([NodeId(12)])];
        let status = ClusterStatus { data: data.into(), ..Default::default() };
        add(&mut findings, &status, &[(NodeId(1), Timestamp(0).plus_millis(7_200_000))].into(), Timestamp(0));
        assert_eq!(findings[0].hint, "mend it (data-12 is on fd00::1)");
        assert_eq!(findings[1].what, "a is in maintenance for 2 hours, with data-1");
        assert!(findings[1].hint.contains("`pohmelfs cluster maintenance a --cancel`"));
    }
}
