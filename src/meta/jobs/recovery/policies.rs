//! Judges and commits the policies of directories.
//!
//! Holds: a policy is committed only after its classes have groups. Not here: converting the files
//! (`meta/jobs/rewrite`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use indicatif::HumanBytes;

use super::Recovery;
use crate::namespace::rewrite::{ClassHolders, HolderScan};
use crate::namespace::{self, Op};
use crate::runtime;
use crate::types::pending::PendingStep;
use crate::types::sites::Sites;
use crate::types::{
    ClusterMap, Cookie, Cred, Erasure, FileKind, FilesOrder, FsError, INLINE_LEN_MAX, InodeId, Policy, Query,
    QueryReply, ROOT_INODE, RewriteStep, StorageClass, TierOrder, TierStep,
};
use crate::wire::RpcError;
use crate::wire::recovery::{Order, Ordered};

/// The longest time for adding up the sizes of the files below a directory. If the walk ends early and its
/// sum is too low, the policy may be accepted without enough room; the rewriter then waits for room.
const WALK_MAX: Duration = Duration::from_millis(500);
/// Entries that are read under one lock.
const PAGE: u32 = 128;

/// The room for new replicas if each site takes half of them.
fn free_in_halves(map: &ClusterMap, sites: &Sites) -> u64 {
    let free = sites.required().iter().map(|site| {
        let there =
            map.data.values().filter(|s| s.state.takes_blocks() && sites.site_of(s.node) == Some(*site));
        there.map(|server| server.capacity.free).fold(0, u64::saturating_add)
    });
    free.min().unwrap_or(0).saturating_mul(2)
}

impl Recovery {
    /// Commits an operator's order about files or about groups, or returns the reason for refusing it.
    pub(crate) async fn take_order(&self, order: Order) -> Result<Ordered, RpcError> {
        if let Order::Policy { replica_count: Some(count @ 1..), .. } = order
            && let Some(reason) = self.refusal_for_packs(count)?
        {
            return Ok(Ordered::Refused(reason));
        }
        let Order::Files(order) = order else { return self.order(order).await };
        if let FilesOrder::Policy { old, new, .. } = order
            && new.replica_count == Some(1)
            && old.replica_count != Some(1)
            && self.reader.sites()?.is_some()
        {
            return Ok(Ordered::Refused(
                "one replica would not survive the loss of a site: give at least 2, or accept that with \
                 `pohmelfs policy set --one-site`"
                    .into(),
            ));
        }
        self.order_files(order).await
    }

    /// As [`Recovery::take_order`], but a policy may keep its files in one site.
    pub(crate) async fn order_files(&self, order: FilesOrder) -> Result<Ordered, RpcError> {
        if let FilesOrder::Policy { dir, new, .. } = order
            && let Some(answer) = self.prepare(dir, new).await?
        {
            return Ok(answer);
        }
        self.commit_policy(Op::Rewrite(RewriteStep::Order(order))).await
    }

    /// What keeps the blocks of `classes`, as far as a search of [`WALK_MAX`] finds it.
    pub(crate) async fn holders_of(
        &self,
        classes: BTreeSet<StorageClass>,
    ) -> Result<BTreeMap<StorageClass, ClassHolders>, RpcError> {
        let began = runtime::now();
        let mut scan = HolderScan::new(classes.into_iter());
        while self.reader.read(|view, _| scan.step(view))? && began.elapsed() < WALK_MAX {
            runtime::yield_now().await;
        }
        Ok(scan.found)
    }

    /// Packs have at least the cluster's replicas, so these must not fall below what packing demands.
    fn refusal_for_packs(&self, replica_count: u8) -> Result<Option<String>, RpcError> {
        let map = self.reader.map()?;
        let least = namespace::rewrite::replicas_for_packs(&map).min(map.layout.replica_count.into());
        let weakens = usize::from(replica_count) < least
            && self.reader.read(|view, _| namespace::pending::has_packs(view))?;
        Ok(weakens.then(|| {
            format!(
                "packed small files would survive fewer lost servers than the metadata: keep {least} replicas. \
                 To save space, set --replicas on directories; to write with fewer data servers, lower \
                 --write-rule; to shrink the cluster, remove metadata servers first"
            )
        }))
    }

    /// Commits the tier of a directory, or returns the reason for refusing it.
    pub(crate) async fn set_tier(
        &self,
        TierOrder { dir, rule, class }: TierOrder,
    ) -> Result<Ordered, RpcError> {
        if let Some(class) = class
            && let answer @ (Ordered::Later | Ordered::Refused(_)) = self.order(Order::Class(class)).await?
        {
            return Ok(answer);
        }
        if self.reader.read(|view, _| namespace::policy_of(view, dir))?.own.tier == rule {
            return Ok(Ordered::Already);
        }
        self.commit_policy(Op::Tiers(TierStep::Directory(dir, rule))).await
    }

