//! The state that all clones of a client share (servers, session, cluster map), and the calls that use it.
//!
//! Every call of the library ends in [`Core::update`], [`Core::query`] or [`Core::request`].
//! Holds: an update keeps its request id, however often it is sent. After a session is gone, the next call
//! opens a new one for all callers. The parts of a call that need a server are boxed, so that a call that is
//! answered locally does not allocate and copy their large futures.
//! Not here: the background workers (`workers`), what the calls mean (`names`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, mpsc};

use crate::runtime::{self, Handle, Instant, Tasks};
use crate::types::{
    ClusterMap, Cred, Epoch, FsError, LogIndex, OpenSession, Query, QueryReply, RequestId, SessionId, Update,
    UpdateReply, codec,
};
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::{MetaReply, MetaRequest, Reading, UpdateRequest};
use crate::wire::needs::Need;
use crate::wire::{Applied, RpcError};

use super::blocks::budget::FailedLen;
use super::blocks::data_servers::DataServers;
use super::blocks::known_policies::KnownPolicies;
use super::blocks::sector_cache::SectorCache;
use super::claims::Claims;
use super::error::ClientError;
use super::metadata::majority_read::{Answer, MajorityReads, Question};
use super::metadata::retry::{Patience, Watch, exchange};
use super::metadata::servers::MetaServers;
use super::metadata::session::Session;
use super::options::ClientOptions;
use super::owner::Ownership;
use super::records::KeptRecords;
use super::ticket::Ticket;
use super::tokens::Tokens;

/// Pause before the client resends an update that the cluster has deferred ([`FsError::TooManyInFlight`]).
const NO_ROOM_PAUSE: Duration = Duration::from_millis(20);

/// Pause between two requests for the map of a new cluster. The first leader needs a few fsyncs to found the
/// cluster.
const FOUNDING_PAUSE: Duration = Duration::from_millis(100);

/// An update without a deadline is sent in rounds, each as long as an ordinary call. This is the pause
/// between two rounds.
const UNSETTLED_PAUSE: Duration = Duration::from_millis(500);

/// How long the client avoids [`Query::Here`] after an older server refused it. Servers are upgraded one
/// after the other, within minutes.
const UNKNOWN_PAUSE: Duration = Duration::from_secs(10);

/// If a query finds claims of other clients, this client recalls the claims and repeats the query, at most
/// this many times. Each repeat may find new claimed files, even under the same names. Without a bound,
/// listing a directory would never end while another client keeps filling it.
const RECALL_ROUNDS_MAX: usize = 3;

/// Shared state of a client.
pub(super) struct Core {
    pub(super) options: ClientOptions,
    /// The runtime that the client was made in; calls may come from other runtimes.
    pub(super) home: Handle,
    pub(super) servers: MetaServers,
    majority_reads: MajorityReads,
    pub(super) tokens: Arc<Tokens>,
    pub(super) data: DataServers,
    pub(super) policies: KnownPolicies,
    /// The unused part of the memory budget for blocks in flight (see [`super::blocks::budget`]).
    pub(super) budget: Arc<Semaphore>,
    /// The unused part of a second memory budget, for blocks that are read ahead.
    pub(super) ahead: Arc<Semaphore>,
    /// Cached sectors of blocks.
    pub(super) sectors: SectorCache,
    pub(super) records: Arc<KeptRecords>,
    pub(super) claims: Arc<Claims>,
    pub(super) owner: Ownership,
    /// The dirty bytes of all files: programs wrote them, and their upload has not begun.
    dirty: AtomicUsize,
    /// The total size of the blocks that could not be stored, over all files.
    pub(super) failed: FailedLen,
    pub(super) tasks: Tasks,
    /// Wakes the worker that fetches the map: an answer showed a newer epoch.
    pub(super) map_wanted: Notify,
    /// Wakes the probing worker: a metadata server failed.
    pub(super) probe_wanted: Notify,
    pub(super) settle: mpsc::UnboundedSender<Ticket>,
    map: RwLock<Arc<ClusterMap>>,
    epoch: AtomicU64,
    session: RwLock<Option<Arc<Session>>>,
    renewing: tokio::sync::Mutex<()>,
    closed: AtomicBool,
    /// The client avoids [`Query::Here`] until this moment, because an older server refused that query.
    here_unknown: Mutex<Option<Instant>>,
}

