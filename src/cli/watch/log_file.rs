//! The file of `pohmelfs watch --audit-log`, which gets each line once, whenever the program is killed.
//!
//! Each line has its cursor, so the log itself says where to resume. `FILE.cursor` holds a *bookmark*: an
//! inode, a length, and the cursor at that length. It outlives rotations, and moves on while nothing is
//! logged.
//!
//! Holds: lines are appended only at the durable bookmark, and are durable before it passes them. So a new
//! start finds all later lines behind the bookmark, even if their file was renamed.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::client::Cursor;
use crate::runtime::private;

/// More than a torn line and a whole one take, with the longest paths.
const TAIL_LEN: u64 = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Bookmark {
    inode: u64,
    len: u64,
    cursor: Cursor,
}

impl Bookmark {
    fn text(self) -> String {
        let text = format!("{} {} {}", self.inode, self.len, self.cursor);
        format!("{text} {:08x}\n", crc32c::crc32c(text.as_bytes()))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.split(' ');
        let inode = words.next()?.parse().ok()?;
        let len = words.next()?.parse().ok()?;
        let bookmark = Self { inode, len, cursor: words.next()?.parse().ok()? };
        (bookmark.text().as_bytes() == bytes).then_some(bookmark)
    }
}

pub(super) struct LogFile {
    path: PathBuf,
    bookmark: Option<Bookmark>,
    /// The bookmark that is known to be durable.
    saved: Option<Bookmark>,
    _lock: File,
}

fn beside(path: &Path, ending: &str) -> PathBuf {
    OsString::from_iter([path.as_os_str(), ending.as_ref()]).into()
}

/// The log has the names in all directories, so only its owner may read it.
fn open(path: &Path) -> io::Result<File> {
    private::file().create(true).read(true).append(true).open(path)
}

fn byte_at(file: &File, offset: u64) -> io::Result<u8> {
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).map(|()| byte[0])
}

fn cursor_in(line: &[u8]) -> Option<Cursor> {
    let object: serde_json::Value = serde_json::from_slice(line.strip_suffix(b"\n")?).ok()?;
    object["cursor"].as_str()?.parse().ok()
}

