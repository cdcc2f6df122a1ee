//! The state of one metadata server at several sizes, without network and raft log:
//! `cargo bench --bench view [INODES...]`. The default sizes are 10,000 and 1, 10 and 20 million.
//!
//! One state grows through all sizes, in directories of 1,000 empty files. Processor time is that of the
//! whole process, so it includes the writer and sled, and depends little on other load.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pohmelfs_base::namespace::{Command, Op, query};
use pohmelfs_base::types::{
    ClusterId, Cred, FileKind, InodeId, Layout, Level, LogIndex, MakeNode, Name, OpenSession, Query,
    ROOT_INODE, RequestId, SessionId, Timestamp, Update, UpdateReply, codec,
};
use pohmelfs_meta::state::{State, StateConfig};
use pohmelfs_meta::{Entry, Machine, Position};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const DIR_LEN: usize = 1000;
/// Commands in one log entry, as under a load of many callers.
const ENTRY_LEN: usize = 64;
/// Calls for each rate.
const CALLS: usize = 300_000;

/// The number at `index` in a file of `/proc/self`, after the text `after`.
fn own(file: &str, after: &str, index: usize) -> Outcome<f64> {
    let text = std::fs::read_to_string(format!("/proc/self/{file}"))?;
    let word = text.rsplit_once(after).and_then(|(_, rest)| rest.split_whitespace().nth(index));
    Ok(word.ok_or("/proc has another format")?.parse()?)
}

fn measure<T>(what: &str, count: usize, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    let processor = || -> Outcome<f64> { Ok((own("stat", ")", 11)? + own("stat", ")", 12)?) / 100.0) };
    let began = Instant::now();
    let before = processor()?;
    let result = work()?;
    let took = began.elapsed().as_secs_f64();
    let used = processor()? - before;
    let each = used * 1e6 / count as f64;
    let resident = own("status", "VmRSS:", 0)? / 1024.0;
    println!(
        "{what:<34} {took:7.2} s, processor {used:7.2} s, {each:6.2} us each, resident {resident:5.0} MiB"
    );
    Ok(result)
}

/// Waits until the view has all changes.
fn settle(state: &State) -> Outcome {
    while state.status().overlay_bytes > 0 {
        state.status().failure.map_or(Ok(()), Err)?;
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// A number below `count` that looks random.
fn scatter(number: usize, count: usize) -> usize {
    usize::try_from(xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()) % count as u64).unwrap_or(0)
}

#[derive(Default)]
struct Load {
    requests: u32,
    dirs: Vec<InodeId>,
}

impl Load {
    fn op(&mut self, update: Update) -> Op {
        self.requests += 1;
        let request = RequestId(self.requests.into());
        Op::Client { session: SessionId(1), request, lowest_unanswered: request, cred: Cred::root(), update }
    }

    fn make(&mut self, parent: InodeId, number: usize, kind: FileKind) -> Outcome<Op> {
        let name = Name::new(format!("file-{number:08}.dat"))?;
        let content = Bytes::new();
        let node = MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true };
        Ok(self.op(Update::Make(node)))
    }

    fn apply(&mut self, state: &State, ops: Vec<Op>) -> Outcome {
        let at = Timestamp(1_700_000_000_000_000_000 + i64::from(self.requests) * 50_021);
        let commands: Vec<Command> = ops.into_iter().map(|op| Command { at, op }).collect();
        let position = Position { index: LogIndex(state.position().index.0 + 1), raft: Bytes::new() };
        let replies = state.apply(&[Entry { position, commands: Some(codec::encode(&commands)?.into()) }])?;
        for reply in replies.into_iter().flatten() {
            if let UpdateReply::Made { attr, .. } = reply?
                && attr.kind == FileKind::Dir
            {
                self.dirs.push(attr.inode);
            }
        }
        Ok(())
    }

    /// Makes the files with these numbers, each in a random one of `dirs`.
    fn create(&mut self, state: &State, dirs: &[InodeId], numbers: std::ops::Range<usize>) -> Outcome {
        for some in Vec::from_iter(numbers).chunks(ENTRY_LEN) {
            let ops = some.iter().map(|n| self.make(dirs[scatter(*n, dirs.len())], *n, FileKind::File));
            let ops = ops.collect::<Outcome<_>>()?;
            self.apply(state, ops)?;
        }
        Ok(())
    }

    fn fill(&mut self, state: &State, inodes: usize) -> Outcome {
        while (self.requests as usize) < inodes || self.dirs.is_empty() {
            let number = self.dirs.len();
            let mkdir = self.make(ROOT_INODE, number, FileKind::Dir)?;
            self.apply(state, vec![mkdir])?;
            self.create(state, &[self.dirs[number]], 0..DIR_LEN)?;
        }
        settle(state)
    }

    fn lookups(&self, state: &State, count: usize) -> Outcome {
        for file in (0..count).map(|number| scatter(number, self.dirs.len() * DIR_LEN)) {
            let name = Name::new(format!("file-{:08}.dat", file % DIR_LEN))?;
            let lookup = Query::Lookup { parent: self.dirs[file / DIR_LEN], name };
            state.read(|view| query(view, &Cred::root(), &lookup))??;
        }
        Ok(())
    }
}

fn main() -> Outcome {
    let mut sizes: Vec<usize> = std::env::args().filter_map(|arg| arg.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![10_000, 1_000_000, 10_000_000, 20_000_000];
    }
    let dir = tempfile::tempdir()?;
    let config =
        StateConfig { cache_bytes: 4 << 30, sled_cache_bytes: 64 << 20, ..StateConfig::new(dir.path()) };
    let mut state = State::open(config.clone())?;
    let mut load = Load::default();
    let found = Op::Found { cluster: ClusterId(1), hash_seed: 7, layout: Layout::default() };
    let open = load.op(Update::OpenSession(OpenSession { ttl_ms: 10_000, label: "bench".into() }));
    load.apply(&state, vec![found, Op::RaiseLevel(Level(2)), open])?;
    for inodes in sizes {
        println!("\n{inodes} inodes");
        measure("fill", inodes.saturating_sub(load.requests as usize), || load.fill(&state, inodes))?;
        measure("lookups", CALLS, || load.lookups(&state, CALLS))?;
        let len = measure("a snapshot", inodes, || Ok(state.build_snapshot()?.len))? >> 20;
        let status = state.status();
        println!(
            "MiB: cache {}, sled {}, snapshot {len}",
            status.cache_bytes >> 20,
            status.sled_disk_bytes >> 20
        );
        for (what, step) in
            [("creates in ten directories", load.dirs.len().div_ceil(10)), ("creates in all", 1)]
        {
            let dirs = Vec::from_iter(load.dirs.iter().copied().step_by(step));
            let first = load.requests as usize;
            measure(what, CALLS, || {
                load.create(&state, &dirs, first..first + CALLS).and_then(|()| settle(&state))
            })?;
            measure("  the next snapshot", inodes, || Ok(state.build_snapshot()?))?;
        }
        drop(state);
        let snapshot;
        (state, snapshot) = measure("start, without an orderly end", inodes, || {
            let state = State::open(config.clone())?;
            state.status().rebuilt.map_or(Ok(()), Err)?;
            let snapshot = state.current_snapshot()?.ok_or("no snapshot")?;
            load.lookups(&state, 1).map(|()| (state, snapshot))
        })?;
        let incoming = state.incoming_path("bench")?;
        std::fs::copy(snapshot.path, &incoming)?;
        measure("install a snapshot", inodes, || Ok(state.install_snapshot(&incoming)?))?;
    }
    Ok(())
}
