//! Finds the silent mounts for which a flush need not wait.
//!
//! A change that has returned and is not stored lies under a claim or a delegation. So a mount that has
//! neither in the directories of the flush has nothing to store there. To change anything there it must ask
//! first, and the answer tells it of new quotas.
//! Holds: all searches together take one step at a time, with a pause after each.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace::HoldingsSearch;
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::{InodeId, SessionId};
use crate::wire::RpcError;

/// Leaves the thread and the disk to other requests.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// The number of flushes whose searches are kept between their requests. A forgotten one begins again.
const ROUNDS_MAX: usize = 16;

/// The searches of one flush.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The number and the directories of the flush.
    flush: (u64, Vec<InodeId>),
    examined: BTreeSet<SessionId>,
    search: Option<HoldingsSearch>,
}

impl Round {
    /// Begins a search for those of the `silent` sessions that have had none, unless one is running.
    pub(super) fn examine(
        &mut self,
        reader: &StateReader,
        mut silent: Vec<SessionId>,
    ) -> Result<(), RpcError> {
        silent.retain(|session| !self.examined.contains(session));
        if self.search.is_none() && !silent.is_empty() {
            self.search = Some(reader.read(|view, _| HoldingsSearch::new(view, &silent, &self.flush.1))?);
            self.examined.extend(silent);
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct SilentWriters {
    rounds: Mutex<VecDeque<Round>>,
    turn: tokio::sync::Mutex<()>,
}

impl SilentWriters {
    /// Takes out what the last request of a flush has left.
    pub(super) fn resume(&self, number: u64, dirs: &[InodeId]) -> Round {
        let mut rounds = self.rounds.lock();
        let flush = (number, dirs.to_vec());
        let at = rounds.iter().position(|round| round.flush == flush);
        at.and_then(|at| rounds.remove(at)).unwrap_or_else(|| Round { flush, ..Round::default() })
    }

    /// Keeps a round for the next request of its flush.
    pub(super) fn suspend(&self, round: Round) {
        let mut rounds = self.rounds.lock();
        rounds.push_front(round);
        rounds.truncate(ROUNDS_MAX);
    }

    /// Takes a step, and returns the sessions that are now known to hold nothing. `None` without a search.
    pub(super) async fn step(
        &self,
        reader: &StateReader,
        round: &mut Round,
    ) -> Result<Option<Vec<SessionId>>, RpcError> {
        let Some(search) = &mut round.search else { return Ok(None) };
        let _turn = self.turn.lock().await;
        let idle = reader.read(|view, _| search.step(view))?;
        if idle.is_some() {
            round.search = None;
        }
        runtime::sleep(STEP_PAUSE).await;
        Ok(Some(idle.unwrap_or_default()))
    }
}
