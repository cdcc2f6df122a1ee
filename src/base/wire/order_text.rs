//! The line of an operator's order in the audit log, and the texts that are too long for a row of requests.
//!
//! Holds: names and keys are an interface (`docs/reference/audit.md`).
//! Not here: which requests are orders (`request_properties`), and updates (`types/order_text`).

use crate::types::order_text::{bounded, list, quoted};
use crate::types::sites::{ServerPlace, Site, SitePlan};
use crate::types::{CodingTime, Drain, FilesOrder, InodeId, NodeId, TierOrder, TierRule};

/// An order as the audit log shows it.
#[derive(Clone, Debug)]
pub struct OrderText {
    text: String,
    /// The directory whose policy or tier the order sets.
    pub dir: Option<InodeId>,
}

impl<T: Into<String>> From<T> for OrderText {
    fn from(text: T) -> Self {
        Self { text: text.into(), dir: None }
    }
}

impl OrderText {
    /// The line, with the path of `dir` if that is known. The path goes last, so that a long one cannot push
    /// out the rest.
    #[must_use]
    pub fn line(self, path: Option<&[u8]>) -> String {
        bounded(match path {
            Some(path) => format!("{} path={}", self.text, quoted(String::from_utf8_lossy(path))),
            None => self.text,
        })
    }

    /// Adds that the operator accepts files which lie in one site.
    pub(super) fn in_one_site(self) -> Self {
        Self { text: self.text + " one_site=true", dir: self.dir }
    }
}

pub(super) fn of_tier(TierOrder { dir, rule, .. }: &TierOrder) -> OrderText {
    let tier = rule.map(|rule| match rule {
        TierRule::Standard => "standard".to_owned(),
        TierRule::Fast { cold_ms } => format!("fast cold_ms={}", list(cold_ms)),
    });
    OrderText { text: format!("tier_set inode={dir} tier={}", list(tier)), dir: Some(*dir) }
}

pub(super) fn of_drains(drains: &[(NodeId, Drain)]) -> OrderText {
    let nodes = list(drains.iter().map(|(node, _)| node));
    let successors = list(drains.iter().map(|(_, drain)| list(drain.successor)));
    let give_up = list(drains.iter().map(|(_, drain)| drain.gives_up));
    format!("drain nodes={nodes} successors={successors} give_up={give_up}").into()
}

pub(super) fn of_files(order: FilesOrder) -> OrderText {
    match order {
        FilesOrder::Dumping => "dump_retain".into(),
        FilesOrder::Policy { dir, new, .. } => {
            let erasure = match new.coding() {
                Some((class, CodingTime::OnWrite)) => format!("{class} on_write=true"),
                Some((class, CodingTime::AfterMs(ms))) => format!("{class} cold_ms={ms}"),
                None => list(new.erasure.map(|_| "off")),
            };
            let copies = copies(new.replica_count, new.durable_min);
            let size = list(new.block_len);
            let text = format!("policy_set inode={dir} {copies} block_size={size} erasure={erasure}");
            OrderText { text, dir: Some(dir) }
        }
    }
}

pub(super) fn copies(replica_count: Option<u8>, durable_min: Option<u8>) -> String {
    format!("replicas={} write_rule={}", list(replica_count), list(durable_min))
}

pub(super) fn of_plan(plan: &SitePlan) -> OrderText {
    let nodes =
        |at: ServerPlace| list(plan.places.iter().filter(|(_, place)| **place == at).map(|(node, _)| node));
    let [first, second, third] =
        [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker].map(nodes);
    let names = list(plan.names.iter().map(|name| quoted(&name.0)));
    let prefer = list(plan.preferred.map(site_word));
    format!("sites_set names={names} prefer={prefer} first={first} second={second} tie_breaker={third}")
        .into()
}

pub(super) const fn site_word(site: Site) -> &'static str {
    ["first", "second"][site.index()]
}

pub(super) const fn place_word(place: ServerPlace) -> &'static str {
    if let ServerPlace::In(site) = place { site_word(site) } else { "tie_breaker" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::audit::DETAIL_LEN_MAX;
    use crate::types::objects::{AccessKey, AccessKeyUpdate};
    use crate::types::order_text::of_update;
    use crate::types::{KeySerial, Name, Policy, Update};
    use crate::wire::dump::DumpRequest;
    use crate::wire::limits::LimitsRequest;
    use crate::wire::message::MetaRequest;
    use crate::wire::recovery::Order;
    use crate::wire::rights::RightsRequest;

    fn order_in(request: &MetaRequest) -> Option<String> {
        request.describe().audit.map(|order| order.line(None))
    }

    #[test]
    fn orders_have_their_documented_text_and_questions_have_none() {
        let new = Policy { replica_count: Some(2), ..Policy::default() };
        let policy = FilesOrder::Policy { dir: InodeId(5), old: Policy::default(), new };
        let [of_key, of_access_key] = crate::golden::limits::limits();
        for (order, text) in [
            (MetaRequest::Rights(RightsRequest::Revoke(KeySerial(7))), "key_revoke serial=0000000000000007"),
            (
                MetaRequest::Limits(LimitsRequest::Set(of_key)),
                "key_limit serial=000000000000012c bytes=1048576 requests=none",
            ),
            (
                MetaRequest::Limits(LimitsRequest::Set(of_access_key)),
                r#"access_key_limit id="i" bytes=none requests=300"#,
            ),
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
        let path = "é".repeat(DETAIL_LEN_MAX);
        assert_eq!(OrderText::from("tier_set").line(Some(path.as_bytes())).len(), DETAIL_LEN_MAX - 1);
    }
}
