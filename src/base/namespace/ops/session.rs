//! Sessions and their reply cache, which give updates exactly-once semantics: a request that is sent again
//! gets the remembered reply, and does not run again.
//!
//! ```text
//! request ids  ... forgotten ... | oldest ... remembered ... lowest | unanswered ... lowest + 4096 | refused
//! ```
//!
//! Each request carries an *announcement*, `lowest_unanswered`: the client waits for no reply below that id.
//! A reply is stored under (session, request) until an announcement has passed its id.
//!
//! Replies are pruned [`PRUNE_BATCH`] at a time, and only a pruning writes the announcement into the
//! session's record. To keep the announcements in between, each stored reply also holds the announcement that
//! came with its request.
//!
//! When a request R arrives that has no stored reply, R is either new, or answered and forgotten. Only a
//! later request (one above R) can have announced that R is answered, so the replies above R are scanned. One
//! scan for each session is enough: the [`Memo`](crate::namespace::Memo) of the server keeps the result, and
//! updates it with later announcements.

use std::ops::ControlFlow;

use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, Session, StoredReply, read};
use crate::namespace::store::site_records::{sites, waiver_key, waivers};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::txn::{Announced, Step};
use crate::namespace::{Reply, Txn, View, ViewError};
use crate::types::sites::Sites;
use crate::types::{FsError, OpenSession, RequestId, SessionId, Timestamp, UpdateReply};

/// Maximum number of replies remembered for a session: a client with more unanswered requests must wait.
const REPLIES_MAX: u64 = 4096;
/// Replies are pruned in batches of this size, because each pruning writes the session's record. The batches
/// are small, because a reply that is pruned soon may never have to be written to the database.
const PRUNE_BATCH: u64 = 16;
/// If a pruning covers at most this many request ids, it deletes the reply of each id directly, whether one
/// exists or not. That is cheaper than scanning for the replies that exist.
const PRUNE_SINGLY_MAX: u64 = 4 * PRUNE_BATCH;
/// A session keeps at most this many replies: those that its client may still lack, and the older ones that
/// are not pruned yet.
pub(crate) const KEPT_MAX: u64 = REPLIES_MAX + PRUNE_BATCH;
/// Shortest ttl, in milliseconds. A client sends four keep-alives per ttl. At this ttl that is still no
/// burden for the servers, even with thousands of sessions.
const TTL_MS_MIN: u32 = 1_000;
/// Longest ttl, in milliseconds: the handles of a dead client can keep orphans alive for this long.
const TTL_MS_MAX: u32 = 600_000;
/// Longest label, in bytes.
pub(super) const LABEL_LEN_MAX: usize = 128;

pub(crate) fn open(txn: &mut Txn<'_>, at: Timestamp, open: &OpenSession) -> Step<UpdateReply> {
    if open.label.len() > LABEL_LEN_MAX {
        return Err(FsError::Invalid.into());
    }
    let superblock = txn.founded()?;
    let session = superblock.next_session;
    superblock.next_session = session.next();
    let ttl_ms = open.ttl_ms.clamp(TTL_MS_MIN, TTL_MS_MAX);
    let record = Session { ttl_ms, label: open.label.clone(), opened: at, oldest: RequestId(0) };
    txn.records.put_fresh(&keys::session(session), &record);
    Ok(UpdateReply::Session { session, ttl_ms })
}

/// Ends a session. It is no error if there is none: the client may have sent its close again.
pub(crate) fn end(txn: &mut Txn<'_>, session: SessionId) -> Step<UpdateReply> {
    if txn.records.get(&keys::session(session))?.is_some() {
        end_but_replies(txn, session)?;
        crate::namespace::feed::closes::session_ended(txn, session)?;
        txn.records.delete_range(&keys::replies(session), usize::MAX)?;
    }
    Ok(UpdateReply::Done)
}

/// Ends an open session, and leaves its replies and its unclosed files to the caller.
pub(crate) fn end_but_replies(txn: &mut Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    super::lock::session_ended(txn, session)?;
    crate::namespace::space::session_ended(txn, session)?;
    end_waiver(txn, session)?;
    txn.records.delete(&keys::clients::key(keys::clients::INFO, session.0))?;
    txn.records.delete(&keys::clients::key(keys::clients::FENCES, session.0))?;
    txn.records.delete(&keys::clients::key(keys::clients::KIND, session.0))?;
    txn.records.delete(&keys::session(session))?;
    super::resend::keep_delegation(txn, session)?;
    crate::namespace::holders::reserved_ids::set_delegation(&txn.records, session, None)?;
    txn.records.delete(&keys::writer(session))?;
    crate::namespace::holders::inode_lists::session_ended(&txn.records, session)?;
    txn.records.delete_range(&keys::reclaimed_of(session), usize::MAX)?;
    txn.memo.announced.remove(&session);
    Ok(())
}