/// A request without an id. It may be sent any number of times, because it changes nothing or repeats
/// harmlessly.
struct Plain<'r>(&'r MetaRequest);

impl Watch for Plain<'_> {
    fn encode(&self) -> Result<Vec<u8>, codec::CodecError> {
        codec::encode(self.0)
    }

    fn waits(&self) -> bool {
        matches!(
            self.0,
            MetaRequest::Query { query: Query::LockWaits { .. }, .. }
                | MetaRequest::Claims(ClaimsRequest::Watch(_) | ClaimsRequest::Recall(_))
        )
    }
}

impl Core {
    /// Makes a core that has no session and no map yet.
    pub(super) fn new(
        servers: MetaServers,
        options: ClientOptions,
        settle: mpsc::UnboundedSender<Ticket>,
    ) -> Self {
        let budget = Arc::new(Semaphore::new(super::blocks::budget::units(options.memory_max)));
        let (key, tokens) = (servers.key.clone(), servers.tokens.clone());
        Self {
            home: Handle::current(),
            servers,
            majority_reads: MajorityReads::default(),
            data: DataServers::new(options.label.clone(), key, tokens.clone(), Handle::current()),
            tokens,
            budget,
            policies: KnownPolicies::default(),
            ahead: Arc::new(Semaphore::new(super::blocks::budget::units(options.read_ahead_max))),
            sectors: SectorCache::new(options.cache_max),
            records: Arc::default(),
            claims: Arc::default(),
            owner: Ownership::default(),
            dirty: AtomicUsize::new(0),
            failed: FailedLen::default(),
            tasks: Tasks::new(),
            map_wanted: Notify::new(),
            probe_wanted: Notify::new(),
            settle,
            map: RwLock::new(Arc::new(ClusterMap::default())),
            epoch: AtomicU64::new(0),
            session: RwLock::new(None),
            renewing: tokio::sync::Mutex::new(()),
            closed: AtomicBool::new(false),
            here_unknown: Mutex::default(),
            options,
        }
    }

