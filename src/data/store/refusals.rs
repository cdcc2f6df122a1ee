//! Whom the server refuses, as it stores that in each of its directories.
//!
//! Holds: what any directory refuses is refused. Not here: what follows from it (`data/guard`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::side_files::SideFile;
use super::{BlockStore, StoreError};
use crate::types::{KeySerial, RightsStep};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusals {
    /// True if callers without a key are refused.
    pub demands_keys: bool,
    /// The revoked keys and access keys.
    pub revoked: BTreeSet<KeySerial>,
}

impl SideFile for Refusals {
    const NAME: &'static str = "pohmelfs-data.refused";
    /// A serial takes up to 9 bytes, and a restored cluster may have another full list.
    const LEN_MAX: usize = 2 * 9 * RightsStep::REVOKED_MAX + 64;
}

impl BlockStore {
    pub(crate) fn refusals(&self) -> Refusals {
        let mut all = Refusals::default();
        for Refusals { demands_keys, revoked } in self.side_files() {
            all.demands_keys |= demands_keys;
            all.revoked.extend(revoked);
        }
        all
    }

    pub(crate) fn keep_refusals(&self, refusals: &Refusals) -> Result<(), StoreError> {
        self.keep_side_file(refusals, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_refusals() {
        let refusals = Refusals { demands_keys: true, revoked: [KeySerial(7), KeySerial(u64::MAX)].into() };
        let bytes = refusals.encode().unwrap();
        assert_eq!(Refusals::decode(&bytes), Some(refusals));
        crate::golden::check("refused", vec![("two keys".to_owned(), bytes)]);
    }
}
