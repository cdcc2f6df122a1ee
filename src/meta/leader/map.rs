//! Caches the cluster map from one tick of the leader to the next, because reading it takes a pass over all
//! groups. The map is read again when its epoch or the record of a data server has changed.
//!
//! Holds: a tick in which the map is unchanged looks at the data servers, and at no group. Unlike the map of
//! `reader`, this one has the newest capacities, which change without a new epoch.

use std::sync::Arc;

use crate::namespace::{self, View, ViewError};
use crate::placement;
use crate::types::{ClusterMap, Group, StorageClass};

#[derive(Default)]
pub(super) struct MapTable {
    /// The map, and the groups that it lacks.
    known: Option<(Arc<ClusterMap>, Vec<Group>)>,
}

impl MapTable {
    pub(super) fn read(&mut self, view: &dyn View) -> Result<Arc<ClusterMap>, ViewError> {
        // A restore changes the map without a new epoch.
        let epoch = namespace::superblock(view)?.filter(|s| s.restoring.is_none()).map(|s| s.epoch);
        if let Some((map, _)) = &self.known
            && epoch == Some(map.epoch)
            && map.data.values().eq(&namespace::data_nodes(view)?)
        {
            return Ok(map.clone());
        }
        let map = Arc::new(namespace::map(view)?);
        let fast = namespace::tiers::fast_servers(view)?;
        let sites = namespace::sites::sites(view)?;
        let drains = namespace::orders(view)?.drains;
        let mut lacking = placement::form_groups(&map, sites.as_ref(), StorageClass::DEFAULT, |node| {
            !fast.contains(&node) && !drains.contains_key(&node)
        });
        if !lacking.is_empty() {
            let policies = namespace::policies_in_use(view)?;
            let rules = policies.iter().map(|stored| stored.policy.layout(map.layout).durable_min);
            let strictest = rules.fold(map.layout.durable_min, u8::max);
            placement::trim_lack(&map, sites.as_ref(), strictest, &mut lacking);
        }
        // Reuse needs the sizes of the groups, so it is left to `jobs/recovery`.
        if !placement::forms_at_once(&map, sites.as_ref(), &lacking) {
            lacking.clear();
        }
        self.known = epoch.map(|_| (map.clone(), lacking));
        Ok(map)
    }

    /// The groups to add to the map that was read last.
    pub(super) fn lacking(&self) -> Vec<Group> {
        self.known.as_ref().map(|(_, groups)| groups.clone()).unwrap_or_default()
    }
}
