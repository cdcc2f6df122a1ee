//! The transition function of the state machine: it applies one command, and gives a reply and changes.
//!
//! It determines the time of the command, and calls the operation in `ops`. A client may send an update
//! twice, so `apply` first looks for a remembered reply in the client's session (`ops/session`).
//!
//! Holds: time never goes back, and a request takes effect only once. An update that is answered with an
//! error changes nothing but the remembered reply, or the count of a long edit.

use super::background::uploads;
use super::command::Caller;
use super::contents::{extents, pending};
use super::inodes::{access, backrefs};
use super::servers::{machines, rate_limit, signatures, tiers};
use super::space::{self, Author};
use super::touched::audit;
use super::txn::{Step, Stop, for_caller};
use super::{Command, Op, Reply, Txn, ViewError, clients, edits, feed, ops, restore, snapshots};
use crate::types::space::SpaceUpdate;
use crate::types::{Cred, DelegationUpdate, FsError, Timestamp, Update, UpdateReply};

/// The time of a checked step differs at most this much from that of its command. The trash counts from it,
/// and backup programs rely on ctimes.
const SKEW_MAX: i64 = 60 * Timestamp::NANOS;

/// Applies one command. It never panics, whatever the command holds. Errors of the namespace are part of the
/// reply.
///
/// # Errors
/// When the view cannot be read: the node must stop.
pub fn apply(txn: &mut Txn<'_>, command: &Command) -> Result<Reply, ViewError> {
    txn.events.begin_command();
    txn.present.begin_command(command);
    let saved = |txn: &mut Txn<'_>| snapshots::saving(txn, &command.op, &|txn| decide(txn, command));
    for_caller(super::rewrite::following(txn, command, &saved))
}

fn decide(txn: &mut Txn<'_>, command: &Command) -> Step<UpdateReply> {
    if let Op::Found { cluster, hash_seed, layout } = &command.op {
        return ops::founding::found(txn, command.at, *cluster, *hash_seed, *layout);
    }
    if txn.superblock()?.is_none() {
        // Before the first command nothing exists, not even a session.
        return Err(if matches!(command.op, Op::Client { .. }) {
            FsError::SessionExpired
        } else {
            FsError::NotFound
        }
        .into());
    }
    if txn.founded()?.restoring.is_some()
        && !matches!(command.op, Op::Restore(_) | Op::PutMeta(_) | Op::RemoveMeta(_))
    {
        return Err(FsError::Restoring.into());
    }
    if let Op::Client { session, request, lowest_unanswered, cred, update } = &command.op
        && !matches!(update, Update::OpenSession(_) | Update::CloseSession)
    {
        if let Some(reply) = ops::session::admit(txn, *session, *request, *lowest_unanswered)? {
            return reply.map_err(Stop::from);
        }
        ops::claim::admit(txn, *session, update)?;
        ops::delegation::admit(txn, update)?;
        let at = later(txn, command.at)?;
        let rights = access::rights_of(&txn.records, cred)?;
        let is_confined = super::inodes::privileges::bind(&txn.records, cred)?;
        let caller = Caller { at, session: *session, request: *request, cred, rights, is_confined };
        edits::admit(&txn.records, (*session, *request), update)?;
        txn.deferrable = update.writes().then_some((*session, *request));
        let reply =
            for_caller(audit::checked(txn, *session, update, |txn| sent_update(txn, &caller, update)))?;
        txn.deferrable = None;
        if reply != Err(FsError::TooManyInFlight) {
            ops::session::remember(txn, *session, *request, *lowest_unanswered, &reply)?;
        }
        return reply.map_err(Stop::from);
    }
    let at = later(txn, command.at)?;
    if matches!(command.op, Op::Restore(_)) {
        // A dump brings its own sums.
        return other_command(txn, at, command);
    }
    space::accounted(txn, Author::Leader, &mut |txn| other_command(txn, at, command))
}

