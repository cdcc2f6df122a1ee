//! The system calls that raise the events of an echo, and the weaker calls for when `answers` refuses them.
//!
//! Holds: each call names a descriptor of the private mount and at most one name, and follows no symlink. No
//! call is made before this program has recognised a request of the thread.

use std::cell::{Cell, LazyCell};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use rustix::fs::{
    self as sys, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, StatxFlags, Timespec, Timestamps,
};

use super::answers::LOOK_PERIOD;
use super::echo::{Echo, EchoName, EchoStep, Touch};
use super::state::{AnswerPlan, EchoState, LookupRole, REFUSED, Shift, Vacancy};
use super::vacancies::SPARE;
use super::{Inotify, dummies};
use crate::fs::kernel::{Dentry, number_of};
use crate::fuse::{Device, Errno, Inside, PrivateMount, Request};
use crate::runtime::{self, Instant};
use crate::types::FileKind;

/// Removing an extended attribute raises ATTRIB, and tells the kernel nothing about the inode.
const XATTR: &str = "trusted.pohmelfs.echo";
/// A watcher has scanned a new directory when it has asked nothing for this long.
const SCANNED: Duration = Duration::from_millis(25);
/// How often a name is freed for one event. Any lookup by another caller fills it again.
const VACANCIES_MAX: u32 = 32;

/// A name, and its open directory.
struct Spot {
    dir: OwnedFd,
    name: Dentry,
}

/// The echoing thread.
pub(super) struct Echoer<'e> {
    inotify: &'e Inotify,
    state: &'e EchoState,
    device: &'e Device,
    inside: Inside<'e>,
    /// The last error that no race with other changes explains.
    failure: Cell<Option<Errno>>,
}

/// While this value lives, the requests of its thread count as echoes.
struct EchoThread<'s>(&'s EchoState);

impl Drop for EchoThread<'_> {
    fn drop(&mut self) {
        self.0.thread.store(0, SeqCst);
    }
}

/// A path to an open file, for calls that take no `O_PATH` descriptor.
fn path_of(file: &OwnedFd) -> String {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd())
}

fn refresh(file: &OwnedFd) -> Result<(), Errno> {
    sys::statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS).map(drop)
}

