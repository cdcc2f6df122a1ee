//! A lapsed session gets back exactly what no other client has asked for.

mod lock_claims;
mod retained_locks;

use super::*;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{Op, Opener, check, feed, orphans, remembered, session_alive};
use crate::types::feed::FeedUpdate;
use crate::types::sessions::{ClientInfo, Resume, Resumed};
use crate::types::{
    FsError, KeySerial, Level, Link, Lock, LockKind, LockOwner, LockRange, MakeUnnamed, OpenSession,
    ROOT_INODE, Unlink, Unlock, Update,
};

const OWNER: LockOwner = LockOwner { kind: LockKind::Posix, id: 1 };

fn bench() -> Bench {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level::LAPSES)).unwrap();
    bench
}

/// Opens a session, in which the bench goes on.
fn open_as(bench: &mut Bench, label: &str) -> SessionId {
    let opened = bench.update(Update::OpenSession(OpenSession { ttl_ms: 10_000, label: label.into() }));
    let Ok(UpdateReply::Session { session, .. }) = opened else { panic!("{opened:?}") };
    bench.session = session;
    session
}

fn wanted(inode: InodeId, first: u64, write: bool) -> Lock {
    Lock { inode, owner: OWNER, pid: 7, range: LockRange { first, last: first + 9 }, write, wait: false }
}

fn lock(bench: &mut Bench, inode: InodeId, first: u64, write: bool) -> Result<UpdateReply, FsError> {
    bench.update(Update::Lock(wanted(inode, first, write)))
}

fn let_lapse(bench: &mut Bench, session: SessionId, files: &[InodeId]) {
    bench.command(Op::Sessions(SessionStep::Lapse { session, files: files.to_vec() })).unwrap();
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

fn send(bench: &mut Bench, update: SessionUpdate) -> Result<UpdateReply, FsError> {
    let reply = bench.update(Update::Session(Box::new(update)));
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    reply
}

fn resume(bench: &mut Bench, earlier: &[SessionId], unanswered: Vec<RequestId>) -> Option<Resumed> {
    let resume =
        Resume { client: ClientInfo::default(), earlier: earlier.to_vec(), unanswered, open: vec![] };
    match send(bench, SessionUpdate::Resume(resume)) {
        Ok(UpdateReply::Resumed(resumed)) => resumed,
        other => panic!("{other:?}"),
    }
}

#[test]
fn reported_fences_stay_until_the_next_report_or_the_end_of_the_session() {
    let mut b = bench();
    b.command(Op::RaiseLevel(Level(7))).unwrap();
    let own = open_as(&mut b, "a");
    let fence = crate::golden::sessions::fence();
    for count in [2, 0, 1] {
        send(&mut b, SessionUpdate::Fences(vec![fence.clone(); count])).unwrap();
        assert_eq!(list(&b.view).unwrap()[&own].fences.len(), count);
    }
    let_lapse(&mut b, own, &[]);
    assert!(fences(&b.view).unwrap().is_empty());
    assert!(!SessionUpdate::Fences(vec![fence; 65]).is_bounded());
}

#[test]
fn only_a_conflict_takes_lapsed_locks_and_only_on_its_file() {
    type Act = fn(&mut Bench, InodeId);
    let test: Act = |b, f| drop(b.command(Op::Sessions(SessionStep::Tested(wanted(f, 5, false)))).unwrap());
    let lock_and_unlock: Act = |b, f| {
        lock(b, f, 5, false).unwrap();
        b.update(Update::Unlock(Unlock { inode: f, owner: OWNER, range: LockRange::WHOLE })).unwrap();
    };
    let cases: [(Act, bool); 7] = [
        (|_, _| {}, false),
        (|b, f| drop(lock(b, f, 50, true).unwrap()), false),
        (|b, f| drop(lock(b, f, 20, false).unwrap()), false),
        (lock_and_unlock, true),
        (test, true),
        (|b, f| b.write(f, 100, b"x"), true),
        (|b, inode| drop(b.update(Update::Claim { inode, number: 1 }).unwrap()), true),
    ];
    for (index, (act, is_lost)) in cases.into_iter().enumerate() {
        let mut b = bench();
        let file = b.make_file("f");
        let other = b.make_file("g");
        let silent = b.session;
        for (inode, first, write) in [(file, 0, true), (file, 20, false), (other, 0, true)] {
            lock(&mut b, inode, first, write).unwrap();
        }
        let_lapse(&mut b, silent, &[]);
        let rival = open_as(&mut b, "rival");
        act(&mut b, file);
        open_as(&mut b, "back");
        assert_eq!(
            resume(&mut b, &[silent], vec![]).unwrap().lost,
            Vec::from_iter(is_lost.then_some(file)),
            "{index}"
        );
        b.session = rival;
        assert_eq!(lock(&mut b, other, 0, false), Err(FsError::WouldBlock), "{index}");
        assert_eq!(lock(&mut b, file, 20, true).is_ok(), is_lost, "{index}");
    }
}

#[test]
fn at_level_6_a_waiter_gets_the_lock_when_its_holder_lapses() {
    let mut b = bench();
    let file = b.make_file("f");
    let silent = b.session;
    lock(&mut b, file, 0, true).unwrap();
    let waiter = open_as(&mut b, "waiter");
    b.update(Update::Lock(Lock { wait: true, ..wanted(file, 0, true) })).unwrap();
    let_lapse(&mut b, silent, &[]);
    let listed = locks_on(&b.view, file).unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|(lock, state)| (lock.session, *state))),
        [(waiter, LockState::Held)]
    );
    open_as(&mut b, "back");
    assert_eq!(resume(&mut b, &[silent], vec![]).unwrap().lost, [file]);
}

