//! Gives the long TTL to names of files, to their attributes, and to missing names.
//!
//! `serve` and `dirs` pass each answer here after the short TTL has been noted. Directories keep the short
//! TTL, because they are the gates (`name_gate`). So do the attributes of open files, which are the gates of
//! cached reads, and special files, which the kernel opens without a request.
//!
//! Holds: a long answer comes from leased records, and its lease has not ended when it is noted. While any
//! is noted, the leases are kept alive, so that a recall also reaches descriptors that pass no directory.
//! (Decision 0119.)

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::long_ttl::{LIFE, LongTtls};
use super::nodes::{Dentry, number_of};
use super::{Arrival, KernelCache};
use crate::client::{Client, SLACK};
use crate::fs::open_files::OpenInodes;
use crate::fs::{Common, TTL};
use crate::fuse::{Answer, Attr, Entry, Errno, Negotiated, Op, Request};
use crate::runtime::{self, Instant};
use crate::types::{FileKind, InodeId, Name, Timestamp};

/// An inode is at rest this many nanoseconds after its last change. Until then, more changes are likely.
const AT_REST: u64 = 1_000_000_000;
/// Time between two looks at the leases.
const PERIOD: Duration = Duration::from_millis(500);
/// If the leases cannot be renewed within this time, all long names are expired.
const RENEWAL_MAX: Duration = Duration::from_secs(1);
/// Time between two searches for names whose life is over.
const SWEEP_PERIOD: Duration = Duration::from_secs(5);
/// An attempt to hand the mount over stops long TTLs for this time, which is longer than the attempt.
const HANDOVER_PAUSE: Duration = Duration::from_secs(30);

/// Which answers may get the long TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    #[default]
    Nothing,
    /// The kernel cannot expire a name without dropping it, which would detach a mount on an unchanged name.
    MissingNames,
    AllNames,
}

#[derive(Debug, Default)]
struct Offer {
    scope: Scope,
    paused_until: Option<Instant>,
    /// When this mount last changed something that an answer under way could undo in the kernel.
    changed: Option<Instant>,
}

/// The part of a request that matters for the long TTL of its answer.
pub(super) enum Subject {
    Name(Bytes),
    Attrs,
    Open,
    /// The request changes attributes. The kernel would still take older ones from an answer under way.
    Change,
    Rename,
    Other,
}

impl Subject {
    pub(super) fn of(request: &Request) -> Self {
        match &request.op {
            Op::Lookup { name } if !matches!(&name[..], b"." | b"..") => Self::Name(name.clone()),
            Op::Getattr { .. } => Self::Attrs,
            Op::Open { .. } => Self::Open,
            Op::Setattr(_) | Op::SetXattr { .. } | Op::RemoveXattr { .. } => Self::Change,
            Op::Rename { .. } => Self::Rename,
            _ => Self::Other,
        }
    }
}

/// Chooses the answers that get the long TTL.
#[derive(Debug)]
pub(in crate::fs) struct LongNames {
    /// Locked after the state of `kernel`, if both are needed.
    offer: Mutex<Offer>,
    maps_users: bool,
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
}

impl LongNames {
    pub(in crate::fs) fn new(common: &Common) -> Self {
        Self {
            offer: Mutex::default(),
            maps_users: common.maps_users,
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
        }
    }

    /// Begins to give long TTLs. A key that is bound to users gets none, because the kernel would let root
    /// use them (`search_rights`).
    pub(in crate::fs) fn agreed(&self, negotiated: Negotiated) {
        self.kernel.set_expires_names(negotiated.expires_names());
        self.offer.lock().scope = match () {
            () if self.maps_users => Scope::Nothing,
            () if negotiated.expires_names() => Scope::AllNames,
            () => Scope::MissingNames,
        };
    }

    /// Call this before an answer is noted. No answer under way then gets a long TTL that hides the change.
    pub(super) fn note_request(&self, subject: &Subject) {
        if matches!(subject, Subject::Change | Subject::Rename) {
            self.offer.lock().changed = Some(runtime::now());
        }
    }

    /// Call this after an answer is noted.
    pub(super) fn prolong(&self, arrival: Arrival, subject: Subject, answer: &mut Result<Answer, Errno>) {
        match (subject, &mut *answer) {
            (Subject::Name(name), Ok(Answer::Entry(entry))) => self.prolong_entry(arrival, &name, entry),
            (Subject::Name(name), Err(Errno::NOENT)) if self.keeps_missing(arrival, &name) => {
                *answer = Ok(Answer::Entry(missing()));
            }
            (Subject::Attrs, Ok(Answer::Attr { attr, ttl })) => self.prolong_attrs(arrival, attr, ttl),
            (Subject::Open, Ok(_)) => self.opened(arrival.node),
            (_, Ok(Answer::Create(entry, _))) => self.opened(entry.inode),
            (Subject::Change, _) => self.changed(arrival.node),
            _ => {}
        }
    }

    /// As [`LongNames::prolong`], for one entry of a lookup or a listing.
    pub(in crate::fs) fn prolong_entry(&self, arrival: Arrival, name: &[u8], entry: &mut Entry) {
        let Entry { inode: node, attr, entry_ttl, attr_ttl, .. } = entry;
        // The mount could not learn when a thread of another PID namespace has stored the answer.
        if matches!(attr.kind, FileKind::File | FileKind::Symlink)
            && !entry_ttl.is_zero()
            && is_at_rest(attr)
            && arrival.thread != 0
            && self.is_only_leased(self.kernel.inode(*node))
            && !self.client.is_delegated(self.kernel.inode(arrival.node))
            && self.give(arrival, (arrival.node, name.into()), Some(*node))
        {
            *entry_ttl = LIFE;
        }
        self.prolong_attrs(arrival, attr, attr_ttl);
    }

