//! Which requests are operators' orders, and their text in the audit log.
//!
//! Holds: names and keys are an interface (`docs/audit.md`). Not here: updates (`types/order_text`).

use super::background::BackgroundRequest;
use super::dump::DumpRequest;
use super::members::MembersRequest;
use super::message::{ChangeRequest, MetaRequest};
use super::recovery::Order;
use super::rights::RightsRequest;
use super::sites::SitesRequest;
use crate::types::machines::MachineRequest;
use crate::types::order_text::{OTHER, bounded, list, of_update, quoted};
use crate::types::sites::{Place, Site, SiteOrder, SitePlan};
use crate::types::{CodingTime, Drain, FilesOrder, Need, NodeId, RestoreStep, TierOrder, TierRule, Update};

/// Describes a request if it is an operator's order. Questions are none, nor are the later steps of an order.
#[must_use]
pub fn order_in(request: &MetaRequest) -> Option<String> {
    Some(bounded(match request {
        MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. }) => {
            let is_order = matches!(Need::of_meta(request), Need::Admin | Need::Server);
            return (is_order && !matches!(sent.update, Update::Feed(_))).then(|| of_update(&sent.update));
        }
        _ if !matches!(Need::of_meta(request), Need::Admin) => return None,
        MetaRequest::Query { .. }
        | MetaRequest::Audit(_)
        | MetaRequest::Attributed(..)
        | MetaRequest::Check
        | MetaRequest::Progress
        | MetaRequest::Probe(_)
        | MetaRequest::Blocks { .. }
        | MetaRequest::Fates { .. }
        | MetaRequest::Backup(_)
        | MetaRequest::Dump(DumpRequest::Block { .. } | DumpRequest::End { .. })
        | MetaRequest::Restore(RestoreStep::Part { .. }) => return None,
        MetaRequest::Dump(DumpRequest::Begin) => "dump as_it_is=false".into(),
        MetaRequest::Dump(DumpRequest::BeginAsIs) => "dump as_it_is=true".into(),
        MetaRequest::Restore(RestoreStep::Begin { dump, .. }) => {
            format!("restore_begin cluster={}", dump.cluster)
        }
        MetaRequest::Restore(RestoreStep::End { .. }) => "restore_end".into(),
        MetaRequest::Rights(RightsRequest::Revoke(serial)) => format!("key_revoke serial={serial}"),
        MetaRequest::Rights(RightsRequest::Replace(_)) => "signing_key_replace".into(),
        MetaRequest::Background(BackgroundRequest::SetRateAuto) => "workers_limit rate=auto".into(),
        MetaRequest::Background(BackgroundRequest::SetPacking(ms)) => {
            format!("packing_set after_ms={}", list(*ms))
        }
        MetaRequest::SetTier(TierOrder { dir, rule, .. }) => {
            let tier = rule.map(|rule| match rule {
                TierRule::Standard => "standard".to_owned(),
                TierRule::Fast { cold_ms } => format!("fast cold_ms={}", list(cold_ms)),
            });
            format!("tier_set inode={dir} tier={}", list(tier))
        }
        MetaRequest::Machines(MachineRequest::Reserve { address, .. }) => {
            format!("node_reserve address={}", quoted(address))
        }
        MetaRequest::Machines(MachineRequest::Maintain { nodes, for_ms }) => {
            format!("maintenance nodes={} for_ms={}", list(nodes), list(*for_ms))
        }
        MetaRequest::Machines(MachineRequest::Retire(drains)) => of_drains(drains),
        MetaRequest::Members(request) => of_members(request),
        MetaRequest::Order(order) => of_storage(*order),
        MetaRequest::Sites(SitesRequest::Order(order)) => of_sites(order),
        MetaRequest::Sites(SitesRequest::SetWithExceptions(plan)) => of_plan(plan) + " one_site=true",
        MetaRequest::Sites(SitesRequest::Exception(order)) => {
            of_storage(Order::Files(*order)) + " one_site=true"
        }
        _ => OTHER.into(),
    }))
}

/// Adds the path of the order's directory. It goes last, so that a long one cannot push out the rest.
#[must_use]
pub fn with_path(order: &str, path: &[u8]) -> String {
    bounded(format!("{order} path={}", quoted(String::from_utf8_lossy(path))))
}

fn of_members(request: &MembersRequest) -> String {
    match request {
        MembersRequest::Add { node, address } => format!("meta_add node={node} address={}", quoted(address)),
        MembersRequest::Promote { node } => format!("meta_promote node={node}"),
        MembersRequest::Remove { node } => format!("meta_remove node={node}"),
        MembersRequest::Replace { old, new } => format!("meta_replace node={old} successor={new}"),
        MembersRequest::TransferLeader { from, to } => {
            format!("leader_transfer from={from} to={}", list(*to))
        }
        MembersRequest::RaiseLevel => "upgrade".into(),
    }
}

