//! A claim on locks defers the requests that it could decide wrongly, and shares the fate of its stand-ins.

use super::*;
use crate::types::HeldLock;

fn claim(bench: &mut Bench, file: InodeId) -> Vec<HeldLock> {
    match send(bench, SessionUpdate::ClaimLocks(file)) {
        Ok(UpdateReply::LocksClaimed(held)) => held,
        other => panic!("{other:?}"),
    }
}

/// A bench whose session has locked the first ten bytes of a file, and then claimed its locks.
fn claimed(write: bool) -> (Bench, InodeId, HeldLock) {
    let mut b = bench();
    b.command(Op::RaiseLevel(Level::LOCK_CLAIMS)).unwrap();
    let file = b.make_file("f");
    lock(&mut b, file, 0, write).unwrap();
    let held = claim(&mut b, file)[0];
    (b, file, held)
}

#[test]
fn readers_claim_side_by_side_and_bring_back_no_write_lock() {
    let (mut b, file, held) = claimed(false);
    assert_eq!(lock(&mut b, file, 50, false), Err(FsError::TooManyInFlight), "its own claim ends first");
    let stronger = Some(vec![HeldLock { write: true, ..held }]);
    assert_eq!(send(&mut b, SessionUpdate::ReturnLocks { file, held: stronger }), Err(FsError::Invalid));
    open_as(&mut b, "other");
    assert_eq!(lock(&mut b, file, 50, true), Err(FsError::TooManyInFlight));
    lock(&mut b, file, 50, false).unwrap();
    claim(&mut b, file);
    assert_eq!(claims_on_locks(&b.view, 9).unwrap().len(), 2);
}

#[test]
fn a_file_that_others_lock_or_wait_for_is_not_claimed() {
    let (mut b, file, [holder, waiter]) = contested();
    let other = b.make_file("g");
    for (session, first) in [(waiter, 50), (holder, 0)] {
        b.session = session;
        lock(&mut b, other, first, true).unwrap();
    }
    for file in [file, other] {
        assert_eq!(send(&mut b, SessionUpdate::ClaimLocks(file)), Err(FsError::WouldBlock));
    }
}

#[test]
fn a_lapsed_claim_brings_its_locks_back_unless_it_was_revoked() {
    for is_revoked in [false, true] {
        let (mut b, file, held) = claimed(true);
        let_lapse(&mut b, held.session, &[]);
        let waiter = open_as(&mut b, "waiter");
        b.update(Update::Lock(Lock { wait: true, ..wanted(file, 50, true) })).unwrap();
        if is_revoked {
            b.command(Op::Sessions(SessionStep::Tested(wanted(file, 50, true)))).unwrap();
        }
        let next = open_as(&mut b, "back");
        assert_eq!(resume(&mut b, &[held.session], vec![]).unwrap().lost.len(), usize::from(is_revoked));
        send(&mut b, SessionUpdate::ReturnLocks { file, held: None }).unwrap();
        let both = [(next, LockState::Held), (waiter, LockState::Held)];
        assert_eq!(states(&b, file), both[usize::from(is_revoked)..]);
    }
}

#[test]
fn idle_claims_change_neither_the_queue_nor_the_search_for_deadlocks() {
    let (mut b, _, held) = claimed(true);
    for number in 0..20 {
        let idle = b.make_file(&format!("idle-{number}"));
        lock(&mut b, idle, 0, true).unwrap();
        claim(&mut b, idle);
    }
    assert!(locks::holds_nothing(&b.view, (held.session, OWNER)).unwrap());
    let file = b.make_file("last");
    let waits = |first| Update::Lock(Lock { wait: true, ..wanted(file, first, true) });
    lock(&mut b, file, 0, true).unwrap();
    let other = open_as(&mut b, "other");
    lock(&mut b, file, 50, true).unwrap();
    b.session = held.session;
    b.update(waits(50)).unwrap();
    b.session = other;
    assert_eq!(b.update(waits(0)), Err(FsError::Deadlock));
}

#[test]
fn an_eviction_ends_a_claim_only_with_its_session() {
    let (mut b, file, held) = claimed(true);
    open_as(&mut b, "other");
    send(&mut b, SessionUpdate::Evict { session: held.session, barred_ms: 0 }).unwrap();
    assert_eq!(lock(&mut b, file, 50, true), Err(FsError::TooManyInFlight));
    let_lapse(&mut b, held.session, &[]);
    assert_eq!(lock(&mut b, file, 0, true), Ok(UpdateReply::Locked));
}
