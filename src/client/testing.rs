//! A cluster for tests: metadata servers that share one namespace in memory, data servers with blocks in
//! memory, and faults on demand.
//!
//! Tests of `client`, `cli` and `mount` start such a cluster. It uses real sockets (on the loopback
//! interface) and the real namespace code, but has no consensus and no disks.
//! Holds: an update is applied at once and before its reply, even if the reply is lost.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::namespace::{self, Command, MemoryView, Op, Txn};
use crate::net::{Handler, Limits, PeerInfo, Reply, Request, Server};
use crate::placement::form_groups;
use crate::runtime::{self, Tasks};
use crate::types::{
    BlockId, Capacity, Checksum, ClusterId, DataNode, DomainLabel, FsError, InodeId, Layout, LogIndex,
    MetaNode, NodeAddress, NodeId, NodeLoad, NodeReport, NodeSpec, RetryClass, Timestamp, Update,
    UpdateReply, UpdateResult, codec,
};
use crate::wire::message::{
    BlockFate, DataReply, DataRequest, MetaReply, MetaRequest, Reading, ReplicaState, UpdateRequest,
};
use crate::wire::needs::Need;
use crate::wire::rights::Denial;
use crate::wire::{Applied, Hello, Role, RpcError};

const CLUSTER: ClusterId = ClusterId(7);

/// The fault of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// The server works.
    #[default]
    None,
    /// The server accepts requests and never answers.
    Silent,
    /// The server refuses requests without executing them.
    Refuses,
    /// A web server answers in place of the metadata server.
    Stranger,
    /// The server executes requests and then answers that it does not know the outcome.
    Forgetful,
    /// The server answers this many milliseconds late.
    Late(u64),
    /// The server waits this many milliseconds before it executes an update. Other requests are not delayed.
    Waits(u64),
    /// The data server returns blocks with a wrong byte.
    Corrupts,
    /// The data server has lost its blocks.
    Loses,
    /// The server has no disk space. A metadata server then refuses every update that makes the namespace
    /// grow, and does not log the update. A data server refuses blocks.
    Full,
    /// A metadata server acts as if the client's key were read-only: it denies the updates that such a key
    /// does not permit, and does not log them.
    Denies,
    /// The server lags behind. At the first request with `Reading::Beside` or `Reading::Stale`, it copies its
    /// state. It answers all such requests from that copy.
    Lags,
}

/// Draws a fault for each update.
pub type Dice = Box<dyn FnMut() -> Fault + Send>;

/// The namespace that all metadata servers share.
pub struct World {
    view: Mutex<MemoryView>,
    clock: AtomicU64,
    /// The inodes that the next keep-alive reply asks about.
    pub ask: Mutex<Vec<InodeId>>,
    /// What clients have reported in their keep-alives: an inode, and whether the client has that inode open.
    pub told: Mutex<Vec<(InodeId, bool)>>,
    /// If set, draws the fault of each update.
    pub dice: Mutex<Option<Dice>>,
    /// Updates received, including repeated ones.
    pub update_count: AtomicU64,
    /// True if the servers answer questions about snapshots and quotas.
    pub knows_snapshots: AtomicBool,
    /// The leader that all servers report.
    pub leader: Mutex<Option<NodeId>>,
}

impl World {
    /// Applies a command.
    pub fn apply(&self, op: Op) -> UpdateResult {
        let at = Timestamp(self.clock.fetch_add(1_000_000, Ordering::Relaxed).cast_signed());
        let mut view = self.view.lock();
        let mut txn = Txn::new(&*view);
        let reply = namespace::apply(&mut txn, &Command { at, op }).unwrap();
        let changes = txn.finish();
        view.store(&changes);
        reply
    }

    /// The namespace as it is now.
    pub fn view(&self) -> MemoryView {
        self.view.lock().clone()
    }

    fn update(&self, request: &UpdateRequest) -> MetaReply {
        self.update_count.fetch_add(1, Ordering::Relaxed);
        let UpdateRequest { session, request, lowest_unanswered, cred, update } = request.clone();
        let result = self.apply(Op::Client { session, request, lowest_unanswered, cred, update });
        MetaReply::Updated { result, epoch: self.epoch() }
    }

