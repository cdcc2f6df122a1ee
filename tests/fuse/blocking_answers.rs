//! The answer to an asynchronous read waits for the locks of its buffer's pages. A thread that serves
//! requests must not wait there, because the holder of a lock may need it for a write-back.
//!
//! The buffer here maps a file of a second mount, so that a failure deadlocks nothing.

use std::sync::mpsc;
use std::thread;

use pohmelfs_mount::fuse::{Answer, Errno, Filesystem, Interrupt, MappedPages, Op, Request};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

/// A filesystem that holds direct reads and write-backs back until it is opened.
struct Holding {
    memory: Memory,
    is_open: watch::Sender<bool>,
    arrived: mpsc::Sender<()>,
}

impl Filesystem for Holding {
    async fn call(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        // Each request needs the runtime's only thread.
        tokio::task::yield_now().await;
        if matches!(request.op, Op::Read { lock_owner: Some(_), .. } | Op::Write { from_cache: true, .. }) {
            let _ = self.arrived.send(());
            self.is_open.subscribe().wait_for(|is_open| *is_open).await.unwrap();
        }
        self.memory.call(request, interrupt).await
    }

    fn forget(&self, inode: u64, count: u64) {
        self.memory.forget(inode, count);
    }
}

/// A mount of [`Holding`] with an open file of one page.
struct Held {
    file: File,
    mount: Mount,
    holding: Arc<Holding>,
    arrivals: mpsc::Receiver<()>,
    notifier: Notifier,
    runtime: Runtime,
    _dir: tempfile::TempDir,
}

impl Held {
    fn start(transport: Transport, direct_io: bool) -> Result<Self, MountError> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (arrived, arrivals) = mpsc::channel();
        let memory = Memory { direct_io, ..Memory::default() };
        let holding = Arc::new(Holding { memory, is_open: watch::Sender::new(false), arrived });
        let notifier = Notifier::default();
        let options = Options { transport, ..Options::default() };
        let mount = runtime.block_on(Mount::start(holding.clone(), notifier.clone(), dir.path(), options))?;
        fs::write(dir.path().join("file"), [7; 4096]).unwrap();
        let file = File::options().read(true).write(true).open(dir.path().join("file")).unwrap();
        Ok(Self { file, mount, holding, arrivals, notifier, runtime, _dir: dir })
    }

    fn has_answered_read(&self) -> bool {
        self.mount.stats().snapshot().ops.iter().any(|op| op.name == "read" && op.count > 0)
    }

    fn unmount(self) {
        drop(self.file);
        self.runtime.block_on(self.mount.unmount()).unwrap();
    }
}

#[test]
fn a_mount_serves_while_an_answer_waits_for_a_page() {
    if !can_mount() {
        return;
    }
    for transport in [Transport::Dev, Transport::Uring] {
        let source = match Held::start(transport, true) {
            Err(MountError::Uring(why)) => return eprintln!("skipped over io_uring: {why}"),
            started => started.unwrap(),
        };
        let target = Held::start(Transport::Dev, false).unwrap();
        let serves = serves_beside_locked_page(&source, &target);
        source.unmount();
        target.unmount();
        assert!(serves, "{transport:?}");
    }
}

#[allow(unsafe_code, reason = "a mapping")]
fn serves_beside_locked_page(source: &Held, target: &Held) -> bool {
    let _mapped = MappedPages::default();
    // SAFETY: only the read below uses the bytes.
    let mut buffer = unsafe { memmap2::MmapMut::map_mut(&target.file) }.unwrap();
    let inode = target.file.metadata().unwrap().ino();
    // The requests of one processor go to one ring.
    let mut here = CpuSet::new();
    here.set(sched_getcpu());
    let Held { notifier, runtime, .. } = target;
    let from = &source.file;
    thread::scope(|scope| {
        scope.spawn(|| {
            sched_setaffinity(None, &here).unwrap();
            assert_eq!(aio::read(from, &mut buffer, 0).unwrap(), 4096);
        });
        source.arrivals.recv().unwrap();
        // The drop locks the page, and waits for its write-back.
        scope.spawn(|| runtime.block_on(notifier.drop_pages(inode)).unwrap());
        target.arrivals.recv().unwrap();
        source.holding.is_open.send_replace(true);
        while !source.has_answered_read() {
            thread::sleep(Duration::from_millis(1));
        }
        let (tell, told) = mpsc::channel();
        scope.spawn(move || {
            sched_setaffinity(None, &here).unwrap();
            (0..10).try_for_each(|_| rustix::fs::fstatvfs(from).map(|_| ())).unwrap();
            let _ = tell.send(());
        });
        let serves = told.recv_timeout(PATIENCE).is_ok();
        target.holding.is_open.send_replace(true);
        serves
    })
}
