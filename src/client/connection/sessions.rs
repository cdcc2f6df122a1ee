//! Opens the client's session, and the next one when it has ended.
//!
//! Holds: no call gets a new session before that has resumed the last one. So every call knows which locks
//! are kept, and which updates have taken effect. (Decision 0065.)
//! Not here: the state of one session (`metadata/session`), keep-alives (`workers`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::metadata::lockers::Lockers;
use super::metadata::retry::{ATTEMPT_TIMEOUT, AttemptLimit};
use super::metadata::session::Session;
use super::{Connection, put_off, unexpected};
use crate::error::ClientError;
use crate::runtime::{self, Instant};
use crate::types::feed::SessionPromise;
use crate::types::sessions::{ClientInfo, Resume, Resumed, SessionKind, SessionUpdate};
use crate::types::{Cred, FsError, InodeId, OpenSession, RequestId, SessionId, Update, UpdateReply, compat};
use crate::wire::message::{MetaReply, MetaRequest, UpdateRequest};
use crate::wire::{Applied, Program};

/// Pause between two looks of a call that waits for the answer to a keep-alive.
const CONFIRM_PAUSE: Duration = Duration::from_millis(20);

fn update(
    session: SessionId,
    (request, lowest_unanswered): (RequestId, RequestId),
    update: Update,
) -> MetaRequest {
    MetaRequest::Update(UpdateRequest { session, request, lowest_unanswered, cred: Cred::root(), update })
}

/// Shortens `text` to what the cluster accepts, without cutting a character.
fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(ClientInfo::TEXT_LEN_MAX)].to_owned()
}

impl Connection {
    /// The session; opens a new one if the last one is gone.
    ///
    /// # Errors
    /// When none can be opened before `deadline`.
    pub(crate) async fn session(&self, deadline: Instant) -> Result<Arc<Session>, ClientError> {
        match self.live_session() {
            Some(session) => Ok(session),
            None => self.next_session(deadline).await,
        }
    }

    #[macros::boxed]
    async fn next_session(&self, deadline: Instant) -> Result<Arc<Session>, ClientError> {
        let mut attempts = self.renewing.lock().await;
        if let Some(session) = self.live_session() {
            return Ok(session);
        }
        self.check_open()?;
        if self.is_session_final.load(Ordering::Relaxed) {
            let text = "the session has expired, and its locks with it: repeat the command";
            return Err(std::io::Error::other(text).into());
        }
        let last = self.session.read().clone();
        let judge = self.judge.lock().as_ref().and_then(std::sync::Weak::upgrade);
        if let Some(judge) = judge {
            judge.give_verdicts().await;
        }
        let session = loop {
            let session = self.open(last.as_ref(), deadline).await.inspect_err(|error| {
                // A client whose key is refused cannot count on its locks.
                if let Some(last) = last.as_ref()
                    && error.is_about_key()
                {
                    last.pass_on(None, None, &[]);
                }
            })?;
            let Some(last) = &last else { break session };
            if self.resume(last, &session, &mut attempts, deadline).await? {
                break session;
            }
        };
        self.publish(session.clone());
        Ok(session)
    }

    async fn open(
        &self,
        last: Option<&Arc<Session>>,
        deadline: Instant,
    ) -> Result<Arc<Session>, ClientError> {
        let ttl_ms = u32::try_from(self.options.session_ttl.as_millis()).unwrap_or(u32::MAX);
        let open = Update::OpenSession(OpenSession { ttl_ms, label: shortened(&self.options.label) });
        // If the reply is lost and the request is sent again, the cluster opens a second session. The first
        // one gets no keep-alives and expires.
        let request = update(SessionId(0), (SessionPromise::ReportsCloses.encode(), RequestId(0)), open);
        let sent = runtime::now();
        // A second attempt cannot take over the outcome of the first, as it can under a request id. So the
        // first one goes on, in case the disks are slow, while later ones look for a better server.
        let later = async {
            runtime::sleep(ATTEMPT_TIMEOUT + self.servers.lag()).await;
            self.request(&request, deadline).await
        };
        let reply = tokio::select! {
            biased;
            reply = self.request_with(&request, AttemptLimit::Deadline, deadline) => reply,
            Ok(reply) = later => Ok(reply),
        };
        let (session, ttl_ms, epoch) = match reply? {
            MetaReply::Updated { result: Ok(UpdateReply::Session { session, ttl_ms }), epoch } => {
                (session, ttl_ms, epoch)
            }
            MetaReply::Updated { result: Err(error), .. } => return Err(error.into()),
            other => return Err(unexpected(&other)),
        };
        let ttl = Duration::from_millis(u64::from(ttl_ms));
        logs::debug!(session = session.0, ?ttl, "session opened");
        let session = Arc::new(Session::new(session, ttl, last));
        session.confirm(sent);
        self.begin_session_at(epoch);
        self.declare_kind(&session, deadline).await?;
        Ok(session)
    }

