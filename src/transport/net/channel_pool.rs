//! [`ChannelPool`]: the connections that carry blocks to and from one peer.
//!
//! One task ciphers all bytes of a connection, so a fast link needs several (decision 0078).
//! Holds: a slow link or a small machine has one connection. A further one gets calls only while it is
//! connected, so a peer may refuse it, and it is closed when it is idle.
//! Not here: the order of calls. A server answers in any order anyway.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;

use super::Channel;
use crate::runtime::{Handle, Throughput, now, sleep, spawn};

/// Most connections of a pool. It also has at most one for two threads of its runtime.
const CONNECTIONS_MAX: usize = 8;
/// A pool may have one connection for each so many bytes a second. So 1 Gbit/s takes one, and the link of a
/// server bounds the further connections of all its clients.
const RATE_EACH: u64 = 64 << 20;
/// Calls that move fewer bytes take the first connection.
const LONG_LEN_MIN: u64 = 128 << 10;
/// Most calls on a further connection. With those of the first one, a pool stays below the 96 requests at
/// which a data server begins to answer with `Busy`.
const CALLS_MAX: usize = 4;
/// A further connection is closed after one to two such times without a call.
const IDLE: Duration = Duration::from_secs(5);

/// A channel, and further ones to its peer while they help. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChannelPool {
    first: Channel,
    home: Handle,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The first one always stays. Each running call has a reference to its member.
    members: Vec<Arc<Member>>,
    call_count: u64,
    throughput: Throughput,
    /// The bytes that closed connections have received and delivered.
    received: u64,
    delivered: u64,
}

#[derive(Debug)]
struct Member {
    channel: Channel,
    /// The number of its last call.
    last_call: AtomicU64,
}

fn running_calls(member: &Arc<Member>) -> usize {
    Arc::strong_count(member) - 1
}

/// The channel for one call. Keep it until the call has ended.
#[derive(Debug)]
pub struct PooledChannel<'p> {
    pool: &'p ChannelPool,
    member: Option<Arc<Member>>,
    len: u64,
}

impl ChannelPool {
    /// Further connections will be like `first`, and live in the caller's runtime.
    #[must_use]
    pub fn new(first: Channel) -> Self {
        let members = vec![Arc::new(Member { channel: first.clone(), last_call: AtomicU64::new(0) })];
        Self { first, home: Handle::current(), state: Arc::new(State { members, ..State::default() }.into()) }
    }

    /// The connection that always stays, for what it knows about the peer.
    #[must_use]
    pub const fn first(&self) -> &Channel {
        &self.first
    }

