//! Follows the changes below a directory, by long polling a change feed (decision 0063).
//!
//! Each poll carries a cursor, which says how far the reader has come. All metadata servers derive the same
//! events from the log, so a watch can go on at another server.
//!
//! Holds: each change comes once, in the order of the log, or else a gap comes. A watch has no task, and
//! keeps one page of changes at most.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt};

use crate::connection::metadata::retry::ATTEMPT_TIMEOUT;
use crate::connection::unexpected;
use crate::error::At;
use crate::runtime::{self, Instant};
use crate::types::feed::{
    AuditPage, ChangeKind, Cursor, FeedAnswer, FeedQuery, FeedUpdate, LogProgress, RENEW_MS, Reported,
    ReportedName,
};
use crate::types::objects::UPLOADS;
use crate::types::{FileKind, FsError, InodeId, Name, ROOT_INODE, SessionId, Update, codec};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::{Client, ClientError};

/// The least time between two questions, so that the changes of a busy tree come in pages.
const PACE: Duration = Duration::from_millis(25);
/// The same after a page with at least so many changes: each question costs the servers a round of messages.
const STORM_PACE: (Duration, usize) = (Duration::from_millis(250), 32);
/// How long a server that may have the missing changes can stay silent, before the watch reports a gap.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// How long a new client waits for the pin of its key's directory, which a silent holder may delay.
const PIN_PATIENCE: Duration = Duration::from_secs(1);
/// The pause between two rounds of that search.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// The kinds of request with which a watch marks its directory, and asks.
#[derive(Clone, Copy, Debug)]
struct Question {
    mark: fn(InodeId) -> FeedUpdate,
    ask: fn(FeedQuery) -> MetaRequest,
}

/// What a [`Watch`] reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchItem {
    /// The next change.
    Change(Change),
    /// Changes may be missing, so list the tree again. The watch goes on from this cursor.
    Gap(Cursor),
}

/// One change below a watched directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// What has happened.
    pub kind: ChangeKind,
    /// The inode to which it has happened.
    pub inode: InodeId,
    /// The kind of that inode.
    pub file_kind: FileKind,
    /// Its name; after a rename or an exchange, the new one.
    pub at: ChangedName,
    /// Its name before a rename or an exchange.
    pub from: Option<ChangedName>,
    /// The inode that had the name `at` before. It gets no change of its own.
    pub replaced: Option<(InodeId, FileKind)>,
    /// True if the removed or replaced inode still has a name somewhere.
    pub lives_on: bool,
    /// True if a rename has brought the name into sight, or out of it. The contents of a directory move
    /// along, and get no changes of their own. Also true if a directory has changed so that the client
    /// may list it now.
    pub moved: bool,
    /// True if the watching client has made the change.
    pub is_own: bool,
    /// A watch from this cursor begins after this change.
    pub cursor: Cursor,
}

impl Change {
    /// The change that a server has reported. `is_own` says that this client has made it.
    #[must_use]
    #[macros::internal]
    pub fn of(reported: Reported, is_own: bool) -> Self {
        let Reported { kind, file: (inode, file_kind), at, from, replaced, lives_on, moved, cursor, .. } =
            reported;
        let at = ChangedName::of(at);
        let from = from.map(ChangedName::of);
        Self { kind, inode, file_kind, at, from, replaced, lives_on, moved, is_own, cursor }
    }
}

/// A name at the time of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangedName {
    /// The directory that has the name.
    pub parent: InodeId,
    /// The name.
    pub name: Name,
    /// The path from the watched directory, with the name.
    pub path: PathBuf,
}

impl ChangedName {
    fn of(ReportedName { dirs, parent, name }: ReportedName) -> Self {
        let path = dirs.iter().chain([&name]).map(|name| OsStr::from_bytes(name.as_bytes())).collect();
        Self { parent, name, path }
    }
}

/// True for the parts of an unfinished upload of S3. A watcher would take them for whole files.
fn is_of_upload(at: &ReportedName) -> bool {
    at.dirs.iter().chain([&at.name]).any(|name| name.as_bytes() == UPLOADS.as_bytes())
}