impl LogFile {
    /// Needs no room for an existing log. So on a full disk, the writer still renews its mark and reports.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::other("give the path of a regular file"));
        }
        let lock = open(&beside(path, ".lock"))?;
        let saved = beside(path, ".cursor");
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another `pohmelfs watch` writes it"),
            TryLockError::Error(error) => error,
        })?;
        let mut log = Self { path: std::path::absolute(path)?, bookmark: None, saved: None, _lock: lock };
        let damaged =
            || io::Error::other(format!("{} is damaged: remove it to go on after a gap", saved.display()));
        match fs::read(&saved) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            bytes => log.recover(Bookmark::parse(&bytes?).ok_or_else(damaged)?)?,
        }
        Ok(log)
    }

    /// The cursor after the last line. `None` if the log is new, or has lost its bookmark.
    pub(super) fn cursor(&self) -> Option<Cursor> {
        self.bookmark.map(|bookmark| bookmark.cursor)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The cursor of the last whole line in the newest file, for a log that has lost its bookmark.
    pub(super) fn last_written(&self) -> io::Result<Option<Cursor>> {
        let files = self.files()?.into_iter().filter(|(_, found)| found.len() > 0);
        let newest =
            files.max_by_key(|(path, found)| (*path == self.path, found.mtime(), found.mtime_nsec()));
        let Some((path, found)) = newest else { return Ok(None) };
        let mut file = File::open(path)?;
        let mut tail = Vec::new();
        file.seek(SeekFrom::Start(found.len().saturating_sub(TAIL_LEN)))?;
        file.read_to_end(&mut tail)?;
        Ok(tail.split_inclusive(|byte| *byte == b'\n').rev().find_map(cursor_in))
    }

    /// True if there are earlier lines, but no bookmark says where they end.
    pub(super) fn has_gap(&self) -> io::Result<bool> {
        for (path, found) in self.files()? {
            if self.bookmark.is_none() && found.len() > 0 && byte_at(&File::open(path)?, 0)? == b'{' {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Appends whole lines, or none, which lead from the cursor `from` to the cursor `to`.
    pub(super) fn append(&mut self, from: Cursor, lines: &str, to: Cursor) -> io::Result<()> {
        if let Some(recovered) = self.bookmark {
            self.save(recovered)?;
        }
        // After a rotation, this is a new file.
        let mut file = open(&self.path)?;
        if let Some(last) = file.metadata()?.len().checked_sub(1)
            && byte_at(&file, last)? != b'\n'
        {
            file.write_all(b"\n")?;
        }
        let found = file.metadata()?;
        let inode = found.ino();
        let len = found.len();
        if !lines.is_empty() {
            // The gap after a lost bookmark must be in the log before there is a new bookmark.
            if self.bookmark.is_some() {
                self.save(Bookmark { inode, len, cursor: from })?;
            }
            file.write_all(lines.as_bytes())?;
            file.sync_data()?;
        }
        self.save(Bookmark { inode, len: len + lines.len() as u64, cursor: to })
    }

    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The log, and the files that rotations have made of it.
    fn files(&self) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.dir())? {
            let path = entry?.path();
            let ending =
                path.as_os_str().as_encoded_bytes().strip_prefix(self.path.as_os_str().as_encoded_bytes());
            if ending.is_some_and(|ending| !ending.starts_with(b".cursor")) {
                let found = match fs::metadata(&path) {
                    // A link to an old log that is gone.
                    Err(error) if error.kind() == io::ErrorKind::NotFound && path.is_symlink() => continue,
                    found => found?,
                };
                files.extend(found.is_file().then_some((path, found)));
            }
        }
        Ok(files)
    }

    /// Moves the bookmark past the whole lines behind it, and cuts off a torn one.
    fn recover(&mut self, mut bookmark: Bookmark) -> io::Result<()> {
        let mut files = self.files()?.into_iter();
        let longer = files.find(|(_, found)| found.ino() == bookmark.inode && found.len() > bookmark.len);
        // A compressed log may have got the inode's number. A power cut may leave zeros.
        if let Some(file) = longer.map(|(path, _)| open(&path)).transpose()?
            && matches!(byte_at(&file, 0)?, b'{' | 0)
        {
            // The rest of a file that somebody has edited would be cut off as a torn line.
            if bookmark.len > 0 && !matches!(byte_at(&file, bookmark.len - 1)?, b'\n' | 0) {
                let saved = beside(&self.path, ".cursor");
                let text = format!("it was edited: remove {} to go on after a gap", saved.display());
                return Err(io::Error::other(text));
            }
            let mut reader = BufReader::new(&file);
            let mut line = Vec::new();
            reader.seek(SeekFrom::Start(bookmark.len))?;
            while reader.read_until(b'\n', &mut line)? > 0
                && let Some(cursor) = cursor_in(&line)
            {
                bookmark.len += line.len() as u64;
                bookmark.cursor = cursor;
                line.clear();
            }
            file.set_len(bookmark.len)?;
            file.sync_data()?;
        }
        self.bookmark = Some(bookmark);
        Ok(())
    }

    fn save(&mut self, bookmark: Bookmark) -> io::Result<()> {
        if self.saved != Some(bookmark) {
            let new = beside(&self.path, ".cursor.new");
            let mut file = private::file().write(true).create(true).truncate(true).open(&new)?;
            file.write_all(bookmark.text().as_bytes())?;
            file.sync_data()?;
            fs::rename(new, beside(&self.path, ".cursor"))?;
            File::open(self.dir())?.sync_all()?;
            self.saved = Some(bookmark);
            self.bookmark = Some(bookmark);
        }
        Ok(())
    }
}

/// Reads the input as a bookmark, and as a line of the log.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz(input: &[u8]) {
    let of_line = cursor_in(input).map(|cursor| Bookmark { inode: 1, len: 2, cursor });
    if let Some(bookmark) = Bookmark::parse(input).or(of_line) {
        assert!(Bookmark::parse(bookmark.text().as_bytes()) == Some(bookmark));
    }
}

