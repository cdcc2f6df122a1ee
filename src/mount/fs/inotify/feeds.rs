//! Reads the feeds of the directories of `-o notify`, and has their changes echoed in batches.
//!
//! Holds: the queue is bounded; a mount that falls further behind gets a gap from the cluster. While the
//! echoes are [paused](Echoes::pause) no thread makes calls, so no echo passes to the next program.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};

use super::Inotify;
use super::calls::Echoer;
use super::echo::{Echo, EchoName, EchoStep, Touch};
use super::readers::{reader_of, squashes_root};
use super::rescan::{Rescan, is_out_of_sight};
use crate::client::{Change, ChangeKind, Client, ClientError, Cursor, Watch, WatchItem};
use crate::fuse::{Device, Errno};
use crate::runtime::{self, Failures, Instant, Tasks};
use crate::types::{FileKind, InodeId};

/// Maximum number of waiting changes: 25 MiB with the longest names.
const QUEUE_MAX: usize = 32_768;
/// Limits of a batch. An unmounted filesystem lives on until its batch ends.
const BATCH_MAX: (usize, Duration) = (1024, Duration::from_millis(100));
/// Pause after a batch, because each costs a thread and a mount.
const BATCH_PAUSE: Duration = Duration::from_millis(5);
/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A file raises MODIFY once in this time while it is written. That echo may make the writer publish, which
/// is the next change.
const MODIFY_PERIOD: Duration = Duration::from_secs(1);
/// After a new directory, echoes wait at most this long for a watcher to find it, and then to scan it.
const FIND_MAX: Duration = Duration::from_millis(150);
const SCAN_MAX: Duration = Duration::from_millis(500);
/// Echoes that are this late wait for no watcher.
const LATE: Duration = Duration::from_mins(1);
/// A silent feed notes its cursor this often, so that the next program does not begin with a gap.
const CURSOR_PERIOD: Duration = Duration::from_secs(15);
/// A feed looks this often whether another directory has its path. No change below it says so.
const PATH_PERIOD: Duration = Duration::from_secs(2);

/// How far the changes of a directory are echoed. The next program continues there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EchoPosition {
    path: OsString,
    /// `None`: the path has led to no directory.
    reached: Option<(InodeId, Cursor)>,
}

/// The files whose MODIFY was put off, and lies before the positions. The next program raises it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct OwedEchoes(Vec<(u64, EchoName)>);

impl EchoPosition {
    /// Calls [`EchoPosition::is_displaced`] when that is `due`, and sets the next time.
    async fn look(&self, inotify: &Inotify, due: &mut Instant) -> bool {
        runtime::sleep_until(*due).await;
        let is_displaced = self.is_displaced(inotify).await;
        *due = runtime::now() + PATH_PERIOD;
        is_displaced
    }

    /// True if the path leads to another directory of this mount. Until then, the feed follows its own.
    async fn is_displaced(&self, inotify: &Inotify) -> bool {
        let Some((dir, _)) = self.reached.filter(|(dir, _)| *dir != inotify.kernel.root()) else {
            return false;
        };
        let path = Path::new(&self.path);
        if dir_at(inotify, path).await.is_none_or(|now| now == dir) {
            return false;
        }
        for above in path.ancestors() {
            if dir_at(inotify, above).await == Some(inotify.kernel.root()) {
                return true;
            }
        }
        false
    }
}

/// `None` also in an outage, which the feed itself reports.
async fn dir_at(inotify: &Inotify, path: &Path) -> Option<InodeId> {
    let attr = Box::pin(inotify.client.resolve(path, true)).await.ok()?.found.attr;
    (attr.kind == FileKind::Dir).then_some(attr.inode)
}

/// The changes below one directory.
pub(crate) struct Feed {
    position: EchoPosition,
    watch: Option<Watch>,
    /// When the path is looked up again.
    next_look: Instant,
    /// While this lasts, the position is not passed on.
    rescan: Option<Rescan>,
}

impl Feed {
    pub(crate) fn new(path: &Path) -> Self {
        Self::at(EchoPosition { path: path.into(), reached: None })
    }

    pub(crate) fn at(position: EchoPosition) -> Self {
        Self { position, watch: None, rescan: None, next_look: runtime::now() + PATH_PERIOD }
    }

