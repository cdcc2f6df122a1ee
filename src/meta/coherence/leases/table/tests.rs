//! The rules by which leases are given, recalled and evicted.

use super::*;
use crate::types::{Level, SetAttr, SetAttrs, Unlink, Update};

const A: u64 = 10;
const B: u64 = 20;
const LEASE_EPOCH: LeaseEpoch = LeaseEpoch::of(0);
const NEXT: LeaseEpoch = LeaseEpoch::of(u64::MAX);
const FILE: InodeId = InodeId(7);

fn told(client: u64, life: u64, seen: u64) -> message::Holder {
    message::Holder { client, life, seen, told: seen, level: Level::NEWEST }
}

fn chmod(inode: InodeId) -> Touched {
    let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    Touched::by(&Update::SetAttrs(SetAttrs { inode, set, by_handle: false }))
}

fn unlink(name: &str) -> Touched {
    Touched::by(&Update::Unlink(Unlink { parent: FILE, name: Name::new(name).unwrap(), dir: false }))
}

fn after(now: Instant, ms: u64) -> Instant {
    now + Duration::from_millis(ms)
}

/// A table in which both clients rely on one file until 300 ms from now.
fn shared(now: Instant) -> LeaseTable {
    let mut table = LeaseTable::default();
    for client in [A, B] {
        table.heard(&told(client, 0, 0), client + 1, LEASE_EPOCH, now);
        assert_eq!(table.grant(client, [FILE], now), []);
        table.prolong(client, Some(after(now, 300)));
    }
    table
}

#[test]
fn an_update_waits_until_every_other_client_has_forgotten_or_its_leases_are_over() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let own = Some((A, &[FILE][..]));
    let marks = table.mark(&chmod(FILE), own).unwrap();
    let waits = table.recall(&marks, own, now);
    assert_eq!(
        waits,
        [AwaitedRecall { client: B, number: 1, until: after(now, 300) }],
        "the client that makes it is spared"
    );
    assert!(!table.is_over(&waits[0], after(now, 299)) && table.is_over(&waits[0], after(now, 300)));
    let recall = Recall { number: 1, inode: FILE };
    assert_eq!(
        table.prolong(B, Some(after(now, 900))),
        [recall],
        "nobody goes on without having heard of it"
    );
    assert!(!table.is_over(&waits[0], now));
    assert!(!table.heard(&told(B, 99, 1), 1, LEASE_EPOCH, now).1, "a number from another life says nothing");
    assert_eq!(table.heard(&told(B, B + 1, 1), 1, LEASE_EPOCH, now), (B + 1, true));
    assert!(table.is_over(&waits[0], now));
    assert_eq!([A, B].map(|client| table.grants.has(client, FILE)), [true, false]);
}

#[test]
fn a_writer_whose_updates_overlap_gets_its_lease_back_after_a_rewrite() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    table.mark(&chmod(FILE), Some((A, &[FILE][..]))).unwrap();
    let mut rewrite = table.mark(&chmod(FILE), None).unwrap();
    table.recall(&rewrite, None, now);
    table.skip_cooling(&[FILE]);
    assert_eq!(table.grant(A, [FILE], now), [FILE]);
    table.unmark(&mut rewrite);
    assert_eq!(table.grant(A, [FILE], now), []);
    assert_eq!(table.grant(B, [FILE], now), [FILE]);
}

#[test]
fn a_run_of_removals_waits_once_for_each_batch_of_recalls() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let mut waited = Vec::new();
    for client in [A, B] {
        assert_eq!(table.grant(client, (100..300).map(InodeId), now), []);
    }
    for number in 100..190 {
        let touched = unlink(&format!("f{number}"));
        let cares = [FILE, InodeId(number)];
        let own = Some((A, &cares[..]));
        let mut marks = table.mark(&touched, own).unwrap();
        table.mark_more(&mut marks, [InodeId(number)], own);
        if !table.recall(&marks, own, now).is_empty() {
            waited.push(number);
        }
        let count = table.names_ahead(&touched, &marks, now).map_or(0, |next| next.names.len());
        table.recall_ahead(&Vec::from_iter((number + 1..).take(count).map(InodeId)), A, now);
        table.unmark(&mut marks);
        // The last batch stays unconfirmed, so the next removal must wait for it.
        if number < 188 {
            table.heard(&told(B, B + 1, u64::MAX), 1, LEASE_EPOCH, now);
        }
    }
    assert_eq!(waited, [100, 101, 106, 123, 188, 189]);
    assert_eq!([A, B].map(|client| table.grants.has(client, InodeId(200))), [true, false]);
}

