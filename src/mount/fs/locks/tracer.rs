//! Looks the holders of locks up in `/proc`, and gives the verdicts on their changes.
//!
//! While the session is in doubt or a fence stands, each change is judged before it runs, and a survey of all
//! processes repeats. The client has the remaining changes judged before it resumes a session.
//! Holds: at other times, no descriptor is looked up.

mod pages;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::matching::{self, Group, KnownOpen};
use crate::client::Client;
use crate::client::fencing::Judge;
use crate::fs::Common;
use crate::fs::caller::LOOK_MAX;
use crate::fs::fence::LockHolders;
use crate::fs::fence::evidence::{Evidence, TraceFinding};
use crate::fs::fence::family::{ProcessId, Processes};
use crate::fs::fence::proc::{self, Descriptor, Looks, Moment, Sight, Wanted};
use crate::fs::kernel::KernelCache;
use crate::fs::open_files::{Handles, OpenFile, OpenInodes};
use crate::runtime::{self, Instant};

/// The number of processes that are inspected side by side.
const AT_A_TIME: usize = 8;
/// Pause between two looks at an exiting process, and between two checks of a close whether it is awaited.
const EXIT_PAUSE: Duration = Duration::from_millis(20);
/// A search takes the witnesses, then all known users of the locked files, and then all processes. It repeats
/// the last step once, because descriptors may close meanwhile.
const ROUNDS_MAX: usize = 4;

type Sights = BTreeMap<ProcessId, Sight>;
/// The processes that may have each open file, by its handle.
type Assigned = BTreeMap<u64, Processes>;
/// How long a close waits for the birth of its process, which cannot be read during an exec.
const CLOSE_DELAY_MAX: Duration = Duration::from_millis(3);

/// What one search is for.
#[derive(Default)]
struct Trial {
    judged: Processes,
    /// The process that waits for the verdict.
    caller: Option<ProcessId>,
    acquit_until: Option<Instant>,
    /// True if no later search can make up for this one.
    is_final: bool,
}

#[derive(Debug)]
pub(in crate::fs) struct Tracer {
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    evidence: Arc<Mutex<Evidence>>,
    looks: Looks,
    /// The exiting processes for whose last close a verdict waits.
    awaited: Mutex<Processes>,
    /// When the last finished search for mappers began. Held during such a search.
    pages_judged_until: tokio::sync::Mutex<Option<Instant>>,
    unmap_waits: AtomicBool,
}

impl Judge for Tracer {
    fn give_verdicts(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.evidence.lock().complete_ledgers();
            let judged = self.evidence.lock().suspects();
            self.hold(Trial { judged, is_final: true, ..Trial::default() }).await;
            self.judge_pages().await;
        })
    }
}

impl Tracer {
    pub(in crate::fs) fn new(common: &Common, evidence: &Arc<Mutex<Evidence>>) -> Arc<Self> {
        let tracer = Arc::new(Self {
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            evidence: evidence.clone(),
            looks: Looks::default(),
            awaited: Mutex::default(),
            pages_judged_until: tokio::sync::Mutex::default(),
            unmap_waits: AtomicBool::default(),
        });
        let judge: Arc<dyn Judge> = tracer.clone();
        common.client.set_judge(Arc::downgrade(&judge));
        tracer
    }

    /// Notes that a thread closes a descriptor. True if the mount has any lock.
    pub(in crate::fs) fn note_close(&self, handle: u64, thread: u32) -> bool {
        let Some(open) = self.files.get(handle) else { return false };
        let mut evidence = self.evidence.lock();
        evidence.note_close(open.file.inode(), handle, thread);
        if open.allows_stores() {
            evidence.note_possible_mapper(open.file.inode(), thread);
        }
        open.was_closed.store(true, SeqCst);
        !evidence.is_empty()
    }

    /// Notes that the kernel reads a page for a thread.
    pub(in crate::fs) fn note_page_read(&self, handle: u64, thread: u32) {
        if let Some(open) = self.files.get(handle).filter(|open| open.allows_stores()) {
            self.evidence.lock().note_possible_mapper(open.file.inode(), thread);
        }
    }

    /// Returns if a verdict waits for the exit of this thread. An exit closes one file after the other, so a
    /// close that waits for the next session would hide the close of the lock, for which that session waits.
    pub(in crate::fs) async fn until_exit_is_awaited(&self, thread: u32) {
        loop {
            runtime::sleep(EXIT_PAUSE).await;
            let awaited = self.awaited.lock().clone();
            if !awaited.is_empty() && self.identify(thread).is_some_and(|id| awaited.contains(&id)) {
                return;
            }
        }
    }

