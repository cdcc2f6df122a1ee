//! The client library, on which the command line, the mount and every gateway are built.
//!
//! The [first page](crate) has a whole program.
//!
//! Holds: an update takes effect once, however often it was sent. Blocks are durable before they are
//! published. Memory for blocks in flight is bounded. Every call ends by its deadline, with two exceptions:
//! `Client::lock` waits until it has the lock, and a slow transfer of a block may go on for as long as it
//! makes progress.
//! Not here: what the namespace permits (`namespace`), what servers do (`meta`, `data`), the kernel
//! (`mount`).
//!
//! Reading order: `options`, `error`, and then the three layers, each of which uses only the earlier ones:
//!
//! 1. `connection`: uncached requests to metadata servers.
//! 2. `blocks`: requests to data servers.
//! 3. `core`: coherent queries and updates. It joins the parts of `coherence`: the cache of names and
//!    attributes, updates on their way, and changes that are not durable yet. `prefetch` tells it how far to
//!    work ahead of programs, and `reservations` how much room it has in quotas.
//!
//! On top are `workers` and the calls of [`Client`]: `names` (directories, attributes, locks), `file` (open
//! files, whole files), `backup` (copies of snapshots), and the other `calls`.

#![deny(missing_docs)]
#![cfg_attr(not(feature = "internal"), allow(dead_code, reason = "only other crates call them"))]

use pohmelfs_base::{namespace, placement, types, wire};
use pohmelfs_transport::{net, runtime};

pub mod backup;
mod blocks;
mod calls;
mod coherence;
mod connection;
mod consumer;
mod consumer_meter;
mod core;
mod error;
pub mod fencing;
mod file;
pub mod handover;
mod losses;
mod names;
mod options;
mod orphans;
pub mod outages;
mod prefetch;
mod reservations;
mod workers;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::net::Key;
use crate::types::sessions::SessionKind;
use crate::types::{ClusterMap, Cred, InodeId, NodeAddress, NodeId, SessionId};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest};

use self::connection::metadata::retry::AttemptLimit;
use self::connection::metadata::servers::MetaServers;
use self::core::Core;

pub use self::blocks::fair_semaphore::{FairPermit, FairSemaphore};
pub use self::blocks::local_cache::LocalCache;
pub use self::blocks::stream::{BlockReader, BlockWriter};
pub use self::blocks::waivers::Permit;
pub use self::calls::trash::{RestoreOptions, RestoredTrash};
pub use self::calls::watch::{Change, ChangedName, Watch, WatchItem};
pub use self::coherence::claims::ClaimUse;
pub use self::coherence::delegations::Unstored;
pub use self::coherence::delegations::WriteBackUse;
pub use self::coherence::leases::RecordUse;
pub use self::coherence::leases::kernel::Kernel;
pub use self::coherence::leases::kernel_ttl::SLACK;
pub use self::coherence::leases::leased_pages::{LeasedPages, PageDropping};
pub use self::coherence::updates::pending::on_behalf;
pub use self::connection::limits::exempt as exempt_from_limit;
pub use self::consumer::Consumer;
pub use self::consumer_meter::ConsumerMeter;
pub use self::error::ClientError;
pub use self::file::by_inode::{InodeHandle, Opened, SeekFor};
pub use self::file::cursor::FileCursor;
pub use self::file::extents::{ExtentLocation, Located, Replica};
pub use self::file::objects::{Draft, FileSurvey};
pub use self::file::overlay::Overlay;
pub use self::file::page_claims::{PageGrant, Pages};
pub use self::file::page_ranges::WholePages;
pub use self::file::put::PutOptions;
pub use self::file::reader::Reader;
pub use self::file::replace::Replaced;
pub use self::file::truncate_in_steps::SHORTEN_MIN;
pub use self::file::{File, Told};
pub use self::losses::SyncMark;
pub use self::losses::handed::Untold;
pub use self::names::by_inode::ExtentPage;
pub use self::names::by_path::{ParentAndName, Resolved};
pub use self::names::directories::{DirStream, RemovedTree};
pub use self::options::{ClientOptions, OpenOptions, Spread};
pub use crate::types::SYMLINKS_MAX;
#[doc(inline)]
pub use crate::types::feed::{ChangeKind, Cursor, CursorError};