/// The changes below a directory, from [`Client::watch`].
#[derive(Debug)]
pub struct Watch {
    client: Client,
    dir: InodeId,
    page: VecDeque<Reported>,
    /// The cursor after the last change that was handed out, and that after `page`.
    handed: Cursor,
    fetched: Cursor,
    /// The sessions that the client has had while it watched.
    own: BTreeSet<SessionId>,
    marked: Instant,
    next_question: Instant,
    /// Since when no server that answers has the next changes.
    searching: Option<Instant>,
    /// True after the gap that stands for the last changes of a removed directory.
    has_last_gap: bool,
    question: Question,
    complete_at: Option<Instant>,
}

impl Client {
    /// Reports what any client changes below the directory `path`, from now on or `since` a cursor of an
    /// earlier watch. It leaves out names that this client may not list.
    ///
    /// # Errors
    /// Those of listing the directory.
    pub async fn watch(&self, path: impl AsRef<Path>, since: Option<Cursor>) -> Result<Watch, ClientError> {
        let path = path.as_ref();
        self.watch_inode(self.stat(path).await?.inode, since).await.at(path)
    }

    /// Like [`Client::watch`], for a directory by its inode.
    ///
    /// # Errors
    /// Those of [`Client::watch`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn watch_inode(&self, dir: InodeId, since: Option<Cursor>) -> Result<Watch, ClientError> {
        self.watch_with(Question { mark: FeedUpdate::Mark, ask: MetaRequest::Feed }, dir, since).await
    }

    /// Like [`Client::watch_inode`], with the names that any user of the key may list.
    ///
    /// # Errors
    /// Those of [`Client::watch`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn watch_for_all_users(
        &self,
        dir: InodeId,
        since: Option<Cursor>,
    ) -> Result<Watch, ClientError> {
        self.watch_with(Question { mark: FeedUpdate::Mark, ask: MetaRequest::FeedOfUsers }, dir, since).await
    }

    /// Like [`Client::watch`], for [`Watch::next_audited`].
    ///
    /// # Errors
    /// Those of [`Client::watch`]; without an admin's key.
    #[macros::boxed]
    #[macros::internal]
    pub async fn audit(&self, path: &Path, since: Option<Cursor>) -> Result<Watch, ClientError> {
        let question = Question { mark: FeedUpdate::Audit, ask: MetaRequest::Audit };
        self.watch_with(question, self.stat(path).await?.inode, since).await.at(path)
    }

    /// Tells the status how far an audit log has come.
    ///
    /// # Errors
    /// Without an admin's key; if no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn report_audit_log(&self, progress: LogProgress) -> Result<(), ClientError> {
        self.core.update(&self.cred, Update::Feed(FeedUpdate::Logged(Box::new(progress)))).await.map(drop)
    }

    async fn watch_with(
        &self,
        question: Question,
        dir: InodeId,
        since: Option<Cursor>,
    ) -> Result<Watch, ClientError> {
        let began = runtime::now();
        let present = Box::pin(self.present_cursor(question, dir)).await?;
        let cursor = since.unwrap_or(present);
        Ok(Watch {
            client: self.clone(),
            dir,
            page: VecDeque::new(),
            handed: cursor,
            fetched: cursor,
            own: BTreeSet::from_iter(self.session_id()),
            marked: began,
            next_question: began,
            searching: None,
            has_last_gap: false,
            question,
            complete_at: since.is_none().then_some(began),
        })
    }

    /// Lets a directory outlive its last object. Does nothing if the client may not list the directory: such
    /// rights keep it anyway.
    ///
    /// # Errors
    /// If the directory is gone, or no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn pin_dir(&self, dir: InodeId) -> Result<(), ClientError> {
        if dir == ROOT_INODE {
            return Ok(());
        }
        match self.core.update(&self.cred, Update::Feed(FeedUpdate::Pin(dir))).await {
            Err(error) if error.fs() == Some(FsError::Denied) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Pins the directory of the key. The client works without that, and the next one tries again.
    pub(crate) async fn pin_key_dir(&self) {
        let Some(path) = self.key().and_then(|key| key.info().path.clone()) else { return };
        let pinned =
            runtime::timeout(PIN_PATIENCE, async { self.pin_dir(self.stat(&path).await?.inode).await }).await;
        if !matches!(pinned, Ok(Ok(()))) {
            logs::debug!(?pinned, "cannot pin the directory of the key");
        }
    }

    async fn mark_watched(&self, question: Question, dir: InodeId) -> Result<(), ClientError> {
        let update = Update::Feed((question.mark)(dir));
        match self.core.update(&self.cred, update).await {
            Err(ClientError::Fs(FsError::Stale)) => Err(FsError::NotFound.into()),
            Err(ClientError::Fs(FsError::Busy)) => {
                let text = "the cluster still indexes its names after an upgrade: try again later";
                Err(io::Error::new(io::ErrorKind::ResourceBusy, text).into())
            }
            other => other.map(drop),
        }
    }

    async fn present_cursor(&self, question: Question, dir: InodeId) -> Result<Cursor, ClientError> {
        loop {
            self.mark_watched(question, dir).await?;
            // A jump of the leader's clock may have ended the mark already.
            if let FeedAnswer::Page { next, .. } | FeedAnswer::AuditPage(AuditPage { next, .. }) =
                self.ask_feed(question, dir, None).await?
            {
                return Ok(next);
            }
            runtime::sleep(SEARCH_PAUSE).await;
        }
    }

    async fn ask_feed(
        &self,
        question: Question,
        dir: InodeId,
        since: Option<Cursor>,
    ) -> Result<FeedAnswer, ClientError> {
        let request =
            (question.ask)(FeedQuery { cred: self.cred().clone(), dir, since, waits: since.is_some() });
        match self.core.connection.request(&request, self.core.deadline()).await? {
            MetaReply::Feed(answer) => Ok(answer?),
            other => Err(unexpected(&other)),
        }
    }
}