    fn identify(&self, thread: u32) -> Option<ProcessId> {
        self.evidence.lock().family.identify(thread)
    }

    fn identify_all(&self) -> Processes {
        proc::processes().into_iter().filter_map(|pid| self.identify(pid)).collect()
    }

    /// Learns when a caller and its ancestors started, because they may have ended by the time of the
    /// verdict. With `is_strict`, also makes sure that its pid has not gone to another process.
    pub(in crate::fs) async fn meet(&self, thread: u32, is_strict: bool) {
        if is_strict && let Some(id) = self.identify(thread) {
            self.learn_birth(id).await;
        }
        self.learn_births(&Processes::from_iter(self.identify(thread))).await;
    }

    /// Learns when a process started that closes a locked file. If it ended without that, it would count as
    /// younger than the lock, and its children as holders.
    pub(in crate::fs) async fn meet_closer(&self, handle: u64, thread: u32) {
        let Some(inode) = self.files.get(handle).map(|open| open.file.inode()) else { return };
        if !self.evidence.lock().files.contains_key(&inode) {
            return;
        }
        let closer = Processes::from_iter(self.identify(thread));
        if !self.without_birth(&closer).is_empty() {
            // Like a thread of the kernel, an exiting process has no memory any more.
            let patience = if crate::fs::caller::may_be_kernel(thread) { LOOK_MAX } else { CLOSE_DELAY_MAX };
            // An unknown birth only widens the fence.
            runtime::timeout(patience, self.learn_births(&closer)).await.unwrap_or_default();
        }
    }

    async fn learn_birth(&self, id: ProcessId) {
        let pid = self.evidence.lock().family.pid(id);
        if let Some(pid) = pid
            && let Some(born) = self.looks.birth(pid).await
        {
            self.evidence.lock().family.note_birth(id, born);
        }
    }

    fn without_birth(&self, processes: &Processes) -> Vec<ProcessId> {
        let family = &self.evidence.lock().family;
        let all = processes.iter().flat_map(|id| family.lineage(*id));
        Vec::from_iter(Processes::from_iter(all.filter(|one| one.born.is_none()).map(|one| one.id)))
    }

    async fn learn_births(&self, processes: &Processes) {
        for some in self.without_birth(processes).chunks(AT_A_TIME) {
            let looks = Vec::from_iter(some.iter().map(|id| self.learn_birth(*id)));
            join_all(looks).await;
        }
    }

    /// Gives the verdicts on the changes of a thread's process so far.
    pub(in crate::fs) async fn judge_caller(&self, thread: u32, is_final: bool) {
        let caller = self.identify(thread).filter(|id| self.evidence.lock().suspects().contains(id));
        let judged = Processes::from_iter(caller);
        let acquit_until = Some(runtime::now());
        self.hold(Trial { judged, caller, acquit_until, is_final }).await;
    }

    /// Inspects all processes, and names the holders. A FLUSH arrives a moment after its descriptor is gone,
    /// so only changes from before the `last` survey are acquitted.
    pub(in crate::fs) async fn survey(&self, last: Option<Instant>) -> LockHolders {
        if self.evidence.lock().is_empty() {
            return LockHolders::new();
        }
        self.evidence.lock().complete_ledgers();
        let mut judged = self.identify_all();
        judged.extend(self.evidence.lock().suspects());
        self.hold(Trial { judged, acquit_until: last, ..Trial::default() }).await
    }

    /// Call this about once a second, so that reused ids are not mistaken.
    pub(in crate::fs) fn sweep(&self) {
        let mut evidence = self.evidence.lock();
        // In this order: the verdicts on a lost lock are given before the next session is confirmed.
        let may_be_lost =
            |inode, owner| self.client.has_locked(inode, owner) || !self.client.are_locks_confirmed();
        evidence.sweep(
            may_be_lost,
            |handle| self.files.get(handle).is_some(),
            |inode| self.inodes.is_open(inode),
        );
        self.awaited.lock().retain(|id| evidence.family.pid(*id).is_some());
    }

    fn witnesses(&self, judged: &Processes) -> Processes {
        let evidence = self.evidence.lock();
        let mut all = judged.clone();
        for lock in evidence.locks().filter(|lock| lock.handle.is_some()) {
            all.extend(judged.iter().flat_map(|id| lock.witnesses(&evidence.family, *id)));
        }
        all
    }

