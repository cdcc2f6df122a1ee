//! Events: what commands have done below marked directories. `feed` makes, keeps and shows them.
//!
//! Holds: an event has its paths and their permissions as of its command, so it needs no later state.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::namespace::store::acl::Extended;
use crate::types::audit::{AuditOrigin, Deed, Effect, Stamp};
use crate::types::feed::ChangeKind;
use crate::types::{FileKind, InodeId, Name, SessionId, Timestamp};

/// A directory on the way to a name.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::namespace) struct Ancestor {
    pub(in crate::namespace) id: InodeId,
    /// When its mark began, if that covers the name.
    pub(in crate::namespace) mark: Option<Timestamp>,
    /// `None` for the first of a way, and where no reader needs it.
    pub(in crate::namespace) name: Option<Name>,
    /// Mode, owner and group.
    pub(in crate::namespace) rights: (u32, u32, u32),
    pub(in crate::namespace) acl: Option<Box<Extended>>,
}

/// The directories from the root down to that of a name.
pub(in crate::namespace) type Ancestry = Arc<[Ancestor]>;

/// A name below a marked directory.
pub(in crate::namespace) type Site = (Ancestry, Name);

/// One change, for all readers.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    pub(in crate::namespace) kind: ChangeKind,
    pub(in crate::namespace) session: SessionId,
    pub(in crate::namespace) file: (InodeId, FileKind),
    /// `None` if a rename leads to a place that nobody watches.
    pub(in crate::namespace) at: Option<Site>,
    pub(in crate::namespace) from: Option<Site>,
    pub(in crate::namespace) replaced: Option<(InodeId, FileKind)>,
    /// True if the removed or replaced inode still has a name.
    pub(in crate::namespace) lives_on: bool,
    /// A directory before and after a change of its permissions.
    pub(in crate::namespace) permissions: Option<Box<[Ancestor; 2]>>,
    /// When and by whom, if an audit runs.
    pub(in crate::namespace) stamp: Option<Box<Stamp>>,
    /// A deed, and the way to the directory at which its path begins. It has no kind, file or site.
    pub(in crate::namespace) deed: Option<Box<(Option<Ancestry>, Deed)>>,
    /// What the change has led to, if an audit runs.
    pub(in crate::namespace) effects: Box<[Effect]>,
}

/// What a run of commands keeps for the feed.
#[derive(Default)]
pub(in crate::namespace) struct Events {
    pub(in crate::namespace) made: Vec<Event>,
    /// The ways to directories, until the command ends or changes a directory.
    pub(in crate::namespace) ways: BTreeMap<InodeId, Option<Ancestry>>,
    /// The origins of this command and of the next one.
    pub(in crate::namespace) origin: Option<Arc<AuditOrigin>>,
    pub(in crate::namespace) next_origin: Option<Arc<AuditOrigin>>,
    /// The stamp of the update that runs now, during an audit.
    pub(in crate::namespace) stamp: Option<Stamp>,
}

impl Events {
    pub(in crate::namespace) fn begin_command(&mut self) {
        self.ways.clear();
        self.origin = self.next_origin.take();
        self.stamp = None;
    }

    /// An event of the update that runs now, as yet without names.
    pub(in crate::namespace) fn event(
        &self,
        kind: ChangeKind,
        session: SessionId,
        file: (InodeId, FileKind),
    ) -> Event {
        let stamp = self.stamp.clone().map(Box::new);
        Event {
            kind,
            session,
            file,
            at: None,
            from: None,
            replaced: None,
            lives_on: false,
            permissions: None,
            stamp,
            deed: None,
            effects: Box::default(),
        }
    }
}