    /// Opens the feed, so that no later change is missed.
    pub(crate) async fn open(&mut self, client: &Client) -> Result<(), ClientError> {
        let (dir, since) = match self.position.reached {
            Some((dir, cursor)) => (dir, Some(cursor)),
            None => (Box::pin(client.resolve(&self.position.path, true)).await?.found.attr.inode, None),
        };
        let reader = Box::pin(reader_of(client, dir)).await?;
        let watch = if squashes_root(client) {
            Box::pin(reader.watch_for_all_users(dir, since)).await?
        } else {
            Box::pin(reader.watch_inode(dir, since)).await?
        };
        self.position.reached = Some((dir, watch.cursor()));
        self.watch = Some(watch);
        Ok(())
    }

    async fn next(&mut self, inotify: &Inotify) -> Result<Vec<Echo>, ClientError> {
        if let Some(rescan) = &mut self.rescan {
            let echoes = Box::pin(rescan.next(inotify)).await?;
            self.rescan.take_if(|_| echoes.is_none());
            return Ok(echoes.unwrap_or_default());
        }
        let (Some(watch), Some((dir, _))) = (&mut self.watch, self.position.reached) else {
            let has_missed = self.position.reached.is_none();
            self.open(&inotify.client).await?;
            if has_missed {
                self.begin_rescan(inotify, true, None);
            }
            return Ok(Vec::new());
        };
        let position = &self.position;
        let next_look = &mut self.next_look;
        // In a busy tree, each change would cut a look short.
        let is_displaced = runtime::now() >= *next_look && position.look(inotify, next_look).await;
        let displaced = async {
            if !is_displaced {
                while !position.look(inotify, next_look).await {}
            }
        };
        let read = tokio::select! {
            biased;
            () = displaced => None,
            read = runtime::timeout(CURSOR_PERIOD, Box::pin(watch.next())) => Some(read),
        };
        let Some(read) = read else {
            self.watch = None;
            self.position.reached = None;
            return Ok(Vec::new());
        };
        let item = read.ok().transpose()?;
        self.position.reached = Some((dir, watch.cursor()));
        let complete_at = watch.complete_at();
        match item {
            Some(WatchItem::Change(change)) => return Ok(self.follow(inotify, &change).await),
            Some(WatchItem::Gap(_)) => self.begin_rescan(inotify, false, complete_at),
            _ => {}
        }
        Ok(Vec::new())
    }

    async fn follow(&mut self, inotify: &Inotify, change: &Change) -> Vec<Echo> {
        let mut echoes = inotify.echoes_of(change).await;
        if change.is_own {
            echoes.drain(..).for_each(|echo| inotify.note_raised(&echo));
        }
        if change.kind == ChangeKind::Changed && change.moved {
            let dir = inotify.kernel.number(change.inode);
            let at = (inotify.kernel.number(change.at.parent), change.at.name.as_bytes().into());
            echoes.push(Echo::of((dir, FileKind::Dir), EchoStep::Find(at)));
            self.rescan = Some(Rescan::of_opened(inotify, dir));
        }
        echoes
    }

    fn begin_rescan(&mut self, inotify: &Inotify, is_new: bool, complete_at: Option<Instant>) {
        logs::warn!(dir = ?self.position.path, "a gap in the changes for -o notify: comparing the directories that the kernel has");
        self.rescan = self
            .position
            .reached
            .map(|(dir, _)| Rescan::after_gap(inotify, inotify.kernel.number(dir), is_new, complete_at));
    }

    /// Fills the queue until that is closed.
    async fn read(mut self, index: usize, inotify: Arc<Inotify>, queue: mpsc::Sender<Item>) {
        let failures = Failures::new();
        loop {
            if let Some((dir, _)) = self.position.reached {
                inotify.state.known.lock().tops.insert(index, inotify.kernel.number(dir));
            }
            let echoes = match self.next(&inotify).await {
                Ok(echoes) => echoes,
                Err(error) => {
                    if let Some(failures) = failures.failed(&error) {
                        logs::warn!(dir = ?self.position.path, %error, failures, "cannot read the changes for -o notify: trying again");
                    }
                    runtime::sleep(RETRY_PAUSE).await;
                    if !is_out_of_sight(&error) {
                        continue;
                    }
                    // Another directory may get the path, or this one may be opened to the key again.
                    self.watch = None;
                    Vec::from_iter(
                        self.position.reached.take().map(|(dir, _)| Echo::nudge(inotify.kernel.number(dir))),
                    )
                }
            };
            echoes.iter().for_each(|echo| inotify.note_queued(echo));
            let mut echoes = echoes.into_iter();
            loop {
                let echo = echoes.next();
                let reaches =
                    (echoes.len() == 0 && self.rescan.is_none()).then_some((index, self.position.reached));
                if queue.send(Item { echo, reaches, at: runtime::now() }).await.is_err() {
                    return;
                }
                if echoes.len() == 0 {
                    break;
                }
            }
        }
    }
}

