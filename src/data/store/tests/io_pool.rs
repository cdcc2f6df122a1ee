//! Calls that wait for bulk work hold up no short call, do not look like a hung disk, and can be cancelled.

use std::sync::mpsc::channel;
use std::time::Duration;

use crate::store::demand::{DiskAccess, DiskDemand, DiskUser};
use crate::store::io_pool::{IoPool, Silent, successor_count};

const LONG: Duration = Duration::from_mins(1);
const READ: DiskDemand =
    DiskDemand { user: DiskUser::Client(1), access: DiskAccess::DirectRead, len: 4 << 20 };

#[test]
fn a_short_call_passes_and_only_a_read_ends_with_its_ticket() {
    let pool = IoPool::new(1, None);
    let (release, held) = channel::<()>();
    let first = pool.begin_for(READ, LONG, move |gate| gate.is_some() && held.recv().is_ok());
    let (tell, told) = channel();
    let tickets = [DiskAccess::DirectRead, DiskAccess::Write].map(|access| {
        let tell = tell.clone();
        let patience = if access.is_read() { Duration::ZERO } else { LONG };
        pool.begin_for(DiskDemand { access, ..READ }, patience, move |_| tell.send(access).unwrap())
    });
    drop(tell);
    assert_eq!(pool.run(LONG, || 7), Ok(7));
    pool.look();
    assert!(!pool.is_silent(), "the read has no time at all, but it has not begun");
    drop(tickets);
    release.send(()).unwrap();
    assert_eq!(pool.wait(first), Ok(true));
    assert_eq!(Vec::from_iter(told), [DiskAccess::Write]);
}

#[test]
fn a_read_that_nobody_awaits_gets_no_further_piece() {
    let pool = IoPool::new(1, None);
    let (tell, told) = channel();
    let (release, held) = channel::<()>();
    let ticket = pool.begin_for(READ, LONG, move |gate| {
        for _ in 0..2 {
            tell.send(gate.unwrap().next_piece(READ.len).is_ok()).unwrap();
            // The first wait ends when the ticket is gone.
            held.recv().unwrap_err();
        }
    });
    assert!(told.recv().unwrap());
    drop(ticket);
    drop(release);
    assert!(!told.recv().unwrap());
}

/// Calls wait all the time. More than the disk serves at once would only queue there, ahead of other users.
#[test]
fn short_calls_follow_the_reads_that_a_disk_serves_quickly() {
    let mut count = 8;
    for (quick_max, wanted) in [(0, 8..=8), (30, 30..=31), (1000, 64..=64), (0, 8..=8)] {
        for _ in 0..100 {
            count = count - 1 + successor_count(count, 8, count <= quick_max);
        }
        assert!(wanted.contains(&count), "{count} calls for a disk that serves {quick_max}");
    }
}

#[test]
fn no_short_call_is_left_waiting_when_threads_are_added() {
    let pool = IoPool::new(1, None);
    for _ in 0..3 {
        let begin = |number: u32| pool.begin_for(DiskDemand { len: 4096, ..READ }, LONG, move |_| number);
        for (ticket, number) in Vec::from_iter((0..200).map(begin)).into_iter().zip(0..) {
            assert_eq!(pool.wait(ticket), Ok(number));
        }
    }
}

#[test]
fn a_disk_that_only_trickles_falls_silent() {
    let pool = IoPool::new(1, None);
    let trickling = pool.begin_for(READ, Duration::from_millis(100), |gate| {
        for _ in 0..6000 {
            gate.unwrap().next_piece(READ.len).ok()?;
            std::thread::sleep(Duration::from_millis(10));
        }
        Some(())
    });
    std::assert_matches!(pool.wait(trickling), Err(Silent) | Ok(None));
    assert!(pool.is_silent());
}
