//! Answers the requests of an echo, and keeps other callers from noticing one.
//!
//! Holds: of an echo's requests, only those that read are passed on. A name is taken from the kernel only
//! after the cluster has said that it is wrong, or by `vacancies`.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use super::state::{LookupRole, REFUSED};
use super::{Interceptor, dummies};
use crate::fs::TTL;
use crate::fs::convert::{errno, flag};
use crate::fs::kernel::{Dentry, number_of};
use crate::fuse::{Answer, Attr, Entry, Errno, Interrupt, Op, OpenFlags, Opened, Request, Statfs};
use crate::runtime;
use crate::types::FileKind;

/// Longest wait for the cluster: enough for an election. An echo may hold the lock of a directory meanwhile.
const PATIENCE: Duration = Duration::from_secs(3);
/// Longest wait of another caller for an echo, which may in turn wait for a lock of that caller.
const WITHHELD_MAX: Duration = Duration::from_secs(5);
/// Longest search for the name of a directory. Below `PATIENCE`, so that a huge parent is no outage.
const SEARCH_MAX: Duration = Duration::from_secs(1);
/// How long the kernel may take to report that it has dropped a node.
const FORGET_PATIENCE: Duration = Duration::from_millis(20);
/// Pause between two looks at a flag.
pub(super) const LOOK_PERIOD: Duration = Duration::from_millis(1);
/// The handle of a file that an echo has opened. No real file gets it.
const NO_HANDLE: u64 = u64::MAX;

/// Waits for at most `patience` while a condition holds. False if it did not hold at first.
pub(super) async fn wait_while(patience: Duration, holds: impl Fn() -> bool) -> bool {
    let deadline = runtime::now() + patience;
    let mut has_waited = false;
    while holds() && runtime::now() < deadline {
        runtime::sleep(LOOK_PERIOD).await;
        has_waited = true;
    }
    has_waited
}

async fn wait_for(flag: &AtomicU64, number: u64) -> bool {
    wait_while(WITHHELD_MAX, || flag.load(SeqCst) == number).await
}

pub(super) const fn uncached(node: u64, attr: Attr) -> Answer {
    Answer::Entry(Entry { inode: node, generation: 0, attr, entry_ttl: TTL, attr_ttl: TTL })
}

fn name_made_by(request: &Request) -> Option<Dentry> {
    match &request.op {
        Op::Symlink { name, .. }
        | Op::Mknod { name, .. }
        | Op::Mkdir { name, .. }
        | Op::Create { name, .. }
        | Op::Link { name, .. } => Some((request.inode, name[..].into())),
        Op::Rename { new_parent, new_name, .. } => Some((*new_parent, new_name[..].into())),
        _ => None,
    }
}