impl Echoer<'_> {
    /// Runs `work` as in [`PrivateMount::with`]. Only one such thread may run at a time.
    pub(super) fn with(
        inotify: &Inotify,
        device: &Device,
        work: impl FnOnce(&Echoer<'_>) -> Result<(), Errno> + Send,
    ) -> Result<(), Errno> {
        PrivateMount::with(device, |mount| {
            let state = &inotify.state;
            *state.plan.lock() = AnswerPlan::default();
            state.has_stalled.store(false, SeqCst);
            state.thread.store(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned(), SeqCst);
            let _echoing = EchoThread(state);
            mount.knock()?;
            // Requests carry the thread's id in the PID namespace in which the filesystem was first mounted.
            if !state.plan.lock().is_heard {
                return Err(Errno::SRCH);
            }
            let echoer = Echoer { inotify, state, device, inside: mount.enter()?, failure: Cell::new(None) };
            work(&echoer)?;
            echoer.failure.get().map_or(Ok(()), Err)
        })
    }

    /// Prepares a new filesystem, and fails if echoes cannot work on this machine.
    pub(super) fn prepare(&self) -> Result<(), Errno> {
        if self.inside.mount.knock()? {
            self.inside.mount.make_writable()?;
        }
        sys::removexattr(path_of(&self.inside.open(Request::ROOT)?), XATTR)
    }

    /// Gives a watcher the time to watch a new directory.
    pub(super) fn wait_for_watcher(&self, deadline: Instant) {
        let mut before = None;
        while runtime::now() < deadline {
            let [begun, ended] = self.state.scan_counts.each_ref().map(|count| count.load(SeqCst));
            if before.replace(ended) == Some(begun) {
                return;
            }
            self.inside.sleep(SCANNED);
        }
    }

    /// Raises the events of an echo. False if the cluster does not answer: `echo` is then what is left to do.
    pub(super) fn raise(&self, echo: &mut Echo) -> bool {
        self.end_vacancy();
        // The kernel raises DELETE_SELF when it drops the last name of an inode that it knows to have no
        // links. It can open a directory only before that.
        if let Some((dir, FileKind::Dir)) = echo.loser {
            for dir in self.open_all(dir) {
                self.call(|| refresh(&dir));
            }
        }
        echo.advance(|echo| {
            let next = self.take_step(echo);
            self.end_vacancy();
            (!self.state.has_stalled.load(SeqCst)).then_some(next).inspect(|_| self.inotify.note_raised(echo))
        });
        if let Some((file, _)) = echo.loser.filter(|(_, kind)| *kind != FileKind::Dir) {
            for file in self.open_all(file) {
                self.call(|| refresh(&file).and_then(|()| sys::removexattr(path_of(&file), XATTR)));
            }
        }
        !self.state.has_stalled.load(SeqCst)
    }

    /// Returns the next step.
    fn take_step(&self, echo: &Echo) -> EchoStep {
        match &echo.step {
            EchoStep::Create(at) | EchoStep::Find(at) => {
                self.arrive(echo, at, |spot| self.create(echo, spot))
            }
            EchoStep::Remove(at) => self.leave(echo, at, |spot| self.remove(echo, spot)),
            EchoStep::Rename(from, to) => return self.rename(echo, from.as_ref(), to.as_ref()),
            EchoStep::Touch(at, touch) => self.touch(echo, at, *touch),
            EchoStep::Nudge => self.nudge(echo.number),
            EchoStep::Done => {}
        }
        EchoStep::Done
    }

    /// Makes a system call, unless the cluster is away.
    fn call<T>(&self, call: impl FnOnce() -> Result<T, Errno>) -> Option<T> {
        const RACES: [Errno; 11] = [
            REFUSED,
            Errno::STALE,
            Errno::NOENT,
            Errno::EXIST,
            Errno::BUSY,
            Errno::INVAL,
            Errno::NOTEMPTY,
            Errno::ISDIR,
            Errno::NOTDIR,
            Errno::TXTBSY,
            Errno::AGAIN,
        ];
        if self.state.has_stalled.load(SeqCst) {
            return None;
        }
        let done = self.inotify.call_between_moves(&self.inside, call);
        if let Err(error) = done
            && !RACES.contains(&error)
        {
            self.failure.set(Some(error));
        }
        done.ok()
    }

    /// Makes a system call with a plan, and returns the plan as the answers have left it.
    fn cued<T>(&self, plan: AnswerPlan, call: impl FnOnce() -> Result<T, Errno>) -> Option<(T, AnswerPlan)> {
        *self.state.plan.lock() = plan;
        let done = self.call(call);
        done.zip(Some(std::mem::take(&mut *self.state.plan.lock())))
    }

    fn plan(echo: &Echo, names: &[(&Spot, LookupRole)]) -> AnswerPlan {
        AnswerPlan {
            number: echo.number,
            loser: echo.loser.map(|loser| loser.0),
            dummy: dummies::new(echo.kind),
            is_old: matches!(echo.step, EchoStep::Find(_)),
            names: names.iter().map(|(spot, role)| (spot.name.clone(), *role)).collect(),
            ..AnswerPlan::default()
        }
    }

    /// Opens the nodes that the kernel has of an inode. Only a directory can have several.
    fn open_all(&self, number: u64) -> Vec<OwnedFd> {
        let nodes = self.inotify.kernel.possible_nodes(number);
        nodes.into_iter().filter_map(|node| self.call(|| self.inside.open(node))).collect()
    }

    fn spots(&self, (dir, name): &EchoName) -> Vec<Spot> {
        let spot =
            |node| Some(Spot { dir: self.call(|| self.inside.open(node))?, name: (node, name.clone()) });
        self.inotify.kernel.possible_nodes(*dir).into_iter().filter_map(spot).collect()
    }

    fn open_name(&self, spot: &Spot, plan: AnswerPlan) -> Option<OwnedFd> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        self.cued(plan, || sys::openat(&spot.dir, &*spot.name.1, flags, Mode::empty())).map(|(file, _)| file)
    }

    /// A name in a dummy directory. A rename from or to there raises only one of its two events.
    fn outside(&self) -> Option<Spot> {
        let dummy = dummies::new(FileKind::Dir);
        let name = format!("{SPARE}{dummy:x}").into_bytes().into();
        let spot = self.spots(&(Request::ROOT, name)).pop()?;
        let plan = AnswerPlan {
            dummy,
            names: vec![(spot.name.clone(), LookupRole::Dummy)],
            ..AnswerPlan::default()
        };
        Some(Spot { dir: self.open_name(&spot, plan)?, name: (dummy, spot.name.1) })
    }

    /// Makes the kernel drop a name that a program has looked at, but does not use. True if it has done so.
    fn prune(&self, spot: &Spot) -> bool {
        let Inotify { kernel, inodes, .. } = self.inotify;
        let held = kernel.named(&spot.name).filter(|node| !inodes.is_open(kernel.inode(*node)));
        held.is_some_and(|node| {
            let plan = AnswerPlan { prunes: Some((self.device.clone(), node)), ..AnswerPlan::default() };
            self.cued(plan, || self.inside.mount.knock());
            let is_dropped = kernel.named(&spot.name).is_none();
            if is_dropped {
                self.state.vacancy.lock().get_or_insert(Vacancy {
                    name: spot.name.clone(),
                    aside: None,
                    owner: None,
                });
            }
            is_dropped
        })
    }

    /// Reports a new name with `exact`, or else as a change of the inode.
    fn arrive(&self, echo: &Echo, at: &EchoName, exact: impl Fn(&Spot) -> bool) {
        let is_told = |spot: &Spot| {
            exact(spot)
                || match echo.kind {
                    FileKind::Dir => self.insist(spot, false, &exact),
                    _ => self.prune(spot) && exact(spot),
                }
        };
        if self.spots(at).iter().filter(|spot| !is_told(spot)).count() > 0 {
            self.touch(echo, at, Touch::Attrib);
            // A program that waits for complete files waits for MOVED_TO or CLOSE_WRITE.
            if echo.kind == FileKind::File && matches!(echo.step, EchoStep::Rename(..)) {
                self.touch(echo, at, Touch::Write);
            }
        }
    }

    /// Reports the end of a name with `exact`, or else as a change of what the kernel has under that name.
    fn leave(&self, echo: &Echo, at: &EchoName, exact: impl Fn(&Spot) -> bool) {
        for spot in self.spots(at).iter().filter(|spot| !exact(spot)) {
            let held = self.inotify.kernel.named(&spot.name);
            let is_told = match echo.kind {
                FileKind::Dir => self.insist(spot, true, &exact),
                _ => held == Some(echo.number) && !self.look_up(spot) && exact(spot),
            };
            if !is_told {
                self.nudge(held.unwrap_or(echo.number));
            }
        }
    }

    /// Looks a name up as any program would, which corrects what the kernel has there. True if it exists.
    fn look_up(&self, spot: &Spot) -> bool {
        self.open_name(spot, AnswerPlan::default()).and_then(|file| self.call(|| refresh(&file))).is_some()
    }

    /// Reports that a directory arrives or `leaves`, although the kernel has its name. No weaker event
    /// would make a recursive watcher enter or forget the directory.
    fn insist(&self, spot: &Spot, leaves: bool, exact: &dyn Fn(&Spot) -> bool) -> bool {
        let mut is_fresh = false;
        for attempt in 0..VACANCIES_MAX {
            if attempt > 0 {
                self.state.contended.store(spot.name.0, SeqCst);
                self.inside.sleep(LOOK_PERIOD * attempt);
            }
            let vacancy = self.vacate(spot, leaves);
            if vacancy.is_none() {
                self.look_up(spot);
            }
            let is_told = exact(spot);
            self.end_vacancy();
            self.state.contended.store(0, SeqCst);
            let was_fresh = std::mem::replace(&mut is_fresh, vacancy.is_none());
            // The name lives on. If this mount has made it, no later echo says so.
            if is_told
                && leaves
                && let Some(owner) = vacancy.and_then(|vacancy| vacancy.owner)
            {
                self.take_step(&Echo::of(
                    owner,
                    EchoStep::Find((number_of(spot.name.0), spot.name.1.clone())),
                ));
            }
            // If even a fresh name cannot be freed, a later change has overtaken this one.
            if is_told || (is_fresh && was_fresh) || self.state.has_stalled.load(SeqCst) {
                return is_told;
            }
        }
        self.failure.set(Some(Errno::BUSY));
        false
    }

    /// Moves the directory with this name aside. A file cannot move unheard, so it keeps the name unless
    /// the caller `drops_file`.
    fn vacate(&self, spot: &Spot, drops_file: bool) -> Option<Vacancy> {
        let kernel = &self.inotify.kernel;
        self.end_vacancy();
        if kernel.named(&spot.name).is_some_and(|node| kernel.is_dir(node)) {
            let spare = format!("{SPARE}{:x}", dummies::new(FileKind::Dir));
            self.shift(&spot.dir, spare.as_bytes(), Shift::Aside(spot.name.clone()));
        } else if drops_file {
            self.shift(&spot.dir, &spot.name.1, Shift::Drop);
        }
        self.state.vacancy.lock().clone()
    }

    /// Moves a directory back from its spare name. If the cluster is away, the next call does so.
    fn end_vacancy(&self) {
        let vacancy = self.state.vacancy.lock().clone();
        if let Some(Vacancy { name: (dir, name), aside: Some(node), .. }) = vacancy
            && let Some(dir) = self.call(|| self.inside.open(dir))
        {
            self.shift(&dir, &name, Shift::Back(node));
        }
        if !self.state.has_stalled.load(SeqCst) {
            *self.state.vacancy.lock() = None;
        }
    }

    /// This call always fails, but first it locks the directory and asks for the name.
    fn shift(&self, dir: &OwnedFd, name: &[u8], shift: Shift) {
        let plan = AnswerPlan { shift: Some(shift), ..AnswerPlan::default() };
        self.cued(plan, || sys::mkdirat(dir, name, Mode::empty()));
    }

    fn create(&self, echo: &Echo, spot: &Spot) -> bool {
        let made = self.cued(Self::plan(echo, &[(spot, LookupRole::Target)]), || match echo.kind {
            FileKind::Dir => sys::mkdirat(&spot.dir, &*spot.name.1, Mode::empty()),
            _ => sys::mknodat(&spot.dir, &*spot.name.1, FileType::RegularFile, Mode::empty(), 0),
        });
        made.is_some()
    }

    /// Removes a dummy. With the real inode, the kernel would end its watches even if it has other names.
    fn remove(&self, echo: &Echo, spot: &Spot) -> bool {
        let flags = if echo.kind == FileKind::Dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        let plan = Self::plan(echo, &[(spot, LookupRole::Source)]);
        self.cued(plan, || sys::unlinkat(&spot.dir, &*spot.name.1, flags)).is_some()
    }

    fn rename(&self, echo: &Echo, from: Option<&EchoName>, to: Option<&EchoName>) -> EchoStep {
        *self.state.true_place.lock() = None;
        let is_real = from.zip(to).and_then(|(from, to)| {
            self.rename_whole(echo, from, to).or_else(|| {
                let place = self.state.true_place.lock().take()?;
                self.rename_whole(echo, from, &place)
            })
        });
        if is_real.is_none() {
            let outside = LazyCell::new(|| self.outside());
            let half =
                |from: &Spot, to: &Spot| self.move_name(echo, (from, LookupRole::Source), to).is_some();
            if let Some(from) = from {
                self.leave(echo, from, |spot| outside.as_ref().is_some_and(|outside| half(spot, outside)));
                return EchoStep::Rename(None, to.cloned());
            }
            if let Some(to) = to {
                self.arrive(echo, to, |spot| outside.as_ref().is_some_and(|outside| half(outside, spot)));
            }
        }
        // In place of MOVE_SELF. A file that the kernel has under its new name has had a weaker event, or
        // was found there just now.
        let is_found = || to.is_some_and(|to| self.inotify.kernel.named(to) == Some(echo.number));
        if is_real != Some(true) && echo.kind != FileKind::Dir && !is_found() {
            EchoStep::Nudge
        } else {
            EchoStep::Done
        }
    }

    /// Raises both events with one call. Returns whether the real inode was moved.
    fn rename_whole(&self, echo: &Echo, from: &EchoName, to: &EchoName) -> Option<bool> {
        let [source] = <[Spot; 1]>::try_from(self.spots(from)).ok()?;
        let mut targets = self.spots(to);
        if targets.is_empty() && self.inotify.kernel.named(&source.name).is_some() {
            let (dir, _) =
                self.cued(AnswerPlan { fetches: true, ..AnswerPlan::default() }, || self.inside.open(to.0))?;
            targets.push(Spot { dir, name: to.clone() });
        }
        let [target] = <[Spot; 1]>::try_from(targets).ok()?;
        let attempt = || self.move_name(echo, (&source, LookupRole::Mover), &target);
        attempt().or_else(|| self.prune(&target).then(attempt)?)
    }

    fn move_name(&self, echo: &Echo, (from, role): (&Spot, LookupRole), to: &Spot) -> Option<bool> {
        let plan = Self::plan(echo, &[(from, role), (to, LookupRole::Target)]);
        self.state.rename_count.fetch_add(1, SeqCst);
        let moved = self.cued(plan, || sys::renameat(&from.dir, &*from.name.1, &to.dir, &*to.name.1));
        self.state.rename_count.fetch_add(1, SeqCst);
        // A rename between two names of one inode succeeds without a request.
        moved.filter(|(_, plan)| plan.granted.len() == 2).map(|(_, plan)| plan.is_real)
    }

    fn nudge(&self, number: u64) {
        for file in self.open_all(number) {
            self.touch_file(&file, Touch::Attrib);
        }
    }

    /// Touches the real inode if the kernel has it, because it may have watchers of its own.
    fn touch(&self, echo: &Echo, at: &EchoName, touch: Touch) {
        let mut spots = self.spots(at);
        if self.open_all(echo.number).is_empty() && !spots.is_empty() {
            spots.retain(|spot| !self.touch_dummy(echo, spot, touch));
            if spots.is_empty() {
                return;
            }
        }
        let is_meant = |file: &OwnedFd| {
            let found = sys::statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
            found.is_ok_and(|found| found.stx_ino == echo.number)
        };
        let named = spots
            .iter()
            .filter_map(|spot| self.open_name(spot, Self::plan(echo, &[(spot, LookupRole::Real)])));
        let named: Vec<_> = named.filter(is_meant).collect();
        for file in if named.is_empty() { self.open_all(echo.number) } else { named } {
            if !self.touch_real(echo.number, &file, touch) {
                self.touch_file(&file, Touch::Attrib);
            }
        }
    }

    fn touch_dummy(&self, echo: &Echo, spot: &Spot, touch: Touch) -> bool {
        let Some(file) = self.open_name(spot, Self::plan(echo, &[(spot, LookupRole::Dummy)])) else {
            return false;
        };
        let found = sys::statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        // A lookup would drop the dummy's name, and watchers with IN_EXCL_UNLINK would then hear nothing.
        self.state.withheld.store(echo.number, SeqCst);
        let is_touched = found.is_ok_and(|found| dummies::is_dummy(found.stx_ino))
            && !self.inotify.kernel.has(self.inotify.kernel.inode(echo.number))
            && self.touch_file(&file, touch);
        self.state.withheld.store(0, SeqCst);
        is_touched
    }

    fn touch_real(&self, number: u64, file: &OwnedFd, touch: Touch) -> bool {
        let inode = self.inotify.kernel.inode(number);
        let is_harmless = match touch {
            Touch::Attrib => true,
            // This call sets the kernel's size of the file, on which a writer's appends and mappings depend.
            Touch::Modify => {
                self.inotify.files.find(|open| open.writable && open.file.inode() == inode).is_none()
            }
            Touch::Write => {
                // Flag first, then look; the start of a program does both in the other order.
                self.state.writing.store(number, SeqCst);
                !self.state.programs.lock().values().any(|program| *program == number)
            }
        };
        let is_touched = is_harmless && self.touch_file(file, touch);
        self.state.writing.store(0, SeqCst);
        if self.state.withheld.load(SeqCst) != 0 {
            self.call(|| refresh(file));
            self.state.withheld.store(0, SeqCst);
        }
        is_touched
    }

    fn touch_file(&self, file: &OwnedFd, touch: Touch) -> bool {
        let path = path_of(file);
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let touched = self.call(|| match touch {
            Touch::Attrib => sys::removexattr(path, XATTR),
            Touch::Modify => {
                let times = Timestamps {
                    last_access: time(sys::UTIME_OMIT),
                    last_modification: time(sys::UTIME_NOW),
                };
                sys::utimensat(CWD, path, &times, AtFlags::empty())
            }
            Touch::Write => {
                let writer =
                    sys::open(path, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
                sys::fallocate(writer, FallocateFlags::KEEP_SIZE, 0, 1)
            }
        });
        touched.is_some()
    }
}