#[derive(Debug)]
struct Item {
    echo: Option<Echo>,
    /// The index of a feed, and its position after this item.
    reaches: Option<(usize, Option<(InodeId, Cursor)>)>,
    at: Instant,
}

#[derive(Debug, Default)]
struct Progress {
    positions: Vec<EchoPosition>,
    batch: VecDeque<Item>,
    /// The files that have raised MODIFY in this period, with the echo that is owed at its end.
    modified: HashMap<u64, Option<Echo>>,
}

impl Progress {
    fn push(&mut self, mut item: Item) {
        if let Some(Echo { number, step, .. }) = &item.echo {
            match (step, self.modified.get_mut(number)) {
                (EchoStep::Touch(_, Touch::Modify), Some(owed)) => *owed = item.echo.take(),
                (EchoStep::Touch(_, Touch::Modify), None) => drop(self.modified.insert(*number, None)),
                (EchoStep::Touch(_, Touch::Write), _) => drop(self.modified.remove(number)),
                // The owed echo comes first, because its name may end now.
                (_, Some(owed)) => {
                    self.batch.push_back(Item { echo: owed.take(), reaches: None, at: item.at })
                }
                (_, None) => {}
            }
        }
        self.batch.push_back(item);
    }

    fn end_period(&mut self) {
        for echo in std::mem::take(&mut self.modified).into_values().flatten() {
            self.push(Item { echo: Some(echo), reaches: None, at: runtime::now() });
        }
    }

    fn owed(&self) -> OwedEchoes {
        let waiting =
            self.batch.iter().filter_map(|item| Some((item.echo.as_ref()?, item.reaches.is_none())));
        let mut owed = Vec::new();
        let mut read_again = HashSet::new();
        for (echo, is_put_off) in waiting.chain(self.modified.values().flatten().map(|echo| (echo, true))) {
            // The next program reads a waiting change again, and so all later ones of its file.
            if !is_put_off {
                read_again.insert(echo.number);
            } else if let EchoStep::Touch(at, Touch::Modify) = &echo.step
                && !read_again.contains(&echo.number)
            {
                owed.push((echo.number, at.clone()));
            }
        }
        OwedEchoes(owed)
    }

    fn inherit(&mut self, owed: OwedEchoes) {
        for (number, at) in owed.0 {
            let echo = Echo { step: EchoStep::Touch(at, Touch::Modify), ..Echo::nudge(number) };
            self.push(Item { echo: Some(echo), reaches: None, at: runtime::now() });
        }
    }

    fn pop(&mut self) {
        if let Some((index, reached)) = self.batch.pop_front().and_then(|item| item.reaches) {
            self.positions[index].reached = reached;
        }
    }

    /// Drops items up to the first one that somebody may hear.
    fn skip_unheard(&mut self, inotify: &Inotify) {
        let is_heard =
            |echo: &Echo| echo.audience().any(|number| !inotify.kernel.possible_nodes(number).is_empty());
        while self.batch.front().is_some_and(|item| !item.echo.as_ref().is_some_and(is_heard)) {
            self.pop();
        }
    }

    fn raise(&mut self, inotify: &Inotify, echoer: &Echoer<'_>) {
        let began = runtime::now();
        while let Some(Item { echo: Some(echo), at, .. }) = self.batch.front_mut()
            && began.elapsed() < BATCH_MAX.1
        {
            let makes_dir = matches!((echo.kind, &echo.step), (FileKind::Dir, EchoStep::Create(_)));
            if !echoer.raise(echo) {
                return;
            }
            if makes_dir && at.elapsed() < LATE {
                echoer.wait_for_watcher((runtime::now() + FIND_MAX).max(*at + SCAN_MAX));
                if !inotify.kernel.possible_nodes(echo.number).is_empty() {
                    echoer.wait_for_watcher(runtime::now() + SCAN_MAX);
                }
            }
            self.pop();
            self.skip_unheard(inotify);
        }
    }
}

/// The echoes of a mount.
#[derive(Clone, Debug, Default)]
pub(crate) struct Echoes(Arc<Mutex<Progress>>);

/// No echo runs while this value lives.
#[derive(Debug)]
pub(crate) struct Paused(OwnedMutexGuard<Progress>);

impl Paused {
    pub(crate) fn positions(&self) -> Vec<EchoPosition> {
        self.0.positions.clone()
    }