impl Interceptor<'_> {
    /// Answers any request of a mount with `-o notify`.
    pub(in crate::fs) async fn serve(self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let state = &self.inotify.state;
        // The kernel may send these for other programs from any thread.
        let is_foreign = matches!(
            request.op,
            Op::Write { from_cache: true, .. } | Op::Release { .. } | Op::Releasedir { .. }
        );
        if is_foreign || !state.is_echo(request.caller.pid) {
            return self.serve_beside_echoes(request, interrupt).await;
        }
        let is_named = matches!(&request.op, Op::Lookup { name } if name != ".");
        match runtime::timeout(PATIENCE, Box::pin(self.serve_echo(request, interrupt))).await {
            Err(_) | Ok(Err(Errno::TIMEDOUT)) => {
                state.has_stalled.store(true, SeqCst);
                Err(REFUSED)
            }
            Ok(Err(error)) if is_named && error != Errno::NOENT => Err(REFUSED),
            Ok(answer) => answer,
        }
    }

    async fn serve_beside_echoes(&self, mut request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let state = &self.inotify.state;
        self.pass_vacancy(&mut request).await;
        let made = name_made_by(&request);
        let node = request.inode;
        let rename_count = state.rename_count.load(SeqCst);
        let runs = matches!(request.op, Op::Open { flags, .. } if flags & flag::TO_RUN != 0);
        if let Op::Release { handle, .. } = request.op {
            state.programs.lock().remove(&handle);
        }
        let scans = matches!(request.op, Op::Lookup { .. } | Op::Getattr { .. } | Op::Readdir { .. });
        state.scan_counts[0].fetch_add(scans.into(), SeqCst);
        let answer = self.serve_moving(request, interrupt).await;
        state.scan_counts[1].fetch_add(scans.into(), SeqCst);
        let mut answer = answer?;
        if let Some(name) = made
            && let Some(attr) =
                self.inotify.kernel.named(&name).and_then(|node| self.inotify.kernel.last_attr(node))
        {
            self.inotify.note_known(number_of(name.0), &name.1, (attr.inode, attr.kind));
        }
        match &mut answer {
            // A file that is open for writing cannot be run.
            Answer::Open(opened) if runs => {
                state.programs.lock().insert(opened.handle, node);
                wait_for(&state.writing, node).await;
            }
            Answer::Attr { attr, ttl } => {
                *ttl = if wait_for(&state.withheld, attr.inode).await { TTL } else { *ttl };
            }
            Answer::Entry(entry) => {
                let is_late = wait_for(&state.withheld, entry.attr.inode).await;
                // A rename would carry the time to live to another name.
                if is_late || state.rename_count.load(SeqCst) != rename_count & !1 {
                    entry.entry_ttl = TTL;
                    entry.attr_ttl = TTL;
                }
            }
            _ => {}
        }
        Ok(answer)
    }

    async fn serve_echo(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let node = request.inode;
        let is_dummy = dummies::is_dummy(request.inode);
        let shift = self.inotify.state.plan.lock().shift.clone();
        if let (Op::Lookup { name }, Some(shift)) = (&request.op, shift) {
            return Box::pin(self.shift(shift, (node, name[..].into()), request, interrupt)).await;
        }
        match &request.op {
            Op::Statfs => Ok(self.hear_knock().await),
            Op::Lookup { name } => self.look_up_for_echo((node, name[..].into()), request, interrupt).await,
            Op::Getattr { .. } | Op::Setattr(_) if is_dummy => Ok(dummies::attributes(node)),
            Op::GetXattr { .. } if is_dummy => Err(Errno::NODATA),
            Op::Getattr { .. } => {
                self.true_attr(node, request, interrupt).await.map(|(attr, ttl)| Answer::Attr { attr, ttl })
            }
            Op::Setattr(_) => {
                // The kernel takes this answer however late it is. So others wait until the echo has asked
                // once more.
                self.inotify.state.withheld.store(number_of(node), SeqCst);
                let (attr, _) = self.true_attr(node, request, interrupt).await?;
                if let Some(kernel) = self.inotify.inodes.kernel(self.inotify.kernel.inode(node)) {
                    kernel.attrs_forced(attr.size);
                }
                Ok(Answer::Attr { attr, ttl: TTL })
            }
            // The kernel lists a directory to find the name of a subdirectory that it has without one.
            Op::Opendir { flags } => {
                let op = Op::Opendir { flags: flags | flag::NO_ATIME };
                self.serve_as_reader(Request { op, ..request }, interrupt).await
            }
            Op::Readdir { .. } => self.serve_as_reader(request, interrupt).await,
            Op::GetXattr { .. } => self.next.serve(request, interrupt).await,
            _ => self.pretend(&request),
        }
    }

    /// Passes on a request of an echo that reads a directory.
    async fn serve_as_reader(&self, mut request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let reader =
            self.inotify.reader_of(self.inotify.kernel.inode(request.inode)).await.map_err(|e| errno(&e))?;
        request.caller.uid = reader.cred().uid;
        request.caller.gid = reader.cred().gid;
        Box::pin(self.next.serve(request, interrupt)).await
    }

    /// Answers a request for a change without making it.
    fn pretend(&self, request: &Request) -> Result<Answer, Errno> {
        let call = self.inotify.kernel.begin(request);
        let plan = self.inotify.state.plan.lock();
        let is_granted = !plan.names.is_empty() && plan.granted.len() == plan.names.len();
        match request.op {
            Op::Mknod { .. } | Op::Mkdir { .. } if is_granted => Ok(dummies::entry(plan.dummy)),
            Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } if is_granted => {
                // Another caller may have found a real inode under a dummy's name by now. That one lives on.
                if plan.is_real {
                    call.end(&mut Ok(Answer::Done));
                }
                Ok(Answer::Done)
            }
            Op::Open { .. } => {
                let flags =
                    OpenFlags { direct_io: true, keep_cache: true, no_flush: true, ..OpenFlags::default() };
                Ok(Answer::Open(Opened { handle: NO_HANDLE, flags }))
            }
            Op::RemoveXattr { .. } | Op::Fallocate { .. } | Op::Flush { .. } => Ok(Answer::Done),
            _ => Err(REFUSED),
        }
    }

    async fn hear_knock(&self) -> Answer {
        let prunes = self.inotify.state.plan.lock().prunes.take();
        // Older kernels refuse this.
        if let Some((device, node)) = prunes
            && runtime::blocking("mount-prune", move || device.prune(node)).await.is_ok()
        {
            wait_while(FORGET_PATIENCE, || self.inotify.kernel.has(self.inotify.kernel.inode(node))).await;
        }
        self.inotify.state.plan.lock().is_heard = true;
        Answer::Statfs(Statfs::default())
    }

    /// The attributes that any caller would get. An inode that is gone has its last ones, without links.
    pub(super) async fn true_attr(
        &self,
        node: u64,
        request: Request,
        interrupt: Interrupt,
    ) -> Result<(Attr, Duration), Errno> {
        let request = Request { inode: node, op: Op::Getattr { handle: None }, ..request };
        match self.next.serve(request, interrupt).await {
            Ok(Answer::Attr { attr, ttl }) => Ok((attr, ttl)),
            Err(Errno::STALE | Errno::NOENT) => {
                Ok((Attr { nlink: 0, ..self.inotify.kernel.last_attr(node).ok_or(REFUSED)? }, TTL))
            }
            other => Err(other.err().unwrap_or(REFUSED)),
        }
    }

    /// The `st_ino` of the inode that has a name now, and whether that is a file with several names.
    pub(super) async fn true_child(&self, (dir, name): &Dentry) -> Result<Option<(u64, bool)>, Errno> {
        if dummies::is_dummy(*dir) {
            return Ok(None);
        }
        let dir = self.inotify.kernel.inode(*dir);
        let name = crate::fs::name(name)?;
        let found =
            Box::pin(async { self.inotify.reader_of(dir).await?.child_with_ttl(dir, name).await }).await;
        match found.map_err(|e| errno(&e)) {
            Ok((attr, _)) => Ok(Some((
                self.inotify.kernel.number(attr.inode),
                attr.kind == FileKind::File && attr.nlink > 1,
            ))),
            Err(Errno::NOENT | Errno::STALE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// After an eviction, the kernel may have names that are not noted.
    fn may_be_unnoted(&self, name: &Dentry) -> bool {
        self.inotify.kernel.has_evicted()
            && self.inotify.state.vacancy.lock().as_ref().is_none_or(|vacancy| vacancy.name != *name)
    }

    async fn look_up_for_echo(
        &self,
        name: Dentry,
        request: Request,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        let state = &self.inotify.state;
        let kernel = &self.inotify.kernel;
        let (role, number, dummy, fetches, is_old) = {
            let mut plan = state.plan.lock();
            plan.granted.retain(|other| *other != name);
            let role = plan.names.iter().find(|(other, _)| *other == name).map(|(_, role)| *role);
            (role, plan.number, plan.dummy, plan.fetches, plan.is_old)
        };
        let role = match role {
            // Nobody watches an inode that the kernel does not have.
            None if *name.1 == *b"." && !fetches => return Err(Errno::STALE),
            None => return self.serve_as_reader(request, interrupt).await,
            // The kernel may have the snapshots under this name.
            Some(_) if self.next.snapshots().concerns(&request) => return Err(REFUSED),
            Some(role) => role,
        };
        let call = kernel.begin(&request);
        let held = kernel.named(&name);
        let is_unsure = self.may_be_unnoted(&name);
        let now = if held.is_some() || is_unsure || role == LookupRole::Real {
            self.true_child(&name).await?
        } else {
            None
        };
        match (role, held, now) {
            (LookupRole::Real, _, Some((now, _))) if now == number => {
                return self.serve_as_reader(request, interrupt).await;
            }
            (LookupRole::Real, ..) | (LookupRole::Dummy, Some(_), _) => return Err(REFUSED),
            (LookupRole::Dummy, None, _) => {
                let is_free = now.is_none_or(|(now, _)| now == number)
                    && !kernel.has(self.inotify.kernel.inode(number));
                return if is_free { Ok(dummies::entry(dummy)) } else { Err(REFUSED) };
            }
            (_, Some(held), Some((now, _))) if number_of(held) == now => return Err(REFUSED),
            (LookupRole::Target, None, Some((_, false))) if !is_old && !kernel.has_evicted_lately(&name) => {}
            // The true answer fails the call, and notes the name for the echoes that follow.
            (_, None, Some(_)) => return self.serve_as_reader(request, interrupt).await,
            (LookupRole::Mover, Some(held), _)
                if number_of(held) == number && kernel.is_at(held, &name) == Some(true) =>
            {
                let (attr, _) = self.true_attr(held, request, interrupt).await?;
                if attr.kind == FileKind::Dir && attr.nlink > 0 {
                    Box::pin(self.check_target(number)).await?;
                }
                kernel.count(held, &attr);
                let mut plan = state.plan.lock();
                plan.granted.push(name);
                plan.is_real = true;
                return Ok(uncached(held, attr));
            }
            (_, Some(held), _) => self.check_unneeded(held, &name).await?,
            (_, None, None) => {}
        }
        call.end(&mut Err(Errno::NOENT));
        state.plan.lock().granted.push(name);
        if role == LookupRole::Target { Err(Errno::NOENT) } else { Ok(dummies::entry(dummy)) }
    }

    /// Fails unless a directory has the name to which the echo moves it. The next lookup of a wrong name
    /// would detach the mounts inside.
    async fn check_target(&self, number: u64) -> Result<(), Errno> {
        let state = &self.inotify.state;
        let target = state.plan.lock().names.iter().find(|(_, role)| *role == LookupRole::Target).cloned();
        if self.true_child(&target.ok_or(REFUSED)?.0).await?.is_some_and(|(now, _)| now == number) {
            return Ok(());
        }
        // Without the place, the event is a weaker one.
        if let Ok(Ok(place)) = runtime::timeout(
            SEARCH_MAX,
            Box::pin(self.inotify.place_of_dir(self.inotify.kernel.inode(number))),
        )
        .await
        {
            *state.true_place.lock() = place;
        }
        Err(REFUSED)
    }

    /// Fails if a program may depend on a wrong name: a directory or an open file that has only moved would
    /// read as deleted, and mounts inside would be detached.
    async fn check_unneeded(&self, node: u64, name: &Dentry) -> Result<(), Errno> {
        let kernel = &self.inotify.kernel;
        let inode = self.inotify.kernel.inode(node);
        let is_unneeded = if kernel.last_attr(node).is_some_and(|attr| attr.kind != FileKind::Dir) {
            !self.inotify.inodes.is_open(inode) || self.inotify.state.plan.lock().loser == Some(node)
        } else {
            kernel.is_at(node, name) == Some(false)
        };
        if is_unneeded {
            return Ok(());
        }
        match Box::pin(self.inotify.client.getattr(inode)).await.map_err(|e| errno(&e)) {
            Ok(attr) if attr.nlink > 0 => Err(REFUSED),
            Ok(_) | Err(Errno::STALE | Errno::NOENT) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