/// Ends the waiver of a session, if it has one. Comparisons that began earlier may have missed its blocks.
pub(in crate::namespace) fn end_waiver(txn: &mut Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    let key = waiver_key(session);
    if txn.records.get(&key)?.is_none() {
        return Ok(());
    }
    txn.records.delete(&key)?;
    match sites(&txn.records)? {
        Some(sites) if sites.only().is_none() && waivers(&txn.records, 1)?.is_empty() => {
            let compare_from = txn.founded()?.epoch.next();
            super::nodes::put_sites(txn, &Sites { compare_from, ..sites })
        }
        _ => Ok(()),
    }
}

/// Checks a request before it runs. Returns the remembered reply, or none if the request is new. An error
/// says why the request is refused.
pub(crate) fn admit(
    txn: &mut Txn<'_>,
    session: SessionId,
    request: RequestId,
    lowest: RequestId,
) -> Step<Option<Reply>> {
    let known = txn.memo.announced.get(&session).copied();
    let oldest = match &known {
        Some(known) => known.oldest,
        None => match read::<Session>(&txn.records, &keys::session(session))? {
            Some(record) => record.oldest,
            None => return Err(FsError::SessionExpired.into()),
        },
    };
    let in_order = known.is_some_and(|known| request > known.newest);
    if !in_order && let Some(stored) = read::<StoredReply>(&txn.records, &keys::reply(session, request))? {
        return Ok(Some(stored.reply));
    }
    if request < announced(txn, session, request, oldest)?.max(lowest) {
        return Err(FsError::ReplyForgotten.into());
    }
    // Compute the session's window only from inputs that are the same on every voter: the session's record
    // and the command itself. The memo is no such input. It may know more announcements than the stored state
    // shows, and how many depends on how the server has cut the log into runs of commands.
    if request.0 - oldest.max(lowest).0 >= REPLIES_MAX {
        return Err(FsError::TooManyInFlight.into());
    }
    Ok(None)
}

/// The session's newest announcement: the client waits for no reply below this request id. Call this only for
/// a `request` that has no stored reply.
///
/// All voters agree on whether `request` is below the result. But the result itself may differ between
/// voters, because the memo may know a higher id than the stored state shows.
fn announced(
    txn: &mut Txn<'_>,
    session: SessionId,
    request: RequestId,
    oldest: RequestId,
) -> Result<RequestId, ViewError> {
    let mut known = match txn.memo.announced.get(&session) {
        Some(known) if known.scanned_from <= request => return Ok(known.lowest),
        Some(known) => *known,
        None => Announced { lowest: oldest, scanned_from: request, newest: request, oldest },
    };
    let range = keys::replies(session).behind(&keys::reply(session, request));
    scan(&txn.records, &range, |key, value| {
        let answered = keys::second(key).unwrap_or(0);
        let said = answered.saturating_sub(StoredReply::decode(value)?.behind);
        known.lowest = known.lowest.max(RequestId(said));
        known.newest = known.newest.max(RequestId(answered));
        Ok(ControlFlow::Continue(()))
    })?;
    known.scanned_from = request;
    txn.memo.announced.insert(session, known);
    Ok(known.lowest)
}

