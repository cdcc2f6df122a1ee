//! Fills an empty cluster with the state of a dump, one part after the other.
//!
//! ```text
//! founded, empty --Begin--> restoring --Part 0..n--> restoring --End--> whole again
//!                              |  anything else is refused: FsError::Restoring
//! ```
//!
//! Holds:
//! - A step takes effect only once, so the sender may repeat steps, even after a crash.
//! - The parts are taken in order, and the state hash of their records is summed up. The restore ends only if
//!   the sum is the hash of the dump.
//! - The restored cluster reuses no id that the dumped cluster gave out, whether before or after the dump.
//!
//! Not here: what becomes of each record (`mod.rs`).

use super::{Fate, LIVES_MAX, Lineage, Restored, obstacles, sites};
use crate::namespace::Txn;
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::inodes::backrefs::Crawl;
use crate::namespace::ops::{level, nodes};
use crate::namespace::store::records::{Healthy, Restoring, Superblock, read};
use crate::namespace::store::{keys, level_record};
use crate::namespace::txn::Step;
use crate::types::{
    DataNode, DumpStamp, FLOOR_MAX, FsError, InodeId, Level, NodeState, RestoreStep, SessionId, StateHash,
    Tally, Timestamp, UpdateReply, first_inode, unpack_records,
};

pub(crate) fn restore(txn: &mut Txn<'_>, at: Timestamp, step: &RestoreStep) -> Step<UpdateReply> {
    match step {
        RestoreStep::Begin { dump, floor } => begin(txn, *dump, *floor),
        RestoreStep::Part { dump, number, records } => part(txn, at, *dump, *number, records),
        RestoreStep::End { dump, floor } => end(txn, at, *dump, *floor),
    }
}

/// ENOTEMPTY if the cluster is not empty, EBUSY if it is being restored from another dump.
fn begin(txn: &mut Txn<'_>, dump: DumpStamp, floor: u64) -> Step<UpdateReply> {
    if let Some(restoring) = &txn.founded()?.restoring {
        // Ignore `taken` in the comparison: two dumps of the same state differ only in that time.
        let same = DumpStamp { taken: restoring.dump.taken, ..dump } == restoring.dump;
        return if same { Ok(UpdateReply::Done) } else { Err(FsError::Busy.into()) };
    }
    let inode_count = txn.founded()?.inode_count;
    if obstacles(&txn.records, inode_count)?.is_some() {
        return Err(FsError::NotEmpty.into());
    }
    if floor > FLOOR_MAX {
        return Err(FsError::Invalid.into());
    }
    if level::is_reached(txn, Level::SAFEGUARDS)? {
        // The inodes of the dump lack their names, unless its level says otherwise.
        txn.records.put(keys::CRAWL, &Crawl::default())?;
    }
    txn.founded()?.restoring = Some(Box::new(Restoring {
        dump,
        floor,
        next: 0,
        tally: Tally::default(),
        last_key: bytes::Bytes::new(),
        superblock: None,
    }));
    Ok(UpdateReply::Done)
}

/// The restore of `dump` that is in progress; none if that restore has ended.
fn under_way(txn: &mut Txn<'_>, dump: StateHash) -> Step<Option<Restoring>> {
    if let Some(restoring) = &txn.founded()?.restoring {
        let same = restoring.dump.tally.hash == dump;
        return if same { Ok(Some(Restoring::clone(restoring))) } else { Err(FsError::Busy.into()) };
    }
    let lineage = read::<Lineage>(&txn.records, keys::LINEAGE)?.unwrap_or_default();
    let ended = lineage.restored.last().is_some_and(|last| last.dump == dump);
    if ended { Ok(None) } else { Err(FsError::Invalid.into()) }
}