    fn wanted(&self) -> Arc<Wanted> {
        let evidence = self.evidence.lock();
        let files =
            evidence.files.iter().filter(|(_, file)| file.locks.iter().any(|lock| lock.handle.is_some()));
        let inodes = BTreeSet::from_iter(files.map(|(inode, _)| self.kernel.number(*inode)));
        Arc::new(Wanted { minor: self.kernel.minor(), inodes: Vec::from_iter(inodes) })
    }

    async fn hold(&self, trial: Trial) -> LockHolders {
        if trial.judged.is_empty() {
            return LockHolders::new();
        }
        let began = Moment::now();
        let wanted = self.wanted();
        self.learn_births(&trial.judged).await;
        let mut others = Processes::new();
        let mut sights = Sights::new();
        let mut assigned = Assigned::new();
        for round in 0..ROUNDS_MAX {
            sights.clear();
            // A close during the first pass may call for another witness.
            for _ in 0..2 {
                self.inspect_all(self.witnesses(&trial.judged), &wanted, trial.is_final, &mut sights).await;
            }
            let inodes = inodes_in(&sights);
            self.inspect_all(others.clone(), &wanted, false, &mut sights).await;
            let mut is_complete = true;
            assigned.clear();
            for inode in inodes {
                let groups = self.groups(&sights, inode).await;
                let opened = self.opened(inode);
                is_complete &= groups.as_ref().is_some_and(|groups| groups.len() == opened.len());
                assigned.extend(assign(groups, &opened, &sights, inode));
                for open in opened.into_values() {
                    others.extend(open.traced);
                }
            }
            if is_complete {
                break;
            }
            if round > 0 {
                others = self.identify_all();
            }
        }
        self.conclude(&trial, began, &sights, &assigned)
    }

    async fn inspect_all(
        &self,
        mut ids: Processes,
        wanted: &Arc<Wanted>,
        is_final: bool,
        sights: &mut Sights,
    ) {
        ids.retain(|id| !sights.contains_key(id));
        for some in Vec::from_iter(ids).chunks(AT_A_TIME) {
            let looks = Vec::from_iter(some.iter().map(|id| self.inspect(*id, wanted, is_final)));
            let found = join_all(looks).await;
            sights.extend(some.iter().copied().zip(found));
        }
    }

    /// The pid of a process, and whether a mapping of it may keep the open file of a lock.
    fn address(&self, id: ProcessId) -> Option<(u32, bool)> {
        let evidence = self.evidence.lock();
        let may_map = evidence.locks().any(|lock| lock.handle.is_some() && lock.had.contains_key(&id));
        Some((evidence.family.pid(id)?, may_map))
    }

    async fn inspect(&self, id: ProcessId, wanted: &Arc<Wanted>, is_final: bool) -> Sight {
        let Some((pid, may_map)) = self.address(id) else { return Sight::Ended };
        let began = runtime::now();
        while began.elapsed() < LOOK_MAX {
            let sight = self.looks.sight(pid, wanted.clone(), may_map).await;
            if !is_final || !matches!(sight, Sight::Exiting) {
                return sight;
            }
            if self.client.session_id().is_none() {
                self.awaited.lock().insert(id);
            }
            runtime::sleep(EXIT_PAUSE).await;
        }
        Sight::Hidden
    }

