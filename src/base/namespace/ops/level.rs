//! The format level: raised once every server of the cluster knows it, and never lowered.
//!
//! Not here: the bytes of its record (`level_record`).

use crate::namespace::contents::{dump_retention, pending};
use crate::namespace::holders::reserved_ids;
use crate::namespace::inodes::backrefs::Crawl;
use crate::namespace::store::keys;
use crate::namespace::store::level_record::{encode, level};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError};
use crate::types::{FsError, Level, Timestamp, UpdateReply};

/// True if the cluster works at the level `wanted` or above.
pub(crate) fn is_reached(txn: &Txn<'_>, wanted: Level) -> Result<bool, ViewError> {
    Ok(level(&txn.records)?.0 >= wanted)
}

/// Raises the level. It is no error if the level is reached already, so that the next leader may try again.
pub(crate) fn raise(txn: &mut Txn<'_>, at: Timestamp, to: Level) -> Step<UpdateReply> {
    if to <= Level::FIRST {
        return Err(FsError::Invalid.into());
    }
    let from = level(&txn.records)?.0;
    if from < to {
        txn.records.put_bytes(keys::LEVEL, encode(to, at))?;
    }
    // Below `Level::POLICIES` the cluster does not record dumps, so an unknown recent dump may exist. To
    // protect it, record a dump at the time of the upgrade. Rewrites then retain the blocks that the unknown
    // dump may need.
    if from < Level::POLICIES && to >= Level::POLICIES {
        dump_retention::note_dump(txn, at)?;
    }
    if from < Level::SAFEGUARDS && to >= Level::SAFEGUARDS {
        dump_retention::begin_to_count(&txn.records, at)?;
        if txn.founded()?.inode_count > 1 {
            txn.records.put(keys::CRAWL, &Crawl::default())?;
        }
    }
    if from < reserved_ids::LEVEL && to >= reserved_ids::LEVEL {
        reserved_ids::note_upgrade(&txn.records)?;
    }
    // A new cluster comes from the first level, and an unused one must stay empty for a restore.
    if from > Level::FIRST && from < Level::PACKS && to >= Level::PACKS && txn.founded()?.inode_count > 1 {
        pending::note_upgrade(&txn.records)?;
    }
    // No crawl has looked at the extents of snapshots yet.
    if from < Level::OLD_EXTENTS && to >= Level::OLD_EXTENTS {
        pending::owe_crawl(&txn.records)?;
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::store::level_record::decode;
    use crate::namespace::{Op, check};

    #[test]
    fn the_level_goes_up_only() {
        let mut bench = Bench::new();
        assert_eq!(level(&bench.view).unwrap(), (Level(1), None));
        let before = bench.view.clone();
        assert_eq!(bench.command(Op::RaiseLevel(Level(1))), Err(FsError::Invalid));
        assert_eq!(bench.view.records.get(keys::LEVEL), before.records.get(keys::LEVEL));
        assert!(bench.command(Op::RaiseLevel(Level(3))).is_ok());
        let raised = level(&bench.view).unwrap();
        assert_eq!(raised.0, Level(3));
        assert!(raised.1.is_some());
        assert!(bench.command(Op::RaiseLevel(Level(2))).is_ok());
        assert!(bench.command(Op::RaiseLevel(Level(3))).is_ok());
        assert_eq!(level(&bench.view).unwrap(), raised, "neither lowered nor raised again");
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn golden_level_record_is_read_by_every_program_there_will_be() {
        let at = Timestamp(1_700_000_000_000_000_000);
        golden::check("record_level", vec![("level 2".into(), encode(Level(2), at).to_vec())]);
        let mut later = encode(Level(9), at).to_vec();
        later[0] = 7;
        later.extend_from_slice(b"what a later version appends");
        assert_eq!(decode(&later).unwrap(), (Level(9), at));
        assert!(decode(&later[..10]).is_err());
    }
}
