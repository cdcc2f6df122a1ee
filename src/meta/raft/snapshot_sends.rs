//! Tracks the snapshots that are being sent to other servers. This node builds no new snapshot until they
//! have arrived.
//!
//! The log keeps only a few entries from before the newest snapshot. Suppose that this node built a new
//! snapshot while it was still sending an older one. The entries that the receiver needs next would then be
//! purged, and the receiver would need another snapshot. With a large state under full load, that would
//! repeat for ever. `network` notes what is sent, and `machine` waits before it builds a snapshot.
//! Holds: a snapshot is delayed by at most [`HELD_MAX`] after a transfer has last moved. The delay ends
//! earlier if the module `log_compaction` finds the log too long.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::runtime::{self, Instant};

/// Longest time that this node delays a new snapshot for older ones that do not move towards other servers.
const HELD_MAX: Duration = Duration::from_mins(30);

/// The snapshots on their way. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct SnapshotSends(Arc<watch::Sender<Sent>>);

#[derive(Clone, Copy, Debug, Default)]
struct Sent {
    /// Snapshots that are being sent now.
    count: usize,
    /// No new snapshot is built before this time. So the server that received the last snapshot can still
    /// fetch the entries that follow it. For that, the receiver gets as much time as the transfer took.
    until: Option<Instant>,
    /// True if the log has grown so large that the next snapshot must not wait for transfers.
    is_hurried: bool,
    /// When a transfer was last seen moving.
    moved: Option<Instant>,
}

impl SnapshotSends {
    /// Notes that a snapshot is being sent, until the returned value is dropped.
    pub(super) fn begin(&self) -> Transfer {
        self.0.send_modify(|sent| sent.count += 1);
        Transfer { snapshot_sends: self.clone(), began: runtime::now() }
    }

    /// Call this with `true` while the log takes so much of the disk that the next snapshot cannot wait.
    pub(super) fn hurry(&self, is_hurried: bool) {
        self.0.send_if_modified(|sent| std::mem::replace(&mut sent.is_hurried, is_hurried) != is_hurried);
    }

    /// Waits until all snapshots have arrived, and their receivers have had time to fetch the entries that
    /// follow the snapshots.
    pub(super) async fn over(&self) {
        let mut changes = self.0.subscribe();
        let over = async {
            loop {
                let Sent { count, until, is_hurried, .. } = *changes.borrow_and_update();
                let arrived = until.filter(|until| *until > runtime::now());
                if count == 0 && arrived.is_none() {
                    return true;
                }
                if is_hurried {
                    return false;
                }
                let pause = async {
                    let arrived = if count == 0 { arrived } else { None };
                    match arrived {
                        Some(until) => runtime::sleep_until(until).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    () = pause => {}
                    // `self` owns the sender, so this does not fail.
                    _ = changes.changed() => {}
                }
            }
        };
        let mut over = std::pin::pin!(over);
        let mut since = runtime::now();
        let are_over = loop {
            if let Ok(are_over) = runtime::timeout_at(since + HELD_MAX, &mut over).await {
                break are_over;
            }
            let moved = self.0.borrow().moved;
            match moved.filter(|moved| *moved > since) {
                Some(moved) => since = moved,
                None => break false,
            }
        };
        if !are_over {
            logs::warn!(
                "this server builds a new snapshot while it still sends an older one: that transfer may \
                 have to start again"
            );
        }
    }
}

/// A snapshot on its way.
#[derive(Debug)]
pub(super) struct Transfer {
    snapshot_sends: SnapshotSends,
    began: Instant,
}

impl Transfer {
    /// Notes that bytes of the snapshot have arrived.
    pub(super) fn moved(&self) {
        self.snapshot_sends.0.send_modify(|sent| sent.moved = Some(runtime::now()));
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let now = runtime::now();
        let until = now + now.saturating_duration_since(self.began);
        self.snapshot_sends.0.send_modify(|sent| {
            sent.count -= 1;
            sent.until = sent.until.max(Some(until));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_snapshot_waits_twice_as_long_as_the_transfers_take() {
        let snapshot_sends = SnapshotSends::default();
        let began = runtime::now();
        snapshot_sends.over().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let one = snapshot_sends.begin();
        let other = snapshot_sends.begin();
        let waiting = tokio::spawn({
            let snapshot_sends = snapshot_sends.clone();
            async move { snapshot_sends.over().await }
        });
        runtime::sleep(Duration::from_secs(10)).await;
        drop(one);
        runtime::sleep(Duration::from_secs(90)).await;
        assert!(!waiting.is_finished());
        drop(other);
        waiting.await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 200);
        let _never = snapshot_sends.begin();
        snapshot_sends.over().await;
        assert_eq!(began.elapsed().as_secs(), 200 + HELD_MAX.as_secs());
        snapshot_sends.hurry(true);
        snapshot_sends.over().await;
        assert_eq!(began.elapsed().as_secs(), 200 + HELD_MAX.as_secs(), "the log is too long");
    }
}