#[test]
fn a_second_update_waits_for_the_recalls_of_the_first() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let mut first = table.mark(&chmod(FILE), None).unwrap();
    let waits = table.recall(&first, None, now);
    assert_eq!(waits.len(), 2);
    // The caller of the first update gives up.
    table.unmark(&mut first);
    let second = table.mark(&chmod(FILE), None).unwrap();
    assert_eq!(table.recall(&second, None, now), waits);
    table.heard(&told(A, A + 1, 1), 1, LEASE_EPOCH, now);
    assert_eq!(table.recall(&second, None, now), waits[1..]);
    assert_eq!(table.recall(&second, None, after(now, 300)), []);
}

#[test]
fn leases_of_an_earlier_lease_epoch_are_not_prolonged() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    assert!(table.is_current(A, A + 1, LEASE_EPOCH) && !table.is_current(A, A + 1, NEXT));
    assert_eq!(table.heard(&told(A, A + 1, 0), 77, NEXT, now).0, 77);
    assert!(table.is_current(A, 77, NEXT) && !table.is_current(A, A + 1, NEXT));
}

#[test]
fn no_lease_is_granted_on_an_inode_that_is_about_to_change() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let mut marks = table.mark(&chmod(FILE), None).unwrap();
    assert_eq!(table.recall(&marks, None, now).len(), 2);
    assert_eq!(table.grant(A, [FILE, InodeId(8)], now), [FILE]);
    assert!(!table.unmark(&mut marks), "no name was waited for");
    assert_eq!(
        table.grant(A, [FILE], now),
        [FILE],
        "clients that take turns would wait for each other all the time"
    );
    assert_eq!(table.grant(A, [FILE], now + COOLING), []);
}

#[test]
fn a_client_keeps_its_lease_on_an_inode_that_it_changes_itself() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let own = Some((A, &[FILE][..]));
    let marks = table.mark(&chmod(FILE), own).unwrap();
    table.recall(&marks, own, now);
    assert_eq!(table.grant(A, [FILE], now), []);
    assert_eq!(table.grant(B, [FILE], now + COOLING), [FILE]);
    let _others = table.mark(&chmod(FILE), None).unwrap();
    assert_eq!(table.grant(B, [FILE], now + COOLING), [FILE]);
}

/// Runs an update of `client` from its marks to its end. Returns how many recalls it waits for.
fn change(table: &mut LeaseTable, client: u64, touched: &Touched, now: Instant) -> usize {
    let own = Some((client, &[FILE][..]));
    let mut marks = table.mark(touched, own).unwrap();
    let waits = table.recall(&marks, own, now);
    table.unmark(&mut marks);
    waits.iter().filter(|wait| wait.client != client).count()
}

#[test]
fn clients_that_change_names_in_turns_get_leases_and_readers_do_not() {
    const READER: u64 = 30;
    let now = crate::runtime::now();
    let mut table = shared(now);
    table.heard(&told(READER, 0, 0), 1, LEASE_EPOCH, now);
    for client in [A, B] {
        assert_eq!(change(&mut table, client, &unlink("a"), now), 1);
    }
    assert_eq!(table.grant(READER, [FILE], now), [FILE]);
    for client in [A, B] {
        assert_eq!(table.grant(client, [FILE], now), []);
    }
    assert!(change(&mut table, A, &unlink("a"), after(now, 200)) > 0);
    assert_eq!(table.grant(B, [FILE], now + COOLING), [FILE], "B has only read since");
}

#[test]
fn clients_that_change_one_file_in_turns_get_no_lease() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    for client in [A, B] {
        assert_eq!(change(&mut table, client, &chmod(FILE), now), 1);
    }
    assert_eq!([A, B].map(|client| table.grant(client, [FILE], now)), [[FILE]; 2]);
}

#[test]
fn in_a_new_lease_epoch_a_confirmation_counts_only_after_the_old_leases() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let marks = table.mark(&chmod(FILE), None).unwrap();
    let wait = table.recall(&marks, None, now)[0];
    table.begin_lease_epoch(now);
    assert_eq!(table.heard(&told(A, 77, 1), 77, NEXT, now), (77, true));
    assert!(!table.is_over(&wait, after(now, 299)) && table.is_over(&wait, after(now, 300)));
}

#[test]
fn updates_of_one_name_take_turns() {
    let mut table = LeaseTable::default();
    let mut marks = table.mark(&unlink("a"), None).unwrap();
    assert!(table.mark(&unlink("a"), None).is_none());
    let mut other = table.mark(&unlink("b"), None).unwrap();
    assert!(table.unmark(&mut marks) && table.unmark(&mut other));
    assert!(table.mark(&unlink("a"), None).is_some());
}

