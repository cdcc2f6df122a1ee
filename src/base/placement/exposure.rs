//! Finds erasure codes whose blocks do not survive the loss of one failure domain.
//!
//! `pohmelfs policy` refuses such a code, or warns of it. Not here: the health (`meta/survival`).
//! Holds: a cluster with one failure domain has no exposure, because replicas would not survive either.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::by_domain;
use crate::types::{ClusterMap, StorageClass};

/// A code that does not survive the loss of some failure domain, in words for an operator.
pub struct Exposure {
    pub what: String,
    pub hint: String,
}

/// The exposure of `class`, if one of its groups keeps more shards in a domain than the code can lose.
pub fn exposure(map: &ClusterMap, class: StorageClass) -> Option<Exposure> {
    let spare = usize::from(class.code()?.parity_count);
    let width = map.width(class);
    let up = by_domain(map, map.data.values().filter(|s| s.state.takes_blocks()).map(|s| &s.node));
    if up.len() < 2 {
        return None;
    }
    let counts = map.groups_of(class).flat_map(|group| by_domain(map, map.stayers(group)));
    let (domains, counts): (BTreeSet<&str>, BTreeSet<usize>) =
        counts.filter(|(_, count)| *count > spare).map(|(domain, count)| (domain.0.as_str(), count)).unzip();
    let most = counts.last()?;
    let what = format!(
        "files with the code {class} do not survive the loss of the failure domain {}, as replicas would: up to \
         {most} of their {width} shards are there, and the code can lose {spare}",
        Vec::from_iter(domains).join(" or ")
    );
    let domains = up.iter().flat_map(|(domain, count)| std::iter::repeat_n(&domain.0[..], *count));
    let hint = lasting_exposure(domains, class).map_or_else(
        || "the rebalance spreads the shards if other domains have room: see `pohmelfs workers`".to_owned(),
        |lasting| lasting.hint,
    );
    Some(Exposure { what, hint })
}

/// The exposure that `class` has however its shards are spread over servers with these domains. Too few
/// servers for the code are no exposure, because they cannot take it at all.
pub fn lasting_exposure<'a>(domains: impl Iterator<Item = &'a str>, class: StorageClass) -> Option<Exposure> {
    let spare = usize::from(class.code()?.parity_count);
    let width = class.needed() + spare;
    let mut counts = BTreeMap::<&str, usize>::new();
    domains.for_each(|domain| *counts.entry(domain).or_default() += 1);
    let safe_count: usize = counts.values().map(|count| spare.min(*count)).sum();
    if counts.len() < 2 || counts.values().sum::<usize>() < width || safe_count >= width {
        return None;
    }
    counts.retain(|_, count| *count > spare);
    let crowded = Vec::from_iter(counts.into_keys()).join(" or ");
    Some(Exposure {
        what: format!(
            "files with the code {class} would not survive the loss of the failure domain {crowded}"
        ),
        hint: format!(
            "add data servers until there are {width} with at most {spare} in each domain, or choose another \
             code or `off` with `pohmelfs policy set --erasure`"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::form_groups;
    use crate::placement::testing::map_of;

    #[test]
    fn a_code_is_exposed_if_one_of_several_domains_has_more_shards_than_it_can_lose() {
        let exposed = |domains: &str, class: &str| {
            let mut map = map_of(&Vec::from_iter(domains.split(' ')));
            let class = class.parse().unwrap();
            let groups = form_groups(&map, None, class, |_| true);
            map.groups.extend(groups.into_iter().map(|group| (group.group, group)));
            assert_eq!(
                lasting_exposure(domains.split(' '), class).is_some(),
                exposure(&map, class).is_some()
            );
            exposure(&map, class).map(|exposure| exposure.what)
        };
        assert!(exposed("a a a a b c", "4+2").unwrap().contains("domain a, as replicas would: up to 4"));
        assert!(exposed("a a a b b b", "4+2").unwrap().contains("domain a or b"));
        for (domains, class) in
            [("a a a a b b c c", "4+2"), ("a a b b", "2+2"), ("a a a", "2+1"), ("a a b", "3")]
        {
            assert_eq!(exposed(domains, class), None, "{domains}, {class}");
        }
    }
}
