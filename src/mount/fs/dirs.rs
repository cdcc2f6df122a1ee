//! Reads directories in pages of names; the next page is fetched while the current one is read.
//!
//! Holds: a reader can continue from every position that it was given (`dir_cookies`). A reader that rewinds
//! to the start sees the directory as it is then. Attributes are current when the kernel gets them, because
//! they come from the client's records, not from the fetched page.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::Common;
use super::access_times::AccessTimes;
use super::convert::{errno, flag};
use super::dir_cookies::{DirCookies, NextName};
use super::entries::Entries;
use super::inotify::Inotify;
use super::kernel::{Arrival, KernelCache, LongNames};
use super::nfs_servers::NfsServers;
use super::open_files::{HandedHandles, Handles, OpenInodes};
use super::syncfs::Syncer;
use crate::client::{Client, ClientError};
use crate::fuse::{Answer, Caller, DirPage, Errno, Opened};
use crate::runtime::{self, Task};
use crate::types::{Access, Cookie, FileKind, InodeId, Name};

/// Maximum number of entries fetched at a time: about 150 KiB with their attributes.
const PAGE: u32 = 1000;
/// The next page is fetched when only this many entries of the current page are unread.
const LEFT: usize = 500;
/// The positions after `.` and `..`, which have no cookies.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

/// An open directory.
#[derive(Debug)]
struct OpenDir {
    inode: InodeId,
    /// Opened with `O_NOATIME`.
    no_atime: bool,
    reader: Mutex<Reader>,
    sync_mark: crate::client::SyncMark,
}

/// An open directory on its way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandedDir {
    inode: InodeId,
    no_atime: bool,
    #[serde(rename = "places")]
    cookies: DirCookies,
    at: u64,
    after: u64,
}

impl OpenDir {
    /// `None` while the directory is being read.
    fn handed(&self) -> Option<HandedDir> {
        let Reader { cookies, at, ahead } = &*self.reader.try_lock().ok()?;
        Some(HandedDir {
            inode: self.inode,
            no_atime: self.no_atime,
            cookies: cookies.clone(),
            at: *at,
            after: ahead.after,
        })
    }

    fn inherit(handed: HandedDir, client: &Client) -> Self {
        let HandedDir { inode, no_atime, cookies, at, after } = handed;
        let reader = Mutex::new(Reader { cookies, at, ahead: Ahead { after, ..Ahead::default() } });
        Self { inode, no_atime, reader, sync_mark: client.sync_mark() }
    }
}

/// How far a directory was read.
#[derive(Debug)]
struct Reader {
    cookies: DirCookies,
    /// The last position (see `dir_cookies`) that the reader was given.
    at: u64,
    ahead: Ahead,
}

/// An entry of a directory.
#[derive(Debug)]
struct Line {
    cookie: Cookie,
    name: Name,
    inode: InodeId,
    kind: FileKind,
}

/// Consecutive entries of a directory.
#[derive(Debug)]
struct Page {
    lines: VecDeque<Line>,
    /// The entry that follows the last entry of this page, if known.
    next: NextName,
}

impl Page {
    /// Makes a page from entries in order. Unless the directory ends here (`end`), the last entry only
    /// supplies the cookie for `next`, and is fetched again with the next page. If there is only one entry,
    /// it stays in the page, and `next` is unknown.
    fn new(mut lines: VecDeque<Line>, end: bool) -> Self {
        let next = match () {
            () if end || lines.is_empty() => NextName::End,
            () if lines.len() == 1 => NextName::Unknown,
            () => lines.pop_back().map_or(NextName::End, |line| NextName::Cookie(line.cookie.0)),
        };
        Self { lines, next }
    }

    /// The entry that follows the first entry of this page, if known.
    fn second(&self) -> NextName {
        self.lines.get(1).map_or(self.next, |line| NextName::Cookie(line.cookie.0))
    }
}

/// Entries that were fetched and not read yet.
#[derive(Debug, Default)]
struct Ahead {
    /// The cookie after which the unread entries begin.
    after: u64,
    page: Option<Page>,
    /// The next page, on its way, and the cookie that it follows.
    next: Option<(u64, Task<Result<Page, ClientError>>)>,
}