    pub(crate) fn owed(&self) -> OwedEchoes {
        self.0.owed()
    }
}

impl Echoes {
    /// Call this before [`Echoes::start`].
    pub(crate) async fn inherit(&self, owed: OwedEchoes) {
        self.0.lock().await.inherit(owed);
    }

    /// Starts the tasks. Without feeds, nothing changes.
    pub(crate) async fn start(
        &self,
        inotify: &Arc<Inotify>,
        device: Device,
        feeds: Vec<Feed>,
        tasks: &Tasks,
    ) {
        if feeds.is_empty() {
            return;
        }
        inotify.kernel.expect_echoes();
        self.0.lock().await.positions = feeds.iter().map(|feed| feed.position.clone()).collect();
        inotify
            .state
            .dirs
            .get_or_init(|| feeds.iter().map(|feed| PathBuf::from(&feed.position.path)).collect());
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let readers = feeds
            .into_iter()
            .enumerate()
            .map(|(index, feed)| Box::pin(feed.read(index, inotify.clone(), sender.clone())));
        let reading = futures::future::join_all(readers);
        let stop = tasks.stopping();
        let raising = self.clone().raise(inotify.clone(), device, receiver);
        tasks.spawn("mount-notify", async move {
            // Nobody watches a mount that has stopped.
            tokio::select! {
                () = stop.stopped() => {}
                _ = reading => {}
                () = raising => {}
            }
        });
    }

    /// Prepares a new filesystem after [`Echoes::start`]. Fails if echoes cannot work on this machine.
    pub(crate) async fn prepare(&self, inotify: &Arc<Inotify>, device: Device) -> Result<(), Errno> {
        let paused = self.pause().await;
        let inotify = inotify.clone();
        runtime::blocking("mount-echo", move || {
            let _paused = paused;
            Echoer::with(&inotify, &device, |echoer| echoer.prepare())
        })
        .await
    }

    /// Waits for the end of the running batch.
    pub(crate) async fn pause(&self) -> Paused {
        Paused(self.0.clone().lock_owned().await)
    }

    async fn raise(self, inotify: Arc<Inotify>, device: Device, mut queue: mpsc::Receiver<Item>) {
        let failures = Failures::new();
        let mut period_end = runtime::now();
        let mut first = None;
        loop {
            let Paused(mut progress) = self.pause().await;
            if runtime::now() >= period_end {
                progress.end_period();
                period_end = runtime::now() + MODIFY_PERIOD;
            }
            while progress.batch.len() < BATCH_MAX.0
                && let Some(item) = first.take().or_else(|| queue.try_recv().ok())
            {
                progress.push(item);
            }
            progress.skip_unheard(&inotify);
            if progress.batch.is_empty() {
                drop(progress);
                if first.is_none() {
                    first = runtime::timeout_at(period_end, queue.recv()).await.ok().flatten();
                }
                continue;
            }
            let own = inotify.clone();
            let device = device.clone();
            // The thread keeps the lock, because it goes on if this task is stopped.
            let (raised, has_advanced) = runtime::blocking("mount-echo", move || {
                let len = progress.batch.len();
                let raised = Echoer::with(&own, &device, |echoer| {
                    progress.raise(&own, echoer);
                    Ok(())
                });
                (raised, progress.batch.len() < len)
            })
            .await;
            // ENOTCONN: the filesystem is unmounted.
            if let Err(error) = raised
                && error != Errno::NOTCONN
                && !inotify.state.has_stalled.load(SeqCst)
                && let Some(failures) = failures.failed(error)
            {
                logs::warn!(%error, failures, "cannot raise all events for -o notify");
            }
            runtime::sleep(if has_advanced { BATCH_PAUSE } else { RETRY_PAUSE }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_modify_that_was_put_off_passes_to_the_next_program() {
        let at: EchoName = (1, b"f"[..].into());
        let echo = Echo { step: EchoStep::Touch(at.clone(), Touch::Modify), ..Echo::nudge(2) };
        let mut old = Progress::default();
        let mut new = Progress::default();
        for _ in 0..2 {
            old.push(Item { echo: Some(echo.clone()), reaches: Some((0, None)), at: runtime::now() });
        }
        assert!(old.owed().0.is_empty(), "both changes are read again");
        old.batch.clear();
        new.inherit(old.owed());
        old.end_period();
        for progress in [old, new] {
            assert_eq!((progress.batch.len(), progress.owed().0), (1, vec![(2, at.clone())]));
        }
    }
}