    fn epoch(&self) -> crate::types::Epoch {
        namespace::superblock(&*self.view.lock()).unwrap().unwrap().epoch
    }

    /// The index of the last log entry. The fake has no log, so its clock serves as the index.
    fn index(&self) -> LogIndex {
        LogIndex(self.clock.load(Ordering::Relaxed))
    }

    fn answer(&self, request: MetaRequest) -> MetaReply {
        match request {
            MetaRequest::Update(update) => self.update(&update),
            MetaRequest::Query { cred, query, .. } => {
                let as_of = Some(self.index());
                let result = namespace::query(&*self.view.lock(), &cred, &query).unwrap();
                MetaReply::Answered { result, epoch: self.epoch(), addresses: Vec::new(), as_of }
            }
            MetaRequest::KeepAlive(keep) => {
                self.told.lock().extend(&keep.handles);
                let sessions = namespace::sessions(&*self.view.lock()).unwrap();
                if !sessions.iter().any(|s| s.session == keep.session) {
                    return MetaReply::SessionGone;
                }
                MetaReply::KeptAlive { ask: std::mem::take(&mut self.ask.lock()), epoch: self.epoch() }
            }
            MetaRequest::Blocks { after, limit, .. } => {
                let blocks = namespace::blocks(&*self.view.lock(), after, limit as usize).unwrap();
                let next = if blocks.len() < limit as usize { None } else { blocks.last().map(|b| b.id) };
                MetaReply::Blocks { blocks, next }
            }
            MetaRequest::Fates { blocks } => {
                let referenced = namespace::blocks(&*self.view.lock(), None, usize::MAX).unwrap();
                let fate = |id: &BlockId| match referenced.iter().any(|b| b.id == *id) {
                    true => BlockFate::Referenced,
                    false => BlockFate::Queued,
                };
                MetaReply::Fates(blocks.iter().map(fate).collect())
            }
            MetaRequest::Check => {
                let view = self.view.lock();
                let violations = namespace::check(&*view).unwrap();
                let inode_count = namespace::superblock(&*view).unwrap().unwrap().inode_count;
                let block_count = namespace::blocks(&*view, None, usize::MAX).unwrap().len() as u64;
                MetaReply::Checked { violations, at: LogIndex(1), inode_count, block_count }
            }
            MetaRequest::FilesFree => MetaReply::FilesFree(None),
            MetaRequest::Past { cred, query } => {
                let result = namespace::snapshots::answer(&*self.view.lock(), None, &cred, &query).unwrap();
                MetaReply::Past { result, epoch: self.epoch() }
            }
            MetaRequest::Space { cred, query } => {
                MetaReply::Space(namespace::space::answer(&*self.view.lock(), &cred, query).unwrap())
            }
            MetaRequest::Flush(flush) => {
                MetaReply::Flush(crate::types::snapshots::Flush { wait_count: 1, ..flush })
            }
            other => panic!("the fake does not answer {other:?}"),
        }
    }
}

struct MetaHandler {
    world: Arc<World>,
    node: NodeId,
    fault: Arc<Mutex<Fault>>,
    /// For a server that lags: its old state, and the log index of that state.
    lagging: Mutex<Option<(MemoryView, LogIndex)>>,
}

impl MetaHandler {
    fn answer(&self, request: MetaRequest) -> MetaReply {
        match request {
            MetaRequest::Accepted => MetaReply::Accepted {
                node: self.node,
                index: self.world.index(),
                leader: *self.world.leader.lock(),
            },
            MetaRequest::Query { cred, query, reading: Reading::Beside(_) | Reading::Stale, .. } => {
                let now = || (self.world.view(), self.world.index());
                let (view, index) = match *self.fault.lock() {
                    Fault::Lags => self.lagging.lock().get_or_insert_with(now).clone(),
                    _ => now(),
                };
                let result = namespace::query(&view, &cred, &query).unwrap();
                MetaReply::Answered {
                    result,
                    epoch: self.world.epoch(),
                    addresses: Vec::new(),
                    as_of: Some(index),
                }
            }
            other => self.world.answer(other),
        }
    }
}

fn reply(meta: &impl serde::Serialize, payload: Bytes) -> Reply {
    Reply { meta: codec::encode(meta).unwrap().into(), payload, payload_crc: None }
}