    /// The deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        runtime::now() + self.servers.patience()
    }

    /// The newest map that this client has.
    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.map.read().clone()
    }

    /// The epoch of the newest map.
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Relaxed))
    }

    pub(super) fn saw_epoch(&self, epoch: Epoch) {
        if epoch > self.epoch() {
            self.policies.saw(epoch);
            self.map_wanted.notify_one();
        }
    }

    /// Updates the total when the dirty bytes of one file change from `before` to `now`.
    pub(super) fn count_dirty(&self, before: usize, now: usize) {
        if now >= before {
            self.dirty.fetch_add(now - before, Ordering::Relaxed);
        } else {
            self.dirty.fetch_sub(before - now, Ordering::Relaxed);
        }
    }

    /// Dirty bytes of all files.
    pub(super) fn dirty_len(&self) -> usize {
        self.dirty.load(Ordering::Relaxed)
    }

    /// True if all files together hold more dirty bytes than allowed.
    pub(super) fn is_dirty_full(&self) -> bool {
        self.dirty_len() > self.options.dirty_max
    }

    /// Marks the client as closed, so that new calls fail.
    pub(super) fn set_closed(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// True if an older server refused [`Query::Here`] lately.
    pub(super) fn is_here_unknown(&self) -> bool {
        self.here_unknown.lock().is_some_and(|until| runtime::now() < until)
    }

    /// Notes that a server refused [`Query::Here`].
    pub(super) fn note_here_unknown(&self) {
        *self.here_unknown.lock() = Some(runtime::now() + UNKNOWN_PAUSE);
    }

    fn check_open(&self) -> Result<(), ClientError> {
        if self.closed.load(Ordering::Relaxed) { Err(ClientError::Closed) } else { Ok(()) }
    }

    /// Sends a request that may be sent any number of times, until a server answers.
    ///
    /// # Errors
    /// When no server answers before `deadline`.
    pub(super) async fn request(
        &self,
        request: &MetaRequest,
        patience: Patience,
        deadline: Instant,
    ) -> Result<MetaReply, ClientError> {
        self.check_open()?;
        Ok(self.exchange(deadline, patience, &mut Plain(request)).await?)
    }

    async fn exchange(
        &self,
        deadline: Instant,
        patience: Patience,
        watch: &mut impl Watch,
    ) -> Result<MetaReply, super::metadata::retry::Failure> {
        Box::pin(exchange(&self.servers, deadline, patience, || self.probe_wanted.notify_one(), watch)).await
    }

    /// Sends a query to the namespace.
    ///
    /// # Errors
    /// When the namespace answers with an error; when no server answers before the call's deadline.
    pub(super) async fn query(&self, cred: &Cred, query: Query) -> Result<QueryReply, ClientError> {
        self.query_until(cred, query, self.deadline()).await
    }

    /// As [`Core::query`], with the caller's own deadline.
    ///
    /// # Errors
    /// As [`Core::query`].
    pub(super) async fn query_until(
        &self,
        cred: &Cred,
        query: Query,
        deadline: Instant,
    ) -> Result<QueryReply, ClientError> {
        self.check_open()?;
        self.require(Need::of_query(&query))?;
        if let Some(result) = self.answer_from_here(cred, &query) {
            return Ok(result?);
        }
        Ok(Box::pin(self.query_since(cred, query, None, deadline)).await?.0)
    }

    /// As [`Core::query_until`], but the answer need only include the updates up to the log index `since`.
    /// Also returns the log index that the answer has reached, if that index is known.
    ///
    /// # Errors
    /// As [`Core::query`].
    pub(super) async fn query_since(
        &self,
        cred: &Cred,
        query: Query,
        since: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<(QueryReply, Option<LogIndex>), ClientError> {
        let mut answer = self.query_past_owners(cred, &query, since, false, deadline).await?;
        // Recall each file only once. If the file is claimed again, the writes under the new claim began
        // after this query, so the answer need not show them.
        let mut recalled = BTreeSet::new();
        for _ in 0..RECALL_ROUNDS_MAX {
            let is_own = |session| self.live_session().is_some_and(|own| own.id() == session);
            answer.claims.retain(|claim| !is_own(claim.session) && recalled.insert(claim.inode));
            if answer.claims.is_empty() {
                break;
            }
            self.recall_claims(answer.claims, deadline).await?;
            answer = self.query_past_owners(cred, &query, None, false, deadline).await?;
        }
        Ok((answer.result?, answer.as_of))
    }

    /// As [`Core::query_since`], but recalls nothing: the answer may lack unpublished writes, and changes
    /// that owners have not sent yet.
    ///
    /// # Errors
    /// When there was no answer before the deadline.
    pub(super) async fn query_published(
        &self,
        cred: &Cred,
        query: &Query,
        since: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<Answer, ClientError> {
        self.check_open()?;
        self.require(Need::of_query(query))?;
        if let Some(result) = self.answer_by_records(cred, query).await {
            return Ok(Answer { result, epoch: self.epoch(), as_of: None, claims: Vec::new() });
        }
        let mut question = Question { cred, query: query.clone(), epoch: self.epoch(), since };
        // Use a majority read, with two exceptions. `LockWaits` is answered only after an event, long after
        // the witnesses have answered, so comparing their log ends would prove nothing. And for a confined
        // key, the server itself proves that its state is current.
        while !matches!(question.query, Query::LockWaits { .. }) && !self.tokens.is_confined() {
            let beside = self.majority_reads.ask(&self.servers, deadline, &question).await;
            if beside.suspects {
                self.probe_wanted.notify_one();
            }
            if let Some(answer) = beside.answer {
                self.saw_epoch(answer.epoch);
                return Ok(answer);
            }
            // The server lags behind `since`, or runs an older version: ask again without `since`.
            if question.since.take().is_none() {
                break;
            }
        }
        let request = question.request(Reading::Exact);
        let reply = self.request(&request, Patience::Short, deadline).await?;
        let answer = Answer::of(reply).map_err(|other| unexpected(&other))?;
        self.saw_epoch(answer.epoch);
        Ok(answer)
    }

    /// Changes the namespace exactly once, however often the update has to be sent.
    ///
    /// # Errors
    /// When the namespace refuses the update; when the session expired while the outcome was unknown; when
    /// the call's deadline has passed.
    pub(super) async fn update(&self, cred: &Cred, update: Update) -> Result<UpdateReply, ClientError> {
        let deadline = self.deadline();
        loop {
            let session = self.session(deadline).await?;
            match self.update_in(&session, cred, update.clone(), deadline).await {
                // This call is the first to learn that the session is gone. The update had no effect, so the
                // loop sends it again in a new session.
                Err(ClientError::SessionExpired { applied: Applied::No, .. }) => {}
                other => return other,
            }
        }
    }

    /// As [`Core::update`], but only in `session`, because the update depends on that session's blocks or
    /// handles.
    ///
    /// # Errors
    /// As [`Core::update`].
    pub(super) async fn update_in(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        self.check_open()?;
        if session.is_gone() {
            return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
        }
        if self.owner.has_no_loss()
            && let Some(result) = self.log_now(session, cred, &update)
        {
            return Ok(result?);
        }
        Box::pin(self.send_in(session, cred, update, deadline)).await
    }

    /// The part of [`Core::update_in`] that may have to wait.
    async fn send_in(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        if self.owner.is_on()
            && let Some(reply) =
                Box::pin(self.update_as_owner(session, cred, &update, Some(deadline))).await?
        {
            return Ok(reply);
        }
        let began = runtime::now();
        let taken = runtime::timeout_at(deadline, Ticket::take(session, cred, update, &self.settle)).await;
        let Ok(mut ticket) = taken else {
            // The update got no request id in time, because earlier updates of the session still wait for
            // their answers.
            let last = Box::new(RpcError::NoLeader);
            return Err(ClientError::Rpc { last, attempts: 0, after: began.elapsed(), applied: Applied::No });
        };
        ticket.begin_updating(&self.records);
        self.run(&mut ticket, deadline).await.inspect(|reply| self.note_sent(reply))
    }

    /// As [`Core::update_in`], without a deadline: returns only with an answer, or when the session is gone.
    ///
    /// # Errors
    /// When the namespace refuses the update; when the session is gone, in which case the outcome may stay
    /// unknown for good.
    pub(super) async fn update_for_sure(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
    ) -> Result<UpdateReply, ClientError> {
        if self.owner.is_on()
            && let Some(reply) = Box::pin(self.update_as_owner(session, cred, &update, None)).await?
        {
            return Ok(reply);
        }
        self.send_for_sure(session, cred, update).await
    }

    /// As [`Core::update_for_sure`], but the update goes straight to the cluster, never into an owner's log.
    pub(super) async fn send_for_sure(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
    ) -> Result<UpdateReply, ClientError> {
        if session.is_gone() {
            return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
        }
        let mut ticket = Ticket::take(session, cred, update, &self.settle).await;
        ticket.begin_updating(&self.records);
        loop {
            match self.run(&mut ticket, self.deadline()).await {
                // An attempt of this round or an earlier one may have taken effect.
                Err(ClientError::Rpc { applied, last, .. })
                    if Applied::Maybe == applied || ticket.applied() == Applied::Maybe =>
                {
                    if session.is_gone() {
                        let applied = Applied::Maybe;
                        return Err(ClientError::SessionExpired { session: session.id(), applied });
                    }
                    logs::debug!(error = %last, "an update of a file has no answer yet");
                    runtime::sleep(UNSETTLED_PAUSE).await;
                }
                settled => return settled,
            }
        }
    }

    /// Sends the request of a ticket until it is answered.
    ///
    /// # Errors
    /// As [`Core::update`].
    pub(super) async fn run(
        &self,
        ticket: &mut Ticket,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let began = runtime::now();
        loop {
            let reply = self.exchange(deadline, Patience::Short, ticket).await;
            if reply.as_ref().is_err_and(|e| e.is_denial()) && ticket.is_refused_in_doubt(FsError::Denied) {
                continue;
            }
            let (result, epoch, then) = match reply? {
                MetaReply::Updated { result, epoch } => (result, epoch, None),
                MetaReply::Changed { result, epoch, then } => (result, epoch, then),
                MetaReply::SessionGone => (Err(FsError::SessionExpired), self.epoch(), None),
                other => return Err(unexpected(&other)),
            };
            match result {
                Err(FsError::TooManyInFlight) => {
                    // The cluster does not store this refusal as the reply for the request id. So the update
                    // can be sent again under the same id, and may then succeed.
                    ticket.not_applied();
                    if runtime::now() + NO_ROOM_PAUSE >= deadline {
                        let reason = FsError::TooManyInFlight.to_string();
                        return Err(put_off(reason, began, ticket.applied()));
                    }
                    // Do not resend a claim under this request id; the caller asks again with a new id. A
                    // claim may be deferred for a long time. An id that stayed unanswered for so long would
                    // hold up the session's later updates.
                    if ticket.is_claim() {
                        return Err(FsError::TooManyInFlight.into());
                    }
                    runtime::sleep(NO_ROOM_PAUSE).await;
                }
                Err(FsError::SessionExpired) => {
                    ticket.answered();
                    ticket.session().set_gone();
                    let (session, applied) = (ticket.session().id(), ticket.applied());
                    return Err(ClientError::SessionExpired { session, applied });
                }
                Err(FsError::NoSpace) if ticket.is_refused_in_doubt(FsError::NoSpace) => {}
                result => {
                    ticket.answered();
                    ticket.learn(&result, then);
                    self.saw_epoch(epoch);
                    let Some(result) = ticket.meaning(result) else {
                        return Err(ClientError::GivenUp { after: began.elapsed() });
                    };
                    return Ok(result?);
                }
            }
        }
    }

    /// The session; opens a new one if the last one is gone.
    ///
    /// # Errors
    /// When none can be opened before `deadline`.
    pub(super) async fn session(&self, deadline: Instant) -> Result<Arc<Session>, ClientError> {
        match self.live_session() {
            Some(session) => Ok(session),
            None => Box::pin(self.open_session(deadline)).await,
        }
    }

    async fn open_session(&self, deadline: Instant) -> Result<Arc<Session>, ClientError> {
        let _one_at_a_time = self.renewing.lock().await;
        if let Some(session) = self.live_session() {
            return Ok(session);
        }
        self.check_open()?;
        let ttl_ms = u32::try_from(self.options.session_ttl.as_millis()).unwrap_or(u32::MAX);
        let open = OpenSession { ttl_ms, label: label(&self.options.label) };
        // If the reply is lost and the request is sent again, the cluster opens a second session. The first
        // one gets no keep-alives and expires.
        let request = MetaRequest::Update(UpdateRequest {
            session: SessionId(0),
            request: RequestId(0),
            lowest_unanswered: RequestId(0),
            cred: Cred::root(),
            update: Update::OpenSession(open),
        });
        let sent = runtime::now();
        match self.request(&request, Patience::Short, deadline).await? {
            MetaReply::Updated { result, epoch } => match result? {
                UpdateReply::Session { session, ttl_ms } => {
                    let ttl = Duration::from_millis(u64::from(ttl_ms));
                    logs::debug!(session = session.0, ?ttl, "session opened");
                    let mut current = self.session.write();
                    let session = Arc::new(Session::new(session, ttl, current.as_ref()));
                    session.confirm(sent);
                    self.records.set_session(session.id());
                    *current = Some(session.clone());
                    drop(current);
                    self.saw_epoch(epoch);
                    Ok(session)
                }
                other => Err(ClientError::Protocol(format!("{other:?} to OpenSession"))),
            },
            other => Err(unexpected(&other)),
        }
    }

    /// The session, unless it is gone or was never opened.
    pub(crate) fn live_session(&self) -> Option<Arc<Session>> {
        self.session.read().as_ref().filter(|s| !s.is_gone()).cloned()
    }

    /// True if files are open but the client has no session. Without a session, the cluster cannot ask the
    /// client which files it has open.
    pub(crate) fn lacks_session(&self) -> bool {
        self.session.read().as_ref().is_some_and(|last| last.is_gone() && last.is_holding())
    }

    /// Fetches the first map. A new cluster has no map until its first leader has founded it. Until then the
    /// servers answer ESTALE, and this call waits.
    ///
    /// # Errors
    /// When no server has a map before `deadline`.
    pub(super) async fn first_map(&self, deadline: Instant) -> Result<(), ClientError> {
        let (began, mut attempts) = (runtime::now(), 0);
        loop {
            match self.refresh_map(deadline).await {
                Err(ClientError::Fs(FsError::Stale)) => attempts += 1,
                fetched => return fetched.map(drop),
            }
            if runtime::now() + FOUNDING_PAUSE >= deadline {
                let last = Box::new(RpcError::NotReady { reason: "the cluster is being founded".into() });
                return Err(ClientError::Rpc {
                    last,
                    attempts,
                    after: began.elapsed(),
                    applied: Applied::No,
                });
            }
            runtime::sleep(FOUNDING_PAUSE).await;
        }
    }

    /// Fetches the map if the cluster has a newer one.
    ///
    /// # Errors
    /// When no server answers before `deadline`.
    pub(super) async fn refresh_map(&self, deadline: Instant) -> Result<Arc<ClusterMap>, ClientError> {
        self.fetch_map(self.epoch(), deadline).await
    }

    /// Fetches the map even if its epoch is the same: the free space in the map changes without a new epoch.
    ///
    /// # Errors
    /// As [`Core::refresh_map`].
    pub(super) async fn fetch_room(&self, deadline: Instant) -> Result<Arc<ClusterMap>, ClientError> {
        self.fetch_map(Epoch(0), deadline).await
    }

    async fn fetch_map(&self, newer_than: Epoch, deadline: Instant) -> Result<Arc<ClusterMap>, ClientError> {
        let query = Query::Map { newer_than };
        match self.query_until(&Cred::root(), query, deadline).await? {
            QueryReply::Map(Some(map)) => {
                let map = Arc::<ClusterMap>::from(map);
                {
                    let mut known = self.map.write();
                    if map.epoch < known.epoch {
                        return Ok(known.clone());
                    }
                    *known = map.clone();
                    self.epoch.store(map.epoch.0, Ordering::Relaxed);
                }
                let _home = self.home.enter();
                self.servers.learn(&map);
                self.data.learn(&map);
                self.records.follow_map(map.epoch);
                // The probing worker contacts servers that are new in the map.
                self.probe_wanted.notify_one();
                logs::debug!(epoch = map.epoch.0, "got a new cluster map");
                Ok(map)
            }
            QueryReply::Map(None) => Ok(self.map()),
            other => Err(ClientError::Protocol(format!("{other:?} to Map"))),
        }
    }
}

/// Shortens `text` to at most 128 bytes, without cutting a character.
fn label(text: &str) -> String {
    let mut end = text.len().min(128);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// The error of a call that the cluster kept deferring until the call's deadline.
pub(super) fn put_off(reason: String, began: Instant, applied: Applied) -> ClientError {
    let last = Box::new(RpcError::NotReady { reason });
    ClientError::Rpc { last, attempts: 1, after: began.elapsed(), applied }
}

/// The error for an answer that does not match its request.
pub(super) fn unexpected(reply: &MetaReply) -> ClientError {
    let mut text = format!("{reply:?}");
    text.truncate(text.char_indices().nth(200).map_or(text.len(), |(i, _)| i));
    ClientError::Protocol(text)
}
