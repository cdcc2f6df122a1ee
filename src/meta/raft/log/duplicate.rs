//! The second copy of a segment, which a server keeps if no leader could replace its log.
//!
//! Holds: each copy that has a name has all acknowledged records of its segment, unless it is damaged. Both
//! get the same bytes at the same offsets, so the copy whose records reach further has all that the other
//! has. Not here: finding damage while the server runs (`probe`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::old_pages;
use super::record::{self, whole_len};
use crate::runtime::disk::{self, Disk, DiskFile, Way};

pub(super) const SUFFIX_DUPLICATE: &str = "mirror";
/// The thread of a duplicate ends after this time without work, so that full segments keep none.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// The paths of both copies of the segment at `path`.
pub(super) fn copies(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), path.with_extension(SUFFIX_DUPLICATE)]
}

/// True if an error means that a file is gone or damaged.
pub(super) fn is_loss(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || disk::is_damage(error)
}

/// The better copy of a segment, with zeros in place of the old pages of a reused file.
pub(super) struct Best {
    pub(super) bytes: Bytes,
    pub(super) is_duplicated: bool,
    /// What the other copy needs, if it differs.
    pub(super) repair: Option<Repair>,
}

impl Best {
    /// Reads the copies of segment `number`, which is at `path`. Changes nothing.
    pub(super) fn read(disk: &dyn Disk, path: &Path, number: u64) -> io::Result<Self> {
        let [first, second] = copies(path);
        let read = |path: &PathBuf| disk.read(path).map(|bytes| old_pages::blanked(bytes.into(), number));
        let repair = match [&first, &second].map(read) {
            [only, Err(e)] if e.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { bytes: only?, is_duplicated: false, repair: None });
            }
            [Ok(bytes), Ok(other)] if bytes == other => {
                return Ok(Self { bytes, is_duplicated: true, repair: None });
            }
            [Ok(one), Ok(other)] => {
                let [of_one, of_other] = [&one, &other].map(|bytes| {
                    let len = whole_len(bytes, number);
                    (len, record::is_blank(&bytes[len..]))
                });
                let (path, bytes) = if of_one >= of_other { (second, one) } else { (first, other) };
                Repair { path, bytes, from: of_one.0.min(of_other.0) }
            }
            [Ok(bytes), Err(e)] if is_loss(&e) => Repair { path: second, bytes, from: 0 },
            [Err(e), Ok(bytes)] if is_loss(&e) => Repair { path: first, bytes, from: 0 },
            [Err(e), _] | [_, Err(e)] => return Err(e),
        };
        Ok(Self { bytes: repair.bytes.clone(), is_duplicated: true, repair: Some(repair) })
    }
}

/// A copy that must get the bytes of the better one.
#[derive(Debug)]
pub(super) struct Repair {
    pub(super) path: PathBuf,
    bytes: Bytes,
    /// The copy is whole up to this offset.
    from: usize,
}

impl Repair {
    /// A crash between the writes of both copies is repaired in place, so that a start needs little room.
    pub(super) fn run(&self, disk: &dyn Disk, temporary: &Path) -> io::Result<()> {
        if !record::is_blank(&self.bytes[self.from..]) {
            logs::warn!(
                path = %self.path.display(), offset = self.from,
                "a file of the raft log is completed from its other copy: unless the server has crashed, check this disk"
            );
        }
        if self.from == 0 {
            return disk.replace(&self.path, temporary, &self.bytes);
        }
        let file = disk.open_to_write(&self.path)?;
        file.write_at(&self.bytes[self.from..], self.from as u64)?;
        file.set_len(self.bytes.len() as u64)?;
        file.sync()
    }
}

/// Opens the segment at `path` as one file, with a call of `open` for each copy.
pub(super) fn open(
    disk: &dyn Disk,
    path: &Path,
    is_duplicated: bool,
    open: impl Fn(&Path) -> io::Result<Box<dyn DiskFile>>,
) -> io::Result<Box<dyn DiskFile>> {
    let [first, second] = copies(path);
    if !is_duplicated {
        return open(&first);
    }
    let files = [Arc::from(open(&first)?), Arc::from(open(&second)?)];
    Ok(Box::new(Duplicated { files, has_threads: disk.has_threads(), thread: Mutex::default() }))
}

type Job = Box<dyn FnOnce() + Send>;

/// Writes to both copies, and reads the first.
#[derive(Debug)]
struct Duplicated {
    files: [Arc<dyn DiskFile>; 2],
    has_threads: bool,
    /// Leads to the thread that syncs the second copy. It has no buffer, so an ending thread drops no job.
    thread: Mutex<Option<mpsc::SyncSender<Job>>>,
}

impl Duplicated {
    /// Runs `call` for both copies at the same time, so that a commit waits for the disk only once.
    fn on_both(
        &self,
        call: impl Fn(&dyn DiskFile) -> io::Result<()> + Clone + Send + 'static,
    ) -> io::Result<()> {
        let (done, outcome) = mpsc::sync_channel(1);
        let second = self.files[1].clone();
        let same = call.clone();
        if !self.has_threads || !self.begin(Box::new(move || drop(done.send(same(&*second))))) {
            return self.files.iter().try_for_each(|file| call(&**file));
        }
        let of_first = call(&*self.files[0]);
        match outcome.recv().map_err(io::Error::other)? {
            // The writer tries again on a full disk, which must not hide another error.
            Err(error) if !disk::is_full(&error) => Err(error),
            of_second => of_first.and(of_second),
        }
    }

    /// Hands `job` to the thread. False if no thread can be started.
    fn begin(&self, mut job: Job) -> bool {
        let mut thread = self.thread.lock();
        if let Some(jobs) = &*thread {
            let Err(mpsc::SendError(unsent)) = jobs.send(job) else { return true };
            job = unsent;
        }
        let (jobs, queue) = mpsc::sync_channel::<Job>(0);
        *thread = Some(jobs);
        let started = std::thread::Builder::new().name("raft-log-duplicate".into()).spawn(move || {
            job();
            while let Ok(next) = queue.recv_timeout(IDLE_MAX) {
                next();
            }
        });
        if let Err(error) = &started {
            logs::debug!(%error, "cannot start the thread for the duplicate of the raft log");
        }
        started.is_ok()
    }
}

impl DiskFile for Duplicated {
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        self.write_at(&parts.concat(), 0)
    }

    fn sync(&self) -> io::Result<()> {
        self.on_both(|file| file.sync())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.files.iter().try_for_each(|file| file.write_at(bytes, offset))
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let bytes = Bytes::copy_from_slice(bytes);
        self.on_both(move |file| file.write_through(&bytes, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.files.iter().try_for_each(|file| file.set_len(len))
    }

    fn length(&self) -> io::Result<u64> {
        self.files[0].length()
    }

    fn read_into(&self, room: &mut [u8], offset: u64, way: Way) -> io::Result<usize> {
        self.files[0].read_into(room, offset, way)
    }
}
