//! Clients that make random calls, drawn from the seed. All calls work below one directory and use only a few
//! names, so that they conflict.
//!
//! Each client has a session of its own; it makes one call after the other, and records each. Every call is a
//! single request, because it names its directory by inode. A path would need lookups first, and other
//! clients could act between those lookups and the call.
//! Holds: only these clients change anything below that directory, which is the root of the history.
//! Not here: whether the answers were right (`linearizability`, `contents`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::types as fs;
use pohmelfs_base::types::{
    FileKind, FsError, InodeId, KeyRole, NodeAddress, RenameMode, SetAttr, XattrMode,
};
use pohmelfs_client::{Client, ClientError, ClientOptions};
use pohmelfs_transport::net::Key;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::content::Content;
use super::files::Files;
use super::history::{Attr, Errno, History, Identity, Kind, Name, Op, Outcome, Path, RenameFlag, Value};
use super::records::RecordId;
use super::{Clock, keys};

/// Names in each directory: few, so that calls conflict.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// An extended attribute that any client may set.
const XATTR: &str = "user.mark";
/// Average number of calls that a client makes without a pause.
const BURST: u32 = 6;
/// The client number of programs beside the workload.
const ASIDE: u32 = 999;
/// Longest time for a client to connect, before it tries again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A call gives up after this time; its outcome is then unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Shared by all clients below one directory.
#[derive(Clone)]
pub struct Work {
    /// Gives the times of the calls in the history.
    pub clock: Clock,
    /// Addresses of the metadata servers.
    addresses: Arc<Vec<NodeAddress>>,
    /// The directory that is the root of the history.
    root: InodeId,
    pub history: Arc<Mutex<History>>,
    /// Directories that were created, the newest last; the first one is never removed.
    dirs: Arc<Mutex<Vec<InodeId>>>,
    /// Number of calls that may still begin.
    left: Arc<AtomicUsize>,
    /// Files that are written to.
    pub files: Files,
    /// Longest pause of a client between bursts of calls.
    pause_max: Duration,
    /// Clients that have ended, for whatever reason.
    pub ended: Arc<Mutex<BTreeSet<u32>>>,
    /// If true, clients also make symlinks, set extended attributes and truncate.
    has_all_calls: bool,
    /// If true, clients report their reads of the files, as mounts do.
    has_access_times: bool,
}

impl Work {
    /// Work for `clients` clients, which make `calls` calls in all, within about this `time`, in the empty
    /// directory `root`.
    pub fn new(
        clock: Clock,
        addresses: Vec<NodeAddress>,
        root: InodeId,
        clients: u32,
        calls: usize,
        time: Duration,
    ) -> Self {
        Self {
            clock,
            addresses: Arc::new(addresses),
            root,
            history: Arc::default(),
            dirs: Arc::new(Mutex::new(vec![root])),
            left: Arc::new(AtomicUsize::new(calls)),
            files: Files::new(),
            pause_max: time * clients * 2 * BURST / u32::try_from(calls.max(1)).unwrap(),
            ended: Arc::default(),
            has_all_calls: true,
            has_access_times: false,
        }
    }

    /// Leaves out the calls that `has_all_calls` enables. The simulation does this for its low seeds, so that
    /// a seed which once found a bug still produces the same run.
    pub fn with_first_calls(mut self) -> Self {
        self.has_all_calls = false;
        self
    }

    /// Makes clients report their reads, so that the cluster sets access times. These reports are not
    /// recorded in the history, and must not change any verdict.
    pub fn with_access_times(mut self) -> Self {
        self.has_access_times = true;
        self
    }

    /// Lets no more calls begin.
    pub fn stop(&self) {
        self.left.store(0, Ordering::Relaxed);
    }

    /// True if no more calls may begin.
    pub fn is_done(&self) -> bool {
        self.left.load(Ordering::Relaxed) == 0
    }

    /// Makes a directory for a program beside these clients. The history has its name, and nothing below it.
    pub async fn make_aside(&self, client: &Client, text: &str) -> InodeId {
        let name = fs::Name::new(text).unwrap();
        until_done(|| async {
            let op = Op::Mkdir { path: self.path_of(self.root, text), mode: 0o755 };
            let call =
                async { client.mkdir_at(self.root, name.clone(), 0o755).await.map(|attr| Made(attr, true)) };
            self.record(ASIDE, op, call).await;
            client.lookup(self.root, &name).await.map(|found| found.attr.inode)
        })
        .await
    }

    /// The path in the history for a name in a directory; with an empty name, for the directory itself.
    fn path_of(&self, dir: InodeId, name: &str) -> Path {
        if dir == self.root { name.into() } else { Path::within(Identity(dir.0), name) }
    }