#[test]
fn a_resume_without_an_answer_can_be_repeated_in_the_next_session() {
    for is_applied in [false, true] {
        let mut b = bench();
        let kept = b.make_file("f");
        let lost = b.make_file("g");
        let first = b.session;
        lock(&mut b, kept, 0, true).unwrap();
        lock(&mut b, lost, 0, true).unwrap();
        let asked = Vec::from_iter((0..20).map(RequestId));
        let answered = asked.iter().filter(|id| remembered(&b.view, first, **id).unwrap().is_some()).count();
        let_lapse(&mut b, first, &[]);
        let second = open_as(&mut b, "second");
        if is_applied {
            resume(&mut b, &[first], asked.clone()).unwrap();
        }
        let_lapse(&mut b, second, &[]);
        open_as(&mut b, "rival");
        lock(&mut b, lost, 0, true).unwrap();
        let third = open_as(&mut b, "third");
        let resumed = resume(&mut b, &[first, second], asked).unwrap();
        assert_eq!((resumed.lost, resumed.replies.len()), (vec![lost], answered));
        assert!(answered >= 2);
        assert_eq!(locks_on(&b.view, kept).unwrap()[0].0.session, third);
        send(&mut b, SessionUpdate::Forget(vec![first, second])).unwrap();
        assert_eq!(lapsed_sessions(&b.view).unwrap(), []);
    }
}

#[test]
fn another_key_neither_resumes_nor_ends_nor_forgets_a_session() {
    let mut b = bench();
    let file = b.make_file("f");
    let own = open_as(&mut b, &Opener::label(KeySerial(1), "a"));
    lock(&mut b, file, 0, true).unwrap();
    open_as(&mut b, &Opener::label(KeySerial(2), &Opener::label(KeySerial(1), "a")));
    assert_eq!(resume(&mut b, &[own], vec![]), None);
    assert!(session_alive(&b.view, own).unwrap());
    let_lapse(&mut b, own, &[]);
    assert_eq!(resume(&mut b, &[own], vec![]), None);
    send(&mut b, SessionUpdate::Forget(vec![own])).unwrap();
    open_as(&mut b, &Opener::label(KeySerial(1), "a"));
    assert_eq!(resume(&mut b, &[own], vec![]), Some(Resumed::default()));
}

#[test]
fn a_file_without_a_name_passes_to_the_next_session() {
    let mut b = bench();
    let silent = b.session;
    resume(&mut b, &[], vec![]);
    let inode = unnamed(&mut b);
    let_lapse(&mut b, silent, &[inode]);
    let next = open_as(&mut b, "back");
    resume(&mut b, &[silent], vec![]).unwrap();
    let orphan = orphans(&b.view, None, 1).unwrap()[0];
    assert!(orphan.holder == Some(next) && next < orphan.sessions_below);
    b.update(Update::Link(Link { inode, parent: ROOT_INODE, name: name("f") })).unwrap();
    assert_eq!(path_of(&b.view, inode).unwrap().unwrap(), b"/f");
}

fn unnamed(bench: &mut Bench) -> InodeId {
    let make = MakeUnnamed { parent: ROOT_INODE, mode: 0o600, umask: 0, linkable: true };
    let Ok(UpdateReply::Made { attr, .. }) = bench.update(Update::MakeUnnamed(make)) else { panic!() };
    attr.inode
}

/// The orphans about which the leader asks the session of the bench before it frees them.
fn asked_about(bench: &Bench) -> Vec<InodeId> {
    let mut all = orphans(&bench.view, None, 9).unwrap();
    all.retain(|one| bench.session < one.sessions_below && one.holder.is_none_or(|id| id == bench.session));
    all.iter().map(|one| one.inode).collect()
}

