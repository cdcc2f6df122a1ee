//! Finds erasure codes whose blocks do not survive the loss of one failure domain.
//!
//! `pohmelfs policy` warns of such a code. Not here: the health (`meta/survival`).
//! Holds: a cluster with one failure domain has no exposure, because replicas would not survive either.

use std::collections::BTreeSet;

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
    let hint = if up.values().map(|count| spare.min(*count)).sum::<usize>() >= width {
        "the rebalance spreads the shards if other domains have room: see `pohmelfs workers`".to_owned()
    } else {
        format!(
            "add data servers until there are {width} with at most {spare} in each domain, or choose another \
             code or `off` with `pohmelfs policy set --erasure`"
        )
    };
    Some(Exposure { what, hint })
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
