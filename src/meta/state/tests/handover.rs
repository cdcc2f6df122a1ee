//! A task that waits for the state does not stop the other tasks of its thread, such as heartbeats.

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{open, position};
use crate::runtime::{self, Task};
use crate::state::sorted_run::{Caching, RunStore, SortedRun};
use crate::state::store::{DatabaseError, RecordVisitor, Store};

const LONG: Duration = Duration::from_secs(20);

/// Runs `wait` in a task. A second task, which is queued behind it, sends on `beat`.
fn beside_a_beat<T: Send + 'static>(
    beat: mpsc::Sender<()>,
    wait: impl FnOnce() -> T + Send + 'static,
) -> Task<T> {
    runtime::spawn("waiter", async move {
        let _beat = runtime::spawn("beat", async move { beat.send(()).unwrap() });
        wait()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_reader_waits_for_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(dir.path());
    let (beat, beats) = mpsc::channel();
    let reader = {
        let _held = state.core().memory.write();
        let state = state.clone();
        let reader = beside_a_beat(beat, move || state.read(|_| ()));
        beats.recv_timeout(LONG).unwrap();
        reader
    };
    assert_eq!(reader.await, Some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_apply_waits_for_a_query_of_the_published_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(dir.path());
    let (beat, beats) = mpsc::channel();
    let applier = {
        let _held = state.published();
        let state = state.clone();
        let applier = beside_a_beat(beat, move || state.apply_changes(position(1), Vec::new()).is_ok());
        beats.recv_timeout(LONG).unwrap();
        applier
    };
    assert_eq!(applier.await, Some(true));
}

/// An empty store that answers a read only after a beat.
struct SlowStore(Mutex<mpsc::Receiver<()>>);

impl Store for SlowStore {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        self.0.lock().recv_timeout(LONG).unwrap();
        Ok(None)
    }

    fn each(&self, _: &[u8], _: RecordVisitor<'_>) -> Result<(), DatabaseError> {
        Ok(())
    }

    fn put(&self, _: &[u8], _: Option<&[u8]>) -> Result<(), DatabaseError> {
        Ok(())
    }

    fn has_room(&self) -> bool {
        true
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn close(self: Box<Self>) -> Result<(), DatabaseError> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_page_comes_from_the_database() {
    let (beat, beats) = mpsc::channel();
    let runs = RunStore::new(Box::new(SlowStore(Mutex::new(beats))), 1 << 20);
    let run = SortedRun { id: 1, base: 1, len: 0, record_count: 0, pages: Vec::new(), checksum: 0 };
    let reader = beside_a_beat(beat, move || runs.page(&run, 0, Caching::Keep).is_err());
    assert_eq!(reader.await, Some(true));
}