#[test]
fn a_mount_that_gives_its_session_up_keeps_its_files_without_names() {
    for keeps_files in [false, true] {
        let mut b = bench();
        unnamed(&mut b);
        let first = open_as(&mut b, "first");
        resume(&mut b, &[], vec![]);
        let own = vec![b.make_file("f"), unnamed(&mut b)];
        b.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("f"), dir: false })).unwrap();
        open_as(&mut b, "next");
        let client = ClientInfo { keeps_files, ..ClientInfo::default() };
        let resume = Resume { client, earlier: vec![first], unanswered: vec![], open: vec![] };
        send(&mut b, SessionUpdate::Resume(resume)).unwrap();
        assert_eq!(asked_about(&b), if keeps_files { own } else { vec![] });
    }
}

#[test]
fn a_mount_that_gives_its_session_up_keeps_the_files_that_it_names_among_any_number_of_orphans() {
    for is_named in [false, true] {
        let mut b = bench();
        for count in 0..5000 {
            // A session of the bench keeps all its replies.
            if count % 1000 == 0 {
                open_as(&mut b, "other");
                b.request = RequestId(0);
            }
            unnamed(&mut b);
        }
        let foreign = unnamed(&mut b);
        let first = open_as(&mut b, "first");
        resume(&mut b, &[], vec![]);
        let own = unnamed(&mut b);
        let next = open_as(&mut b, "next");
        let client = ClientInfo { keeps_files: true, ..ClientInfo::default() };
        let open = if is_named { vec![foreign, own] } else { vec![] };
        let resume = Resume { client, earlier: vec![first], unanswered: vec![], open };
        send(&mut b, SessionUpdate::Resume(resume)).unwrap();
        let all = orphans(&b.view, None, usize::MAX).unwrap();
        let held = all.iter().filter(|one| one.holder == Some(next)).map(|one| one.inode);
        assert_eq!(Vec::from_iter(held), Vec::from_iter(is_named.then_some(own)));
    }
}

#[test]
fn a_file_without_a_name_outlasts_a_resume_without_an_answer() {
    let mut b = bench();
    resume(&mut b, &[], vec![]);
    let first = b.session;
    let file = unnamed(&mut b);
    let_lapse(&mut b, first, &[file]);
    let second = open_as(&mut b, "second");
    resume(&mut b, &[first], vec![]).unwrap();
    let_lapse(&mut b, second, &[]);
    open_as(&mut b, "third");
    resume(&mut b, &[first, second], vec![]).unwrap();
    assert_eq!(asked_about(&b), [file]);
}

#[test]
fn an_evicted_client_regains_nothing_and_is_barred_for_its_time() {
    for lapses_first in [false, true] {
        let mut b = bench();
        let file = b.make_file("f");
        let admin = b.session;
        let hog = open_as(&mut b, "hog");
        lock(&mut b, file, 0, true).unwrap();
        if lapses_first {
            let_lapse(&mut b, hog, &[file]);
        }
        b.session = admin;
        send(&mut b, SessionUpdate::Evict { session: hog, barred_ms: 60_000 }).unwrap();
        assert_eq!(session_alive(&b.view, hog).unwrap(), !lapses_first, "its client may trust its lock");
        let now = list(&b.view).unwrap()[&hog].opened.unwrap();
        assert!(barred_until(&b.view, "hog", now).unwrap().is_some());
        assert_eq!(barred_until(&b.view, "other", now).unwrap(), None);
        assert_eq!(barred_until(&b.view, "hog", now.plus_millis(120_000)).unwrap(), None);
        b.session = hog;
        b.update(Update::CloseSession).unwrap();
        open_as(&mut b, "hog");
        let resumed = resume(&mut b, &[hog], vec![]).unwrap();
        assert!(resumed.is_evicted && resumed.lost == [file] && locks_on(&b.view, file).unwrap().is_empty());
        assert_eq!(
            send(&mut b, SessionUpdate::Evict { session: SessionId(99), barred_ms: 0 }),
            Err(FsError::NotFound)
        );
    }
}

#[test]
fn lapsed_sessions_are_bounded_and_those_with_locks_stay_longest() {
    let mut b = bench();
    let file = b.make_file("f");
    let locker = b.session;
    lock(&mut b, file, 0, true).unwrap();
    let_lapse(&mut b, locker, &[]);
    for _ in 0..10 {
        let session = open_as(&mut b, "idle");
        resume(&mut b, &[], vec![]);
        let_lapse(&mut b, session, &[]);
    }
    let all = lapsed_sessions(&b.view).unwrap();
    assert!(all.len() == 4 && all.contains(&locker));
    b.command(Op::Sessions(SessionStep::Forget(all.clone()))).unwrap();
    assert_eq!(lapsed_sessions(&b.view).unwrap(), all, "their day is not over");
    assert_eq!(locked_files(&b.view, InodeId(0), 9).unwrap(), [file]);
}

