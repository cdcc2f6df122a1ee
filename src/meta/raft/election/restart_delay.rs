//! When this node may stand for election, and the delay after a start.
//!
//! A node that has acknowledged a leader helps to elect no other for `election_max`, and the leader gives
//! leases on that ground (`leader_lease`). A restart forgets the acknowledgement. openraft waits then too,
//! but not on the former leader, and only by its new timers. Holds: after a start, the node neither votes nor
//! campaigns for `election_max`, or for the `election_max` of the process before it if that was longer.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::StoreError;
use crate::raft::log::MemberStanding;
use crate::raft::{Consensus, RaftConfig, Timers};
use crate::runtime::{self, Instant};

/// The file next to the log with the longest `election_max` that a leader may rely on, in milliseconds.
/// Without the file, that is the default.
const FILE: &str = "election-ms";
/// No configuration allows a longer `election_max`.
const STORED_MAX: Duration = Duration::from_mins(2);

/// The restart delay of this process.
pub(crate) struct RestartDelay {
    pub(crate) began: Instant,
    pub(crate) span: Duration,
    may_campaign: AtomicBool,
    /// See [`Consensus::let_elect`].
    is_barred: AtomicBool,
    /// See [`Consensus::hold_back`].
    holds_back: AtomicBool,
}

impl RestartDelay {
    /// Begins the restart delay. Does blocking I/O.
    pub(crate) fn begin(config: &RaftConfig) -> Result<Self, StoreError> {
        let path = config.dir.join(FILE);
        let own = config.timers.election_max;
        let stored = match config.disk.read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).trim().parse().ok().map(Duration::from_millis),
            Err(e) if e.kind() == ErrorKind::NotFound => Some(Timers::default().election_max),
            Err(e) if runtime::disk::is_damage(&e) => None,
            Err(e) => return Err(StoreError::of_disk(format!("reading {}", path.display()), &e)),
        };
        let stored = stored.filter(|stored| *stored <= STORED_MAX);
        if stored.is_none() {
            logs::warn!(path = %path.display(), "the file is damaged: it is written again");
        }
        if stored < Some(own) {
            store(config)?;
        }
        let span = own.max(stored.unwrap_or_default());
        let no = || AtomicBool::new(false);
        Ok(Self { began: runtime::now(), span, may_campaign: no(), is_barred: no(), holds_back: no() })
    }

    /// The end of the restart delay.
    pub(crate) fn until(&self) -> Instant {
        self.began + self.span
    }
}

fn store(config: &RaftConfig) -> Result<(), StoreError> {
    let path = config.dir.join(FILE);
    let text = format!("{}\n", config.timers.election_max.as_millis());
    let stored = config.disk.replace(&path, &path.with_extension("new"), text.as_bytes());
    stored.map_err(|e| StoreError::of_disk(format!("writing {}", path.display()), &e))
}

impl Consensus {
    /// Sets whether this node may stand for election. A second process that runs with the id of a member must
    /// not stand.
    pub fn let_elect(&self, may: bool) {
        self.shared.restart_delay.is_barred.store(!may, Ordering::SeqCst);
        self.update_elect();
    }

    /// Sets whether this node leaves the next election to others. It still campaigns after a transfer.
    pub(super) fn hold_back(&self, holds_back: bool) {
        if self.shared.restart_delay.holds_back.swap(holds_back, Ordering::SeqCst) != holds_back {
            self.update_elect();
        }
    }

    /// Tells openraft whether this node may stand for election now.
    pub(crate) fn update_elect(&self) {
        // The lock is held to the end, so that an older verdict cannot overwrite a newer one.
        let standing = self.shared.standing.lock();
        if let Some(raft) = self.shared.raft.get() {
            raft.runtime_config().elect(self.may_elect_as(*standing));
        }
    }

    /// True if this node may stand for election now.
    pub(crate) fn may_elect(&self) -> bool {
        self.may_elect_as(*self.shared.standing.lock())
    }

    fn may_elect_as(&self, standing: MemberStanding) -> bool {
        let restart_delay = &self.shared.restart_delay;
        let may = restart_delay.may_campaign.load(Ordering::SeqCst)
            && !restart_delay.holds_back.load(Ordering::SeqCst)
            && !restart_delay.is_barred.load(Ordering::SeqCst);
        may && standing == MemberStanding::Member && !self.is_removed()
    }

    /// Waits for the end of the restart delay, and lets this node campaign.
    pub(crate) async fn end_restart_delay(self) {
        let restart_delay = &self.shared.restart_delay;
        let config = self.shared.config.clone();
        let Ok(raft) = self.raft() else { return };
        let me = config.node.0;
        let alone =
            raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]));
        // The only voter has followed nobody, and `old_leases_over` waits for its own leases.
        if !matches!(alone.await, Ok(true)) {
            // The random part keeps servers that start together from campaigning together.
            let part = u32::try_from(runtime::random_below(100)).unwrap_or(0);
            let spread = config.timers.election_max.saturating_sub(config.timers.election_min);
            runtime::sleep_until(restart_delay.until() + spread * part / 100).await;
        }
        restart_delay.may_campaign.store(true, Ordering::SeqCst);
        self.update_elect();
        if restart_delay.span > config.timers.election_max {
            runtime::sleep_until(restart_delay.until()).await;
            if let Err(error) = runtime::blocking("store timers", move || store(&config)).await {
                logs::warn!(%error, "the next start waits longer than necessary before it votes");
            }
        }
    }
}
