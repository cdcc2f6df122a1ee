//! Counts requests and their bytes by access key, for `pohmelfs top` (decision 0109).
//!
//! Holds: bytes count while they move, so a long transfer shows at once. A request with a wrong signature
//! counts for nobody.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use crate::client::ConsumerMeter;
use crate::types::consumers::{ConsumerCounts, ConsumerName};
use crate::types::objects::AccessKey;

/// Counts the bytes of one request.
#[derive(Clone)]
pub(crate) struct RequestMeter {
    meter: Arc<ConsumerMeter>,
    user: u64,
    name: ConsumerName,
}

impl RequestMeter {
    /// Counts a request that `access` has signed, or an anonymous one.
    pub(crate) fn begin(meter: &Arc<ConsumerMeter>, access: Option<&AccessKey>) -> Self {
        let name = access.map_or(ConsumerName::Anonymous, |access| {
            ConsumerName::AccessKey(ConsumerName::clip(access.name.as_bytes()))
        });
        let mut hasher = DefaultHasher::new();
        access.map(|access| &access.id).hash(&mut hasher);
        let request = Self { meter: meter.clone(), user: hasher.finish(), name };
        request.add(ConsumerCounts::CALL);
        request
    }

    pub(crate) fn received(&self, len: usize) {
        self.add(ConsumerCounts { write_bytes: len as u64, ..ConsumerCounts::default() });
    }

    pub(crate) fn sent(&self, len: usize) {
        self.add(ConsumerCounts { read_bytes: len as u64, ..ConsumerCounts::default() });
    }

    fn add(&self, counts: ConsumerCounts) {
        self.meter.add(self.user, None, counts, |_| self.name.clone());
    }
}