fn other_command(txn: &mut Txn<'_>, at: Timestamp, command: &Command) -> Step<UpdateReply> {
    match &command.op {
        Op::Client { session, request, update, .. } => {
            audit::checked(txn, *session, update, |txn| match update {
                Update::OpenSession(open) => {
                    let reply = ops::session::open(txn, at, open)?;
                    feed::closes::session_opened(txn, *request, &reply)?;
                    Ok(reply)
                }
                _ => clients::close(txn, at, *session),
            })
        }
        Op::Found { .. } => Err(FsError::Exists.into()),
        Op::PutMeta(meta) => ops::nodes::put_meta(txn, meta),
        Op::RemoveMeta(node) => ops::nodes::remove_meta(txn, *node),
        Op::RegisterData(spec) => ops::nodes::register(txn, at, spec),
        Op::Report(reports) => ops::nodes::report(txn, reports),
        Op::SetNodeState { node, state } => ops::nodes::set_state(txn, at, *node, *state),
        Op::PutGroups(groups) => ops::nodes::put_groups(txn, groups),
        Op::ExpireSessions(sessions) => {
            for session in sessions {
                ops::session::end(txn, *session)?;
            }
            Ok(UpdateReply::Done)
        }
        Op::Tiers(step) => tiers::step(txn, *step),
        Op::Sessions(step) => clients::step(txn, at, step),
        Op::Machines(step) => machines::step(txn, step),
        Op::Sites(step) => super::site_steps::step(txn, at, step),
        Op::Audit(step) => Ok(feed::deeds::step(txn, at, step)?),
        Op::Clock { .. } => Ok(UpdateReply::Done),
        Op::RaiseLevel(level) => ops::level::raise(txn, at, *level),
        Op::Rights(step) => {
            let reply = ops::rights::step(txn, at, step)?;
            super::objects::access_keys::follow_revocation(txn, step).map(|()| reply)
        }
        Op::LimitKey(limit) => super::key_limits::set(txn, limit),
        Op::Restore(step) => restore::steps::restore(txn, at, step),
        Op::Backup(step) => ops::backup::backup(txn, at, step),
        Op::Rewrite(step) => ops::rewrite::rewrite(txn, at, step),
        Op::Pending(step) => pending::step(txn, at, step),
        Op::Recovery(step) => ops::recovery::recovery(txn, at, step),
        Op::EndClaims(claims) => ops::yielded_claims::end(txn, claims),
        &Op::LimitRate(limit) => rate_limit::set(txn, limit),
        &Op::Sign { node, from, to } => signatures::sign(txn, node, from, to),
        Op::Abandon(blocks) => uploads::abandon(txn, blocks),
        Op::Space(step) => space::step(txn, at, step),
        Op::Snapshots(step) => snapshots::step(txn, at, step),
        &Op::ContinueEdit(file) => edits::step(txn, file),
        Op::FreeOrphans(inodes) => ops::orphans::free(txn, inodes),
        Op::Reclaimed(blocks) => {
            blocks.iter().try_for_each(|block| extents::reclaimed(&txn.records, *block))?;
            Ok(UpdateReply::Done)
        }
    }
}

/// The time of a command: the leader's, unless an earlier command had a later one.
fn later(txn: &mut Txn<'_>, at: Timestamp) -> Result<Timestamp, ViewError> {
    let superblock = txn.founded()?;
    superblock.newest = superblock.newest.max(at);
    Ok(superblock.newest)
}

fn sent_update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &Update) -> Step<UpdateReply> {
    if update.of_holder().is_some() || matches!(update, Update::Resend(_)) {
        // Each of their steps is accounted by itself.
        return client_update(txn, caller, update);
    }
    single_update(txn, caller, update, Author::Waiting(caller, update))
}

fn logged_update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &Update) -> Step<UpdateReply> {
    single_update(txn, caller, update, Author::Returned(caller, update))
}

fn checked_update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &Update) -> Step<UpdateReply> {
    let now = txn.founded()?.newest.0;
    let at = Timestamp(caller.at.0.clamp(now.saturating_sub(SKEW_MAX), now.saturating_add(SKEW_MAX)));
    let caller = &Caller { at, ..*caller };
    single_update(txn, caller, update, Author::Checked(caller, update))
}

/// Seals, quotas, the feed and lapsed locks see every update here, however it has come.
fn single_update(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    update: &Update,
    author: Author<'_>,
) -> Step<UpdateReply> {
    super::versions::seal::admit(txn, update)?;
    super::mirror_seal::admit(txn, caller.session, update)?;
    let reply = feed::observed(txn, caller, update, &mut |txn| {
        space::accounted(txn, author, &mut |txn| client_update(txn, caller, update))
    })?;
    super::locks::lapsed::follow_update(&txn.records, update)?;
    ops::lapsed_claims::follow_update(txn, caller.session, update)?;
    Ok(reply)
}

/// How the steps of a delegation run.
fn runner(txn: &Txn<'_>, delegation: u64) -> Result<ops::delegation::Run, ViewError> {
    Ok(if ops::delegation::is_checked(txn, delegation)? { checked_update } else { logged_update })
}

