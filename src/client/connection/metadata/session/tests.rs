//! Tests of a session's requests and open files.

use super::*;
use crate::coherence::updates::pending::PendingUpdate;
use crate::connection::metadata::retry::Watch;
use crate::types::{Cred, SetAttr, SetAttrs, Update};
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use tokio::sync::mpsc;

fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

fn pending(session: &Arc<Session>, settle: &mpsc::UnboundedSender<PendingUpdate>) -> Option<PendingUpdate> {
    let update = SetAttrs { inode: InodeId(3), set: SetAttr::default(), by_handle: false };
    poll_once(PendingUpdate::take(session, &Cred::root(), Update::SetAttrs(update), settle))
}

fn lowest(session: &Session) -> u64 {
    session.window.lock().base
}

#[test]
fn the_lowest_unanswered_id_is_exact_whatever_the_order_of_answers() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    let (settle, _kept) = mpsc::unbounded_channel();
    let mut pending_updates: Vec<_> = (0..4).map(|_| pending(&session, &settle).unwrap()).collect();
    assert_eq!(pending_updates.iter().map(|t| t.id.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
    for (position, expected) in [(2, 1), (0, 2), (0, 4), (0, 5)] {
        let mut done = pending_updates.remove(position);
        done.sending();
        done.answered();
        drop(done);
        assert_eq!(lowest(&session), expected);
    }
}

/// While the request of a dropped call may still be on its way, the cluster must not forget its reply.
/// Otherwise a resend would be applied a second time.
#[test]
fn a_dropped_call_counts_as_unanswered_until_it_is_settled() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    let (settle, mut settling) = mpsc::unbounded_channel();
    let mut dropped = pending(&session, &settle).unwrap();
    let mut refused = pending(&session, &settle).unwrap();
    dropped.sending();
    drop(dropped);
    refused.sending();
    refused.not_applied();
    drop(refused);
    assert_eq!(lowest(&session), 1);
    let mut settled = settling.try_recv().unwrap();
    assert!(settling.try_recv().is_err(), "what had no effect needs no settling");
    settled.answered();
    drop(settled);
    assert_eq!(lowest(&session), 3);
}

/// A new update waits until every given-up update is settled. Otherwise a follower could still have a
/// given-up truncate, and forward it to the next leader after the client has written the file anew. The
/// truncate would then destroy the new bytes.
#[test]
fn no_update_begins_before_a_given_up_one_is_settled() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    let (settle, mut settling) = mpsc::unbounded_channel();
    let mut given_up = pending(&session, &settle).unwrap();
    given_up.sending();
    drop(given_up);
    assert!(pending(&session, &settle).is_none());
    assert!(
        poll_once(PendingUpdate::take(&session, &Cred::root(), Update::CloseSession, &settle)).is_some(),
        "the end of the session ends all updates"
    );
    // Imitate a settling worker that takes the pending update but is dropped before the answer comes. The
    // pending update returns to the queue.
    drop(settling.try_recv().unwrap());
    assert!(pending(&session, &settle).is_none());
    let mut settled = settling.try_recv().unwrap();
    settled.answered();
    drop(settled);
    assert!(pending(&session, &settle).is_some());
}

#[test]
fn requests_in_flight_and_the_window_are_bounded_and_slots_are_reused() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    let (settle, _kept) = mpsc::unbounded_channel();
    let mut pending_updates: Vec<_> =
        (0..IN_FLIGHT_MAX).map(|_| pending(&session, &settle).unwrap()).collect();
    assert!(pending(&session, &settle).is_none());
    let first = pending_updates.remove(0);
    pending_updates.clear();
    let mut count = 0;
    while let Some(mut next) = pending(&session, &settle) {
        next.answered();
        count += 1;
    }
    assert_eq!(count, WINDOW_MAX - IN_FLIGHT_MAX as u64);
    drop(first);
    assert!(pending(&session, &settle).is_some());
}

#[test]
fn handles_are_counted() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    let first = session.hold(InodeId(3));
    let second = session.hold(InodeId(3));
    drop(first);
    assert!(session.holds(InodeId(3)));
    assert!(!second.is_late());
    drop(second);
    assert!(!session.holds(InodeId(3)));
}

/// A late handle may fail to keep an orphan alive. A handle is late if the session has already told the
/// cluster "I do not hold this inode". If the client had an older session, the first handle on any inode
/// is late.
#[test]
fn an_open_is_late_after_the_session_has_denied_holding_the_inode() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    assert!(!session.hold(InodeId(3)).is_late());
    assert!(!session.may_hold(InodeId(3)));
    let late = session.hold(InodeId(3));
    assert!(late.is_late());
    assert!(!session.hold(InodeId(4)).is_late());
    // If an inode became an orphan before a session began, the cluster does not ask that session about
    // it.
    let renewed = Arc::new(Session::new(SessionId(8), Duration::from_secs(15), Some(&session)));
    assert!(renewed.hold(InodeId(4)).is_late());
}

/// A file that was opened in an older session stays held in the next one. Otherwise a program that runs
/// from the mount dies of SIGBUS when another client replaces its file.
#[test]
fn a_file_opened_in_an_older_session_stays_held() {
    let new = |id, last: Option<&Arc<Session>>| {
        Arc::new(Session::new(SessionId(id), Duration::from_secs(15), last))
    };
    let first = new(7, None);
    let running = first.hold(InodeId(3));
    let closed = first.hold(InodeId(4));
    let second = new(8, Some(&first));
    drop((first, closed));
    let third = new(9, Some(&second));
    drop(second);
    assert!(third.is_holding() && third.may_hold(InodeId(3)));
    assert!(!third.may_hold(InodeId(4)));
    drop(running);
    assert!(!third.is_holding() && !third.may_hold(InodeId(3)));
}

/// Another client may unlink a new file before the reply to the create arrives here. The file must not be
/// freed then. But a session that always has some create in flight must not keep every orphan alive.
#[test]
fn an_inode_that_a_create_may_have_made_counts_as_held() {
    let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
    assert!(!session.may_hold(InodeId(3)));
    let first = session.making();
    assert!(session.may_hold(InodeId(3)));
    let second = session.making();
    assert!(session.may_hold(InodeId(3)), "the first create may have made it");
    let handle = session.hold(InodeId(4));
    drop(first);
    assert!(!session.may_hold(InodeId(3)), "the second began after the question");
    assert!(session.may_hold(InodeId(4)));
    drop((second, handle));
    assert!(!session.may_hold(InodeId(4)));
}
