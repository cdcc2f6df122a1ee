//! The namespace: all inodes, dentries and extents, and the deterministic state machine that Raft replicates.
//!
//! `meta` passes each committed `command` to `apply`, and each read to `query`. The same commands in the same
//! order must leave the same bytes on every voter, so the code here uses no clock, randomness, socket, disk,
//! task or thread.
//!
//! | subject | modules |
//! |---|---|
//! | keys, records and transactions | `store`, `txn`, `halt` |
//! | the filesystem | `dentry`, `inodes`, `contents`, `edits`, `locks`; `ops` changes them |
//! | sessions and cache coherence | `clients`, `touched`, `holders`, `delegations`, `client_cache` |
//! | what a key may do | `confined_keys`, `tenancy`, `key_limits` |
//! | features | `snapshots`, `mirror_seal`, `space` (quotas and trash), `feed`, `inline_writes` |
//! | S3 | `objects`, `versions` |
//! | administration | `servers`, `site_steps`, `background`, `rewrite`, `restore`, `check`, `bounded_check` |
//!
//! Not here: leadership, durability, and clients that wait.

mod apply;
mod background;
mod bounded_check;
mod check;
mod client_cache;
pub mod clients;
mod command;
mod confined_keys;
mod contents;
mod delegations;
mod dentry;
pub mod edits;
pub mod feed;
#[cfg(test)]
mod golden;
mod halt;
mod holders;
mod inline_writes;
mod inodes;
pub mod key_limits;
mod locks;
mod mirror_seal;
mod objects;
mod ops;
mod query;
mod restore;
pub mod rewrite;
mod servers;
mod site_steps;
pub mod snapshots;
pub mod space;
mod store;
mod tenancy;
mod touched;
mod txn;
mod versions;

pub use apply::apply;
pub use background::summaries;
pub use background::trash_usage::{ShortGroups, TrashUsage, is_being_freed, trash_usage};
pub use background::uploads::Published;
pub use check::check;
pub use check::check_with;
pub use client_cache::delegated::Basis;
pub use client_cache::delegated::{DelegatedRecords, delegated_records};
pub use client_cache::leased::{
    Cacheable, Footprint, Lacking, Partial, lacks_inode, leave_out_delegated, leave_out_groups, subjects,
};
pub use client_cache::recorder::Recorder;
pub use command::{BackupStep, Command, Op, Reply};
pub use confined_keys::lists_readable_names;
pub use confined_keys::{Verdict, delegations_on_the_way, judge, told_by_answer, told_by_update};
pub use contents::dump_history::{Backups, Completed};
pub use contents::dump_retention::{is_only_retained, releasable};
pub use contents::{pending, staged};
pub use delegations::{DelegationFinder, checked_delegations, delegation_of, delegation_on, needed_by};
pub use holders::inode_lists::idle_generation;
pub use holders::writers::writers;
pub use inodes::policies::{policies_in_use, policy_of};
pub use locks::claims as lock_claims;
pub use locks::{lock_place, still_waits_at, waiting_at};
pub use objects::access_keys::access_keys;
pub use ops::claim::{claim_on, claims_in};
pub use ops::claim::{claims_behind, claims_in_the_way};
pub use ops::orphans::{is_freed, is_orphan};
pub use ops::rights::{Opener, is_revoked, revoked_keys, signing};
pub use ops::yielded_claims::yielded_claims;
pub use query::holder_search::HoldingsSearch;
pub use query::inspect::{
    BlockUse, OrphanInfo, RestoringInfo, SessionInfo, SuperblockInfo, block_refs, blocks, label, level,
    level_in, map, orders, orphans, reclaim_queue, remembered, session_alive, sessions, superblock,
};
pub use query::inspect::{data_nodes, sessions_after};
pub use query::query;
pub use query::room_for_files;
pub use restore::{DumpRecord, Restored, dump_record, lineage, why_not_empty};
pub use restore::{dumped_block, dumped_lineage, dumped_retention, is_dumped_bucket, is_dumped_sites};
pub use servers::machines;
pub use servers::rate_limit::is_rate_auto;
pub use servers::signatures::signature;
pub use servers::sites;
pub use servers::tiers;
pub use store::key::Key;
pub use store::keys::counting_key_len;
pub use store::memory::MemoryView;
pub use store::object_locks::{has_locked_versions, versions_piece_ms};
pub use store::view::{Change, ChangeSet, View, ViewError};
pub use tenancy::Tenancy;
pub use tenancy::lost_directories::{Departures, changes_permissions};
pub use touched::Touched;
pub use txn::{Memo, Txn};