/// Applies a batch, and then its rider. If the rider does nothing, the answer is that to the batch.
fn after_batch(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    batch: &DelegationUpdate,
    rider: impl FnOnce(&mut Txn<'_>) -> Step<Option<UpdateReply>>,
) -> Step<UpdateReply> {
    let outcome = ops::delegation::update(txn, caller, batch, runner(txn, batch.delegation())?)?;
    if matches!(outcome, UpdateReply::Resent { .. }) {
        return Ok(outcome);
    }
    Ok(rider(txn)?.unwrap_or(outcome))
}

#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(super) fn client_update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &Update) -> Step<UpdateReply> {
    if caller.cred.groups.len() > Cred::GROUPS_MAX || update.describe().payload.excess().is_some() {
        return Err(FsError::Invalid.into());
    }
    let reply = match update {
        Update::Make(make) => ops::make::make(txn, caller, make),
        Update::SetAttrs(set) => ops::set_attrs::set_attrs(txn, caller, set),
        Update::Accessed(reads) => ops::accessed::note(txn, caller, reads),
        Update::Link(link) => ops::link::link(txn, caller, link),
        Update::Unlink(unlink) => ops::unlink::unlink(txn, caller, unlink),
        Update::UnlinkBy(unlink, _) => ops::unlink::unlink_by(txn, caller, unlink),
        Update::UnlinkMany(unlinks) => ops::unlink::many(txn, caller, unlinks),
        Update::Rename(rename) => ops::rename::rename(txn, caller, rename, false),
        Update::RenameWithWhiteout(rename) => ops::rename::rename(txn, caller, rename, true),
        Update::SetXattr(set) => ops::xattr::set(txn, caller, set),
        Update::RemoveXattr(remove) => ops::xattr::remove(txn, caller, remove),
        Update::Publish(publish) | Update::Space(SpaceUpdate::PublishAccepted(publish)) => {
            ops::publish::publish(txn, caller, publish)
        }
        Update::PublishInline(publish) => super::inline_writes::publish(txn, caller, publish),
        Update::Range(range) => ops::range::range(txn, caller, range),
        Update::Lock(lock) => ops::lock::lock(txn, caller, lock),
        Update::Unlock(unlock) => ops::lock::unlock(txn, caller, unlock),
        Update::CancelLock(cancel) => ops::lock::cancel(txn, caller, cancel),
        Update::MakeUnnamed(make) => ops::unnamed::make(txn, caller, make),
        Update::Clone(clone) => ops::clone::clone(txn, caller, clone),
        Update::Replace(replace) => ops::replace::replace(txn, caller, replace),
        Update::Object(update) => super::objects::updates::update(txn, caller, update),
        Update::Versions(update) => super::versions::update(txn, caller, update),
        Update::AccessKey(update) => super::objects::access_keys::update(txn, caller.at, update),
        Update::Claim { inode, number } => ops::claim::begin(txn, caller, *inode, *number),
        Update::MakeClaimed { make, number } => ops::claim::make(txn, caller, make, *number),
        Update::Delegation(update) => {
            ops::delegation::update(txn, caller, update, runner(txn, update.delegation())?)
        }
        Update::ClaimRanges(inode, step) => ops::claim_steps::update(txn, caller, *inode, step),
        Update::MakeDelegated { batch, make, number } => after_batch(txn, caller, batch, |txn| {
            ops::delegation::make_delegated(txn, caller, make, *number, sent_update)
        }),
        Update::CloneDelegated { batch, clone } => after_batch(txn, caller, batch, |txn| {
            ops::delegation::clone_delegated(txn, caller, batch, *clone, sent_update)
        }),
        Update::Resend(resend) => ops::resend::resend(txn, caller, resend, runner(txn, resend.delegation)?),
        Update::Space(update) => space::update(txn, caller, update),
        Update::Snapshot(update) => snapshots::update(txn, caller, update),
        Update::SetLabel(set) => ops::label::set(txn, caller, set),
        Update::Session(update) => clients::update(txn, caller, update),
        Update::Feed(update) => feed::update(txn, caller, update),
        // `decide` handles both before it looks at a session.
        Update::OpenSession(_) | Update::CloseSession => Err(FsError::Invalid.into()),
    };
    if reply.is_ok() {
        ops::range_claim::forget_overwritten(txn, update)?;
    }
    backrefs::follow(txn)?;
    reply
}