    fn take_call(&self) -> bool {
        let less = |left: usize| left.checked_sub(1);
        self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Runs one call, and records its start and its end in the history.
    async fn record<T>(
        &self,
        client: u32,
        op: Op,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Option<T>
    where
        T: Told,
    {
        let id = self.history.lock().begin(client, op, self.clock.now());
        let outcome: Outcome;
        let told = match call.await {
            Ok(told) => {
                outcome = told.told();
                Some(told)
            }
            // The model does not know when disks are full.
            Err(ClientError::Fs(FsError::NoSpace)) => return None,
            Err(ClientError::Fs(error)) => {
                outcome = Err(errno(error));
                None
            }
            // After any other error, the call may have taken effect or not.
            Err(_) => return None,
        };
        self.history.lock().done(id, self.clock.now(), outcome);
        told
    }
}

fn errno(error: FsError) -> Errno {
    match error {
        FsError::Exists => Errno::Exists,
        FsError::NotFound => Errno::NotFound,
        FsError::NotEmpty => Errno::NotEmpty,
        FsError::NotDir => Errno::NotDir,
        FsError::IsDir => Errno::IsDir,
        FsError::Invalid => Errno::Invalid,
        FsError::NotOwner => Errno::NotOwner,
        FsError::NoXattr => Errno::NoXattr,
        FsError::Stale => Errno::Stale,
        other => Errno::Other(other.errno()),
    }
}

/// Turns a reply into an answer of the history.
trait Told {
    fn told(&self) -> Outcome;
}

impl Told for () {
    fn told(&self) -> Outcome {
        Ok(Value::Done)
    }
}

impl<T: Told> Told for Option<T> {
    fn told(&self) -> Outcome {
        Ok(Value::Done)
    }
}

fn identity(attr: &fs::Attr) -> Option<Identity> {
    Some(Identity(attr.inode.0))
}

fn kind(attr: &fs::Attr) -> Kind {
    match attr.kind {
        FileKind::Dir => Kind::Dir,
        FileKind::Symlink => Kind::Symlink,
        _ => Kind::File,
    }
}

/// The answer to a stat. A node without a name gives `Stale`, because the model drops such nodes.
impl Told for fs::Attr {
    fn told(&self) -> Outcome {
        if self.nlink == 0 {
            return Err(Errno::Stale);
        }
        Ok(Value::Attr(Attr {
            kind: kind(self),
            nlink: self.nlink,
            mode: self.mode & 0o7777,
            size: self.size,
            identity: identity(self),
        }))
    }
}

/// A node, and whether this call has created it.
struct Made(fs::Attr, bool);

impl Told for Made {
    fn told(&self) -> Outcome {
        Ok(Value::Made { created: self.1, identity: identity(&self.0) })
    }
}

/// The node that a name leads to.
struct Found(fs::Attr);

impl Told for Found {
    fn told(&self) -> Outcome {
        Ok(Value::Found { kind: kind(&self.0), identity: identity(&self.0) })
    }
}

/// A change of a node that was reached by its inode. If the node has no name, the model does not see the
/// change.
struct Changed(fs::Attr);

impl Told for Changed {
    fn told(&self) -> Outcome {
        if self.0.nlink == 0 { Err(Errno::Stale) } else { Ok(Value::Done) }
    }
}

struct Bytes(bytes::Bytes);

impl Told for Bytes {
    fn told(&self) -> Outcome {
        Ok(Value::Bytes(Content::new(&self.0)))
    }
}

struct Target(bytes::Bytes);

impl Told for Target {
    fn told(&self) -> Outcome {
        Ok(Value::Target(String::from_utf8_lossy(&self.0).as_ref().into()))
    }
}

struct Names(Vec<Name>);

impl Told for Names {
    fn told(&self) -> Outcome {
        Ok(Value::Names(self.0.clone()))
    }
}

/// Runs client `number`, from its first call to its last.
pub async fn run(number: u32, seed: u64, work: Work) {
    let dice = StdRng::seed_from_u64(seed ^ (u64::from(number) << 32));
    Worker { number, dice, work: work.clone(), sequence: 0 }.run().await;
    work.ended.lock().insert(number);
}

/// Connects as an admin, with as many tries as it takes.
pub async fn connect(label: &str, addresses: &[NodeAddress]) -> Client {
    connect_with(keys::of(KeyRole::Admin), label, addresses).await
}

/// As [`connect`], with this key or without one.
pub async fn connect_with(key: Option<Key>, label: &str, addresses: &[NodeAddress]) -> Client {
    connect_as(key, options(label), addresses).await
}

/// As [`connect_with`], with other options.
pub async fn connect_as(key: Option<Key>, options: ClientOptions, addresses: &[NodeAddress]) -> Client {
    until_done(|| Client::connect_with_key(addresses, options.clone(), key.clone())).await
}

/// The usual options of a client.
pub fn options(label: &str) -> ClientOptions {
    ClientOptions {
        label: label.to_owned(),
        connect_timeout: CONNECT_TIMEOUT,
        call_timeout: CALL_TIMEOUT,
        ..ClientOptions::default()
    }
}

/// Repeats a call until it succeeds.
pub async fn until_done<T, E, F: Future<Output = Result<T, E>>>(call: impl Fn() -> F) -> T {
    loop {
        match Box::pin(call()).await.ok() {
            Some(value) => return value,
            None => pohmelfs_transport::runtime::sleep(Duration::from_millis(500)).await,
        }
    }
}

/// Reports a read of a file and of its directory, as a mount does for their access times.
pub async fn report_read(client: &Client, dir: InodeId, name: &fs::Name) -> Result<(), ClientError> {
    let attrs = [client.getattr(dir).await?, client.lookup(dir, name).await?.attr];
    let at = pohmelfs_transport::runtime::wall_clock();
    client
        .report_reads(attrs.map(|attr| fs::Accessed { inode: attr.inode, before: attr.atime, at }).into())
        .await
}

struct Worker {
    number: u32,
    dice: StdRng,
    work: Work,
    /// Sequence number of the newest record that this client has written.
    sequence: u32,
}

impl Worker {
    async fn run(mut self) {
        let label = format!("client-{}", self.number);
        let client = connect_with(keys::of(KeyRole::Client), &label, &self.work.addresses).await;
        // By itself, a client that writes so often would seldom ask a follower.
        let voters = Vec::from_iter(client.map().meta.keys().map(|node| node.0.to_string()));
        if let Some(voter) = voters.get(self.number as usize) {
            // The voter may have been removed meanwhile.
            drop(client.read_from(Some(voter)));
        }
        if self.number == 0 {
            self.make_files(&client).await;
        }
        while self.work.take_call() {
            self.call(&client).await;
            if self.dice.random_range(0..BURST) == 0 {
                let pause = self.dice.random_range(Duration::ZERO..=self.work.pause_max);
                pohmelfs_transport::runtime::sleep(pause).await;
            }
        }
        client.close().await;
    }

    fn dir(&mut self) -> InodeId {
        let dirs = self.work.dirs.lock();
        // Choose the root or one of the four newest directories: older ones tend to be removed or full.
        let from = dirs.len().saturating_sub(4);
        match self.dice.random_range(0..3) {
            0 => dirs[0],
            _ => dirs[self.dice.random_range(from..dirs.len())],
        }
    }

    fn name(&mut self) -> (fs::Name, &'static str) {
        let name = NAMES[self.dice.random_range(0..NAMES.len())];
        (fs::Name::new(name.as_bytes()).unwrap(), name)
    }

    /// A random directory and name, also as a path of the history.
    fn place(&mut self) -> (InodeId, fs::Name, Path) {
        let dir = self.dir();
        let (name, text) = self.name();
        let path = self.work.path_of(dir, text);
        (dir, name, path)
    }

    /// Creates the files to write to, with as many tries as it takes.
    async fn make_files(&mut self, client: &Client) {
        let work = self.work.clone();
        for file in work.files.all() {
            loop {
                let op =
                    Op::Create { path: work.path_of(work.root, file.name), exclusive: false, mode: 0o644 };
                let name = fs::Name::new(file.name.as_bytes()).unwrap();
                let call = async {
                    client.create_at(work.root, name, 0o644, false).await.map(|(attr, new)| Made(attr, new))
                };
                if let Some(Made(attr, _)) = work.record(self.number, op, call).await {
                    file.is(attr.inode);
                    break;
                }
            }
        }
    }

    async fn call(&mut self, client: &Client) {
        let number = self.number;
        let work = self.work.clone();
        if self.dice.random_range(0..4) == 0 {
            let files = work.files.all();
            let file = &files[self.dice.random_range(0..files.len())];
            if self.dice.random_range(0..3) == 0 {
                // The error is ignored: a read that fails returns no bytes for the judges to check.
                drop(file.read(client, &work.clock, number).await);
                if work.has_access_times {
                    drop(report_read(client, work.root, &fs::Name::new(file.name).unwrap()).await);
                }
            } else {
                self.sequence += 1;
                let id = RecordId { writer: number, sequence: self.sequence };
                file.write(client, &work.clock, id, work.has_all_calls, &mut self.dice).await;
            }
            return;
        }
        let (dir, name, path) = self.place();
        if work.has_all_calls && self.dice.random_range(0..16) == 0 {
            let target = format!("to {number}");
            let op = Op::Symlink { path, target: target.as_str().into() };
            let call = async { client.symlink_at(dir, name, target).await.map(|attr| Made(attr, true)) };
            work.record(number, op, call).await;
            return;
        }
        match self.dice.random_range(0..100) {
            0..16 => {
                let exclusive = self.dice.random();
                let op = Op::Create { path, exclusive, mode: 0o644 };
                let call = async {
                    client.create_at(dir, name, 0o644, exclusive).await.map(|(a, new)| Made(a, new))
                };
                work.record(number, op, call).await;
            }
            16..28 => {
                let op = Op::Mkdir { path, mode: 0o755 };
                let call = async { client.mkdir_at(dir, name, 0o755).await.map(|attr| Made(attr, true)) };
                if let Some(Made(attr, _)) = work.record(number, op, call).await {
                    work.dirs.lock().push(attr.inode);
                }
            }
            28..40 => {
                let call = async { client.unlink_at(dir, name).await.map(drop) };
                work.record(number, Op::Unlink { path }, call).await;
            }
            40..47 => {
                work.record(number, Op::Rmdir { path }, client.rmdir_at(dir, name)).await;
            }
            47..63 => {
                let (to_parent, to_name, to) = self.place();
                let (flag, mode) = match self.dice.random_range(0..4) {
                    0 => (RenameFlag::NoReplace, RenameMode::NoReplace),
                    1 => (RenameFlag::Exchange, RenameMode::Exchange),
                    _ => (RenameFlag::Plain, RenameMode::Replace),
                };
                let rename = fs::Rename { from_parent: dir, from_name: name, to_parent, to_name, mode };
                let call = async { client.rename_at(rename).await.map(drop) };
                work.record(number, Op::Rename { from: path, to, flag }, call).await;
            }
            63..80 => {
                let call = async { client.lookup(dir, &name).await.map(|found| Found(found.attr)) };
                let found = work.record(number, Op::Lookup { path }, call).await;
                if let Some(Found(attr)) = found
                    && self.dice.random()
                {
                    self.by_identity(client, &attr).await;
                }
            }
            80..92 => {
                let op = Op::Readdir { path: work.path_of(dir, "") };
                let call = async {
                    let entries = client.readdir_at(dir, false).all().await?;
                    let mut names: Vec<Name> =
                        entries.iter().map(|entry| Name::from(entry.name.to_string().as_str())).collect();
                    names.sort();
                    Ok(Names(names))
                };
                work.record(number, op, call).await;
            }
            _ => {
                let call = client.getattr(dir);
                work.record(number, Op::Stat { path: work.path_of(dir, "") }, call).await;
            }
        }
    }

    /// A call on the node that a lookup has just found, wherever the node is now.
    async fn by_identity(&mut self, client: &Client, attr: &fs::Attr) {
        let number = self.number;
        let work = self.work.clone();
        let inode = attr.inode;
        let path = Path::of(Identity(attr.inode.0));
        if work.has_all_calls && self.dice.random() {
            return self.on_contents(client, attr).await;
        }
        match self.dice.random_range(0..3) {
            // Linux cannot change the mode of a symlink.
            0 if attr.kind != FileKind::Symlink => {
                let mode = [0o600, 0o640, 0o755][self.dice.random_range(0..3)];
                let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
                let call = async { client.setattr_at(inode, set, false).await.map(Changed) };
                work.record(number, Op::Chmod { path, mode }, call).await;
            }
            1 if attr.kind != FileKind::Dir => {
                let (dir, name, to) = self.place();
                let call = async { client.link_at(inode, dir, name).await.map(drop) };
                work.record(number, Op::Link { from: path, to }, call).await;
            }
            _ => {
                work.record(number, Op::Stat { path }, client.getattr(inode)).await;
            }
        }
    }

    /// A call on the contents or attributes of a node.
    async fn on_contents(&mut self, client: &Client, attr: &fs::Attr) {
        let number = self.number;
        let work = self.work.clone();
        let inode = attr.inode;
        let path = Path::of(Identity(attr.inode.0));
        let draw = self.dice.random_range(0..4);
        if attr.kind == FileKind::Symlink {
            let call = async { client.readlink_at(inode).await.map(Target) };
            work.record(number, Op::Readlink { path }, call).await;
            return;
        }
        match draw {
            0 => {
                let size = self.dice.random_range(0..3) * 5_000;
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                let call = async { client.setattr_at(inode, set, false).await.map(Changed) };
                work.record(number, Op::Truncate { path, size }, call).await;
            }
            1 | 2 => {
                let value = [number.to_le_bytes(), self.dice.random::<u32>().to_le_bytes()].concat();
                let op = Op::SetXattr { path, name: XATTR.into(), value: Content::new(&value) };
                let call = client.setxattr_at(inode, XATTR, value, XattrMode::Any);
                work.record(number, op, call).await;
            }
            _ => {
                let op = Op::GetXattr { path, name: XATTR.into() };
                let call = async { client.getxattr_at(inode, XATTR).await.map(Bytes) };
                work.record(number, op, call).await;
            }
        }
    }
}
