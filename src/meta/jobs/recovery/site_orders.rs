//! Judges whether each site is large enough for its share of the blocks, after a drain or a new policy.
//!
//! Holds: a site never counts on the room of the other one, except for the odd replica. A drain is not
//! refused for what the other site lacks.

use std::collections::BTreeMap;

use indicatif::HumanBytes;

use crate::placement::{Facts, places_by_site};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState, Storage, StorageClass, Tier, fitting};

/// The replicas or shards of a block, in words.
pub(super) fn copies(class: StorageClass, width: u8) -> String {
    if class.code().is_some() {
        format!("the {width} shards of {class}")
    } else {
        format!("{width} replicas")
    }
}

/// The data servers that an order can count on.
pub(super) struct Supply<'a> {
    map: &'a ClusterMap,
    sites: &'a Sites,
    facts: &'a Facts,
    /// The usable bytes of each server.
    rooms: BTreeMap<NodeId, u64>,
    /// The sites that the order affects.
    judged: Vec<Site>,
}

impl<'a> Supply<'a> {
    /// Silent servers count only in a site that is absent or unaffected, or if `drained` is silent too: the
    /// machines of a lost site are replaced one by one.
    pub(super) fn new(
        map: &'a ClusterMap,
        sites: &'a Sites,
        facts: &'a Facts,
        drained: Option<NodeId>,
    ) -> Self {
        let site = drained.and_then(|node| sites.site_of(node));
        let is_silent = |server: &DataNode| matches!(server.state, NodeState::Suspect | NodeState::Down);
        let replaces_silent = drained.and_then(|node| map.data.get(&node)).is_some_and(is_silent);
        let room = |server: &DataNode| {
            let node = server.node;
            let is_excused =
                replaces_silent || sites.is_absent(node) || (site.is_some() && sites.site_of(node) != site);
            let counts = is_excused && is_silent(server) && !facts.orders.drains.contains_key(&node);
            let usable = facts.takers.get(&node).map(|space| space.usable());
            Some((node, usable.or(counts.then_some(server.capacity.total))?))
        };
        let rooms =
            map.data.values().filter(|server| Some(server.node) != drained).filter_map(room).collect();
        Self { map, sites, facts, rooms, judged: site.map_or_else(|| Site::BOTH.to_vec(), |site| vec![site]) }
    }

    /// Fails unless groups of `class` can be formed, and survive the loss of a site or have one replica.
    pub(super) fn admit(&self, class: StorageClass, width: u8) -> Result<(), String> {
        if class.code().is_some() && usize::from(width / 2) < class.needed() {
            return Err(format!(
                "the code {class} would not survive the loss of a site: a read needs {} shards, and a site has \
                 only {}. Choose at least as many parity shards as data shards, such as 2+2, or replicas",
                class.needed(),
                width / 2
            ));
        }
        self.require_servers(class, width, |tier| tier == class.tier())
    }

    fn require_servers(
        &self,
        class: StorageClass,
        width: u8,
        suits: impl Fn(Tier) -> bool,
    ) -> Result<(), String> {
        let nodes = Vec::from_iter(self.rooms.keys().copied().filter(|node| suits(self.facts.tier(*node))));
        let counts = places_by_site(self.map, self.sites, class.tier(), &nodes);
        let half = usize::from(width / 2);
        let rest = usize::from(width.div_ceil(2));
        for site in &self.judged {
            let count = counts[site.index()];
            let share = if counts[site.other().index()] < rest { rest } else { half };
            if count < share {
                let what =
                    if class.tier() == Tier::Fast { "machines with fast disks" } else { "data servers" };
                return Err(format!(
                    "{} need {share} {what} in site {} that are up and not drained, but there are {count}. Add \
                     one there, or choose fewer replicas or shards with `pohmelfs policy set`",
                    copies(class, width),
                    self.sites.name(*site)
                ));
            }
        }
        Ok(())
    }

    /// Fails unless the stored blocks fit, if the default class has `replica_count` replicas.
    pub(super) fn require_room(&self, replica_count: u8) -> Result<(), String> {
        let mut used = Vec::new();
        for class in self.map.classes() {
            let width = class.width().unwrap_or(replica_count);
            let len = self.facts.total_len(class);
            if len > 0 || class == StorageClass::DEFAULT {
                self.require_servers(class, width, |tier| tier <= class.tier())?;
                used.push((class.tier(), u64::from(width), len));
            }
        }
        for site in self.judged.iter().copied().map(Some).chain([None]) {
            let share = |width: u64| if site.is_some() { width / 2 } else { width };
            for &(tier, width, len) in &used {
                self.fits(site, tier, share(width), len)?;
                let rivals = used.iter().filter(|(other, ..)| *other <= tier);
                let stored = rivals.map(|(_, width, len)| len.saturating_mul(share(*width)));
                self.fits(site, tier, 1, stored.fold(0, u64::saturating_add))?;
            }
        }
        Ok(())
    }

    /// Fails unless `count` copies of `len` bytes fit into `site`, or into both sites together.
    fn fits(&self, site: Option<Site>, tier: Tier, count: u64, len: u64) -> Result<(), String> {
        let suits = |node: NodeId| {
            self.facts.tier(node) <= tier && (site.is_none() || self.sites.site_of(node) == site)
        };
        let rooms = self.rooms.iter().filter(|(node, _)| suits(**node));
        let places = Vec::from_iter(rooms.map(|(_, room)| Storage { room: *room, each_max: 1 }));
        let [len, room] = [len, fitting(&places, count)].map(|len| len.saturating_mul(count));
        if len <= room {
            return Ok(());
        }
        let who =
            site.map_or_else(|| "the cluster".to_owned(), |site| format!("site {}", self.sites.name(site)));
        let [len, room] = [len, room].map(HumanBytes);
        Err(format!(
            "{who} must keep {len}, but has room for only {room}. Add a data server there, or remove files"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{set_state, two_sites};
    use crate::placement::{Size, Space};
    use crate::types::GroupId;

    #[test]
    fn each_site_must_hold_its_share_by_itself() {
        let (mut map, sites) = two_sites("a1 a2 a3 a4 b1 b2");
        let takers =
            map.data.keys().map(|node| (*node, Space { total: 100, free: 100, stored: 0 })).collect();
        let sizes = [(GroupId(1), Size { block_count: 1, len: 110 })].into();
        let mut facts = Facts { takers, sizes, ..Facts::default() };
        let supply = Supply::new(&map, &sites, &facts, None);
        let admit = |class: &str, width| supply.admit(class.parse().unwrap(), width);
        assert_eq!((admit("2+2", 4), admit("5", 5), supply.require_room(2)), (Ok(()), Ok(()), Ok(())));
        assert!(admit("4+2", 6).unwrap_err().contains("would not survive"));
        assert!(admit("3+3", 6).unwrap_err().contains("3 data servers in site b"));
        assert!(supply.require_room(4).unwrap_err().contains("site b must keep 220 B"));
        set_state(&mut map, NodeId(106), NodeState::Down);
        facts.takers.remove(&NodeId(106));
        let drain = |id| Supply::new(&map, &sites, &facts, Some(NodeId(id))).require_room(4);
        assert_eq!(drain(101), Ok(()));
        assert!(drain(106).unwrap_err().contains("2 data servers in site b"));
    }
}
