//! Keeps schedules and mirrors from removing the snapshots that programs have open.
//!
//! Holds: a snapshot is in use before an open in it returns, and for a moment after the last close. So a
//! program that reads one file after the other costs two updates in all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use super::Snapshots;
use crate::client::ClientError;
use crate::client::backup::InUse;
use crate::fs::convert::errno;
use crate::fuse::Errno;
use crate::runtime::{self, StopSignal};
use crate::types::mirrors::MirrorEnd;
use crate::types::snapshots::{Snapshot, Which};

/// A use ends after one to two such periods without an opener.
const PERIOD: Duration = Duration::from_secs(1);

/// The snapshots that are in use, by number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Uses(BTreeMap<u32, Use>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Use {
    handles: BTreeSet<u64>,
    is_recent: bool,
    hold: Hold,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Hold {
    /// The owner of the lock, which passes to the next program with the session.
    owner: u64,
    /// `None` inside: no schedule or mirror removes this snapshot.
    #[serde(skip)]
    taken: Arc<OnceCell<Option<InUse>>>,
}

impl Hold {
    fn new() -> Self {
        Self { owner: runtime::random_u64(), taken: Arc::default() }
    }
}

impl Uses {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn of(&mut self, snapshot: u32) -> &mut Use {
        self.0.entry(snapshot).or_insert_with(|| Use {
            handles: BTreeSet::new(),
            is_recent: true,
            hold: Hold::new(),
        })
    }

    pub(super) fn release(&mut self, handle: u64) {
        self.0.values_mut().for_each(|used| used.is_recent |= used.handles.remove(&handle));
    }

    /// Ends idle uses. Returns the holds that are not taken: those of an earlier program, or of a failed
    /// open.
    fn sweep(&mut self) -> Vec<(u32, Hold)> {
        self.0.retain(|_, Use { handles, is_recent, hold }| {
            let is_beginning = !hold.taken.initialized() || Arc::strong_count(&hold.taken) > 1;
            std::mem::take(is_recent) || is_beginning || !handles.is_empty()
        });
        let untaken = self.0.iter().filter(|(_, used)| !used.hold.taken.initialized());
        untaken.map(|(snapshot, used)| (*snapshot, used.hold.clone())).collect()
    }
}

impl Snapshots {
    /// The handle of a new opener of `node`. `has_short_cookies` is for a directory.
    pub(super) async fn open(&self, node: u64, has_short_cookies: bool) -> Result<u64, Errno> {
        let (tree, _) = self.numbers.lock().node(node)?;
        let Some(tree) = tree else {
            return Ok(self.opens.lock().open(has_short_cookies));
        };
        if self.shown_snapshot().is_some() {
            return Ok(self.opens.lock().open(has_short_cookies));
        }
        let hold = self.opens.lock().uses.of(tree.snapshot).hold.clone();
        self.take_hold(tree.snapshot, &hold).await.map_err(|e| errno(&e))?;
        let mut opens = self.opens.lock();
        let handle = opens.open(has_short_cookies);
        opens.uses.of(tree.snapshot).handles.insert(handle);
        Ok(handle)
    }

    async fn take_hold(&self, snapshot: u32, hold: &Hold) -> Result<(), ClientError> {
        let client = &self.client;
        let take = || async {
            let found = client.list_snapshots(Which::Number(snapshot), None).await?.pop();
            let expires = |found: &Snapshot| {
                found.period_secs.is_some() || found.name.starts_with(MirrorEnd::NAME_START)
            };
            Ok(match found.filter(expires) {
                Some(found) => Some(client.use_snapshot_as(hold.owner, found.dir, snapshot).await),
                None => None,
            })
        };
        Box::pin(hold.taken.get_or_try_init(take)).await.map(drop)
    }

    /// Uses the snapshot that the whole filesystem shows, and ends the idle uses of others, until `stop`.
    pub(in crate::fs) async fn use_snapshots(&self, stop: StopSignal) {
        let using = async {
            let shown = self.shown_snapshot().map(|number| (number, Hold::new()));
            loop {
                let mut untaken = self.opens.lock().uses.sweep();
                untaken.extend(shown.clone());
                for (snapshot, hold) in untaken {
                    if let Err(error) = self.take_hold(snapshot, &hold).await {
                        logs::debug!(%error, snapshot, "cannot tell schedules yet that a snapshot is in use");
                    }
                }
                runtime::sleep(PERIOD).await;
            }
        };
        // The locks end with the session at the latest.
        stop.until(using).await;
    }
}
