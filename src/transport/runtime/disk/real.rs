//! The disks of this machine.
//!
//! Holds: each call costs its system calls and nothing more. New files and directories are closed to other
//! users. Not here: what a call promises (`super`), and how large writes and reads bypass the page cache
//! (`direct`).

use std::fs;
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

use super::write_through::Through;
use super::{Disk, DiskEntry, DiskFile, DiskLock, DiskSpace, Way, direct, padded};
use crate::runtime::private;

/// The file in which the kernel gives the id of the current boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// The type of btrfs in `statfs(2)`.
const BTRFS: u64 = 0x9123_683e;
/// The types of ext4, XFS and btrfs. Other filesystems may answer `syncfs` without syncing, as FUSE does.
const SYNCED_WHOLE: [u64; 3] = [0xef53, 0x5846_5342, BTRFS];
/// The type of ZFS. It commits a directory's times together with its names, as those three do.
const ZFS: u64 = 0x2fc1_2fc1;
/// The types of tmpfs and overlayfs. Like those four, they show true owners. NFS and FUSE may map them.
const OTHER_LOCAL: [u64; 2] = [0x0102_1994, 0x794c_7630];
/// From this version of Linux on, `syncfs` reports failed writes.
const SYNCFS_REPORTS: [u32; 2] = [5, 8];

/// The disks of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// For a read of at least this length the kernel is asked to fetch all of it before the first byte is read.
const READ_AHEAD_MIN: usize = 256 << 10;

#[derive(Debug)]
struct RealFile {
    file: fs::File,
    through: Mutex<Through>,
}

impl From<fs::File> for RealFile {
    fn from(file: fs::File) -> Self {
        Self { file, through: Mutex::default() }
    }
}

