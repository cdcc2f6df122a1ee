//! The high-water mark: the newest state of the metadata that this server has seen.
//!
//! Holds: of the files of all directories, the one written last counts.
//! Not here: what follows from it (`data/history_check`).

use serde::{Deserialize, Serialize};

use super::side_files::SideFile;
use super::{BlockStore, StoreError};
use crate::wire::history::Mark;

/// What a data server remembers of the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighWaterMark {
    /// Counts the writes of the file.
    pub serial: u64,
    /// The newest state that was seen.
    pub mark: Mark,
    /// A state was seen that only its log index showed to be older. That state may have passed `mark` since.
    pub is_in_doubt: bool,
}

impl SideFile for HighWaterMark {
    const NAME: &'static str = "pohmelfs-data.witness";
    const LEN_MAX: usize = 256;
}

impl BlockStore {
    /// The high-water mark that was written last; the default if no directory has one.
    pub(crate) fn high_water(&self) -> HighWaterMark {
        self.side_files().max_by_key(|high_water: &HighWaterMark| high_water.serial).unwrap_or_default()
    }

    /// Durably writes the high-water mark into the first directory that takes it, or into all directories.
    pub(crate) fn keep_high_water(&self, high_water: HighWaterMark, in_all: bool) -> Result<(), StoreError> {
        self.keep_side_file(&high_water, in_all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, LogIndex};

    #[test]
    fn golden_high_water_mark() {
        let mark = Mark { cluster: ClusterId(5), index: LogIndex(300), signature: 7 };
        let high_water = HighWaterMark { serial: 2, mark, is_in_doubt: true };
        let bytes = high_water.encode().unwrap();
        assert_eq!(HighWaterMark::decode(&bytes), Some(high_water));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!([HighWaterMark::decode(&damaged), HighWaterMark::decode(&bytes[..at])], [None; 2]);
        }
        crate::golden::check("witness", vec![("in doubt".to_owned(), bytes)]);
    }
}
