//! The first layer of a client: the metadata servers, the session, the tokens and the cluster map.
//!
//! `blocks` and `core` send their requests to metadata servers through here.
//! Holds: no answer comes from a cache, and no request waits for a higher layer. `sessions` has the way from
//! one session to the next.
//! Not here: updates (`updates`), the background workers (`workers`), what the calls mean (`names`).

pub(crate) mod limits;
pub(crate) mod link_speed;
pub(crate) mod metadata;
mod sessions;
mod sites;
mod throttle;
pub(crate) mod tokens;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use crate::net::{Allowance, Allowances, require_one_cluster};
use crate::runtime::{self, Boxed, Handle, Instant, Tasks};
use crate::types::limits::LimitedKey;
use crate::types::sessions::SessionKind;
use crate::types::sites::{Site, Sites};
use crate::types::{BlockId, ClusterMap, Cred, Epoch, FsError, LogIndex, Query, SessionId, Token, codec};
use crate::wire::message::{MetaReply, MetaRequest, Reading};
use crate::wire::needs::Need;
use crate::wire::rights::RightsRequest;
use crate::wire::{Applied, RpcError};

use super::connection::metadata::majority_read::{FreshAnswer, MajorityReads, Question};
use super::connection::metadata::retry::{AttemptLimit, Watch, exchange};
use super::connection::metadata::servers::MetaServers;
use super::connection::metadata::session::Session;
use super::connection::throttle::Throttle;
use super::connection::tokens::Tokens;
use super::error::ClientError;
use super::options::ClientOptions;

/// Pause between two requests for the map of a new cluster. The first leader needs a few fsyncs to found the
/// cluster.
const FOUNDING_PAUSE: Duration = Duration::from_millis(100);

/// A cache whose contents depend on the map or the session. It hears of a new one before the call that has
/// brought it returns. The connection may hold a lock meanwhile, so no method may wait or use the connection.
pub(super) trait Observer: Send + Sync {
    fn follow_map(&self, map: &ClusterMap);

    fn follow_session(&self, _session: SessionId) {}
}

/// A client's connection to the metadata servers.
pub(super) struct Connection {
    pub(super) options: ClientOptions,
    kind: SessionKind,
    /// The runtime that the client was made in; calls may come from other runtimes.
    pub(super) home: Handle,
    pub(super) servers: MetaServers,
    pub(super) uplink: link_speed::Uplink,
    /// See `Client::limit_rate`.
    pub(super) inbound: Throttle,
    pub(super) outbound: Throttle,
    /// The limit of the client's key, as the cluster has last told it.
    pub(super) allowances: Arc<Allowances>,
    /// The way to pay from it; `None` without a key.
    allowance: Option<Allowance>,
    majority_reads: MajorityReads,
    pub(super) tokens: Arc<Tokens>,
    pub(super) closes: Arc<metadata::closes::Closes>,
    observers: Vec<Arc<dyn Observer>>,
    pub(super) tasks: Tasks,
    /// Wakes the worker that fetches the map: an answer showed a newer epoch.
    pub(super) map_wanted: Notify,
    /// Wakes the probing worker: a metadata server failed.
    pub(super) probe_wanted: Notify,
    map: RwLock<Arc<ClusterMap>>,
    /// The sites of `map`. They change only while it is locked for writing.
    pub(super) sites: watch::Sender<Option<Arc<Sites>>>,
    /// See [`Connection::own_site`].
    told_site: Mutex<Option<String>>,
    nearer_site: Mutex<Option<Site>>,
    /// See [`Connection::begin_session_at`].
    session_epoch: AtomicU64,
    epoch: AtomicU64,
    /// See [`Connection::newest_epoch`].
    seen_epoch: AtomicU64,
    session: RwLock<Option<Arc<Session>>>,
    /// The sessions that were opened to resume the last one, and whose answer is missing.
    renewing: tokio::sync::Mutex<Vec<SessionId>>,
    /// Lapsed sessions that this client has resumed, and that the cluster may forget.
    pub(super) resumed: Mutex<Vec<SessionId>>,
    /// Wakes the worker that tells the cluster of them.
    pub(super) has_resumed: Notify,
    /// Wakes the keep-alive worker: a call must know that the session lives.
    pub(super) keep_alive_wanted: Notify,
    /// See `Client::keep_files`.
    pub(super) keeps_files: AtomicBool,
    /// See `Client::set_judge`.
    pub(super) judge: Mutex<Option<std::sync::Weak<dyn crate::fencing::Judge>>>,
    closed: AtomicBool,
    /// True if the present session is the last one: see `Client::with_only_session`.
    pub(super) is_session_final: AtomicBool,
}