    /// Commits the age at which small files are packed, or returns the reason for refusing it.
    pub(crate) async fn set_packing(&self, after_ms: Option<u64>) -> Result<Ordered, RpcError> {
        let old = self.reader.read(|view, _| namespace::pending::packing(view))?;
        let map = self.reader.map()?;
        if old.is_chosen && old.after_ms == after_ms {
            return Ok(Ordered::Already);
        }
        let needed = namespace::rewrite::replicas_for_packs(&map);
        if after_ms.is_some() && usize::from(map.layout.replica_count) < needed {
            return Ok(Ordered::Refused(format!(
                "packed files would survive fewer lost servers than the metadata: add --replicas {needed}"
            )));
        }
        self.commit_policy(Op::Pending(PendingStep::SetPacking(after_ms))).await
    }

    async fn commit_policy(&self, order: Op) -> Result<Ordered, RpcError> {
        Ok(match self.proposer.submit(order.clone()).await? {
            Ok(_) => {
                logs::info!(?order, "an operator's order is committed");
                Ordered::Done
            }
            Err(FsError::Busy) => {
                Ordered::Refused("the policy has just been changed: repeat the command".into())
            }
            Err(error) => Ordered::Refused(format!("the directory cannot get a policy: {error}")),
        })
    }

    /// Forms the groups that the policy needs. Returns `None` if the policy may be committed now, and
    /// otherwise the answer for the operator.
    async fn prepare(&self, dir: InodeId, new: Policy) -> Result<Option<Ordered>, RpcError> {
        let refused = |reason| Ok(Some(Ordered::Refused(reason)));
        let (old, map) = self
            .reader
            .read(|view, _| Ok((namespace::policy_of(view, dir)?.without_tiers(), namespace::map(view)?)))?;
        if old.own == new {
            return Ok(Some(Ordered::Already));
        }
        if let Err(reason) = new.check() {
            return refused(reason);
        }
        if dir == ROOT_INODE && new.replica_count.or(new.durable_min).is_some() {
            return refused(
                "the root directory takes its replicas and write rule from the cluster: change the \
                 cluster's policy"
                    .into(),
            );
        }
        let [had, count] = [old.own, new].map(|own| own.or(old.inherited).layout(map.layout).replica_count);
        if let Some(rule) =
            new.durable_min.filter(|rule| *rule > count && new.durable_min != old.own.durable_min)
        {
            return refused(format!(
                "a write rule of {rule} is not possible with {count} replicas: choose 1 to {count}"
            ));
        }
        if count > had {
            let spaces = || {
                map.data.values().filter(|server| server.state.takes_blocks()).map(|server| server.capacity)
            };
            let free = spaces().map(|space| space.free).fold(0, u64::saturating_add);
            let total = spaces().map(|space| space.total).fold(0, u64::saturating_add);
            // Clones and reserved ranges count as used, but take no space. So limit the sum to what the data
            // servers really hold.
            let used = self.used_below(dir).await?.min(total.saturating_sub(free) / u64::from(had.max(1)));
            let more = used.saturating_mul((count - had).into());
            let free = self.reader.sites()?.map_or(free, |sites| free_in_halves(&map, &sites));
            if more > free {
                let [used, more, free] = [used, more, free].map(HumanBytes);
                let retained =
                    self.retained_note().map_or_else(String::new, |note| format!(". Also, {note}"));
                return refused(format!(
                    "keeping {count} replicas of {used} needs another {more}, but the data servers have \
                     only {free} free. Add a data server, or remove files{retained}"
                ));
            }
        }
        let coded = match new.erasure {
            Some(Erasure::On { class, .. }) if new.erasure != old.own.erasure => Some(class),
            _ => None,
        };
        for class in coded.into_iter().chain((new.class() != old.own.class()).then_some(new.class())) {
            if let answer @ (Ordered::Later | Ordered::Refused(_)) = self.order(Order::Class(class)).await? {
                return Ok(Some(answer));
            }
        }
        Ok(None)
    }

    /// Adds up the bytes of the files that inherit their number of replicas from the directory `top`. The
    /// walk through the tree stops after [`WALK_MAX`], so the sum may be too low.
    async fn used_below(&self, top: InodeId) -> Result<u64, RpcError> {
        let began = runtime::now();
        let mut used = 0_u64;
        let mut pending = vec![(top, Cookie(0))];
        while let Some((inode, after)) = pending.pop()
            && began.elapsed() < WALK_MAX
        {
            let listed = self.reader.read(|view, _| {
                if inode != top && namespace::policy_of(view, inode)?.own.policy.replica_count.is_some() {
                    return Ok(None);
                }
                Ok(namespace::query(view, &Cred::root(), &Query::List { inode, after, limit: PAGE })?.ok())
            })?;
            let Some(QueryReply::Listed { entries, end }) = listed else { continue };
            if after == Cookie(0) {
                let more = self.reader.read(|view, _| namespace::space::noncurrent_bytes(view, inode))?;
                used = used.saturating_add(more);
            }
            if !end {
                pending.extend(entries.last().map(|last| (inode, last.cookie)));
            }
            for attr in entries.iter().map(|entry| &entry.seen.attr) {
                if attr.kind == FileKind::Dir {
                    pending.push((attr.inode, Cookie(0)));
                } else if attr.used > INLINE_LEN_MAX as u64 {
                    used = used.saturating_add(attr.used / u64::from(attr.nlink.max(1)));
                }
            }
            runtime::yield_now().await;
        }
        Ok(used)
    }
}