    /// Groups the descriptors of an inode by open file. `None` if the kernel cannot compare two of them.
    async fn groups(&self, sights: &Sights, inode: u64) -> Option<Vec<Group>> {
        let mut samples = Vec::<Descriptor>::new();
        let mut groups = Vec::<Group>::new();
        'descriptors: for (id, descriptor) in descriptors_of(sights, inode) {
            let mut low = 0_usize;
            let mut high = samples.len();
            while low < high {
                let middle = low.midpoint(high);
                match self.looks.order(descriptor, samples[middle]).await? {
                    Ordering::Less => high = middle,
                    Ordering::Greater => low = middle + 1,
                    Ordering::Equal => {
                        groups[middle].members.insert(id);
                        continue 'descriptors;
                    }
                }
            }
            samples.insert(low, descriptor);
            groups.insert(low, Group { access: descriptor.access, members: [id].into() });
        }
        Some(groups)
    }

    /// The open files of an inode, by handle.
    fn opened(&self, inode: u64) -> BTreeMap<u64, KnownOpen> {
        let handles = self.files.select(|open| self.kernel.number(open.file.inode()) == inode);
        let Evidence { family, files, .. } = &mut *self.evidence.lock();
        let mut all = BTreeMap::new();
        for (handle, open) in handles {
            let Some(file) = files.get(&open.file.inode()) else { break };
            let opener = family.identify(open.opener);
            let locks = file.locks.iter().filter(|lock| lock.handle == Some(handle));
            let users = Processes::from_iter(locks.flat_map(|lock| &lock.lockers).copied().chain(opener));
            let traced = file.traces.get(&handle).map_or_else(|| users.clone(), |trace| trace | &users);
            let sure = if open.was_closed.load(SeqCst) { Processes::new() } else { users };
            all.insert(handle, KnownOpen { access: (open.readable, open.writable), sure, traced });
        }
        all
    }

    fn conclude(&self, trial: &Trial, began: Moment, sights: &Sights, assigned: &Assigned) -> LockHolders {
        let those = |is: &dyn Fn(&Sight) -> bool| -> Processes {
            sights.iter().filter(|(_, sight)| is(sight)).map(|(id, _)| *id).collect()
        };
        let mut finding = TraceFinding {
            having: Processes::new(),
            hidden: those(&|sight| matches!(sight, Sight::Hidden)),
            exiting: those(&|sight| matches!(sight, Sight::Exiting)),
        };
        let running = those(&|sight| !matches!(sight, Sight::Ended));
        let Evidence { family, files, .. } = &mut *self.evidence.lock();
        let mut named = LockHolders::new();
        for (inode, file) in files {
            let number = self.kernel.number(*inode);
            let mapping =
                those(&|sight| matches!(sight, Sight::Has { mapped, .. } if mapped.contains(&number)));
            for lock in &mut file.locks {
                finding.having = lock.lockers.clone();
                if let Some(handle) = lock.handle {
                    finding.having.extend(assigned.get(&handle).into_iter().flatten());
                    finding.having.extend(mapping.iter().filter(|id| lock.had.contains_key(id)));
                    lock.note_finding(family, &finding, began);
                    lock.judge(family, &trial.judged, &finding, trial.acquit_until);
                    if let Some(caller) = trial.caller.filter(|id| !finding.hidden.contains(id)) {
                        lock.note_lack(caller);
                    }
                }
                let others = running.difference(&finding.having).copied();
                let heirs = Processes::from_iter(others.filter(|id| lock.includes(family, *id)));
                let unseen = finding.hidden.union(&finding.exiting).filter(|id| lock.had.contains_key(id));
                let holders = finding.having.iter().chain(&heirs).chain(unseen).copied().collect();
                lock.note_holders(&holders);
                if !lock.is_unlocked {
                    let pids = finding.having.iter().chain(&heirs).filter_map(|id| family.pid(*id));
                    let has_hidden = lock.had.keys().any(|id| finding.hidden.contains(id));
                    let is_widened = lock.is_widened || (lock.handle.is_some() && has_hidden);
                    named.insert((*inode, lock.owner), (pids.collect(), is_widened.then_some(lock.uid)));
                }
            }
        }
        named
    }
}

fn descriptors(sights: &Sights) -> Vec<(ProcessId, Descriptor)> {
    let mut all = Vec::new();
    for (id, sight) in sights {
        all.extend(sight.descriptors().iter().map(|descriptor| (*id, *descriptor)));
    }
    all
}

fn descriptors_of(sights: &Sights, inode: u64) -> Vec<(ProcessId, Descriptor)> {
    descriptors(sights).into_iter().filter(|(_, descriptor)| descriptor.inode == inode).collect()
}

fn inodes_in(sights: &Sights) -> BTreeSet<u64> {
    descriptors(sights).into_iter().map(|(_, descriptor)| descriptor.inode).collect()
}

/// Without `groups`, each descriptor may belong to any open file with its access mode.
fn assign(
    groups: Option<Vec<Group>>,
    opened: &BTreeMap<u64, KnownOpen>,
    sights: &Sights,
    inode: u64,
) -> Assigned {
    if let Some(groups) = groups {
        return matching::assign(&groups, opened);
    }
    let all = descriptors_of(sights, inode);
    let having = |open: &KnownOpen| -> Processes {
        all.iter().filter(|(_, one)| one.access == open.access).map(|(id, _)| *id).collect()
    };
    opened.iter().map(|(handle, open)| (*handle, having(open))).collect()
}
