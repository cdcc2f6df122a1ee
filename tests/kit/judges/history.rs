//! What clients did: their calls with times, operations and answers.
//!
//! The clients of a cluster record their calls here; `linearizability` and `identities` judge them. Holds:
//! moments are totally ordered by when they were recorded, even within the same nanosecond of virtual time. A
//! call that was never answered is `Unknown`: it may have taken effect at any time after its invocation, or
//! never.
//! Not here: what the answers should have been.
//!
//! Each recorded call must be atomic in the system under test. A call on a path of several names is not
//! atomic: the client first walks the path and then acts on it. If a directory is renamed in between, no
//! order of calls explains the result. So a test that moves directories, or writes files by name, must record
//! each step as a call of its own. It records a `Lookup` that returns an identity, and then a call on a path
//! that starts at this identity (`Path::within`).

use std::fmt;
use std::sync::Arc;

use super::content::Content;

/// The name of a dentry or of an extended attribute, or the target of a symlink.
pub type Name = Arc<str>;

/// The answer to a call: a value or an error.
pub type Outcome = Result<Value, Errno>;

/// The inode number that the cluster gave a node. Here, a node is a file, a directory or a symlink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity(pub u64);

/// Names to walk, from the root or from a node that is known by its identity. There must be no symlinks on
/// the way.
#[derive(Clone, PartialEq, Eq)]
pub struct Path {
    pub start: Option<Identity>,
    pub names: Arc<[Name]>,
}

impl Path {
    /// The node with this identity, whatever its name is now.
    pub fn of(start: Identity) -> Self {
        Self::within(start, "")
    }

    /// A path that starts at the directory with this identity.
    pub fn within(start: Identity, path: &str) -> Self {
        Self { start: Some(start), ..path.into() }
    }
}

impl From<&str> for Path {
    fn from(path: &str) -> Self {
        Self { start: None, names: path.split('/').filter(|name| !name.is_empty()).map(Name::from).collect() }
    }
}

/// What a rename does with a target that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameFlag {
    Plain,
    NoReplace,
    Exchange,
}

/// One call on the filesystem, made as the user root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Mkdir {
        path: Path,
        mode: u32,
    },
    Create {
        path: Path,
        exclusive: bool,
        mode: u32,
    },
    Symlink {
        path: Path,
        target: Name,
    },
    Link {
        from: Path,
        to: Path,
    },
    Unlink {
        path: Path,
    },
    Rmdir {
        path: Path,
    },
    Rename {
        from: Path,
        to: Path,
        flag: RenameFlag,
    },
    Chmod {
        path: Path,
        mode: u32,
    },
    SetXattr {
        path: Path,
        name: Name,
        value: Content,
    },
    Truncate {
        path: Path,
        size: u64,
    },
    /// Appends all bytes atomically.
    Append {
        path: Path,
        bytes: Content,
    },
    /// Replaces the whole content atomically. The file must exist.
    WriteAll {
        path: Path,
        bytes: Content,
    },
    /// Finds the node that has this name, and returns only its kind and identity.
    Lookup {
        path: Path,
    },
    /// Reads the attributes, without following a symlink.
    Stat {
        path: Path,
    },
    Readdir {
        path: Path,
    },
    Readlink {
        path: Path,
    },
    GetXattr {
        path: Path,
        name: Name,
    },
    ReadAll {
        path: Path,
    },
}

impl Op {
    /// True if the operation changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Lookup { .. }
                | Self::Stat { .. }
                | Self::Readdir { .. }
                | Self::Readlink { .. }
                | Self::GetXattr { .. }
                | Self::ReadAll { .. }
        )
    }

    /// The path of the operation, and the second path if there is one.
    pub fn paths(&self) -> (&Path, Option<&Path>) {
        match self {
            Self::Link { from, to } | Self::Rename { from, to, .. } => (from, Some(to)),
            Self::Mkdir { path, .. }
            | Self::Create { path, .. }
            | Self::Symlink { path, .. }
            | Self::Unlink { path }
            | Self::Rmdir { path }
            | Self::Chmod { path, .. }
            | Self::SetXattr { path, .. }
            | Self::Truncate { path, .. }
            | Self::Append { path, .. }
            | Self::WriteAll { path, .. }
            | Self::Lookup { path }
            | Self::Stat { path }
            | Self::Readdir { path }
            | Self::Readlink { path }
            | Self::GetXattr { path, .. }
            | Self::ReadAll { path } => (path, None),
        }
    }
}

