//! Counts the round trips and the bytes of daily tasks, with the calls that a mount makes (decision 0113).
//!
//! The client is so far from the servers that the simulated time of a call tells how many round trips it has
//! waited for. The root is never delegated, so it stands for any directory that machines share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::{Cred, FileKind, InodeId, MakeNode, ROOT_INODE, Rename, RenameMode, SetAttr};
use pohmelfs_client::{Client, ClientError, File, Reader};
use pohmelfs_kit::content_of;
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::delegation_stories::{mkdir, name};
use super::stage::{SHORT, Stage};

const ROUND_TRIP_MS: u64 = 50;
/// The client learns from the first runs of a task, and the later ones are counted.
const LEARNING_RUNS: usize = 5;
const COUNTED_RUNS: usize = 7;
const OLD_LEN: usize = 20_000;

/// A program on a mount that writes back.
#[derive(Clone)]
struct Program {
    client: Client,
    dir: InodeId,
    /// An open file from before the task, with [`OLD_LEN`] bytes.
    old: File,
    rounds: Arc<AtomicU64>,
}

impl Program {
    /// Starts a program in the root, or else in a directory that it has made.
    fn start(stage: &mut Stage, is_in_root: bool) -> Self {
        let latency = Duration::from_millis(ROUND_TRIP_MS / 2);
        let line = Line { bits_per_second: 10_000_000_000, latency, queue: Duration::from_millis(1) };
        stage.network.set_line(stage.hosts[META].id, Some(line));
        let client = stage.client(0);
        stage.run(async move {
            let path = if is_in_root { "/old" } else { "/other" };
            client.write(path, content_of("old", OLD_LEN)).await.unwrap();
            let old = client.share(client.stat(path).await.unwrap().inode).await.unwrap();
            assert!(client.start_write_back());
            let dir = if is_in_root { ROOT_INODE } else { mkdir(&client, ROOT_INODE, "own").await.unwrap() };
            Self { client, dir, old, rounds: Arc::default() }
        })
    }

    /// Makes a call, and counts its round trips.
    async fn call<T>(&self, call: impl Future<Output = Result<T, ClientError>>) -> T {
        let began = runtime::now();
        let result = call.await.unwrap();
        let millis = u64::try_from((runtime::now() - began).as_millis()).unwrap();
        self.rounds.fetch_add(millis / ROUND_TRIP_MS, Ordering::Relaxed);
        result
    }

    async fn create(&self, text: &str) -> File {
        let make = MakeNode {
            parent: self.dir,
            name: name(text),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: Bytes::new(),
            exclusive: true,
        };
        self.call(self.client.make_claimed(make)).await.1.unwrap()
    }

    async fn write(&self, file: &File, len: usize) {
        self.call(file.write_coherently(&Cred::root(), 0, vec![7; len].into())).await;
    }

    async fn write_and_sync(&self, file: &File, len: usize) {
        self.write(file, len).await;
        self.call(file.sync()).await;
    }

    async fn sync_dir(&self) {
        self.call(self.client.sync_directory(self.dir, &self.client.sync_mark())).await;
    }

    /// Asserts the median of the round trips of `task`, and a bound on the mean of the bytes that it sends.
    fn expect<F>(&self, stage: &mut Stage, task: fn(Self, usize) -> F, rounds: u64, len_max: u64)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let run = |stage: &mut Stage, runs: std::ops::Range<usize>| {
            let program = self.clone();
            stage.run(async move {
                let mut counts = Vec::new();
                for number in runs {
                    task(program.clone(), number).await;
                    counts.push(program.rounds.swap(0, Ordering::Relaxed));
                }
                counts
            })
        };
        run(stage, 0..LEARNING_RUNS);
        let before = stage.network.sent_len(stage.hosts[META].id);
        let mut counts = run(stage, LEARNING_RUNS..LEARNING_RUNS + COUNTED_RUNS);
        let len = (stage.network.sent_len(stage.hosts[META].id) - before) / COUNTED_RUNS as u64;
        counts.sort_unstable();
        assert_eq!(counts[COUNTED_RUNS / 2], rounds, "round trips in directory {}: {counts:?}", self.dir);
        assert!(len <= len_max, "{len} bytes in directory {}", self.dir);
    }
}