/// How long `close` waits for the workers to end. One of them closes the session, so this time must be longer
/// than the timeout for that request in `workers.rs`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to the cluster: a session, the cluster map, and the calls. Clones are cheap and share the
/// connection.
#[derive(Clone)]
pub struct Client {
    core: Arc<Core>,
    cred: Arc<Cred>,
    umask: u32,
    top: Option<Arc<Top>>,
    _owner: Arc<StopOnDrop>,
}

/// Where the paths of a client begin, if not at the root.
struct Top {
    path: std::path::PathBuf,
    inode: InodeId,
    /// Names and attributes are those of this snapshot.
    snapshot: Option<u32>,
}

/// Stops the workers when the last clone is dropped.
struct StopOnDrop(Arc<Core>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.connection.set_closed();
        self.0.connection.tasks.signal_stop();
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("session", &self.session_id()).field("cred", &self.cred).finish()
    }
}

impl Client {
    /// Connects to any of the metadata servers at `addresses`, opens a session and fetches the cluster map.
    /// If the environment variable `POHMELFS_KEY` names a key file, the client authenticates with that key.
    /// Must be called inside a runtime.
    ///
    /// # Errors
    /// If no server answers within `options.connect_timeout`, or if the key is unusable, missing or refused.
    #[macros::boxed(Self)]
    pub async fn connect(addresses: &[NodeAddress], options: ClientOptions) -> Result<Self, ClientError> {
        let key = Key::from_env().map_err(|e| std::io::Error::new(std::io::ErrorKind::InvalidInput, e))?;
        Self::connect_with_key(addresses, options, key).await
    }

    /// Like [`Client::connect`], but ignores `POHMELFS_KEY`. The client uses `key`, or no key if `key` is
    /// `None`.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    #[macros::boxed(Self)]
    pub async fn connect_with_key(
        addresses: &[NodeAddress],
        options: ClientOptions,
        key: Option<Key>,
    ) -> Result<Self, ClientError> {
        Self::connect_as(SessionKind::Program, addresses, options, key).await
    }

    /// Like [`Client::connect_with_key`], for a client whose sessions are of this `kind`.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    #[macros::boxed(Self)]
    #[macros::internal]
    pub async fn connect_as(
        kind: SessionKind,
        addresses: &[NodeAddress],
        options: ClientOptions,
        key: Option<Key>,
    ) -> Result<Self, ClientError> {
        if addresses.is_empty() {
            return Err(ClientError::NoServers);
        }
        let (settle, settling) = mpsc::unbounded_channel();
        let cred = Arc::new(options.cred.clone());
        let deadline = runtime::now() + options.connect_timeout;
        let core = Arc::new(Core::new(MetaServers::new(addresses, &options, key), kind, options, settle));
        core.connection.start(deadline).await?;
        workers::start(&core, settling);
        let client = Self { _owner: Arc::new(StopOnDrop(core.clone())), core, cred, umask: 0, top: None };
        Box::pin(client.pin_key_dir()).await;
        Ok(client)
    }