impl Watch {
    /// Waits for the next change, without a time limit. Nothing is lost if the call is dropped or fails.
    ///
    /// # Errors
    /// ENOENT when the directory was removed; EACCES when it may no longer be listed; ETIMEDOUT while no
    /// server answers.
    #[macros::boxed]
    pub async fn next(&mut self) -> Result<WatchItem, ClientError> {
        loop {
            if let Some(item) = self.next_ready() {
                return Ok(item);
            }
            if let Some(gap) = Box::pin(self.fetch()).await? {
                return Ok(gap);
            }
        }
    }

    /// The next page of [`Client::audit`], which may be empty after a second.
    ///
    /// # Errors
    /// Those of [`Watch::next`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn next_audited(&mut self) -> Result<AuditPage, ClientError> {
        let Some(began) = Box::pin(self.begin_question()).await? else {
            return Ok(AuditPage::empty(self.fetched));
        };
        let mut answer = Box::pin(self.ask()).await?;
        // Under a new mark, the servers give what they still have of the earlier one.
        if answer == FeedAnswer::Unmarked {
            if !Box::pin(self.renew_mark()).await? {
                return Ok(AuditPage::empty(self.fetched));
            }
            answer = Box::pin(self.ask()).await?;
        }
        let FeedAnswer::AuditPage(page) = answer else {
            let present = Box::pin(self.skip_to_present()).await?;
            return Ok(AuditPage { gap: Some(present), ..AuditPage::empty(present) });
        };
        self.advance(began, page.next, page.has_more, page.entries.len());
        Ok(page)
    }

    /// The next change, if it has arrived already.
    pub fn next_ready(&mut self) -> Option<WatchItem> {
        let reported = self.page.pop_front()?;
        let is_own = self.own.contains(&reported.session);
        let change = Change::of(reported, is_own);
        self.handed = change.cursor;
        Some(WatchItem::Change(change))
    }

    /// A watch from this cursor begins with what [`Watch::next`] would return.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        if self.page.is_empty() { self.fetched } else { self.handed }
    }

    /// After a gap: a moment before all the changes that are missing, if one is known.
    #[must_use]
    #[macros::internal]
    pub const fn complete_at(&self) -> Option<Instant> {
        self.complete_at
    }

    /// The results of [`Watch::next`] as a `Stream`. It ends after an error, unless that is an outage.
    pub fn into_stream(self) -> BoxStream<'static, Result<WatchItem, ClientError>> {
        Box::pin(stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            let item = watch.next().await;
            let goes_on = item.as_ref().err().is_none_or(ClientError::is_outage);
            Some((item, goes_on.then_some(watch)))
        }))
    }

    /// Fetches the next page, or returns a gap.
    async fn fetch(&mut self) -> Result<Option<WatchItem>, ClientError> {
        let Some(began) = self.begin_question().await? else { return Ok(None) };
        let answer = self.ask().await?;
        self.own.extend(self.client.session_id());
        let FeedAnswer::Page { changes, next, has_more } = answer else {
            return Ok(Some(WatchItem::Gap(self.skip_to_present().await?)));
        };
        self.advance(began, next, has_more, changes.len());
        self.page = changes.into();
        self.page.retain(|change| !change.from.iter().chain([&change.at]).all(is_of_upload));
        Ok(None)
    }

    /// Waits until the next question is due, and returns that moment. `None` if the caller must try again.
    async fn begin_question(&mut self) -> Result<Option<Instant>, ClientError> {
        runtime::sleep_until(self.next_question).await;
        let began = runtime::now();
        self.next_question = began + PACE;
        let is_marked = self.marked.elapsed() < Duration::from_millis(RENEW_MS) || self.renew_mark().await?;
        Ok(is_marked.then_some(began))
    }

    /// False if the session has expired. The next call opens a new one.
    async fn renew_mark(&mut self) -> Result<bool, ClientError> {
        let began = runtime::now();
        match self.client.mark_watched(self.question, self.dir).await {
            Err(ClientError::SessionExpired { .. }) => return Ok(false),
            Err(error) if !error.is_not_found() => return Err(error),
            // The last changes of a removed directory come before the error.
            _ => self.marked = began,
        }
        Ok(true)
    }

    async fn ask(&mut self) -> Result<FeedAnswer, ClientError> {
        let answer = self.client.ask_feed(self.question, self.dir, Some(self.fetched)).await?;
        match answer {
            FeedAnswer::Forgotten | FeedAnswer::AuditPage(AuditPage { gap: Some(_), .. }) => {
                self.search(answer).await
            }
            _ => Ok(answer),
        }
    }

    async fn skip_to_present(&mut self) -> Result<Cursor, ClientError> {
        match self.client.present_cursor(self.question, self.dir).await {
            Err(error) if error.is_not_found() && !self.has_last_gap => self.has_last_gap = true,
            present => {
                self.fetched = present?;
                self.searching = None;
            }
        }
        Ok(self.fetched)
    }

    /// Moves past a page with `count` changes, whose question `began` then.
    fn advance(&mut self, began: Instant, next: Cursor, has_more: bool, count: usize) {
        self.handed = self.fetched;
        self.fetched = next;
        self.searching = None;
        self.complete_at = if has_more { self.complete_at } else { Some(began) };
        if has_more {
            self.next_question = began;
        } else if count >= STORM_PACE.1 {
            self.next_question = began + STORM_PACE.0;
        }
    }

    /// Asks all servers for changes that the `first` answer lacks, for example after its server's restart. If
    /// none has them all, returns the answer that reaches back furthest.
    async fn search(&mut self, first: FeedAnswer) -> Result<FeedAnswer, ClientError> {
        let cred = self.client.cred().clone();
        let connection = &self.client.core.connection;
        let request =
            (self.question.ask)(FeedQuery { cred, dir: self.dir, since: Some(self.fetched), waits: false });
        let request = codec::encode(&request).map_err(|e| ClientError::Protocol(e.to_string()))?;
        let began = *self.searching.get_or_insert_with(runtime::now);
        loop {
            let servers = connection.servers.list();
            let mut is_certain = true;
            // A full backlog moves on, so only the pages of the last round can be continued.
            let mut pages = Vec::new();
            let mut replies = FuturesUnordered::new();
            for server in servers.iter() {
                replies.push(server.call(request.clone(), ATTEMPT_TIMEOUT, connection.deadline()));
            }
            while let Some(reply) = replies.next().await {
                match reply.map(|reply| codec::decode(&reply.meta)) {
                    Ok(Ok(MetaReply::Feed(answer))) => match answer? {
                        FeedAnswer::Forgotten | FeedAnswer::Unmarked => {}
                        FeedAnswer::AuditPage(page) if page.gap.is_some() => pages.push(page),
                        whole => return Ok(whole),
                    },
                    Ok(other) => return Err(unexpected(&other)),
                    Err(_) => is_certain = false,
                }
            }
            if is_certain || began.elapsed() >= SEARCH_MAX {
                return Ok(pages
                    .into_iter()
                    .min_by_key(|page| page.gap)
                    .map_or(first, FeedAnswer::AuditPage));
            }
            runtime::sleep(SEARCH_PAUSE).await;
        }
    }
}