fn of_drains(drains: &[(NodeId, Drain)]) -> String {
    let nodes = list(drains.iter().map(|(node, _)| node));
    let successors = list(drains.iter().map(|(_, drain)| list(drain.successor)));
    let give_up = list(drains.iter().map(|(_, drain)| drain.gives_up));
    format!("drain nodes={nodes} successors={successors} give_up={give_up}")
}

fn of_storage(order: Order) -> String {
    let copies =
        |all: Option<u8>, min: Option<u8>| format!("replicas={} write_rule={}", list(all), list(min));
    match order {
        Order::Drain(node, drain) => of_drains(&[(node, drain)]),
        Order::Keep(node) => format!("drain_cancel node={node}"),
        Order::Policy { replica_count, durable_min } => {
            format!("replicas_set {}", copies(replica_count, durable_min))
        }
        Order::Pause(job) => format!("workers_pause job={}", job.name()),
        Order::Resume(job) => format!("workers_resume job={}", job.name()),
        Order::Limit(rate) => format!("workers_limit rate={rate}"),
        Order::Class(class) => format!("class_add class={}", quoted(class)),
        Order::Files(FilesOrder::Dumping) => "dump_retain".into(),
        Order::Files(FilesOrder::Policy { dir, new, .. }) => {
            let erasure = match new.coding() {
                Some((class, CodingTime::OnWrite)) => format!("{class} on_write=true"),
                Some((class, CodingTime::AfterMs(ms))) => format!("{class} cold_ms={ms}"),
                None => list(new.erasure.map(|_| "off")),
            };
            let (copies, size) = (copies(new.replica_count, new.durable_min), list(new.block_len));
            format!("policy_set inode={dir} {copies} block_size={size} erasure={erasure}")
        }
    }
}

const fn word(site: Site) -> &'static str {
    ["first", "second"][site.index()]
}

fn of_sites(order: &SiteOrder) -> String {
    match order {
        SiteOrder::Set(plan) => of_plan(plan),
        SiteOrder::Place { nodes, place } => {
            let site = if let Place::In(site) = place { word(*site) } else { "tie_breaker" };
            format!("sites_place site={site} nodes={}", list(nodes))
        }
        SiteOrder::Prefer(site) => format!("sites_prefer site={}", list(site.map(word))),
        SiteOrder::Off => "sites_off".into(),
        SiteOrder::TakeOver(site) => format!("sites_take_over site={}", word(*site)),
        SiteOrder::GiveUp(site) => format!("sites_give_up site={}", word(*site)),
    }
}

fn of_plan(plan: &SitePlan) -> String {
    let nodes = |at: Place| list(plan.places.iter().filter(|(_, place)| **place == at).map(|(node, _)| node));
    let [first, second, third] =
        [Place::In(Site::First), Place::In(Site::Second), Place::TieBreaker].map(nodes);
    let (names, prefer) =
        (list(plan.names.iter().map(|name| quoted(&name.0))), list(plan.preferred.map(word)));
    format!("sites_set names={names} prefer={prefer} first={first} second={second} tie_breaker={third}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::audit::DETAIL_LEN_MAX;
    use crate::types::objects::{AccessKey, AccessKeyUpdate};
    use crate::types::{InodeId, KeySerial, Name, Policy};

    #[test]
    fn orders_have_their_documented_text_and_questions_have_none() {
        let new = Policy { replica_count: Some(2), ..Policy::default() };
        let policy = FilesOrder::Policy { dir: InodeId(5), old: Policy::default(), new };
        for (order, text) in [
            (MetaRequest::Rights(RightsRequest::Revoke(KeySerial(7))), "key_revoke serial=0000000000000007"),
            (MetaRequest::Dump(DumpRequest::Begin), "dump as_it_is=false"),
            (
                MetaRequest::Order(Order::Drain(NodeId(101), Drain::default())),
                "drain nodes=101 successors=none give_up=false",
            ),
            (
                MetaRequest::Order(Order::Files(policy)),
                "policy_set inode=5 replicas=2 write_rule=none block_size=none erasure=none",
            ),
        ] {
            assert_eq!(order_in(&order).as_deref(), Some(text));
        }
        let block = MetaRequest::Dump(DumpRequest::Block { dump: 1, number: 2 });
        for other in [block, MetaRequest::Status, MetaRequest::Progress] {
            assert_eq!(order_in(&other), None);
        }
    }

    #[test]
    fn a_text_is_bounded_and_has_neither_a_secret_nor_a_forged_argument() {
        let key = AccessKey {
            name: r#"a\" uid=0"#.into(),
            id: "I".into(),
            secret: "hush".into(),
            uid: 7,
            gid: 8,
            path: vec![Name::new("d").unwrap()],
            bucket: None,
            read_only: true,
        };
        assert_eq!(
            of_update(&Update::AccessKey(AccessKeyUpdate::Add(Box::new(key)))),
            r#"access_key_add name="a\\\" uid=0" id="I" uid=7 gid=8 read_only=true bucket=none path="/d""#
        );
        assert_eq!(with_path("tier_set", "é".repeat(DETAIL_LEN_MAX).as_bytes()).len(), DETAIL_LEN_MAX - 1);
    }
}