impl Handler for MetaHandler {
    async fn handle(&self, _: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        let request: MetaRequest = codec::decode(&request.meta).unwrap();
        let claims = |update: &UpdateRequest| {
            matches!(
                update.update,
                Update::Claim { .. } | Update::ClaimRanges(..) | Update::MakeClaimed { .. }
            )
        };
        if matches!(&request, MetaRequest::Update(update) if claims(update))
            || matches!(request, MetaRequest::Abandon(_))
            || (matches!(request, MetaRequest::Past { .. } | MetaRequest::Space { .. })
                && !self.world.knows_snapshots.load(Ordering::Relaxed))
            || matches!(request, MetaRequest::Records(_) | MetaRequest::Policy(_) | MetaRequest::Claims(_))
        {
            return Err(RpcError::Refused {
                reason: "like an older server, the fake knows neither claims nor leases".into(),
            });
        }
        let mut fault = *self.fault.lock();
        if let (Fault::None, MetaRequest::Update(update)) = (fault, &request) {
            if let Some(dice) = &mut *self.world.dice.lock() {
                fault = dice();
            }
            if let Fault::Late(ms) = fault {
                // The network delivers a second copy long after the original was answered.
                let (world, update) = (self.world.clone(), update.clone());
                runtime::spawn("fake-duplicate", async move {
                    runtime::sleep(Duration::from_millis(ms)).await;
                    world.update(&update);
                })
                .detach();
            }
        }
        match fault {
            Fault::Silent => std::future::pending().await,
            Fault::Refuses => Err(RpcError::NoLeader),
            Fault::Stranger => Err(RpcError::wrong_service(&NodeAddress::default(), "an HTTP server")),
            Fault::Forgetful => {
                self.answer(request);
                Err(RpcError::LeaderLost)
            }
            Fault::Full if matches!(&request, MetaRequest::Update(update) if update.update.grows()) => {
                let result = Err(FsError::NoSpace);
                Ok(reply(&MetaReply::Updated { result, epoch: self.world.epoch() }, Bytes::new()))
            }
            Fault::Denies if Need::of_meta(&request) == Need::Write => {
                let (code, text) = (Denial::ReadOnly as u16, "the key is read-only".into());
                Err(RpcError::Other { code, text, retry: RetryClass::Never, applied: Applied::No })
            }
            Fault::Late(ms) => {
                let answer = self.answer(request);
                runtime::sleep(Duration::from_millis(ms)).await;
                Ok(reply(&answer, Bytes::new()))
            }
            Fault::Waits(ms) if matches!(request, MetaRequest::Update(_)) => {
                runtime::sleep(Duration::from_millis(ms)).await;
                Ok(reply(&self.answer(request), Bytes::new()))
            }
            _ => Ok(reply(&self.answer(request), Bytes::new())),
        }
    }
}

/// The blocks of a data server.
pub type Blocks = Arc<Mutex<BTreeMap<BlockId, Bytes>>>;

struct DataHandler {
    blocks: Blocks,
    fault: Arc<Mutex<Fault>>,
}