    /// Tells the cluster the kind of a new session, before any call uses it.
    async fn declare_kind(&self, session: &Session, deadline: Instant) -> Result<(), ClientError> {
        // Short commands save the update, because the cluster takes them for programs anyway.
        let is_assumed =
            self.kind == SessionKind::Program && compat::kind_by_label(&self.options.label) == self.kind;
        if is_assumed {
            return Ok(());
        }
        let declaration = Update::Session(Box::new(SessionUpdate::DeclareKind(self.kind)));
        let ids = session.take(true).await;
        match self.request(&update(session.id(), ids, declaration), deadline).await? {
            MetaReply::Updated { result: Ok(_), .. } => {}
            // The next request in the session finds that out too, and opens another.
            MetaReply::SessionGone | MetaReply::Updated { result: Err(FsError::SessionExpired), .. } => {}
            MetaReply::Updated { result: Err(error), .. } => return Err(error.into()),
            other => return Err(unexpected(&other)),
        }
        session.finish(ids.0, false);
        Ok(())
    }

    /// Gives `next` what `last` has kept. False if `next` has ended meanwhile too. `attempts` has the other
    /// sessions that may have got it.
    async fn resume(
        &self,
        last: &Session,
        next: &Session,
        attempts: &mut Vec<SessionId>,
        deadline: Instant,
    ) -> Result<bool, ClientError> {
        // Locks that were given up for lost must not come back.
        let first = Some(last.id()).filter(|id| last.lockers().are_held_in(*id));
        let mut earlier = Vec::from_iter(first.iter().copied());
        if first.is_some() {
            earlier.extend(attempts.iter().copied());
        }
        attempts.drain(..(attempts.len() + 2).saturating_sub(Resume::EARLIER_MAX));
        attempts.push(next.id());
        let unanswered = last.unanswered_requests(Resume::UNANSWERED_MAX);
        let resume = self.introduction(earlier.clone(), unanswered.clone(), self.open_files(last));
        let ids = next.take(true).await;
        let resumed = match self.request(&update(next.id(), ids, resume), deadline).await? {
            MetaReply::SessionGone | MetaReply::Updated { result: Err(FsError::SessionExpired), .. } => {
                return Ok(false);
            }
            MetaReply::Updated { result: Ok(UpdateReply::Resumed(resumed)), .. } => resumed,
            other => return Err(unexpected(&other)),
        };
        next.finish(ids.0, false);
        attempts.clear();
        next.is_introduced.store(true, Ordering::Relaxed);
        self.resumed.lock().extend(earlier);
        self.has_resumed.notify_one();
        let files = last.pass_on(Some(next.id()), resumed.as_ref(), &unanswered);
        let session = last.id().0;
        let next = next.id().0;
        match resumed {
            Some(Resumed { is_evicted: true, .. }) => logs::error!(
                session,
                files,
                "an operator has evicted this client: its locks are lost, and unsent changes become conflict copies"
            ),
            _ if files > 0 => logs::error!(session, files, "locks were lost while the client was silent"),
            _ => logs::info!(session, next, "the session goes on under a new number, and no lock is lost"),
        }
        Ok(true)
    }

    /// The update that tells the cluster who this client is, and resumes the `earlier` sessions.
    pub(crate) fn introduction(
        &self,
        earlier: Vec<SessionId>,
        unanswered: Vec<RequestId>,
        open: Vec<InodeId>,
    ) -> Update {
        let client = ClientInfo {
            host: shortened(&rustix::system::uname().nodename().to_string_lossy()),
            pid: runtime::process_id(),
            version: Program::this().version,
            key_name: self.servers.key.as_ref().map(|key| shortened(&key.info().name)).unwrap_or_default(),
            keeps_files: self.keeps_files.load(Ordering::Relaxed),
        };
        Update::Session(Box::new(SessionUpdate::Resume(Resume { client, earlier, unanswered, open })))
    }