/// Fetches a page of names. If `with_attrs` is true, also fetches their attributes into the client's records.
async fn read_page(
    client: Client,
    inode: InodeId,
    after: u64,
    with_attrs: bool,
) -> Result<Page, ClientError> {
    let listed =
        if with_attrs { Some(client.page_with_attrs(inode, Cookie(after), PAGE).await) } else { None };
    // A key whose users may not search the directory gets only its names.
    let page = if let Some(listed) =
        listed.filter(|listed| !listed.as_ref().is_err_and(ClientError::is_about_key))
    {
        listed.map(|(entries, end)| {
            let line = |entry: crate::types::Listed| Line {
                cookie: entry.cookie,
                name: entry.name,
                inode: entry.seen.attr.inode,
                kind: entry.seen.attr.kind,
            };
            (entries.into_iter().map(line).collect::<VecDeque<_>>(), end)
        })
    } else {
        client.readdir_page(inode, Cookie(after), PAGE, false).await.map(|(entries, end)| {
            let line = |entry: crate::types::DirEntry| Line {
                cookie: entry.cookie,
                name: entry.name,
                inode: entry.inode,
                kind: entry.kind,
            };
            (entries.into_iter().map(line).collect(), end)
        })
    };
    match page {
        // The directory was removed while open, so it is empty.
        Err(e) if e.is_not_found() => Ok(Page::new(VecDeque::new(), true)),
        page => page.map(|(lines, end)| Page::new(lines, end)),
    }
}

/// The open directories of a mount.
#[derive(Debug)]
pub(super) struct Directories {
    handles: Handles<OpenDir>,
    long_cookies: bool,
    nfs_servers: Arc<NfsServers>,
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    long_names: Arc<LongNames>,
    syncer: Arc<Syncer>,
    access_times: Arc<AccessTimes>,
    entries: Arc<Entries>,
    inotify: Arc<Inotify>,
}

impl Directories {
    pub(super) fn new(
        common: &Common,
        long_names: &Arc<LongNames>,
        syncer: &Arc<Syncer>,
        access_times: &Arc<AccessTimes>,
        entries: &Arc<Entries>,
        inotify: &Arc<Inotify>,
    ) -> Self {
        Self {
            handles: Handles::default(),
            long_cookies: common.options.long_cookies,
            nfs_servers: common.nfs_servers.clone(),
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            long_names: long_names.clone(),
            syncer: syncer.clone(),
            access_times: access_times.clone(),
            entries: entries.clone(),
            inotify: inotify.clone(),
        }
    }

    pub(super) async fn fsyncdir(&self, handle: u64) -> Result<Answer, Errno> {
        let dir = self.handles.get(handle).ok_or(Errno::BADF)?;
        self.syncer.sync_closed(dir.inode, &dir.sync_mark).await.map_err(|e| errno(&e))?;
        Ok(Answer::Done)
    }

    pub(super) async fn opendir(
        &self,
        acting: Option<&Client>,
        caller: Caller,
        inode: InodeId,
        flags: u32,
    ) -> Result<Answer, Errno> {
        if let Some(client) = acting {
            client.access(inode, Access::READ).await.map_err(|e| errno(&e))?;
        }
        let is_long = self.long_cookies || self.nfs_servers.goes_on_elsewhere(caller.pid, flags);
        let cookies = if is_long { DirCookies::long() } else { DirCookies::default() };
        let reader = Mutex::new(Reader { cookies, at: 0, ahead: Ahead::default() });
        let no_atime = flags & flag::NO_ATIME != 0;
        let sync_mark = self.client.sync_mark();
        let handle = self.handles.insert(OpenDir { inode, no_atime, reader, sync_mark });
        self.kernel.opened_dir(inode);
        Ok(Answer::Open(Opened { handle, ..Opened::default() }))
    }

    pub(super) fn releasedir(&self, handle: u64) -> Answer {
        self.handles.remove(handle);
        Answer::Done
    }