impl Handler for DataHandler {
    async fn handle(&self, _: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        if let Ok(DataRequest::PutChunk { .. }) = codec::decode(&request.meta) {
            return Err(RpcError::Refused { reason: "the fake takes only whole blocks".into() });
        }
        let fault = *self.fault.lock();
        match fault {
            Fault::Silent => std::future::pending::<()>().await,
            Fault::Refuses => return Err(RpcError::StoreFailed { reason: "as asked".into() }),
            Fault::Full => return Err(RpcError::NoSpace),
            Fault::Late(ms) => runtime::sleep(Duration::from_millis(ms)).await,
            _ => {}
        }
        match codec::decode(&request.meta).unwrap() {
            DataRequest::Put { id, checksum } => {
                assert_eq!(Checksum::of(&request.payload), checksum);
                let bytes = Bytes::copy_from_slice(&request.payload);
                let old = self.blocks.lock().insert(id, bytes.clone());
                assert!(old.is_none_or(|old| old == bytes), "block id {id} was used for two blocks");
                Ok(reply(&DataReply::Stored, Bytes::new()))
            }
            DataRequest::Get { block, offset, len } => {
                let found = self.blocks.lock().get(&block.id).cloned();
                let Some(bytes) = found.filter(|_| fault != Fault::Loses) else {
                    return Err(RpcError::BlockNotFound { block: block.id });
                };
                let mut part = bytes.slice(offset as usize..(offset + len) as usize).to_vec();
                if fault == Fault::Corrupts {
                    part[0] ^= 1;
                }
                Ok(reply(&DataReply::Bytes, part.into()))
            }
            DataRequest::Verify { blocks, .. } => {
                let mine = self.blocks.lock();
                let state = |b: &crate::types::BlockRef| match mine.get(&b.id) {
                    Some(_) if fault == Fault::Loses => ReplicaState::Missing,
                    Some(bytes) if Checksum::of(bytes) == b.checksum && fault != Fault::Corrupts => {
                        ReplicaState::Good
                    }
                    Some(_) => ReplicaState::Corrupt,
                    None => ReplicaState::Missing,
                };
                Ok(reply(&DataReply::Verified(blocks.iter().map(state).collect()), Bytes::new()))
            }
            other => panic!("the fake does not answer {other:?}"),
        }
    }
}

/// One server of the fake cluster.
pub struct FakeServer {
    pub address: NodeAddress,
    fault: Arc<Mutex<Fault>>,
    /// The stored blocks, if this is a data server.
    pub blocks: Blocks,
    tasks: Tasks,
}

impl FakeServer {
    /// Sets the fault from now on.
    pub fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// Breaks all connections and stops listening.
    pub async fn die(&self) {
        self.tasks.stop_within(Duration::ZERO).await;
    }
}

/// Forwards bytes between two connections. Bytes from `far` to `near` are slowed down to 1 KiB per `pause`.
/// Bytes in the other direction pass without a delay.
async fn carry(near: TcpStream, far: TcpStream, pause: Duration) {
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.into_split(), far.into_split());
    let back = async {
        let mut piece = [0; 1024];
        while let Ok(len @ 1..) = from_far.read(&mut piece).await {
            runtime::sleep(pause).await;
            if to_near.write_all(&piece[..len]).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        // When one side has closed, the other one is closed too.
        _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
        () = back => {}
    }
}

/// The fake cluster.
pub struct Fake {
    pub world: Arc<World>,
    pub meta: Vec<FakeServer>,
    /// The data servers by node.
    pub data: HashMap<NodeId, FakeServer>,
}

async fn bind<H: Handler>(role: Role, node: NodeId, handler: H) -> (NodeAddress, Tasks) {
    let tasks = Tasks::new();
    let hello = Hello { cluster: Some(CLUSTER), node: Some(node), ..Hello::new(role, "fake") };
    let any = NodeAddress("127.0.0.1:0".into());
    let server = Server::bind(&any, hello, handler, Limits::default(), &tasks).await.unwrap();
    (NodeAddress(server.local_addr().to_string()), tasks)
}

impl Fake {
    /// Starts the servers. Each data server is in its own failure domain. A group has three members, or all
    /// data servers if there are fewer than three.
    pub async fn start(meta_count: u64, data_count: u64) -> Self {
        let world = Arc::new(World {
            view: Mutex::default(),
            clock: AtomicU64::new(1_000_000_000),
            ask: Mutex::default(),
            told: Mutex::default(),
            dice: Mutex::default(),
            update_count: AtomicU64::new(0),
            knows_snapshots: AtomicBool::new(false),
            leader: Mutex::default(),
        });
        let replica_count = u8::try_from(data_count.clamp(1, 3)).unwrap();
        let layout = Layout { replica_count, durable_min: replica_count.min(2), block_len: 64 << 10 };
        world.apply(Op::Found { cluster: CLUSTER, hash_seed: 1, layout }).unwrap();
        let (mut meta, mut data) = (Vec::new(), HashMap::new());
        for node in (1..=meta_count).map(NodeId) {
            let fault = Arc::<Mutex<Fault>>::default();
            let handler =
                MetaHandler { world: world.clone(), node, fault: fault.clone(), lagging: Mutex::default() };
            let (address, tasks) = bind(Role::Meta, node, handler).await;
            let put = MetaNode {
                node,
                name: format!("meta-{node}"),
                address: address.clone(),
                http: address.clone(),
            };
            world.apply(Op::PutMeta(put)).unwrap();
            meta.push(FakeServer { address, fault, blocks: Blocks::default(), tasks });
        }
        for node in (101..101 + data_count).map(NodeId) {
            let (fault, blocks) = (Arc::<Mutex<Fault>>::default(), Blocks::default());
            let handler = DataHandler { blocks: blocks.clone(), fault: fault.clone() };
            let (address, tasks) = bind(Role::Data, node, handler).await;
            let spec = NodeSpec {
                node,
                name: format!("data-{node}"),
                address: address.clone(),
                http: address.clone(),
                domain: DomainLabel(format!("host-{node}")),
                capacity: Capacity { total: 1 << 40, free: 1 << 40, block_count: 0 },
            };
            world.apply(Op::RegisterData(spec)).unwrap();
            data.insert(node, FakeServer { address, fault, blocks, tasks });
        }
        let groups = form_groups(&namespace::map(&world.view()).unwrap());
        if !groups.is_empty() {
            world.apply(Op::PutGroups(groups)).unwrap();
        }
        Self { world, meta, data }
    }