    /// The open files that the cluster should keep if `session` lapses, the newest first.
    pub(crate) fn open_files(&self, session: &Session) -> Vec<InodeId> {
        let limit = if self.keeps_files.load(Ordering::Relaxed) { ClientInfo::FILES_MAX } else { 0 };
        session.held_inodes(limit).into_iter().rev().collect()
    }

    fn publish(&self, session: Arc<Session>) {
        let mut current = self.session.write();
        self.observers.iter().for_each(|observer| observer.follow_session(session.id()));
        *current = Some(session);
    }

    /// Continues a session that another client has opened.
    pub(crate) async fn adopt(&self, session: Arc<Session>) {
        self.renewing.lock().await.clear();
        self.publish(session);
    }

    /// Returns at a moment at which the session certainly lives, so that all losses of locks are known.
    ///
    /// # Errors
    /// When the cluster does not answer before `deadline`.
    pub(crate) async fn confirm_session(&self, deadline: Instant) -> Result<(), ClientError> {
        let began = runtime::now();
        while !self.session(deadline).await?.is_confirmed() {
            if runtime::now() >= deadline {
                return Err(put_off("the locks of this client may have lapsed".into(), began, Applied::No));
            }
            self.keep_alive_wanted.notify_one();
            runtime::sleep(CONFIRM_PAUSE).await;
        }
        Ok(())
    }

    /// Ends a session, and goes on in the next one, which gets all its locks.
    pub(crate) async fn give_up(&self, session: &Session) {
        session.set_gone();
        match self.session(self.deadline()).await {
            // A close would release the locks. A later call resumes the session.
            Err(error) if error.is_outage() => logs::debug!(%error, "cannot open the next session yet"),
            // The session is still open if none may follow it.
            _ => self.close(session).await,
        }
    }

    /// Closes a session that is gone. If the cluster does not hear of it, the session expires.
    pub(crate) async fn close(&self, session: &Session) {
        let request = update(session.id(), (RequestId(0), RequestId(0)), Update::CloseSession);
        if let Err(error) = self.request(&request, self.deadline()).await {
            logs::debug!(%error, "cannot close the session");
        }
    }

    /// The session, unless it is gone or was never opened.
    pub(crate) fn live_session(&self) -> Option<Arc<Session>> {
        self.session.read().as_ref().filter(|s| !s.is_gone()).cloned()
    }

    /// True if `session` is the live session of this client.
    pub(crate) fn is_own(&self, session: SessionId) -> bool {
        self.live_session().is_some_and(|own| own.id() == session)
    }

    /// The locks that this client holds, or may get back in its next session.
    pub(crate) fn lockers(&self) -> Option<Lockers> {
        let goes_on = !self.is_session_final.load(Ordering::Relaxed) && self.check_open().is_ok();
        self.session
            .read()
            .as_ref()
            .filter(|last| goes_on || !last.is_gone())
            .map(|last| last.lockers().clone())
    }

    /// True if the client has open files or locks, but no session. Other clients may take them meanwhile.
    /// Watchers also hear of its closed files only in its next session. A mount needs one even if it is idle.
    pub(crate) fn lacks_session(&self) -> bool {
        let needs_next = |last: &Arc<Session>| {
            let is_awaited = || self.closes.are_awaited() || self.may_seem_cut_off(last);
            last.is_gone() && (last.is_holding() || !last.lockers().is_empty() || is_awaited())
        };
        !self.is_session_final.load(Ordering::Relaxed) && self.session.read().as_ref().is_some_and(needs_next)
    }

    /// True if the cluster may list this client as a lapsed mount, which stops the switch of a mirror.
    fn may_seem_cut_off(&self, last: &Session) -> bool {
        let is_known = last.is_inherited || last.is_introduced.load(Ordering::Relaxed);
        self.kind == SessionKind::Mount && is_known && !last.surely_lives()
    }

    /// Resumes such a session, so that a close can make the cluster forget it.
    pub(crate) async fn resume_before_close(&self, patience: Duration) {
        if self.session.read().as_ref().is_some_and(|last| self.may_seem_cut_off(last)) {
            let confirming = Box::pin(self.confirm_session(runtime::now() + patience));
            if !matches!(runtime::timeout(patience, confirming).await, Ok(Ok(()))) {
                logs::debug!("the cluster may list this mount as lapsed");
            }
        }
    }
}