    /// The least busy channel for a call that moves `len` bytes, in either direction.
    #[must_use]
    pub fn pick(&self, len: u64) -> PooledChannel<'_> {
        let member = (len >= LONG_LEN_MIN).then(|| {
            let rate = self.state.lock().throughput.rate(now());
            self.pick_among(width(rate, self.home.metrics().num_workers()))
        });
        PooledChannel { pool: self, member, len }
    }

    /// Chooses among the first `width` connections. If all are busy, begins another for later calls.
    fn pick_among(&self, width: usize) -> Arc<Member> {
        let mut state = self.state.lock();
        state.call_count += 1;
        let rank = |member: &Arc<Member>| (running_calls(member), member.last_call.load(Relaxed));
        let mut best = &state.members[0];
        for member in state.members.iter().take(width).skip(1) {
            if member.channel.is_connected() && running_calls(member) < CALLS_MAX && rank(member) < rank(best)
            {
                best = member;
            }
        }
        let is_busy = running_calls(best) > 0;
        let best = best.clone();
        best.last_call.store(state.call_count, Relaxed);
        if is_busy && state.members.len() < width && state.members.iter().all(|m| m.channel.is_connected()) {
            let _home = self.home.enter();
            let member = Member { channel: self.first.another(), last_call: state.call_count.into() };
            member.channel.settle().now_or_never();
            state.members.push(Arc::new(member));
            if state.members.len() == 2 {
                spawn("net-pool", close_idle(Arc::downgrade(&self.state))).detach();
            }
        }
        best
    }

    /// True if `holds` is true for any connection.
    pub fn any(&self, holds: impl Fn(&Channel) -> bool) -> bool {
        self.state.lock().channels().any(holds)
    }

    /// The sum of [`Channel::received_len`], with closed connections.
    #[must_use]
    pub fn received_len(&self) -> u64 {
        let state = self.state.lock();
        state.received + state.channels().map(Channel::received_len).sum::<u64>()
    }

    /// The sum of [`Channel::delivered_len`], with closed connections.
    #[must_use]
    pub fn delivered_len(&self) -> u64 {
        let state = self.state.lock();
        state.delivered + state.channels().map(Channel::delivered_len).sum::<u64>()
    }

    /// The sums of [`Channel::sending_progress`], with closed connections.
    #[must_use]
    pub fn sending_progress(&self) -> (u64, u64) {
        let state = self.state.lock();
        let each = state.channels().map(Channel::sending_progress);
        each.fold((state.delivered, state.delivered), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

impl State {
    fn channels(&self) -> impl Iterator<Item = &Channel> {
        self.members.iter().map(|member| &member.channel)
    }

    /// Closes the further connections that are idle, and have got no call after the one with this number.
    fn close_unused_since(&mut self, call: u64) {
        let is_unused = |m: &mut Arc<Member>| running_calls(m) == 0 && m.last_call.load(Relaxed) <= call;
        for closed in self.members.extract_if(1.., is_unused) {
            self.received += closed.channel.received_len();
            self.delivered += closed.channel.delivered_len();
        }
    }
}

/// How many connections may carry `rate` bytes a second.
fn width(rate: u64, thread_count: usize) -> usize {
    usize::try_from(rate / RATE_EACH).unwrap_or(usize::MAX).min(thread_count / 2).clamp(1, CONNECTIONS_MAX)
}

/// Runs while the pool has further connections.
async fn close_idle(pool: Weak<Mutex<State>>) {
    let mut seen = 0;
    while let Some(state) = pool.upgrade() {
        {
            let mut state = state.lock();
            state.close_unused_since(seen);
            if state.members.len() == 1 {
                return;
            }
            seen = state.call_count;
        }
        drop(state);
        sleep(IDLE).await;
    }
}

impl PooledChannel<'_> {
    /// Notes that the call has moved its bytes.
    pub fn succeeded(&self) {
        if self.member.is_some() {
            self.pool.state.lock().throughput.note(self.len, now());
        }
    }
}

impl Deref for PooledChannel<'_> {
    type Target = Channel;

    fn deref(&self) -> &Channel {
        self.member.as_ref().map_or(&self.pool.first, |member| &member.channel)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::net::{ChannelOptions, Handler, Limits, PeerInfo, Reply, Request, Server};
    use crate::runtime::Tasks;
    use crate::types::NodeAddress;
    use crate::wire::{Class, Hello, Role, RpcError};

    const LONG: Duration = Duration::from_mins(10);

    struct Echo;

    impl Handler for Echo {
        async fn handle(&self, _: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
            Ok(Reply { payload: request.payload, ..Reply::default() })
        }
    }

    #[test]
    fn only_a_fast_link_of_a_large_machine_gets_further_connections() {
        let gbit = 125_000_000;
        assert_eq!([0, gbit, 2 * gbit, 100 * gbit].map(|rate| width(rate, 64)), [1, 1, 3, 8]);
        assert_eq!([1, 2, 8].map(|threads| width(100 * gbit, threads)), [1, 1, 4]);
    }

    #[tokio::test]
    async fn calls_spread_over_the_connections_that_a_server_accepts_and_idle_ones_close() {
        let tasks = Tasks::new();
        let limits = Limits { connections_max: 3, ..Limits::default() };
        let address = NodeAddress("127.0.0.1:0".into());
        let server =
            Server::bind(&address, Hello::new(Role::Data, "echo"), Echo, limits, &tasks).await.unwrap();
        let address = NodeAddress(server.local_addr().to_string());
        let hello = Hello::new(Role::Client, "test");
        let options = ChannelOptions { connect_timeout: LONG, ..ChannelOptions::default() };
        let pool = ChannelPool::new(Channel::new(address, hello, Class::Bulk, options));
        let loads = || Vec::from_iter(pool.state.lock().members.iter().map(running_calls));
        pool.first().settle().await;
        (0..3).for_each(|_| drop(pool.pick_among(8)));
        assert_eq!(loads(), [0], "one call at a time");

        let mut calls = Vec::new();
        for _ in 0..20 {
            let call = pool.pick_among(8);
            call.channel.call(0x100, Vec::new(), Bytes::from_static(b"block"), LONG).await.unwrap();
            calls.push(call);
            let newest = pool.state.lock().channels().last().cloned();
            newest.unwrap().settle().await;
        }
        let received = pool.received_len();
        pool.state.lock().close_unused_since(u64::MAX);
        assert_eq!(loads(), [12, CALLS_MAX, CALLS_MAX]);
        drop(calls);
        pool.state.lock().close_unused_since(u64::MAX);
        assert_eq!((loads(), pool.received_len()), (vec![0], received));
    }
}