/// EINVAL if the part does not follow the one before it, or has an invalid record; EOPNOTSUPP if the dumped
/// cluster worked at a higher format level than this one.
fn part(
    txn: &mut Txn<'_>,
    at: Timestamp,
    dump: StateHash,
    number: u32,
    packed: &bytes::Bytes,
) -> Step<UpdateReply> {
    let Some(mut restoring) = under_way(txn, dump)? else { return Ok(UpdateReply::Done) };
    if number < restoring.next {
        return Ok(UpdateReply::Done);
    }
    if number > restoring.next {
        return Err(FsError::Invalid.into());
    }
    let records = unpack_records(packed).ok_or(FsError::Invalid)?;
    let mut fates = Vec::with_capacity(records.len());
    for (key, value) in &records {
        if *key <= restoring.last_key {
            return Err(FsError::Invalid.into());
        }
        restoring.last_key = key.clone();
        restoring.tally.add(key, value);
        let fate = Fate::of(key, value).map_err(|_| FsError::Invalid)?;
        if let Fate::Level(theirs) = fate
            && theirs > level_record::level(&txn.records)?.0
        {
            return Err(FsError::Unsupported.into());
        }
        if let Fate::Superblock(superblock) = &fate {
            if !is_above(restoring.floor, superblock) {
                return Err(FsError::Invalid.into());
            }
            restoring.superblock = Some(Superblock::clone(superblock));
        }
        fates.push(fate);
    }
    restoring.next = number.saturating_add(1);
    // Copy the key, because a slice would keep the whole part in memory.
    restoring.last_key = bytes::Bytes::copy_from_slice(&restoring.last_key);
    let keeps_sites = level::is_reached(txn, Level::RESTORED_SITES)?;
    for ((key, value), fate) in records.into_iter().zip(fates) {
        match fate {
            Fate::Level(theirs) if theirs >= Level::SAFEGUARDS => txn.records.delete(keys::CRAWL)?,
            Fate::Dropped if keeps_sites => sites::set_aside(txn, &key, &value)?,
            Fate::Superblock(_) | Fate::Level(_) | Fate::Dropped => {}
            Fate::Inode(id, inode) => txn.restore_inode(id, *inode)?,
            Fate::DataNode(node) => {
                let gone = matches!(node.state, NodeState::Draining | NodeState::Removed);
                let (state, since) = if gone { (node.state, node.since) } else { (NodeState::Down, at) };
                txn.records.put(&key, &DataNode { state, since, ..node })?;
            }
            Fate::Lineage(lineage) => txn.records.put(&key, &lineage)?,
            // Copy the value, because a slice would keep the whole part in memory.
            Fate::Kept => txn.records.put_bytes(&key, bytes::Bytes::copy_from_slice(&value))?,
        }
    }
    txn.founded()?.restoring = Some(Box::new(restoring));
    Ok(UpdateReply::Done)
}

/// True if the floor is above all ids that the dumped cluster had given out.
fn is_above(floor: u64, dump: &Superblock) -> bool {
    floor > dump.next_session.0 && first_inode(floor) > dump.next_inode.0
}

/// EINVAL if records are missing, EEXIST if a data server of the dump has the id or the name of a metadata
/// server.
fn end(txn: &mut Txn<'_>, at: Timestamp, dump: StateHash, floor: u64) -> Step<UpdateReply> {
    let Some(restoring) = under_way(txn, dump)? else { return Ok(UpdateReply::Done) };
    if restoring.floor != floor || restoring.tally != restoring.dump.tally {
        return Err(FsError::Invalid.into());
    }
    let theirs = restoring.superblock.ok_or(FsError::Invalid)?;
    let has_safeguards = level::is_reached(txn, Level::SAFEGUARDS)?;
    let meta = nodes::meta_nodes(&txn.records)?;
    for data in nodes::data_nodes(&txn.records)? {
        let has_name = !(has_safeguards && data.state == NodeState::Removed);
        if meta.iter().any(|m| m.node == data.node || (has_name && m.name == data.name)) {
            return Err(FsError::NodeConflict.into());
        }
    }
    let mut lineage = read::<Lineage>(&txn.records, keys::LINEAGE)?.unwrap_or_default();
    let too_many = (lineage.restored.len() + 1).saturating_sub(LIVES_MAX);
    lineage.restored.drain(..too_many);
    lineage.restored.push(Restored { cluster: theirs.cluster, dump, index: restoring.dump.index, floor, at });
    txn.records.put(keys::LINEAGE, &lineage)?;
    let healthy = nodes::healthy_groups(&txn.records)?;
    txn.records.put_bytes(keys::HEALTHY, Healthy::encode(&healthy))?;
    if has_safeguards {
        txn.records.put(keys::BACKUPS, &Backups::restored(at.max(theirs.newest)))?;
    }
    let ours = txn.founded()?;
    *ours = Superblock {
        cluster: ours.cluster,
        // The new epoch is above the epochs of both clusters, so that every client fetches the new map.
        epoch: ours.epoch.max(theirs.epoch).next(),
        newest: ours.newest.max(theirs.newest),
        next_inode: InodeId(first_inode(floor)),
        next_session: SessionId(floor),
        restoring: None,
        ..theirs
    };
    if level::is_reached(txn, Level::RESTORED_SITES)? {
        sites::restore(txn, at)?;
    }
    Ok(UpdateReply::Done)
}