    fn prolong_attrs(&self, arrival: Arrival, attr: &Attr, ttl: &mut Duration) {
        let node = attr.inode;
        let inode = self.kernel.inode(node);
        if ttl.is_zero() {
            return;
        }
        if attr.kind == FileKind::Dir {
            // The TTL may come from a delegation, and the names in the directory depend on leases.
            if self.kernel.has_long_names(node) && !self.client.has_leases_for(*ttl + SLACK) {
                *ttl = TTL;
            }
            return;
        }
        let has_name = self.kernel.state.read().long_ttls.has_file(node);
        if !has_name || self.inodes.get(inode).is_some() || !self.is_only_leased(inode) {
            return;
        }
        let long = self.note(arrival, Scope::AllNames, |long_ttls| long_ttls.give_attrs(node, arrival.at));
        // Note first, then look; an open does both in the other order.
        if let Some(long) = long.flatten()
            && self.inodes.get(inode).is_none()
        {
            *ttl = long.max(*ttl);
        }
    }

    fn keeps_missing(&self, arrival: Arrival, name: &[u8]) -> bool {
        let dir = self.kernel.inode(arrival.node);
        self.kernel.last_attr(arrival.node).is_some_and(|attr| is_at_rest(&attr))
            && self.is_only_leased(dir)
            && Name::new(name).is_ok_and(|name| self.client.is_known_missing(dir, name))
            && self.give(arrival, (arrival.node, name.into()), None)
    }

    /// True if a recall precedes each change of an inode that does not come through the kernel.
    fn is_only_leased(&self, inode: InodeId) -> bool {
        !self.client.is_delegated(inode) && self.client.has_lease(Some(inode))
    }

    fn give(&self, arrival: Arrival, name: Dentry, file: Option<u64>) -> bool {
        let scope = if file.is_some() { Scope::AllNames } else { Scope::MissingNames };
        self.note(arrival, scope, |long_ttls| long_ttls.give(name, file, runtime::now())) == Some(true)
    }

    /// Runs `give` if the answer to a request may have a long TTL of this scope.
    fn note<T>(&self, arrival: Arrival, scope: Scope, give: impl FnOnce(&mut LongTtls) -> T) -> Option<T> {
        let mut state = self.kernel.state.write();
        let offer = self.offer.lock();
        let is_offered = scope <= offer.scope && offer.paused_until.max(offer.changed) < Some(arrival.at);
        drop(offer);
        // A change through one node of a directory would not reach the names in another one.
        let is_single = arrival.node == number_of(arrival.node) && state.nodes.is_single(arrival.node);
        if !is_offered || !is_single || state.has_echoes || !state.answers.is_undisturbed(arrival) {
            return None;
        }
        let was_empty = state.long_ttls.len() == 0;
        let given = give(&mut state.long_ttls);
        state.answers.note_long(arrival);
        self.kernel.send_barriers(state);
        if was_empty {
            self.kernel.has_long_ttls.notify_one();
        }
        Some(given)
    }

    fn opened(&self, file: u64) {
        let has_name = self.kernel.state.read().long_ttls.has_file(file);
        if has_name {
            self.kernel.doubt(|long_ttls| long_ttls.opened(file));
        }
    }

    fn changed(&self, file: u64) {
        let has_attrs = self.kernel.state.read().long_ttls.has_attrs(file);
        if has_attrs {
            self.kernel.doubt(|long_ttls| long_ttls.void_attrs(file));
        }
    }

    /// Returns when the kernel has nothing with the long TTL, and gives none for a while.
    pub(in crate::fs) async fn end_all(&self) {
        self.offer.lock().paused_until = Some(runtime::now() + HANDOVER_PAUSE);
        self.kernel.doubt(LongTtls::doubt_all);
        while self.kernel.state.read().long_ttls.len() > 0 {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Renews the leases while there are long names, and forgets those whose life is over. Never returns.
    pub(in crate::fs) async fn keep_leases(&self) {
        let mut swept = runtime::now();
        loop {
            if self.kernel.state.read().long_ttls.len() == 0 {
                self.kernel.has_long_ttls.notified().await;
            }
            runtime::sleep(PERIOD).await;
            self.kernel.doubt(|long_ttls| long_ttls.doubt_renamed(runtime::now()));
            if !self.client.renew_leases(RENEWAL_MAX).await {
                self.kernel.doubt(LongTtls::doubt_all);
            }
            if swept.elapsed() >= SWEEP_PERIOD {
                swept = runtime::now();
                self.kernel.state.write().long_ttls.sweep(swept);
            }
        }
    }
}

fn is_at_rest(attr: &Attr) -> bool {
    runtime::wall_clock().0.abs_diff(attr.ctime.0) >= AT_REST
}

/// The answer that a name is missing, for the long TTL. The kernel ignores the attributes.
const fn missing() -> Entry {
    let never = Timestamp(0);
    let attr = Attr {
        inode: 0,
        kind: FileKind::File,
        mode: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        blocks: 0,
        block_size: 0,
        atime: never,
        mtime: never,
        ctime: never,
        btime: never,
    };
    Entry { inode: 0, generation: 0, attr, entry_ttl: LIFE, attr_ttl: TTL }
}
