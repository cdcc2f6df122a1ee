//! Finds snapshots by their name, without reading the others.
//!
//! A server keeps one catalog in memory, and it follows the state when it is asked. No record is needed for
//! that: numbers only rise, and a snapshot never changes its name or its directory.
//! Holds: it misses no snapshot. It may name removed ones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::records::{List, SNAPSHOT, SnapshotsState, snapshot_key};
use crate::namespace::store::keys::Range;
use crate::namespace::store::records::Record;
use crate::namespace::store::view::scan;
use crate::namespace::{View, ViewError};
use crate::types::snapshots::Snapshot;

/// The names of the snapshots of one cluster.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The snapshots up to this number were read.
    era: u32,
    count: u32,
    by_name: BTreeMap<String, BTreeSet<List>>,
}

impl Catalog {
    /// Up to `limit` numbers of the snapshots called `name`, from the list `newest` to older ones.
    pub(super) fn find(
        &mut self,
        view: &dyn View,
        name: &str,
        newest: List,
        limit: usize,
    ) -> Result<Vec<u32>, ViewError> {
        self.follow(view)?;
        let lists = self
            .by_name
            .get(name)
            .into_iter()
            .flat_map(|all| all.range(List { number: 0, ..newest }..=newest));
        Ok(lists.rev().take(limit).map(|list| list.number).collect())
    }

    fn follow(&mut self, view: &dyn View) -> Result<(), ViewError> {
        let state = SnapshotsState::of(view)?;
        if state.era < self.era || self.count / 2 > state.count {
            *self = Self::default();
        }
        if state.era > self.era {
            scan(view, &Range::prefix(&[SNAPSHOT]).behind(&snapshot_key(self.era)), |_, value| {
                let snapshot = Snapshot::decode(value)?;
                let lists = List::both(&snapshot);
                self.by_name.entry(snapshot.name).or_default().extend(lists);
                self.count += 1;
                Ok(ControlFlow::Continue(()))
            })?;
            self.era = state.era;
        }
        Ok(())
    }
}