impl DiskFile for RealFile {
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        if parts.iter().map(|part| part.len()).sum::<usize>() >= direct::LEN_MIN {
            return direct::write(&self.file, parts, 0).map(drop);
        }
        parts.iter().try_for_each(|part| self.file.write_all(part))
    }

    fn write_piece(&mut self, parts: &[&[u8]], offset: u64, way: Way) -> io::Result<()> {
        if way == Way::Cached {
            parts.iter().try_for_each(|part| self.file.write_all(part))?;
        } else if direct::write(&self.file, parts, offset)? {
            return Ok(());
        }
        self.write_back(offset, parts.iter().map(|part| part.len()).sum(), true)
    }

    #[cfg(feature = "server")]
    fn write_back(&self, offset: u64, len: usize, waits: bool) -> io::Result<()> {
        use rustix::io::Errno;

        // If the system does not offer the call, the next sync writes these pages. Only a call that waits
        // takes the error of a write away from that sync.
        let unoffered = [Errno::NOSYS, Errno::OPNOTSUPP, Errno::INVAL, Errno::PERM];
        match sync_file_range(&self.file, offset, len, libc::SYNC_FILE_RANGE_WRITE) {
            Ok(()) if waits => sync_file_range(&self.file, offset, len, libc::SYNC_FILE_RANGE_WAIT_AFTER),
            Err(error) if Errno::from_io_error(&error).is_some_and(|errno| unoffered.contains(&errno)) => {
                Ok(())
            }
            begun => begun,
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_filesystem(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.file)?)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.through.lock().forget();
        self.file.write_all_at(bytes, offset)
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.through.lock().write(&self.file, bytes, offset)? {
            return Ok(());
        }
        self.write_at(&padded(bytes, offset), offset)?;
        self.sync()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.through.lock().forget();
        self.file.set_len(len)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_into(&self, room: &mut [u8], offset: u64, way: Way) -> io::Result<usize> {
        if way == Way::Direct
            && let Some(read) = direct::read(&self.file, room, offset)?
        {
            return Ok(read);
        }
        if room.len() >= READ_AHEAD_MIN {
            // By itself, the kernel reads ahead only about 1/30 of a block at a time.
            self.prefetch(offset, room.len());
        }
        let mut done = 0;
        while done < room.len() {
            match rustix::io::pread(&self.file, &mut room[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(len) => done += len,
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(done)
    }

    fn try_read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        match rustix::io::preadv2(&self.file, &mut [io::IoSliceMut::new(&mut bytes)], offset, flags) {
            Ok(read) if read == len => Ok(bytes),
            Ok(_) | Err(rustix::io::Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
            // Some filesystems refuse the flag. A real error comes again.
            Err(_) => self.read_at(offset, len),
        }
    }

    fn expect_random_reads(&self) {
        if let Err(error) = fadvise(&self.file, 0, None, Advice::Random) {
            logs::debug!(%error, "cannot turn read-ahead off");
        }
    }

    fn prefetch(&self, offset: u64, len: usize) {
        // `fadvise` is only advice, so a failure does no harm.
        if let Err(error) = fadvise(&self.file, offset, NonZeroU64::new(len as u64), Advice::WillNeed) {
            logs::debug!(%error, "cannot ask the kernel to read ahead");
        }
    }
}

#[cfg(feature = "server")]
#[allow(unsafe_code, reason = "rustix lacks this call")]
fn sync_file_range(file: &fs::File, offset: u64, len: usize, flags: libc::c_uint) -> io::Result<()> {
    let offset = i64::try_from(offset).map_err(io::Error::other)?;
    let len = i64::try_from(len).map_err(io::Error::other)?;
    // SAFETY: the call takes no pointer, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(std::os::fd::AsRawFd::as_raw_fd(file), offset, len, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// An advisory lock of the kernel. It ends with the process, however the process ends.
#[derive(Debug)]
struct RealLock(#[expect(dead_code, reason = "holding the file open is what holds the lock")] fs::File);

impl DiskLock for RealLock {}

/// True if the filesystem under `path` has one of these types.
fn is_of_type(path: &Path, types: &[&[u64]]) -> bool {
    rustix::fs::statfs(path).is_ok_and(|of| types.concat().contains(&(of.f_type as u64 & 0xffff_ffff)))
}

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = private::file().read(true).write(true).create(true).truncate(true).open(path)?;
        Ok(Box::new(RealFile::from(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile::from(fs::File::open(path)?)))
    }

    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile::from(fs::File::options().read(true).write(true).open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        private::dir().create(path)
    }

    fn close_to_others(&self, dir: &Path) {
        // A filesystem without permissions, such as CIFS, must still be usable.
        if let Err(error) = private::close_dir(dir) {
            logs::warn!(dir = %dir.display(), %error, "other users may read this directory: set its mode to 700");
        }
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn syncs_together(&self, one: &Path, other: &Path) -> bool {
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let version = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
        version.ge(SYNCFS_REPORTS)
            && is_of_type(one, &[&SYNCED_WHOLE])
            && matches!([one, other].map(fs::metadata), [Ok(one), Ok(other)] if one.dev() == other.dev())
    }

    fn has_stamps(&self, path: &Path) -> bool {
        is_of_type(path, &[&SYNCED_WHOLE, &[ZFS]]) && self.stamp(path).is_some()
    }

    fn stamp(&self, path: &Path) -> Option<u64> {
        // No program can set the ctime. ext4 with small inodes keeps only its seconds, which is too coarse.
        let of = fs::metadata(path).ok().filter(|of| of.ctime_nsec() != 0)?;
        let fields = [of.ino(), of.size(), of.ctime().cast_unsigned(), of.ctime_nsec().cast_unsigned()];
        Some(xxhash_rust::xxh3::xxh3_64(fields.map(u64::to_le_bytes).as_flattened()))
    }

    fn inodes(&self, path: &Path) -> Option<(u64, u64)> {
        rustix::fs::statvfs(path).ok().filter(|of| of.f_files > 0).map(|of| (of.f_favail, of.f_files))
    }

    fn foreign_owner(&self, file: &Path) -> Option<String> {
        let dir = file.parent()?;
        let own = rustix::process::geteuid().as_raw();
        let of_file = fs::metadata(file).ok()?;
        let of_dir = fs::metadata(dir).ok()?;
        // Kubernetes hands a volume to a new user by making its files writable for a group.
        let is_shared = own != 0 && self.may_write(file).is_ok();
        let is_foreign = ![of_file.uid(), of_dir.uid()].contains(&own) && !is_shared;
        (is_foreign && is_of_type(dir, &[&SYNCED_WHOLE, &[ZFS], &OTHER_LOCAL])).then(|| {
            format!(
                "belongs to user {}, but this server runs as user {own}; start the server as the owner, or \
                 change the owner for good with `chown -R {own} {}`",
                of_file.uid(),
                dir.display()
            )
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>> {
        fs::read_dir(path)?
            .map(|entry| {
                let entry = entry?;
                Ok(DiskEntry { name: entry.file_name(), is_dir: entry.file_type()?.is_dir() })
            })
            .collect()
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let vfs = rustix::fs::statvfs(path)?;
        let device = fs::metadata(path)?.dev();
        // btrfs gives each subvolume a device number, but the space of the whole disk. The first half of the
        // filesystem's id is the same for all of them (`btrfs_statfs`).
        let is_btrfs = rustix::fs::statfs(path)?.f_type as u64 & 0xffff_ffff == BTRFS;
        let device = if is_btrfs { (BTRFS << 32) | (vfs.f_fsid & 0xffff_ffff) } else { device };
        Ok(DiskSpace {
            total: vfs.f_blocks.saturating_mul(vfs.f_frsize),
            free: vfs.f_bavail.saturating_mul(vfs.f_frsize),
            device,
        })
    }

    fn canonical(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    fn may_write(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = private::file().write(true).create(true).truncate(false).open(path)?;
        // `File::try_lock` would drop the error number, which the watchdog passes on.
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(RealLock(file)))
    }

    fn boot_id(&self) -> String {
        fs::read_to_string(BOOT_ID).map(|id| id.trim().to_owned()).unwrap_or_default()
    }

    fn is_the_systems(&self) -> bool {
        true
    }
}