/// The kind of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    File,
    Dir,
    Symlink,
}

/// The answer to a `Stat`. The size of a directory is its number of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attr {
    pub kind: Kind,
    pub nlink: u32,
    pub mode: u32,
    pub size: u64,
    pub identity: Option<Identity>,
}

/// The answer to a call that succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The call was done; there is nothing else to say.
    Done,
    /// Answer to `Mkdir`, `Create` and `Symlink`. A `Create` that is not exclusive may have found the file.
    Made { created: bool, identity: Option<Identity> },
    /// Answer to `Lookup`.
    Found { kind: Kind, identity: Option<Identity> },
    /// Answer to `Stat`.
    Attr(Attr),
    /// Answer to `Readdir`: the names, sorted.
    Names(Vec<Name>),
    /// Answer to `ReadAll` and `GetXattr`.
    Bytes(Content),
    /// Answer to `Readlink`.
    Target(Name),
}

impl Value {
    /// The identity that the answer names, if any.
    pub fn identity(&self) -> Option<Identity> {
        match self {
            Self::Made { identity, .. } | Self::Found { identity, .. } => *identity,
            Self::Attr(attr) => attr.identity,
            Self::Done | Self::Names(_) | Self::Bytes(_) | Self::Target(_) => None,
        }
    }
}

/// The error of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Errno {
    Exists,
    NotFound,
    NotEmpty,
    NotDir,
    IsDir,
    Invalid,
    /// EPERM: the call makes a hard link to a directory, or sets an extended attribute on a symlink.
    NotOwner,
    NoXattr,
    /// The node at the start of a path no longer exists.
    Stale,
    /// Any other error, by its number. The model never returns such an error.
    Other(i32),
}

/// A point in time. `order` numbers all recorded moments, and decides which came first. `ns` is the virtual
/// time; it is only for people who read a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    pub order: u64,
    pub ns: u64,
}

/// How a call ended for its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    Done {
        at: Moment,
        outcome: Outcome,
    },
    /// The client gave up or was killed.
    Unknown,
}

/// One call of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub client: u32,
    pub op: Op,
    pub invoked: Moment,
    pub end: End,
}

impl Call {
    /// When the call returned, if it did.
    pub fn returned(&self) -> Option<Moment> {
        match &self.end {
            End::Done { at, .. } => Some(*at),
            End::Unknown => None,
        }
    }

    /// The answer, if there was one.
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.end {
            End::Done { outcome, .. } => Some(outcome),
            End::Unknown => None,
        }
    }
}

/// Identifies a call in a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId(usize);

/// All calls of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    calls: Vec<Call>,
    order: u64,
}

impl History {
    /// No calls yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Notes that a client begins a call. Until `done`, the call is `Unknown`.
    pub fn begin(&mut self, client: u32, op: Op, ns: u64) -> CallId {
        let invoked = self.moment(ns);
        self.calls.push(Call { client, op, invoked, end: End::Unknown });
        CallId(self.calls.len() - 1)
    }

    /// Notes that the call has returned.
    pub fn done(&mut self, call: CallId, ns: u64, outcome: Outcome) {
        let at = self.moment(ns);
        let end = &mut self.calls[call.0].end;
        assert_eq!(*end, End::Unknown, "call {} returns twice", call.0);
        *end = End::Done { at, outcome };
    }

    /// All calls in the order in which they began.
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    fn moment(&mut self, ns: u64) -> Moment {
        self.order += 1;
        Moment { ns, order: self.order }
    }
}

/// Collects calls into a history. This allows copying a history with some calls changed or left out.
impl FromIterator<Call> for History {
    fn from_iter<T: IntoIterator<Item = Call>>(calls: T) -> Self {
        let calls: Vec<Call> = calls.into_iter().collect();
        let last = |call: &Call| call.returned().unwrap_or(call.invoked).order;
        let order = calls.iter().map(last).max().unwrap_or(0);
        Self { calls, order }
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(start) = self.start {
            write!(f, "#{}", start.0)?;
        }
        if self.names.is_empty() && self.start.is_none() {
            return write!(f, "/");
        }
        self.names.iter().try_for_each(|name| write!(f, "/{name}"))
    }
}

impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mkdir { path, mode } => write!(f, "mkdir {path} {mode:04o}"),
            Self::Create { path, exclusive: true, mode } => write!(f, "create {path} {mode:04o} exclusively"),
            Self::Create { path, exclusive: false, mode } => write!(f, "create {path} {mode:04o}"),
            Self::Symlink { path, target } => write!(f, "symlink {path} -> {target}"),
            Self::Link { from, to } => write!(f, "link {from} as {to}"),
            Self::Unlink { path } => write!(f, "unlink {path}"),
            Self::Rmdir { path } => write!(f, "rmdir {path}"),
            Self::Rename { from, to, flag: RenameFlag::Plain } => write!(f, "rename {from} to {to}"),
            Self::Rename { from, to, flag } => write!(f, "rename {from} to {to} {flag:?}"),
            Self::Chmod { path, mode } => write!(f, "chmod {path} {mode:04o}"),
            Self::SetXattr { path, name, value } => write!(f, "setxattr {path} {name} = {value}"),
            Self::Truncate { path, size } => write!(f, "truncate {path} to {size}"),
            Self::Append { path, bytes } => write!(f, "append to {path} {bytes}"),
            Self::WriteAll { path, bytes } => write!(f, "write {path} = {bytes}"),
            Self::Lookup { path } => write!(f, "lookup {path}"),
            Self::Stat { path } => write!(f, "stat {path}"),
            Self::Readdir { path } => write!(f, "readdir {path}"),
            Self::Readlink { path } => write!(f, "readlink {path}"),
            Self::GetXattr { path, name } => write!(f, "getxattr {path} {name}"),
            Self::ReadAll { path } => write!(f, "read {path}"),
        }
    }
}

/// Formats an answer for people.
pub struct Shown<'a>(pub &'a Outcome);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let identity = |f: &mut fmt::Formatter<'_>, identity: &Option<Identity>| match identity {
            Some(Identity(number)) => write!(f, " #{number}"),
            None => Ok(()),
        };
        match self.0 {
            Err(errno) => write!(f, "{errno:?}"),
            Ok(Value::Done) => write!(f, "ok"),
            Ok(Value::Made { created, identity: i }) => {
                write!(f, "{}", if *created { "made" } else { "was there" })?;
                identity(f, i)
            }
            Ok(Value::Found { kind, identity: i }) => {
                write!(f, "{kind:?}")?;
                identity(f, i)
            }
            Ok(Value::Attr(attr)) => {
                write!(f, "{:?} {:04o} nlink {} size {}", attr.kind, attr.mode, attr.nlink, attr.size)?;
                identity(f, &attr.identity)
            }
            Ok(Value::Names(names)) => write!(f, "[{}]", names.join(" ")),
            Ok(Value::Bytes(bytes)) => write!(f, "{bytes}"),
            Ok(Value::Target(target)) => write!(f, "-> {target}"),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} at {}", self.client, self.invoked)?;
        match &self.end {
            End::Done { at, outcome } => write!(f, "..{at}: {} => {}", self.op, Shown(outcome)),
            End::Unknown => write!(f, "..: {} => unknown", self.op),
        }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}ms/{}", self.ns / 1_000_000, self.ns % 1_000_000, self.order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_of_one_nanosecond_have_an_order() {
        let mut history = History::new();
        let op = || Op::Readdir { path: "/".into() };
        let first = history.begin(1, op(), 5);
        let second = history.begin(2, op(), 5);
        history.done(second, 5, Ok(Value::Names(vec![])));
        let calls = history.calls();
        assert_eq!(calls[first.0].returned(), None);
        assert!(calls[0].invoked < calls[1].invoked && Some(calls[1].invoked) < calls[1].returned());
    }

    #[test]
    fn calls_are_printed_for_people() {
        let mut history = History::new();
        let from = Path::within(Identity(7), "a");
        let op = Op::Rename { from, to: "/x/y".into(), flag: RenameFlag::NoReplace };
        let call = history.begin(3, op, 1_500_000);
        assert_eq!(
            history.calls()[0].to_string(),
            "client 3 at 1.500000ms/1..: rename #7/a to /x/y NoReplace => unknown"
        );
        history.done(call, 2_000_000, Err(Errno::Exists));
        let text = history.calls()[0].to_string();
        assert!(
            text.ends_with("1.500000ms/1..2.000000ms/2: rename #7/a to /x/y NoReplace => Exists"),
            "{text}"
        );
        let again: History = history.calls().iter().cloned().collect();
        assert_eq!(again.order, 2);
    }
}