fn cluster() -> Stage {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage
}

async fn save(program: Program, number: usize) {
    let draft = format!("draft-{number}");
    let file = program.create(&draft).await;
    program.write_and_sync(&file, 20_000).await;
    program.call(file.close()).await;
    let rename = Rename {
        from_parent: program.dir,
        from_name: name(&draft),
        to_parent: program.dir,
        to_name: name("document"),
        mode: RenameMode::Replace,
    };
    program.call(program.client.rename_at(rename)).await;
}

#[test]
fn a_save_by_rename_sends_its_bytes_once_and_waits_once_or_in_a_shared_directory_three_times() {
    let mut stage = cluster();
    for (is_in_root, rounds) in [(true, 3), (false, 1)] {
        Program::start(&mut stage, is_in_root).expect(&mut stage, save, rounds, 24_000);
    }
}

/// What SQLite does with a rollback journal. Its unlock waits for the log, as the last sync does here.
async fn commit(program: Program, _number: usize) {
    let journal = program.create("journal").await;
    program.write(&journal, 8_720).await;
    // A kernel asks for the size before it reads behind the end. The first answer fills the cache with the
    // groups of data servers, which the read needs too.
    program.call(journal.attr()).await;
    assert!(program.call(Reader::new(journal.clone()).read(9_216, 8)).await.iter().all(Bytes::is_empty));
    program.call(journal.sync()).await;
    program.sync_dir().await;
    program.write_and_sync(&journal, 12).await;
    program.write_and_sync(&program.old, 8_192).await;
    program.call(journal.close()).await;
    program.call(program.client.unlink_at(program.dir, name("journal"))).await;
    program.sync_dir().await;
}

#[test]
fn a_commit_with_a_journal_sends_its_bytes_once_and_waits_four_times_or_in_a_shared_directory_five() {
    let mut stage = cluster();
    for (is_in_root, rounds) in [(true, 5), (false, 4)] {
        Program::start(&mut stage, is_in_root).expect(&mut stage, commit, rounds, 22_000);
    }
}

async fn deliver(program: Program, number: usize) {
    let draft = format!("tmp-{number}");
    let file = program.create(&draft).await;
    let inode = file.inode();
    program.write_and_sync(&file, 10_000).await;
    program.call(file.close()).await;
    program.call(program.client.link_at(inode, program.dir, name(&format!("new-{number}")))).await;
    program.call(program.client.unlink_at(program.dir, name(&draft))).await;
    program.sync_dir().await;
}

#[test]
fn a_mail_delivery_waits_twice_for_its_block_and_once_for_its_directory() {
    let mut stage = cluster();
    Program::start(&mut stage, false).expect(&mut stage, deliver, 3, 35_000);
}

/// What `cp -a` does.
async fn copy(program: Program, number: usize) {
    let file = program.create(&format!("copy-{number}")).await;
    program.call(file.clone_range(0, &program.old, 0, OLD_LEN as u64)).await;
    let attr = program.call(file.set_attr(SetAttr { mode: Some(0o600), ..SetAttr::default() })).await;
    assert_eq!(attr.size, OLD_LEN as u64);
    program.call(file.close()).await;
}

#[test]
fn a_copy_sends_no_contents_and_waits_once_for_its_clone() {
    let mut stage = cluster();
    let program = Program::start(&mut stage, false);
    program.expect(&mut stage, copy, 1, 2_000);
    let last = format!("/own/copy-{}", LEARNING_RUNS + COUNTED_RUNS - 1);
    let reader = stage.client(0);
    assert!(stage.run(async move { reader.read(last).await }).unwrap() == content_of("old", OLD_LEN));
}