/// A request without an id. It may be sent any number of times, because it changes nothing or repeats
/// harmlessly.
struct Plain<'r>(&'r MetaRequest);

impl Watch for Plain<'_> {
    fn encode(&self) -> Result<Vec<u8>, codec::CodecError> {
        codec::encode(self.0)
    }

    fn waits(&self) -> bool {
        self.0.waits()
    }

    fn is_urgent(&self) -> bool {
        use MetaRequest::{Claims, Consumers, KeepAlive, Peek, Renew};
        matches!(self.0, KeepAlive(_) | Renew(_) | Claims(_) | Peek(_) | Consumers(_))
    }
}

impl Connection {
    /// Makes a connection that has no session and no map yet.
    pub(super) fn new(
        servers: MetaServers,
        kind: SessionKind,
        options: ClientOptions,
        observers: Vec<Arc<dyn Observer>>,
    ) -> Self {
        let allowances = Arc::new(Allowances::default());
        let allowance = servers.key.as_ref().map(|key| allowances.of(LimitedKey::Key(key.info().serial)));
        Self {
            options,
            kind,
            home: Handle::current(),
            tokens: servers.tokens.clone(),
            closes: Arc::default(),
            servers,
            uplink: link_speed::Uplink::default(),
            inbound: Throttle::default(),
            outbound: Throttle::default(),
            allowances,
            allowance,
            majority_reads: MajorityReads::default(),
            observers,
            tasks: Tasks::new(),
            map_wanted: Notify::new(),
            probe_wanted: Notify::new(),
            map: RwLock::new(Arc::new(ClusterMap::default())),
            sites: watch::Sender::new(None),
            told_site: Mutex::default(),
            nearer_site: Mutex::default(),
            session_epoch: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            seen_epoch: AtomicU64::new(0),
            session: RwLock::new(None),
            renewing: tokio::sync::Mutex::default(),
            resumed: Mutex::default(),
            has_resumed: Notify::new(),
            keep_alive_wanted: Notify::new(),
            keeps_files: AtomicBool::new(false),
            judge: Mutex::default(),
            closed: AtomicBool::new(false),
            is_session_final: AtomicBool::new(false),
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

    /// The newest epoch that an answer has shown. The client may not have fetched that map yet.
    pub(super) fn newest_epoch(&self) -> Epoch {
        Epoch(self.seen_epoch.load(Ordering::Relaxed)).max(self.epoch())
    }

    pub(super) fn saw_epoch(&self, epoch: Epoch) {
        if epoch > self.epoch() {
            self.seen_epoch.fetch_max(epoch.0, Ordering::Relaxed);
            self.map_wanted.notify_one();
        }
    }

    /// Marks the client as closed, so that new calls fail.
    pub(super) fn set_closed(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Fails if the client is closed, or its key does not allow `query`.
    pub(super) fn may_ask(&self, query: &Query) -> Result<(), ClientError> {
        self.check_open()?;
        self.require(Need::of_query(query))
    }

    pub(super) fn check_open(&self) -> Result<(), ClientError> {
        if self.closed.load(Ordering::Relaxed) { Err(ClientError::Closed) } else { Ok(()) }
    }

    /// Sends a request that may be sent any number of times, until a server answers or `deadline` comes.
    pub(super) fn request<'a>(
        &'a self,
        request: &'a MetaRequest,
        deadline: Instant,
    ) -> Boxed<'a, Result<MetaReply, ClientError>> {
        self.request_with(request, AttemptLimit::Short, deadline)
    }

    #[macros::boxed]
    pub(super) async fn request_with(
        &self,
        request: &MetaRequest,
        limit: AttemptLimit,
        deadline: Instant,
    ) -> Result<MetaReply, ClientError> {
        self.check_open()?;
        Ok(self.exchange(deadline, limit, &mut Plain(request)).await?)
    }

    pub(super) async fn exchange(
        &self,
        deadline: Instant,
        limit: AttemptLimit,
        watch: &mut impl Watch,
    ) -> Result<MetaReply, super::connection::metadata::retry::ExchangeFailure> {
        let reply =
            Box::pin(exchange(&self.servers, deadline, limit, || self.probe_wanted.notify_one(), watch))
                .await?;
        // Only some replies name the limit. The client learns that it is lifted when it draws credit.
        let (reply, limits) = reply.split_limits();
        if !limits.is_empty() {
            self.allowances.follow(&limits);
        }
        // A wrapper that cannot be opened stays, and the caller reports it as unexpected.
        if let MetaReply::Unclosed { files, reply } = &reply
            && let Ok(reply) = codec::decode(reply)
        {
            self.closes.owe(files);
            return Ok(reply);
        }
        Ok(reply)
    }

    /// Sends a query to the servers. The answer includes the updates up to the log index `since`, or all
    /// updates. It lacks what clients have not published or sent yet, and names their claims and delegations.
    ///
    /// # Errors
    /// When there was no answer before the deadline.
    pub(super) async fn query(
        &self,
        cred: &Cred,
        query: &Query,
        since: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<FreshAnswer, ClientError> {
        self.may_ask(query)?;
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
            // The server lags behind `since`: ask again without `since`.
            if question.since.take().is_none() {
                break;
            }
        }
        let request = question.request(Reading::Exact);
        let reply = self.request(&request, deadline).await;
        if let Some(inode) = query.subject()
            && reply.as_ref().is_err_and(ClientError::is_about_key)
        {
            self.tokens.denied(inode);
        }
        let answer = FreshAnswer::of(reply?).map_err(|other| unexpected(&other))?;
        self.saw_epoch(answer.epoch);
        Ok(answer)
    }

    /// True if a server has refused a request because of the bounds of this client's key.
    pub(super) fn is_out_of_bounds(&self, error: &ClientError) -> bool {
        self.tokens.is_confined() && matches!(error, ClientError::Rpc { last, .. } if last.denial().is_some())
    }

    /// Checks that this client's key has the rights in `need`. If not, returns the error that a server would
    /// give.
    pub(super) fn require(&self, need: Need) -> Result<(), ClientError> {
        let attempts = 1;
        let after = Duration::ZERO;
        let applied = Applied::No;
        self.tokens.check(need).map_err(|last| ClientError::Rpc {
            last: last.into(),
            attempts,
            after,
            applied,
        })
    }

    /// Makes sure that data servers will take blocks of `session`.
    pub(super) async fn may_store(&self, session: &Session, deadline: Instant) -> Result<(), ClientError> {
        self.require(Need::Write)?;
        if self.tokens.lacks(session.id()) {
            Box::pin(self.ask_tokens(session, deadline)).await
        } else {
            Ok(())
        }
    }

    /// Call this after a read of `block` has failed. If the block belongs to this client's session and the
    /// session's token is missing, asks for the token. True if that request succeeded, so that another read
    /// may work.
    pub(super) async fn has_new_token(&self, block: BlockId, deadline: Instant) -> bool {
        match self.live_session().filter(|own| own.id() == block.session && self.tokens.lacks(own.id())) {
            // If the request for the token fails, drop its error: the caller reports the error of the read.
            Some(own) => Box::pin(self.ask_tokens(&own, deadline)).await.is_ok(),
            None => false,
        }
    }

    async fn ask_tokens(&self, session: &Session, deadline: Instant) -> Result<(), ClientError> {
        let request = MetaRequest::Rights(RightsRequest::Tokens(session.id()));
        match self.request(&request, deadline).await? {
            MetaReply::Done => {}
            MetaReply::SessionGone => {
                session.set_gone();
                return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
            }
            other => return Err(unexpected(&other)),
        }
        self.tokens.asked(session.id());
        Ok(())
    }

    pub(super) async fn renew_tokens(&self) -> Result<(), ClientError> {
        let _one_at_a_time = self.tokens.renewal.lock().await;
        let session = self.session(self.deadline()).await?;
        self.ask_tokens(&session, self.deadline()).await?;
        for due in self.tokens.tidy(|inode| session.holds(inode)).chunks(Token::BATCH_MAX) {
            self.tokens.set_renewing(due);
            let asked = self.ask_tokens(&session, self.deadline()).await;
            self.tokens.set_renewing(&[]);
            asked?;
        }
        Ok(())
    }

    /// Finds the cluster, and opens the first session.
    pub(super) async fn start(&self, deadline: Instant) -> Result<(), ClientError> {
        let mut started = self.enter_cluster(deadline).await;
        // A start changes no file, and a session whose answer was lost ends by itself.
        if let Err(ClientError::Rpc { applied, .. }) = &mut started {
            *applied = Applied::No;
        }
        started
    }

    async fn enter_cluster(&self, deadline: Instant) -> Result<(), ClientError> {
        let began = runtime::now();
        let given = Vec::from_iter(self.servers.list().iter().map(|server| server.channel()));
        self.first_map(deadline).await?;
        let members = Vec::from_iter(self.map().meta.values().map(|voter| voter.address.clone()));
        let compared = runtime::now();
        require_one_cluster(given, members).await.map_err(|error| ClientError::Rpc {
            last: Box::new(error),
            attempts: 1,
            after: began.elapsed(),
            applied: Applied::No,
        })?;
        // The wait for a dead address must not use up the time for the session.
        let deadline = deadline + compared.elapsed();
        if let Some(site) = std::env::var_os("POHMELFS_SITE").filter(|site| !site.is_empty()) {
            self.tell_site(&site.to_string_lossy())?;
        }
        self.session(deadline).await.map(drop).map_err(|error| self.blame_link(error))
    }

    /// Fetches the first map. A new cluster has no map until its first leader has founded it. Until then the
    /// servers answer ESTALE, and this call waits.
    ///
    /// # Errors
    /// When no server has a map before `deadline`.
    async fn first_map(&self, deadline: Instant) -> Result<(), ClientError> {
        let began = runtime::now();
        let mut attempts = 0;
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
    pub(super) fn refresh_map(&self, deadline: Instant) -> Boxed<'_, Result<Arc<ClusterMap>, ClientError>> {
        self.fetch_map(self.epoch(), deadline)
    }

    /// Fetches the map even if its epoch is the same: the free space in the map changes without a new epoch.
    ///
    /// # Errors
    /// As [`Connection::refresh_map`].
    pub(super) fn fetch_room(&self, deadline: Instant) -> Boxed<'_, Result<Arc<ClusterMap>, ClientError>> {
        self.fetch_map(Epoch(0), deadline)
    }