/// Stores the reply to a new request, and prunes the replies for which the session no longer waits.
pub(crate) fn remember(
    txn: &mut Txn<'_>,
    session: SessionId,
    request: RequestId,
    lowest: RequestId,
    reply: &Reply,
) -> Result<(), ViewError> {
    let stored = StoredReply { behind: request.0.saturating_sub(lowest.0), reply: reply.clone() };
    let Some(known) = txn.memo.announced.get_mut(&session) else {
        return Err(corrupt(format!("session {session} stores a reply to a request that was not admitted")));
    };
    known.lowest = known.lowest.max(lowest);
    if request > known.newest {
        known.newest = request;
        txn.records.put_fresh(&keys::reply(session, request), &stored);
    } else {
        txn.records.put(&keys::reply(session, request), &stored)?;
    }
    if lowest.0 < known.oldest.0.saturating_add(PRUNE_BATCH) {
        return Ok(());
    }
    let key = keys::session(session);
    let Some(mut record) = read::<Session>(&txn.records, &key)? else {
        return Err(corrupt(format!("session {session} is missing")));
    };
    let oldest = std::mem::replace(&mut record.oldest, lowest);
    known.oldest = lowest;
    // Earlier prunings have deleted all replies below `oldest`, so begin there.
    if lowest.0 - oldest.0 <= PRUNE_SINGLY_MAX {
        for request in oldest.0..lowest.0 {
            txn.records.delete(&keys::reply(session, RequestId(request)))?;
        }
    } else {
        let range = keys::replies(session)
            .starting(&keys::reply(session, oldest))
            .until(&keys::reply(session, lowest));
        txn.records.delete_range(&range, usize::MAX)?;
    }
    txn.records.put(&key, &record)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::namespace::ops::fixture::{Bench, name};
    use crate::namespace::{Op, remembered, sessions};
    use crate::types::{
        Cred, FsError, OpenSession, ROOT_INODE, RequestId, SessionId, Unlink, Update, UpdateReply,
    };

    fn unlink(session: SessionId, request: u64, lowest: u64) -> Op {
        Op::Client {
            session,
            request: RequestId(request),
            lowest_unanswered: RequestId(lowest),
            cred: Cred::root(),
            update: Update::Unlink(Unlink { parent: ROOT_INODE, name: name("a"), dir: false }),
        }
    }

    #[test]
    fn a_resend_gets_the_same_reply_and_changes_nothing() {
        let mut bench = Bench::new();
        bench.make_file("a");
        let s = bench.session;
        let first = bench.command(unlink(s, 500, 0));
        assert!(first.is_ok());
        bench.make_file("a");
        let before = bench.view.clone();
        assert_eq!(bench.command(unlink(s, 500, 0)), first);
        assert_eq!(bench.view, before, "the new file of that name stays");
        assert_eq!(remembered(&bench.view, s, RequestId(500)).unwrap(), Some(first));
    }

    #[test]
    fn errors_are_remembered_too() {
        let mut bench = Bench::new();
        let s = bench.session;
        assert_eq!(bench.command(unlink(s, 500, 0)), Err(FsError::NotFound));
        bench.make_file("a");
        assert_eq!(bench.command(unlink(s, 500, 0)), Err(FsError::NotFound));
        assert!(bench.lookup("a").is_ok());
    }

    /// A client may abandon a request, and announce in a later request that it waits for no reply below some
    /// higher id. From then on the abandoned request must not take effect, even if no pruning has reached its
    /// id yet.
    #[test]
    fn an_overtaken_request_is_refused() {
        for batched in [false, true] {
            let mut bench = Bench::new();
            bench.make_file("a");
            let s = bench.session;
            // Request 12 announces that all lower ids are answered. The ids are too low to cause a pruning,
            // so the announcement is stored only in the reply to request 12, not in the session's record.
            let later = [unlink(s, 12, 12), unlink(s, 11, 10), unlink(s, 13, 11)];
            if batched {
                let replies = bench.commands(&later);
                assert_eq!(replies[1], Err(FsError::ReplyForgotten));
            } else {
                assert!(bench.command(later[0].clone()).is_ok());
                assert_eq!(bench.command(later[1].clone()), Err(FsError::ReplyForgotten));
            }
            assert_eq!(bench.command(unlink(s, 5, 5)), Err(FsError::ReplyForgotten));
        }
    }

    /// A session's window is the same however a voter cuts the log into runs: here one voter applies both
    /// commands in one run, and the other voter in two.
    #[test]
    fn the_window_does_not_depend_on_how_the_log_is_cut() {
        let mut one = Bench::new();
        let mut two = Bench::new();
        let log = [unlink(one.session, 5, 5), unlink(one.session, 4099, 2)];
        let replies = one.commands(&log);
        assert_eq!(replies, log.map(|op| two.command(op)));
        assert_eq!(replies[1], Err(FsError::TooManyInFlight));
        assert_eq!(one.view, two.view);
    }

    /// A memo of earlier runs changes no reply and no record. The requests come in any order, some of them
    /// again or too late.
    #[test]
    fn a_memo_changes_no_result() {
        for seed in 1..40_u64 {
            let mut state = seed;
            let mut below = |bound: u64| {
                // Knuth's generator; its upper bits are good enough.
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) % bound
            };
            let mut plain = Bench::new();
            let mut knowing = Bench::new();
            let mut memo = crate::namespace::Memo::default();
            let mut newest = BTreeMap::<u64, u64>::new();
            let mut open = vec![plain.session];
            for step in 0..300 {
                let run: Vec<Op> = (0..=below(6))
                    .map(|_| {
                        if below(60) == 0 {
                            let update =
                                Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() });
                            open.push(SessionId(open.len() as u64 + 1));
                            return Op::Client {
                                session: SessionId(0),
                                request: RequestId(0),
                                lowest_unanswered: RequestId(0),
                                cred: Cred::root(),
                                update,
                            };
                        }
                        let session = open[usize::try_from(below(open.len() as u64)).unwrap()];
                        if below(90) == 0 {
                            return Op::ExpireSessions(vec![session]);
                        }
                        let newest = newest.entry(session.0).or_insert(20);
                        let request = (*newest + 8).saturating_sub(below(30));
                        *newest = (*newest).max(request);
                        let mut op = unlink(session, request, request.saturating_sub(below(12)));
                        if let Op::Client { update, .. } = &mut op
                            && below(2) == 0
                        {
                            *update = Update::Make(plain.file("a"));
                        }
                        op
                    })
                    .collect();
                let learnt = knowing.commands_knowing(&run, &mut memo);
                let told: Vec<_> = run.into_iter().map(|op| plain.command(op)).collect();
                assert_eq!(learnt, told, "seed {seed}, step {step}");
                assert_eq!(plain.view, knowing.view, "seed {seed}, step {step}");
            }
        }
    }

    #[test]
    fn replies_are_pruned_in_batches() {
        let mut bench = Bench::new();
        let s = bench.session;
        for r in 0..1000 {
            assert_eq!(bench.command(unlink(s, 1000 + r, 1000 + r)), Err(FsError::NotFound));
        }
        let left = bench.view.records.keys().filter(|k| k[0] == 9).count();
        assert!(left <= 17, "{left} replies are kept");
    }

    #[test]
    fn a_session_has_bounds() {
        let mut bench = Bench::new();
        let s = bench.session;
        assert_eq!(bench.command(unlink(s, 5000, 904)), Err(FsError::TooManyInFlight));
        assert_eq!(
            bench.command(unlink(s, 5000, 905)),
            Err(FsError::NotFound),
            "the refusal was not remembered"
        );
        assert_eq!(bench.command(unlink(s, 5000, 0)), Err(FsError::NotFound), "a resend of it");
        assert_eq!(bench.command(unlink(s, 9000, 0)), Err(FsError::TooManyInFlight));
        assert_eq!(bench.command(unlink(s, 9000, 4904)), Err(FsError::TooManyInFlight));
        assert_eq!(bench.command(unlink(s, 904, 0)), Err(FsError::ReplyForgotten));
        assert_eq!(bench.command(unlink(SessionId(99), 1, 1)), Err(FsError::SessionExpired));
        assert_eq!(bench.command(unlink(s, u64::MAX, u64::MAX)), Err(FsError::NotFound));
    }

    #[test]
    fn a_session_ends_with_its_replies() {
        let mut bench = Bench::new();
        let s = bench.session;
        assert_eq!(bench.command(unlink(s, 500, 500)), Err(FsError::NotFound));
        let close = |bench: &mut Bench| bench.update(Update::CloseSession);
        assert_eq!(close(&mut bench), Ok(UpdateReply::Done));
        assert_eq!(close(&mut bench), Ok(UpdateReply::Done), "a resent close");
        assert_eq!(bench.command(unlink(s, 500, 500)), Err(FsError::SessionExpired));
        assert!(bench.view.records.keys().all(|k| k[0] != 8 && k[0] != 9));

        let open = OpenSession { ttl_ms: 1, label: "again".into() };
        let reply = bench.update(Update::OpenSession(open));
        let next = SessionId(s.0 + 1);
        assert_eq!(reply, Ok(UpdateReply::Session { session: next, ttl_ms: 1_000 }));
        let all = sessions(&bench.view).unwrap();
        assert_eq!((all.len(), all[0].session, all[0].label.as_str()), (1, next, "again"));
        assert_eq!(bench.command(Op::ExpireSessions(vec![next, s])), Ok(UpdateReply::Done));
        assert!(sessions(&bench.view).unwrap().is_empty());
    }
}