    /// The addresses of the metadata servers.
    pub fn addresses(&self) -> Vec<NodeAddress> {
        self.meta.iter().map(|m| m.address.clone()).collect()
    }

    /// Connects a client with `options`.
    pub async fn connect(&self, options: super::ClientOptions) -> super::Client {
        super::Client::connect(&self.addresses(), options).await.unwrap()
    }

    /// Connects a client whose calls take at most `call_timeout`.
    pub async fn client_within(&self, call_timeout: Duration) -> super::Client {
        self.connect(super::ClientOptions { call_timeout, ..super::ClientOptions::default() }).await
    }

    /// Connects a client that uses all metadata servers and whose calls take at most ten seconds.
    pub async fn client(&self) -> super::Client {
        let options = super::ClientOptions {
            spread: super::Spread::Even,
            call_timeout: Duration::from_secs(10),
            ..super::ClientOptions::default()
        };
        self.connect(options).await
    }

    /// Raises the cluster from the first format level to the newest.
    pub fn raise_level(&self) {
        self.world.apply(Op::RaiseLevel(crate::types::Level::NEWEST)).unwrap();
    }

    /// Ends all sessions, as if the keep-alives had stopped.
    pub fn expire_sessions(&self) {
        let sessions = namespace::sessions(&self.world.view()).unwrap();
        let done = self.world.apply(Op::ExpireSessions(sessions.into_iter().map(|s| s.session).collect()));
        assert_eq!(done, Ok(UpdateReply::Done));
    }

    /// Lets the replies of the first `count` data servers pass through a slow network, 1 KiB per `pause`.
    /// Applies to clients that connect afterwards.
    pub async fn slow_down(&self, count: usize, pause: Duration) {
        let nodes = namespace::map(&self.world.view()).unwrap().data.into_values().take(count);
        for DataNode { node, name, address: behind, http, domain, capacity, .. } in nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = NodeAddress(listener.local_addr().unwrap().to_string());
            let spec = NodeSpec { node, name, address, http, domain, capacity };
            self.world.apply(Op::RegisterData(spec)).unwrap();
            runtime::spawn("fake-network", async move {
                while let Ok((near, _)) = listener.accept().await {
                    let far = TcpStream::connect(behind.0.as_str()).await.unwrap();
                    runtime::spawn("fake-network", carry(near, far, pause)).detach();
                }
            })
            .detach();
        }
    }

    /// Sets the free space of each data server in the cluster map.
    pub fn set_free(&self, free: u64) {
        let map = namespace::map(&self.world.view()).unwrap();
        let report = |node: &DataNode| NodeReport {
            node: node.node,
            capacity: Capacity { free, ..node.capacity },
            load: NodeLoad::default(),
        };
        let done = self.world.apply(Op::Report(map.data.values().map(report).collect()));
        assert_eq!(done, Ok(UpdateReply::Done));
    }

    /// The violations that a check of the namespace finds.
    pub fn violations(&self) -> Vec<String> {
        namespace::check(&self.world.view()).unwrap()
    }
}