/// A bench with a file that its first session has locked, and for which a second session waits.
fn contested() -> (Bench, InodeId, [SessionId; 2]) {
    let mut b = bench();
    b.command(Op::RaiseLevel(Level::GRACE)).unwrap();
    let file = b.make_file("f");
    let holder = b.session;
    lock(&mut b, file, 0, true).unwrap();
    let waiter = open_as(&mut b, "waiter");
    b.update(Update::Lock(Lock { wait: true, ..wanted(file, 0, true) })).unwrap();
    (b, file, [holder, waiter])
}

fn states(bench: &Bench, file: InodeId) -> Vec<(SessionId, LockState)> {
    locks_on(&bench.view, file).unwrap().iter().map(|(lock, state)| (lock.session, *state)).collect()
}

#[test]
fn neither_a_change_of_session_nor_a_lapse_serves_a_waiter() {
    for (lapses, attempts) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let (mut b, file, [holder, waiter]) = contested();
        if lapses {
            let_lapse(&mut b, holder, &[]);
            assert_eq!(lock(&mut b, file, 5, false), Err(FsError::WouldBlock));
        }
        let mut earlier = vec![holder];
        for _ in 0..attempts {
            let next = open_as(&mut b, "next");
            assert_eq!(resume(&mut b, &earlier, vec![]).unwrap().lost, []);
            assert_eq!(states(&b, file), [(next, LockState::Held), (waiter, LockState::Waiting)]);
            earlier.push(next);
        }
        assert!(records::numbers(&b.view, records::CONTESTED, 0, 9).unwrap().is_empty());
    }
}

#[test]
fn writes_in_batches_and_resends_meet_the_lapsed_locks_of_other_clients() {
    use crate::types::{Cred, DelegationUpdate, Expected, Logged, Resend, Resent, SetAttr, SetAttrs, codec};

    let (mut b, inode, [holder, other]) = contested();
    let_lapse(&mut b, holder, &[]);
    let at = b.now;
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    let truncate = Update::SetAttrs(SetAttrs { inode, set, by_handle: true });
    let encoded = || bytes::Bytes::from(codec::encode(&truncate).unwrap());
    let again = |session| {
        let changes =
            vec![Resent { at, cred: Cred::root(), update: encoded(), expected: Expected::default() }];
        Update::Resend(Resend { session, delegation: 1, changes })
    };
    let steps = vec![Logged::Change { at, cred: Cred::root(), update: encoded() }];
    let batch = Update::Delegation(DelegationUpdate::Batch { grant: 1, block: None, steps });
    for (update, waits) in [(batch, true), (again(other), true), (again(holder), false)] {
        assert_eq!(holders_against_write(&b.view, &update).unwrap().contains_key(&holder), waits);
    }
}

#[test]
fn a_waiter_is_served_however_a_lapsed_lock_ends() {
    for end in ["revoked", "written", "evicted", "forgotten"] {
        let (mut b, file, [holder, waiter]) = contested();
        let_lapse(&mut b, holder, &[]);
        let contest = contests(&b.view, 9).unwrap().remove(0);
        assert!(contest.waiter == waiter && contest.holders.contains_key(&holder));
        b.now = b.now.plus_millis(KEPT_MS);
        match end {
            "revoked" => drop(b.command(Op::Sessions(SessionStep::Tested(contest.lock))).unwrap()),
            "written" => b.write(file, 0, b"x"),
            "evicted" => drop(send(&mut b, SessionUpdate::Evict { session: holder, barred_ms: 0 }).unwrap()),
            _ => drop(b.command(Op::Sessions(SessionStep::Forget(vec![holder]))).unwrap()),
        }
        assert_eq!(states(&b, file), [(waiter, LockState::Held)], "{end}");
        assert!(records::numbers(&b.view, records::CONTESTED, 0, 9).unwrap().is_empty());
    }
}

#[test]
fn an_unclosed_file_is_closed_when_its_session_cannot_be_resumed_any_more() {
    for is_evicted in [false, true] {
        let (mut b, file, [other, writer]) = contested();
        b.update(Update::Feed(FeedUpdate::Mark(ROOT_INODE))).unwrap();
        b.update(Update::Feed(FeedUpdate::Closed(vec![]))).unwrap();
        b.write(file, 0, b"x");
        let_lapse(&mut b, writer, &[]);
        assert_eq!(feed::unclosed(&b.view, writer, None).unwrap(), Some(vec![file]));
        if is_evicted {
            b.session = other;
            send(&mut b, SessionUpdate::Evict { session: writer, barred_ms: 0 }).unwrap();
        } else {
            b.now = b.now.plus_millis(KEPT_MS);
            b.command(Op::Sessions(SessionStep::Forget(vec![writer]))).unwrap();
        }
        assert!(!feed::closes::are_owed(&b.view, writer).unwrap());
    }
}
