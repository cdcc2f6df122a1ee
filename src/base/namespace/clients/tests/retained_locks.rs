//! A retained lock keeps out other sessions, and no owner of its own.

use super::*;

const KEEPER: LockOwner = LockOwner { id: 0, ..OWNER };

fn retain_and_unlock(bench: &mut Bench, inode: InodeId) {
    let unlock = Unlock { inode, owner: OWNER, range: LockRange::WHOLE };
    send(bench, SessionUpdate::RetainLocks { unlock, keeper: KEEPER.id }).unwrap();
    bench.update(Update::Unlock(unlock)).unwrap();
}

/// A bench whose session retains an exclusive lock on the first ten bytes of a file.
fn retaining() -> (Bench, InodeId) {
    let mut b = bench();
    b.command(Op::RaiseLevel(Level::SERVED)).unwrap();
    let file = b.make_file("f");
    lock(&mut b, file, 0, true).unwrap();
    retain_and_unlock(&mut b, file);
    (b, file)
}

#[test]
fn own_requests_pass_a_retained_lock_and_its_waiters_and_never_weaken_it() {
    let (mut b, file) = retaining();
    let own = b.session;
    assert_eq!(send(&mut b, SessionUpdate::ClaimLocks(file)), Err(FsError::WouldBlock));
    let waiting = |write| Update::Lock(Lock { wait: true, ..wanted(file, 0, write) });
    let other = open_as(&mut b, "other");
    b.update(waiting(false)).unwrap();
    b.session = own;
    for write in [true, false] {
        assert_eq!(b.update(waiting(write)), Ok(UpdateReply::Locked));
        retain_and_unlock(&mut b, file);
        assert_eq!(states(&b, file), [(own, LockState::Held), (other, LockState::Waiting)]);
    }
    b.update(Update::Unlock(Unlock { inode: file, owner: KEEPER, range: LockRange::WHOLE })).unwrap();
    assert_eq!(states(&b, file), [(other, LockState::Held)]);
}

#[test]
fn a_lock_is_still_retained_after_a_lapse() {
    let (mut b, file) = retaining();
    let own = b.session;
    lock(&mut b, file, 0, false).unwrap();
    let_lapse(&mut b, own, &[]);
    open_as(&mut b, "back");
    assert!(resume(&mut b, &[own], vec![]).unwrap().lost.is_empty());
    lock(&mut b, file, 5, false).unwrap();
    open_as(&mut b, "other");
    assert_eq!(lock(&mut b, file, 9, false), Err(FsError::WouldBlock));
    lock(&mut b, file, 10, false).unwrap();
}