/// Valid inputs of [`fuzz`].
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let line = b"{\"event\":\"gap\",\"cursor\":\"18c5-4f2-1\"}\n";
    let cursor = cursor_in(line).expect("the line has a cursor");
    vec![line.to_vec(), Bookmark { inode: 7, len: 300, cursor }.text().into_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursor(number: usize) -> Cursor {
        format!("7-{number}-0").parse().unwrap()
    }

    fn lines(numbers: std::ops::RangeInclusive<usize>) -> String {
        Vec::from_iter(numbers.map(|number| format!("{{\"cursor\":\"{}\"}}\n", cursor(number)))).concat()
    }

    #[test]
    fn each_line_is_there_once_after_a_kill_within_a_write_and_a_rotation() {
        let len = lines(1..=1).len();
        for (cut, is_rotated) in
            [0, 1, len - 1, len, len + 5, 2 * len].into_iter().flat_map(|cut| [(cut, false), (cut, true)])
        {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("log");
            let old = dir.path().join("log.1");
            LogFile::open(&path).unwrap().append(cursor(0), &lines(1..=1), cursor(1)).unwrap();
            open(&path).unwrap().write_all(&lines(2..=3).as_bytes()[..cut]).unwrap();
            if is_rotated {
                fs::rename(&path, &old).unwrap();
            }
            let mut log = LogFile::open(&path).unwrap();
            let last = 1 + cut / len;
            assert_eq!((log.cursor(), log.has_gap().unwrap()), (Some(cursor(last)), false));
            log.append(cursor(last), &lines(last + 1..=4), cursor(4)).unwrap();
            assert_eq!(
                [old, path].map(|path| fs::read_to_string(path).unwrap_or_default()).concat(),
                lines(1..=4)
            );
        }
    }

    #[test]
    fn a_dead_link_is_passed_over_and_an_edited_log_is_not_cut() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        LogFile::open(&path).unwrap().append(cursor(0), &lines(1..=2), cursor(2)).unwrap();
        std::os::unix::fs::symlink("gone", dir.path().join("log.last")).unwrap();
        assert_eq!(LogFile::open(&path).unwrap().cursor(), Some(cursor(2)));
        let edited = format!("{{}}\n{}", lines(1..=2));
        fs::write(&path, &edited).unwrap();
        assert!(LogFile::open(&path).err().unwrap().to_string().contains("edited"));
        assert_eq!(fs::read_to_string(&path).unwrap(), edited);
    }

    #[test]
    fn a_second_writer_and_a_damaged_bookmark_are_refused_and_a_lost_one_is_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let saved = dir.path().join("log.cursor");
        let refusal = || LogFile::open(&path).err().unwrap().to_string();
        let mut log = LogFile::open(&path).unwrap();
        assert!(!log.has_gap().unwrap() && refusal().contains("another"));
        log.append(cursor(0), &lines(1..=1), cursor(1)).unwrap();
        drop(log);
        fs::write(&saved, fs::read_to_string(&saved).unwrap().replace("7-1-0", "7-2-0")).unwrap();
        assert!(refusal().contains("damaged"));
        fs::remove_file(&saved).unwrap();
        assert!(LogFile::open(&path).unwrap().has_gap().unwrap());
        open(&path).unwrap().write_all(lines(2..=3).trim_end().as_bytes()).unwrap();
        fs::rename(&path, dir.path().join("log.1")).unwrap();
        assert_eq!(LogFile::open(&path).unwrap().last_written().unwrap(), Some(cursor(2)));
    }
}
