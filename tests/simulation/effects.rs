//! Records which features have taken effect in this run. A run whose orders are all refused breaks no rule,
//! but has not tested its features.
//!
//! The evidence is a command that the servers apply, their status, or the result of a feature's own program,
//! which then calls [`note`]. Holds: recording sends no request and draws no number, so it changes no run.
//! Not here: what a batch of seeds demands (`coverage`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use pohmelfs_base::namespace::Op;
use pohmelfs_base::types::objects::ObjectUpdate;
use pohmelfs_base::types::snapshots::SnapshotUpdate;
use pohmelfs_base::types::space::SpaceUpdate;
use pohmelfs_base::types::{
    BLOCK_LEN_MAX, BlockId, BlockRef, DelegationUpdate, ExtentSource, InodeId, Level, NodeId, NodeState,
    RecoveryStep, RewriteStep, RightsStep, Tier, Update,
};

use super::cluster::{DATA, Look, META, SNAPSHOT_ENTRIES, node_of};
use super::editors::CROWD;
use super::features::Feature::{self, *};
use super::moves;
use super::sites::Kind;

/// Something that a seed may draw, and that its run should then show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Of(Feature),
    /// The rewriter has moved bytes of a file from the other tier to this one.
    MoveTo(Tier),
    /// A writer of two sites has stored bytes in this way.
    SiteWrite(Kind),
    /// A half-failed cluster has called a loss harmless, and has suffered it.
    PromisedLoss,
}

#[derive(Default)]
struct Record {
    effects: BTreeSet<Effect>,
    /// The tier of the last block of each file, and all blocks so far: each server applies each command.
    tiers: BTreeMap<InodeId, Tier>,
    placed: BTreeSet<(InodeId, BlockId)>,
    lost: BTreeSet<NodeId>,
    is_crowded: bool,
    flip_count: u32,
}

thread_local! {
    static RECORD: RefCell<Record> = RefCell::default();
}

/// More flipped bits than the faults of a run without [`MuchRot`] usually have.
const MANY_FLIPS: u32 = 4;

pub fn begin() {
    pohmelfs_meta::state::observer::install(|op| RECORD.with_borrow_mut(|record| record.applied(op)));
}

pub fn all() -> BTreeSet<Effect> {
    RECORD.with_borrow(|record| record.effects.clone())
}

pub fn note(feature: Feature) {
    RECORD.with_borrow_mut(|record| record.note(feature));
}

pub fn note_if(has_happened: bool, feature: Feature) {
    if has_happened {
        note(feature);
    }
}

pub fn note_promised_loss() {
    RECORD.with_borrow_mut(|record| record.effects.insert(Effect::PromisedLoss));
}

pub fn count_flip() {
    RECORD.with_borrow_mut(|record| {
        record.flip_count += 1;
        if record.flip_count >= MANY_FLIPS {
            record.note(MuchRot);
        }
    });
}

pub fn look(Look { node, meta, .. }: &Look) {
    note_if(meta.snapshot > 0 && meta.purged == meta.snapshot && meta.snapshot < SNAPSHOT_ENTRIES, ShortLogs);
    if meta.leader == Some(*node) {
        note_if(meta.session_count > 0 && meta.level == Level::SERVED.0, OlderServer);
        note_if(meta.lease_fill >= 1.0, TinyCaches);
        RECORD.with_borrow_mut(|record| record.is_crowded = meta.session_count > CROWD as u64);
    }
}

impl Record {
    fn note(&mut self, feature: Feature) {
        self.effects.insert(Effect::Of(feature));
    }

    fn note_write(&mut self, kind: Kind) {
        self.effects.insert(Effect::SiteWrite(kind));
    }

    fn applied(&mut self, op: &Op) {
        match op {
            Op::Client { update, .. } => self.updated(update),
            Op::PutMeta(server) if server.node >= node_of(META) => self.note(Newcomers),
            Op::Rights(RightsStep::Replace { after: 1.., .. }) => self.note(Keys),
            Op::Recovery(RecoveryStep::Remove { .. }) => self.note(Moves),
            Op::Recovery(RecoveryStep::Regroup { groups, .. }) => {
                let joined = moves::node_of(META + DATA);
                if groups.iter().any(|group| group.members.contains(&joined)) {
                    self.note(Moves);
                }
            }
            Op::SetNodeState { node, state: NodeState::Down } => _ = self.lost.insert(*node),
            Op::SetNodeState { node, state: NodeState::Up } if self.lost.contains(node) => {
                self.note(LateReturn)
            }
            Op::RegisterData(server) if self.lost.contains(&server.node) => self.note(LateReturn),
            Op::ContinueEdit(_) => self.note(LongEdits),
            Op::FreeOrphans(_) if self.is_crowded => self.note(Crowd),
            Op::Rewrite(RewriteStep::Swap { block, pieces }) => {
                if block.code().is_some() {
                    self.note(Rewrites);
                }
                for piece in pieces {
                    if self.place(piece.inode, block) {
                        self.effects.insert(Effect::MoveTo(block.group.class().tier()));
                    }
                }
            }
            _ => {}
        }
    }

    fn updated(&mut self, update: &Update) {
        match update {
            Update::Accessed(_) => self.note(AccessTimes),
            Update::Space(SpaceUpdate::Restore { .. }) => self.note(Quotas),
            Update::Snapshot(update) => match **update {
                SnapshotUpdate::Create(_) => self.note(Snapshots),
                SnapshotUpdate::FinishRebuild(_) => self.note(Copies),
                _ => {}
            },
            Update::Object(update) if matches!(**update, ObjectUpdate::Put(_)) => self.note(Objects),
            Update::PublishInline(_) => self.note_write(Kind::Inline),
            Update::Delegation(DelegationUpdate::Batch { block: Some(_), .. }) => {
                self.note_write(Kind::Packed)
            }
            Update::Publish(publish) => {
                for extent in &publish.extents {
                    if let ExtentSource::Block { block, .. } = &extent.source {
                        self.published(publish.inode, block);
                    }
                }
            }
            _ => {}
        }
    }

    fn published(&mut self, file: InodeId, block: &BlockRef) {
        self.place(file, block);
        if block.code().is_some() {
            self.note_write(Kind::Coded);
        } else if block.group.class().tier() == Tier::Fast {
            self.note(Tiers);
            self.note_write(Kind::Fast);
        } else if block.len == BLOCK_LEN_MAX {
            self.note_write(Kind::Late);
        } else {
            self.note_write(Kind::Block);
        }
    }

    /// True if the block is new to the file, and the file's last block was on the other tier.
    fn place(&mut self, file: InodeId, block: &BlockRef) -> bool {
        let tier = block.group.class().tier();
        self.placed.insert((file, block.id)) && self.tiers.insert(file, tier).is_some_and(|old| old != tier)
    }
}
