//! The sites as of the applied state, which elections and acknowledgements read without touching the state.
//!
//! Holds: they are refreshed before an applied index is announced, and decoded once for each epoch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::types::Epoch;
use crate::types::sites::Sites;
use crate::{Machine, StoreError};

#[derive(Debug, Default)]
pub(super) struct AppliedSites {
    known: RwLock<Known>,
    /// False while the cluster is known to have no sites. Its requests then take no lock here.
    may_exist: AtomicBool,
}

#[derive(Debug, Default)]
struct Known {
    epoch: Option<Epoch>,
    sites: Option<Arc<Sites>>,
    /// Why the last refresh has failed.
    failure: Option<StoreError>,
}

impl AppliedSites {
    pub(super) fn refresh(&self, machine: &dyn Machine) {
        let epoch = machine.epoch();
        if epoch.as_ref().is_ok_and(|epoch| epoch.is_some() && *epoch == self.known.read().epoch) {
            return;
        }
        let known = match epoch.and_then(|epoch| Ok((epoch, machine.sites()?))) {
            Ok((epoch, sites)) => Known { epoch, sites: sites.map(Arc::new), failure: None },
            Err(error) => Known { epoch: None, sites: self.last(), failure: Some(error) },
        };
        let may_exist = known.sites.is_some() || known.failure.is_some();
        *self.known.write() = known;
        self.may_exist.store(may_exist, Ordering::Release);
    }

    /// The sites that were read last. They are good enough for choices on which no promise rests.
    pub(super) fn last(&self) -> Option<Arc<Sites>> {
        self.may_exist.load(Ordering::Acquire).then(|| self.known.read().sites.clone())?
    }

    pub(super) fn current(&self) -> Result<Option<Arc<Sites>>, StoreError> {
        if !self.may_exist.load(Ordering::Acquire) {
            return Ok(None);
        }
        let known = self.known.read();
        known.failure.clone().map_or_else(|| Ok(known.sites.clone()), Err)
    }
}