/// All inodes of some ranges.
fn tree(ranges: std::ops::Range<u64>) -> impl Iterator<Item = InodeId> {
    (ranges.start * 128..ranges.end * 128).map(InodeId)
}

/// A table that `A` has filled.
fn full(now: Instant) -> LeaseTable {
    let mut table = LeaseTable { grants: Grants::within(40), ..shared(now) };
    assert_eq!(table.grant(A, tree(0..40), now), []);
    table
}

#[test]
fn a_newcomer_gets_its_share_of_a_full_table() {
    let now = crate::runtime::now();
    let mut table = full(now);
    for range in 100..200 {
        assert_eq!(table.grant(B, tree(range..range + 1), now), []);
        for client in [B, A] {
            table.evict(client, now);
            table.heard(&told(client, client + 1, u64::MAX), 1, LEASE_EPOCH, now);
        }
    }
    assert_eq!([A, B].map(|client| table.grants.len_of(client)), [20, 20]);
    assert!(table.fill() >= 1.0 && shared(now).fill() < 0.5);
    assert!(tree(180..200).all(|inode| table.grants.has(B, inode)), "the newest stay");
}

#[test]
fn an_update_waits_for_the_recall_of_an_evicted_lease() {
    let now = crate::runtime::now();
    let mut table = full(now);
    table.grant(B, tree(50..51), now);
    table.evict(A, now);
    assert!(table.prolong(A, None).iter().map(|recall| recall.inode).eq(tree(0..1)));
    table.tidy(now);
    let marks = table.mark(&chmod(FILE), None).unwrap();
    assert_eq!(
        table.recall(&marks, None, now),
        [AwaitedRecall { client: A, number: 128, until: after(now, 300) }]
    );
}

#[test]
fn a_client_that_confirms_no_eviction_harms_only_itself() {
    let now = crate::runtime::now();
    let mut table = full(now);
    for range in 40..200 {
        table.grant(A, tree(range..range + 1), now);
        table.evict(A, now);
    }
    assert_eq!((table.grants.len_of(A), table.grant(B, [FILE], now)), (51, vec![]));
    let later = now + 2 * CROWDED_SILENCE_MAX;
    assert_eq!([B, A].map(|client| table.forget_if_silent(client, later)), [false, true]);
}

#[test]
fn a_silent_client_is_forgotten_and_begins_anew() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    assert!(!table.forget_if_silent(A, now + SILENCE_MAX));
    let later = now + SILENCE_MAX + Duration::from_secs(1);
    assert!(table.forget_if_silent(A, later) && !table.grants.has(A, FILE));
    assert_eq!(
        table.heard(&told(A, A + 1, 0), 5, LEASE_EPOCH, later),
        (5, false),
        "it hears of another life"
    );
}

#[test]
fn a_lease_on_permissions_outlives_changes_of_names_and_no_other_change() {
    let now = crate::runtime::now();
    let mut table = LeaseTable { grants: Grants::default(), ..shared(now) };
    let of_name = table.mark(&unlink("a"), None).unwrap();
    assert!([A, B].iter().all(|client| table.grant_permissions(*client, [FILE]).is_empty()));
    assert_eq!(table.recall(&of_name, None, now), []);
    let own = Some((A, &[FILE][..]));
    let mut of_mode = table.mark(&chmod(FILE), own).unwrap();
    assert_eq!(table.recall(&of_mode, own, now).len(), 2, "nobody is spared");
    assert_eq!(table.grant_permissions(A, [FILE]), [FILE]);
    table.unmark(&mut of_mode);
    assert_eq!(table.grant_permissions(A, [FILE]), []);
}

#[test]
fn a_firm_lease_is_given_right_after_an_update_but_not_during_it() {
    let now = crate::runtime::now();
    let mut table = shared(now);
    let mut marks = table.mark(&chmod(FILE), None).unwrap();
    table.recall(&marks, None, now);
    assert_eq!(table.grant_firmly(A, [FILE]), [FILE]);
    table.unmark(&mut marks);
    assert_eq!(table.grant_firmly(A, [FILE]), []);
    assert_eq!(table.grant(B, [FILE], now), [FILE], "the others still wait");
    let marks = table.mark(&chmod(FILE), None).unwrap();
    assert!(table.recall(&marks, None, now).iter().any(|wait| (wait.client, wait.number) == (A, 2)));
}