    #[macros::boxed]
    async fn fetch_map(&self, newer_than: Epoch, deadline: Instant) -> Result<Arc<ClusterMap>, ClientError> {
        let Some((map, sites)) = self.ask_map(newer_than, deadline).await? else { return Ok(self.map()) };
        let map = Arc::new(map);
        {
            let mut known = self.map.write();
            if map.epoch < known.epoch {
                return Ok(known.clone());
            }
            *known = map.clone();
            self.set_sites(sites);
            self.epoch.store(map.epoch.0, Ordering::Relaxed);
        }
        let _home = self.home.enter();
        self.servers.learn(&map);
        self.announce_sites();
        self.observers.iter().for_each(|observer| observer.follow_map(&map));
        // The probing worker contacts servers that are new in the map.
        self.probe_wanted.notify_one();
        logs::debug!(epoch = map.epoch.0, "got a new cluster map");
        Ok(map)
    }
}

/// The error of a call that the cluster kept deferring until the call's deadline.
pub(super) fn put_off(reason: String, began: Instant, applied: Applied) -> ClientError {
    let last = Box::new(RpcError::NotReady { reason });
    ClientError::Rpc { last, attempts: 1, after: began.elapsed(), applied }
}

/// The error for an answer that does not match its request.
pub(super) fn unexpected(reply: &dyn std::fmt::Debug) -> ClientError {
    let mut text = format!("{reply:?}");
    text.truncate(text.char_indices().nth(200).map_or(text.len(), |(i, _)| i));
    ClientError::Protocol(text)
}