    /// The client's key, if it has one.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        self.core.connection.servers.key.as_ref()
    }

    /// The addresses under which this client knows the metadata servers now.
    #[must_use]
    #[macros::internal]
    pub fn meta_addresses(&self) -> Vec<NodeAddress> {
        self.core.connection.servers.known_addresses()
    }

    /// The same client with the rights of `cred`.
    #[must_use]
    pub fn with_cred(&self, cred: Cred) -> Self {
        Self { cred: Arc::new(cred), ..self.clone() }
    }

    /// The same client, for which `path` is the directory `inode`. No path leads out of it: others give
    /// EACCES, and so does `..`. A symlink is not followed, and gives ENOTDIR.
    #[must_use]
    #[macros::internal]
    pub fn beneath(&self, path: &std::path::Path, inode: InodeId) -> Self {
        Self { top: Some(Arc::new(Top { path: path.to_owned(), inode, snapshot: None })), ..self.clone() }
    }

    /// The number of the snapshot that [`Client::showing`] has chosen.
    #[must_use]
    #[macros::internal]
    pub fn shown_snapshot(&self) -> Option<u32> {
        self.top.as_ref()?.snapshot
    }

    /// The same client as the user that the cluster takes it for: a key may stand for another one.
    pub(crate) fn as_key_user(&self) -> Self {
        self.key().map_or_else(|| self.clone(), |key| self.with_cred(key.info().users.map(&self.cred)))
    }

    /// Another client like this one, which opens no second session. So its changes end with its locks.
    pub(crate) async fn with_only_session(&self) -> Result<Self, ClientError> {
        let connection = &self.core.connection;
        connection.check_open()?;
        let addresses = Vec::from_iter(connection.servers.list().iter().map(|one| one.address().clone()));
        let options = ClientOptions { cred: Cred::clone(&self.cred), ..connection.options.clone() };
        let client = Self::connect_with_key(&addresses, options, self.key().cloned()).await?;
        client.core.connection.is_session_final.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(client)
    }

    /// The same client with a umask. New files and directories lack these permission bits, unless their
    /// directory has a default access control list.
    #[must_use]
    pub fn with_umask(&self, umask: u32) -> Self {
        Self { umask, ..self.clone() }
    }

    /// The rights with which calls are made.
    #[must_use]
    pub fn cred(&self) -> &Cred {
        &self.cred
    }

    /// The current session. `None` from the expiry of a session until the next call opens a new one.
    #[must_use]
    pub fn session_id(&self) -> Option<SessionId> {
        self.core.connection.live_session().map(|s| s.id())
    }

    /// For how long the current session lives without a keep-alive. The cluster may grant less than was
    /// asked.
    #[must_use]
    #[macros::internal]
    pub fn session_ttl(&self) -> Option<Duration> {
        self.core.connection.live_session().map(|session| session.ttl())
    }

    /// Makes the cluster keep this client's open files while its session has lapsed, even if they are
    /// removed. That is of use only for [shared](Client::share) files, which outlive their session.
    #[macros::boxed]
    #[macros::internal]
    pub async fn keep_files(&self) {
        self.core.connection.keeps_files.store(true, std::sync::atomic::Ordering::Relaxed);
        let Some(session) = self.core.connection.live_session() else { return };
        session.is_introduced.store(false, std::sync::atomic::Ordering::Relaxed);
        if let Err(error) = workers::introduce_in(&self.core, &session).await {
            logs::debug!(%error, "the client introduces itself later");
        }
    }

    /// Bytes that are dirty in all files of this client: written, but not being sent to data servers yet.
    #[must_use]
    #[macros::internal]
    pub fn dirty_len(&self) -> usize {
        self.core.transfers.dirty_len()
    }

    /// True if more bytes are dirty than `ClientOptions::dirty_max` allows.
    #[must_use]
    #[macros::internal]
    pub fn is_dirty_full(&self) -> bool {
        self.core.transfers.is_dirty_full()
    }

    /// True while blocks are being transferred over a slow network. A long wait for a block, or for the
    /// memory that a block occupies, is then no sign of a failure: the caller may go on waiting.
    #[must_use]
    #[macros::internal]
    pub fn is_moving(&self) -> bool {
        self.core.transfers.data.is_moving()
    }

    /// Statistics of the sector cache: bytes in it, reads that it served, and reads that it could not serve.
    #[must_use]
    #[macros::internal]
    pub fn cache_use(&self) -> (u64, u64, u64) {
        self.core.transfers.sectors.usage()
    }

    /// The present limit of the sector cache, in bytes.
    #[must_use]
    #[macros::internal]
    pub fn cache_max(&self) -> u64 {
        self.core.transfers.sectors.capacity()
    }

    /// Changes the limit of the sector cache.
    #[macros::internal]
    pub fn set_cache_max(&self, len: u64) {
        self.core.transfers.sectors.set_capacity(len);
    }

    /// Lets the leased and the delegated records take `len` bytes each, if that is more than by default.
    #[macros::internal]
    pub fn set_record_memory(&self, len: u64) {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        self.core.records.set_memory(len);
        self.core.delegations.set_memory(len);
    }

    /// Adds a cache below the sector cache. Only the first call counts.
    #[macros::internal]
    pub fn attach_local_cache(&self, cache: Arc<dyn LocalCache>) {
        self.core.transfers.local.get_or_init(|| cache);
    }

    /// Statistics of the cached records, from which this client answers queries about names and attributes by
    /// itself.
    #[must_use]
    #[macros::internal]
    pub fn record_use(&self) -> RecordUse {
        self.core.records.usage()
    }

    /// For `so_long`, the client fetches no records into its cache, and so sends its queries to the servers.
    /// Call this right after connecting: records that are cached already stay in use.
    pub fn pause_caching(&self, so_long: Duration) {
        // A longer time could overflow the clock.
        const YEAR: Duration = Duration::from_hours(365 * 24);
        self.core.records.pause(so_long.min(YEAR));
    }

    /// Makes this client and its clones fetch names and attributes from one metadata server, given by name,
    /// id or address. Answers stay exact: the leader steps in when that server is down, lags, or the records
    /// are changing. With `None`, the default, the servers that answer fast take turns.
    ///
    /// # Errors
    /// If `server` is neither a voter nor an address with which the client was connected.
    pub fn read_from(&self, server: Option<&str>) -> Result<(), ClientError> {
        Ok(self.core.records.sources.choose(server, &self.core.connection.servers, &self.map())?)
    }

    /// Tells this client and its clones in which of two sites they stand, so that their reads stay there. The
    /// default is the environment variable `POHMELFS_SITE`, and without it the nearer site. The name has no
    /// effect while the cluster has no sites.
    ///
    /// # Errors
    /// If the cluster has sites, and neither has this name.
    pub fn set_site(&self, name: &str) -> Result<(), ClientError> {
        self.core.connection.tell_site(name)
    }

    /// Limits this client and its clones to `rate` bytes of files a second, in each direction. A backup
    /// stream counts as it is read, and again as it is written.
    #[macros::internal]
    pub fn limit_rate(&self, rate: u64) {
        self.core.connection.inbound.set_rate(rate);
        self.core.connection.outbound.set_rate(rate);
    }

    /// As [`Client::limit_rate`], but reads are free.
    #[macros::internal]
    pub fn limit_sending_rate(&self, rate: u64) {
        self.core.connection.outbound.set_rate(rate);
    }

    /// The sites of the newest map, if it has any.
    #[must_use]
    #[macros::internal]
    pub fn sites(&self) -> Option<Arc<types::sites::Sites>> {
        self.core.connection.sites()
    }

    /// Attaches the kernel that gets this client's answers.
    #[macros::internal]
    pub fn attach_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.core.records.attach_kernel(kernel);
    }

    /// Attaches the pages that a kernel keeps under this client's leases.
    #[macros::internal]
    pub fn attach_pages(&self, pages: std::sync::Weak<dyn LeasedPages>) {
        self.core.records.attach_pages(pages);
    }

    /// Has the leases prolonged as if they were used. False if they have ended.
    #[must_use]
    #[macros::internal]
    pub fn keep_leases(&self) -> bool {
        self.core.records.count_reuse();
        self.core.records.are_leased_for(Duration::ZERO)
    }

    /// True if, for the next `span`, no other client changes an inode in the kernel without a recall.
    #[must_use]
    #[macros::internal]
    pub fn is_protected(&self, inode: InodeId, span: Duration) -> bool {
        self.core.records.are_leased_for(span) || self.core.delegations.has(inode)
    }

    /// The number of files and directories on which this client has a lease now.
    #[must_use]
    #[macros::internal]
    pub fn lease_count(&self) -> u64 {
        self.core.records.lease_count()
    }

    /// How this client uses claims on the files that it [writes coherently](File::write_coherently).
    #[must_use]
    #[macros::internal]
    pub fn claim_use(&self) -> ClaimUse {
        self.core.claims.usage()
    }

    /// The newest cluster map known to this client.
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.core.connection.map()
    }

    /// Fetches the cluster map if the cluster has a newer one.
    ///
    /// # Errors
    /// If no server answers.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>, ClientError> {
        self.core.connection.refresh_map(self.core.deadline()).await
    }

    /// Sends a request to the metadata servers; meant for tools. The request must do no harm when it is
    /// repeated. `timeout` covers all attempts together. One attempt may use all of that time, because some
    /// requests take long, such as a check of the namespace.
    ///
    /// # Errors
    /// If no server answers in time.
    #[macros::boxed]
    #[macros::internal]
    pub async fn request(&self, request: &MetaRequest, timeout: Duration) -> Result<MetaReply, ClientError> {
        let deadline = runtime::now() + timeout;
        match (self.core.connection.request_with(request, AttemptLimit::Deadline, deadline).await?, request) {
            // The reply says that another client must publish its changes first. But the caller expects
            // `Answered` as the reply to every query. So `query_since` recalls that client's claims or
            // delegations and repeats the query.
            (
                MetaReply::Claimed { .. } | MetaReply::Delegation(_),
                MetaRequest::Query { cred, query, epoch, .. },
            ) => {
                let result = match self.core.query_since(cred, query.clone(), None, deadline).await {
                    Ok((reply, _)) => Ok(reply),
                    Err(error) => Err(error.fs().ok_or(error)?),
                };
                let map = self.core.connection.refresh_map(deadline).await?;
                let addresses = if map.epoch == *epoch { Vec::new() } else { map.addresses_in(&result) };
                Ok(MetaReply::Answered { result, epoch: map.epoch, addresses, as_of: None })
            }
            (reply, _) => Ok(reply),
        }
    }

    /// Sends a request to one data server of the map, once; meant for tools.
    ///
    /// # Errors
    /// If the server is not in the map, refuses the request, or does not answer within `timeout`.
    #[macros::boxed]
    #[macros::internal]
    pub async fn ask_data(
        &self,
        node: NodeId,
        request: &DataRequest,
        timeout: Duration,
    ) -> Result<DataReply, RpcError> {
        let map = self.map();
        let Some(server) = map.data.get(&node) else {
            return Err(RpcError::Refused {
                reason: format!("data server {node} is not in the cluster map"),
            });
        };
        let answer =
            self.core.transfers.data.get(&map, server).call(request, bytes::Bytes::new(), timeout).await?;
        let reply = answer.reply;
        Ok(reply)
    }

    /// Waits for the flushes of dropped files, ends the session, and closes all clones of this client. A file
    /// that is still open can flush nothing afterwards, and reports that.
    #[macros::boxed]
    pub async fn close(self) {
        // Each flush has its own deadlines.
        self.core.dropped_files.stop_within(Duration::MAX).await;
        self.core.delegations.end_write_back(self.core.deadline()).await;
        self.core.connection.resume_before_close(CLOSE_TIMEOUT).await;
        self.core.connection.set_closed();
        self.core.connection.tasks.stop_within(CLOSE_TIMEOUT).await;
    }
}