    pub(super) async fn readdir(
        &self,
        client: &Client,
        arrival: Arrival,
        handle: u64,
        offset: u64,
        room: u32,
        plus: bool,
    ) -> Result<Answer, Errno> {
        let dir = self.handles.get(handle).ok_or(Errno::BADF)?;
        let mut page = DirPage::new(room, plus);
        let number = self.kernel.number(dir.inode);
        self.inotify.note_listing(number);
        if offset == 0 && !dir.no_atime {
            self.access_times.note_read_of(dir.inode, FileKind::Dir).await;
        }
        if offset < DOT && !page.push(number, DOT, FileKind::Dir, b".") {
            return Ok(Answer::Directory(page));
        }
        if offset < DOT_DOT {
            // A removed directory has no parent and no entries.
            let parent = match self.parent_number(client, dir.inode).await {
                Err(e) if e == Errno::NOENT => return Ok(Answer::Directory(DirPage::new(room, plus))),
                // A reader who may not search the directory cannot follow `..` anyway.
                Err(e) if e == Errno::ACCESS => number,
                other => other?,
            };
            if !page.push(parent, DOT_DOT, FileKind::Dir, b"..") {
                return Ok(Answer::Directory(page));
            }
        }
        let mut reader = dir.reader.lock().await;
        let Reader { cookies, at, ahead } = &mut *reader;
        // Start again from the position `offset` only if the reader has seeked or rewound. Any other reader
        // continues after its last cookie. A position can stand for a whole group of cookies, so continuing
        // after the position could skip names that were created since.
        if *at != offset || offset == 0 {
            let after = cookies.cookie(offset).ok_or(Errno::INVAL)?;
            *at = offset.max(DOT_DOT);
            *ahead = Ahead { after: after.max(DOT_DOT), ..Ahead::default() };
        }
        let mut current = match ahead.page.take() {
            Some(current) => current,
            None => self.page_behind(&dir, ahead, plus).await.map_err(|e| errno(&e))?,
        };
        self.read_ahead(&dir, ahead, &current, plus);
        while let Some(line) = current.lines.front()
            && page.fits(line.name.as_bytes())
        {
            let position = cookies.number(line.cookie.0, current.second());
            if !self.push(arrival, &mut page, dir.inode, line, position) {
                break;
            }
            self.inotify.note_known(
                number,
                line.name.as_bytes(),
                (self.kernel.number(line.inode), line.kind),
            );
            *at = position;
            ahead.after = line.cookie.0;
            current.lines.pop_front();
        }
        // Keep the page for the next request, unless it is used up and another page follows. Either way,
        // answer now, without waiting for that next page.
        if current.next == NextName::End || !current.lines.is_empty() {
            ahead.page = Some(current);
        }
        Ok(Answer::Directory(page))
    }

    /// Returns the next page, which follows everything that was read so far.
    async fn page_behind(
        &self,
        dir: &OpenDir,
        ahead: &mut Ahead,
        with_attrs: bool,
    ) -> Result<Page, ClientError> {
        match ahead.next.take() {
            // None: the runtime is shutting down.
            Some((after, next)) if after == ahead.after => next.await.unwrap_or(Err(ClientError::Closed)),
            _ => read_page(self.client.clone(), dir.inode, ahead.after, with_attrs).await,
        }
    }

    /// Fetches the next page while the current one is read.
    fn read_ahead(&self, dir: &OpenDir, ahead: &mut Ahead, current: &Page, with_attrs: bool) {
        if let Some(last) = current.lines.back()
            && current.next != NextName::End
            && current.lines.len() <= LEFT
            && ahead.next.is_none()
        {
            let after = last.cookie.0;
            let next = read_page(self.client.clone(), dir.inode, after, with_attrs);
            ahead.next = Some((after, runtime::spawn("mount-list-ahead", next)));
        }
    }

    /// Adds an entry to `page`. `position` is where a reader continues after this entry. Returns false if the
    /// page has no room.
    fn push(&self, arrival: Arrival, page: &mut DirPage, dir: InodeId, line: &Line, position: u64) -> bool {
        let name = line.name.as_bytes();
        // Leave the attributes out if other clients are changing them, or if the file is open on this mount,
        // where writes change them. The kernel then asks for the attributes later.
        let is_told = page.is_plus() && self.inodes.get(line.inode).is_none();
        let told = || self.client.cached_child_with_ttl(dir, &line.name);
        // The name may lead to another inode by now.
        let told =
            is_told.then(told).flatten().filter(|(attr, ttl)| !ttl.is_zero() && attr.inode == line.inode);
        match told
            .and_then(|(attr, ttl)| self.kernel.list(arrival, name, self.entries.cached_entry(&attr, ttl)))
        {
            Some(mut entry) => {
                self.long_names.prolong_entry(arrival, name, &mut entry);
                page.push_plus(&entry, position, name)
            }
            None => page.push(self.kernel.number(line.inode), position, line.kind, name),
        }
    }

    async fn parent_number(&self, client: &Client, inode: InodeId) -> Result<u64, Errno> {
        if inode == self.kernel.root() {
            return Ok(self.kernel.number(inode));
        }
        let parent = client.parent_of(inode).await.map_err(|e| errno(&e))?;
        Ok(self.kernel.number(parent.attr.inode))
    }

    pub(super) fn open_count(&self) -> usize {
        self.handles.len()
    }

    /// The state for the next program. `None` while a directory is being read.
    pub(super) fn handed(&self) -> Option<HandedHandles<HandedDir>> {
        self.handles.handed(OpenDir::handed)
    }

    pub(super) fn inherit(&self, handed: HandedHandles<HandedDir>) -> Option<()> {
        self.handles.inherit(handed, |dir| Some(OpenDir::inherit(dir, &self.client)))
    }
}
