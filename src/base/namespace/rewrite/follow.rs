//! Records what a command leaves to do for the rewriter, and which blocks are packs.
//!
//! No operation knows of this: `apply` runs each command through `following`, which looks at what was
//! written. Holds: the files of a range share one record, which only the first change after a visit writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::neighbours::SHORT_MAX;
use super::rules::{SMALL_MAX, block_of};
use super::search::has_data;
use super::snapshot_bytes::retired_codes;
use crate::namespace::contents::pending::{
    self, CRAWLS_KEY, Crawls, Pack, Packing, Thinned, UNPACKED_LEN_MAX, pack_key, thinned_key,
};
use crate::namespace::inodes::policies;
use crate::namespace::snapshots::old_extents;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, Inode, Record, StoredExtent, read};
use crate::namespace::store::version_records::is_in_history;
use crate::namespace::store::view::page;
use crate::namespace::txn::{Before, Overlay, Step, Stop};
use crate::namespace::{Command, Op, Txn, View, ViewError};
use crate::types::pending::Queue;
use crate::types::{BlockRef, ExtentSource, InodeId, RewriteStep, SwapPiece, Timestamp, UpdateReply};

/// Calls `run`, which applies `command`.
pub(crate) fn following(
    txn: &mut Txn<'_>,
    command: &Command,
    run: &dyn Fn(&mut Txn<'_>) -> Step<UpdateReply>,
) -> Step<UpdateReply> {
    let packing = pending::packing(&txn.records)?;
    let crawls = pending::crawls(&txn.records)?;
    if (!packing.is_chosen && crawls.is_none()) || matches!(command.op, Op::Restore(_) | Op::Pending(_)) {
        return run(txn);
    }
    let (reply, before) = txn.noting_writes(run);
    if matches!(reply, Err(Stop::View(_))) {
        return reply;
    }
    if packing.is_chosen
        && let Op::Rewrite(RewriteStep::Swap { block, pieces }) = &command.op
    {
        note_pack(&txn.records, &before, block, pieces)?;
    }
    let mut effects = Effects { at: command.at, packing, has_queues: crawls.is_some(), ..Effects::default() };
    effects.of_records(&txn.records, &before)?;
    if let Some(crawls) = crawls {
        effects.of_inodes(txn, &before)?;
        effects.is_thinned |= !crawls.is_thinned && saves_retired_code(&txn.records, &before)?;
        effects.store(&txn.records, crawls)?;
    }
    reply
}

/// True if snapshots have taken over a block whose erasure code no policy names. Only a crawl recodes it.
fn saves_retired_code(records: &Overlay<'_>, before: &Before) -> Result<bool, ViewError> {
    let mut classes = BTreeSet::new();
    for (key, old) in &before.records {
        if old.is_none()
            && old_extents::is_key(key)
            && let Some(value) = records.get(key)?
            && let Some((_, extent)) = old_extents::decode(key, &value)?
        {
            classes.extend(block_of(&extent).map(|block| block.group.class()));
        }
    }
    Ok(!retired_codes(records, classes)?.is_empty())
}

/// Makes the new block of a swap a pack, if it fits the definition.
fn note_pack(
    records: &Overlay<'_>,
    before: &Before,
    block: &BlockRef,
    pieces: &[SwapPiece],
) -> Result<(), ViewError> {
    let Some(range) = pieces.first().map(|piece| Queue::Packs.range_of(piece.inode)) else { return Ok(()) };
    let key = keys::block(block.id);
    let is_pack = before.records.get(&key[..]) == Some(&None)
        && records.get(&key)?.is_some()
        && block.group.class().code().is_none()
        && pieces.iter().all(|piece| fits(range, piece.inode, piece.offset.saturating_add(piece.len)));
    if is_pack { records.put(&pack_key(&key), &Pack(range)) } else { Ok(()) }
}

/// True if an extent of `file` with this `end` may lie in a pack of `range`.
const fn fits(range: u64, file: InodeId, end: u64) -> bool {
    Queue::Packs.range_of(file) == range && end <= SMALL_MAX
}

#[derive(Default)]
struct Effects {
    at: Timestamp,
    packing: Packing,
    has_queues: bool,
    /// For the key of a block, a short file whose extent in it has changed. Extents sort before blocks.
    leavers: BTreeMap<Vec<u8>, InodeId>,
    /// The files with changed extents, in order.
    written: Vec<InodeId>,
    /// Files whose target may have changed, and the old and new parents of directories. Both matter only if
    /// there are policies.
    retargeted: Vec<InodeId>,
    moves: Vec<[InodeId; 2]>,
    has_new_policy: bool,
    is_thinned: bool,
}

impl Effects {
    fn of_records(&mut self, records: &Overlay<'_>, before: &Before) -> Result<(), ViewError> {
        for (key, old) in &before.records {
            if !matches!(key[0], keys::EXTENT | keys::BLOCK | keys::POLICY | keys::BACKREF) {
                continue;
            }
            let id = InodeId(keys::first(key).unwrap_or_default());
            let new = records.get(key)?;
            match (key[0], old) {
                _ if *old == new => {}
                (keys::EXTENT, _) => {
                    let end = keys::second(key).unwrap_or_default();
                    if end > SMALL_MAX && self.written.last() != Some(&id) {
                        self.written.push(id);
                    }
                    if let Some(old) = old.as_ref()
                        && self.has_queues
                        && end <= SHORT_MAX
                        && let ExtentSource::Block { block, .. } = StoredExtent::decode(old)?.source
                    {
                        self.leavers.insert(keys::block(block.id).to_vec(), id);
                    }
                    if self.packing.is_chosen {
                        self.of_extent(records, id, end, [old.as_ref(), new.as_ref()])?;
                    }
                }
                (keys::BLOCK, Some(old)) => self.of_block(records, key, old, new.as_ref())?,
                (keys::POLICY, _) => self.has_new_policy = true,
                (keys::BACKREF, _) => self.retargeted.push(id),
                _ => {}
            }
        }
        Ok(())
    }

    fn of_extent(
        &mut self,
        records: &Overlay<'_>,
        file: InodeId,
        end: u64,
        [old, new]: [Option<&Bytes>; 2],
    ) -> Result<(), ViewError> {
        let source =
            |value: Option<&Bytes>| value.map(|v| StoredExtent::decode(v).map(|e| e.source)).transpose();
        let enqueue = |due| pending::enqueue(records, Queue::Packs, Queue::Packs.range_of(file), 1, due);
        if end <= SMALL_MAX
            && let Some(ExtentSource::Block { block, .. }) = source(old)?
            && pending::is_pack(records, block.id)?
        {
            enqueue(self.at)?;
        }
        match (source(new)?, self.packing.after_ms) {
            (Some(ExtentSource::Inline(_)), Some(ms)) if end > UNPACKED_LEN_MAX && end <= SMALL_MAX => {
                enqueue(self.at.plus_millis(ms))?;
            }
            (Some(ExtentSource::Block { block, .. }), _) => {
                // After such a clone, only a crawl finds all references to the block.
                let key = pack_key(&keys::block(block.id));
                if read(records, &key)?.is_some_and(|Pack(range)| !fits(range, file, end)) {
                    records.delete(&key)?;
                    self.is_thinned = true;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn of_block(
        &mut self,
        records: &Overlay<'_>,
        key: &[u8],
        old: &[u8],
        new: Option<&Bytes>,
    ) -> Result<(), ViewError> {
        let Some(new) = new else {
            records.delete(&thinned_key(key))?;
            return records.delete(&pack_key(key));
        };
        if Block::decode(new)?.refs < Block::decode(old)?.refs {
            match read(records, &pack_key(key))? {
                Some(Pack(range)) => pending::enqueue(records, Queue::Packs, range, 1, self.at)?,
                None if records.get(&thinned_key(key))?.is_some() => {}
                None => match self.leavers.get(key) {
                    Some(&near) => records.put(&thinned_key(key), &Thinned { near, at: self.at })?,
                    None => self.is_thinned = true,
                },
            }
        }
        Ok(())
    }

    fn of_inodes(&mut self, txn: &mut Txn<'_>, before: &Before) -> Result<(), ViewError> {
        let facts = |file: &Inode| (file.parent, file.nlink, file.mtime, file.home.is_some());
        for (id, old) in &before.inodes {
            let (Some(old), Some(new)) = (old, txn.any_inode(*id)?) else { continue };
            if new.is_dir() && old.parent != new.parent {
                self.moves.push([old.parent, new.parent]);
            } else if has_data(new)
                && facts(old) != facts(new)
                && self.written.binary_search(id).is_err()
                && (new.nlink > 0 || is_in_history(&txn.records, *id)?)
            {
                self.retargeted.push(*id);
            }
        }
        if self.moves.len() + self.retargeted.len() > 0
            && page(&txn.records, &keys::all_policies(), 1)?.is_empty()
        {
            (self.moves, self.retargeted) = Default::default();
        }
        for dirs in &self.moves {
            let [from, to] = dirs.map(|dir| policies::of_dir_in(txn, dir));
            self.has_new_policy |= from? != to?;
        }
        Ok(())
    }

    fn store(self, records: &Overlay<'_>, old: Crawls) -> Result<(), ViewError> {
        for file in self.written.into_iter().chain(self.retargeted) {
            let range = Queue::Files.range_of(file);
            let bit = 1 << (file.0 - Queue::Files.inodes(range).start());
            pending::enqueue(records, Queue::Files, range, bit, self.at)?;
        }
        let has_new_policy = old.has_new_policy || self.has_new_policy;
        let new = Crawls { has_new_policy, is_thinned: old.is_thinned || self.is_thinned, ..old };
        if new == old { Ok(()) } else { records.put(CRAWLS_KEY, &new) }
    }
}
