//! Measures links and disks for `pohmelfs bench`. The command and both kinds of server call it.
//!
//! Holds: only servers of the cluster map are called, on a connection of the probe's own, so that no other
//! request queues behind it. Each measurement is bounded in time and in amount.
//! Not here: who may ask (`wire/request_properties`), and the files in which flushes are timed (the stores).

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;

use super::channel::Channel;
use super::channel_options::ChannelOptions;
use super::keys::Key;
use crate::runtime::disk::DiskFile;
use crate::runtime::{self, Instant};
use crate::types::{ClusterMap, codec};
use crate::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest, kind};
use crate::wire::probe::{Busy, ECHO_LEN_MAX, Flushes, LinkSpeed, Member, Probe, Probed};
use crate::wire::{Class, Hello, Role, RpcError};

/// A measurement begins no further step after this time, because it competes with the cluster's users.
const SPAN: Duration = Duration::from_millis(300);
/// Nor after this many steps in a row, which are enough for a median.
const STEPS_MAX: usize = 100;
/// Echoes in flight. Together they are as long as one block.
const LANES: usize = 32;
/// Enough for a block on a link of 4 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(10);
/// For a probe of many steps. Enough for 100 directories.
const LONG_TIMEOUT: Duration = Duration::from_mins(1);

/// A server that is probed.
pub struct Target {
    pub member: Member,
    pub channel: Channel,
}

impl Target {
    /// Fails unless `member` is a current server of `map`.
    pub fn new(map: &ClusterMap, member: Member, key: Option<&Key>) -> Result<Self, RpcError> {
        let (node, address) = match member {
            Member::Meta(node) => (node, map.meta.get(&node).map(|server| &server.address)),
            Member::Data(node) => {
                let server = map.data.get(&node).filter(|s| s.state != crate::types::NodeState::Removed);
                (node, server.map(|server| &server.address))
            }
        };
        let address = address.ok_or_else(|| refused(format!("node {node} is no member of the cluster")))?;
        let hello = Hello { cluster: Some(map.cluster), ..Hello::new(Role::Tool, "pohmelfs bench") };
        let options = ChannelOptions { node: Some(node), ..ChannelOptions::with_key(key) };
        Ok(Self { member, channel: Channel::new(address.clone(), hello, Class::Bulk, options) })
    }

    #[macros::boxed]
    pub async fn ask(&self, probe: Probe) -> Result<Probed, RpcError> {
        let timeout = if matches!(probe, Probe::Disks | Probe::Link(_)) { LONG_TIMEOUT } else { TIMEOUT };
        let (frame, request) = match self.member {
            Member::Meta(_) => (kind::META, codec::encode(&MetaRequest::Probe(probe))),
            Member::Data(_) => (kind::DATA, codec::encode(&DataRequest::Probe(probe))),
        };
        let request = request.map_err(refused)?;
        let reply = self.channel.call(frame, request, Bytes::new(), timeout).await?.meta;
        if frame == kind::META
            && let Ok(MetaReply::Probed(probed)) = codec::decode(&reply)
        {
            Ok(probed)
        } else if frame == kind::DATA
            && let Ok(DataReply::Probed(probed)) = codec::decode(&reply)
        {
            Ok(probed)
        } else {
            Err(RpcError::Internal { reason: "the answer does not fit the probe".into() })
        }
    }

    /// Measures the link from this process to the server.
    #[macros::boxed]
    pub async fn link(&self) -> Result<LinkSpeed, RpcError> {
        self.channel.settle().await;
        let times = self.echoes(Bytes::new(), 0).await?;
        Ok(LinkSpeed {
            round_trip_micros: median(times),
            send_rate: self.rate(ECHO_LEN_MAX, 0).await?,
            receive_rate: self.rate(0, ECHO_LEN_MAX).await?,
        })
    }

    async fn rate(&self, len: u32, reply_len: u32) -> Result<u64, RpcError> {
        let bytes = Bytes::from(vec![1_u8; len as usize]);
        let began = runtime::now();
        let lanes: Vec<_> = (0..LANES).map(|_| self.echoes(bytes.clone(), reply_len)).collect();
        let count: usize = try_join_all(lanes).await?.iter().map(Vec::len).sum();
        Ok(count as u64 * u64::from(len + reply_len) * 1_000_000 / micros_since(began).max(1))
    }

    async fn echoes(&self, bytes: Bytes, reply_len: u32) -> Result<Vec<u64>, RpcError> {
        let began = runtime::now();
        let mut times = Vec::new();
        while goes_on(began, &times) {
            let from = runtime::now();
            self.ask(Probe::Echo { bytes: bytes.clone(), reply_len }).await?;
            times.push(micros_since(from));
        }
        Ok(times)
    }
}

/// Answers a probe. `disks` is awaited only for [`Probe::Disks`].
pub async fn answer(
    probe: Probe,
    map: &ClusterMap,
    key: Option<&Key>,
    disks: impl Future<Output = Probed>,
) -> Result<Probed, RpcError> {
    match probe {
        Probe::Busy => Ok(Probed::Busy(runtime::blocking("read busy times", busy).await)),
        Probe::Disks => Ok(disks.await),
        Probe::Echo { reply_len, .. } if reply_len > ECHO_LEN_MAX => {
            Err(refused(format!("an echo has at most {ECHO_LEN_MAX} bytes")))
        }
        Probe::Echo { reply_len, .. } => Ok(Probed::Echo(vec![1_u8; reply_len as usize].into())),
        // The caller must not take the other server's error for one about its own key or connection.
        Probe::Link(to) => Target::new(map, to, key)?.link().await.map(Probed::Link).map_err(refused),
    }
}

/// The counters of this process and its machine.
#[must_use]
pub fn busy() -> Busy {
    use runtime::busy::{disks, processors, threads};
    Busy { processors: processors(), threads: threads(), disks: disks() }
}

/// Times flushes of an empty file on `device`. Blocks.
pub fn flushes(file: &dyn DiskFile, device: u64) -> io::Result<Flushes> {
    let began = runtime::now();
    let mut times = Vec::new();
    while goes_on(began, &times) {
        // Some filesystems skip a write that changes nothing.
        let page = runtime::random_u64().to_le_bytes().repeat(512);
        let from = runtime::now();
        file.write_at(&page, 0)?;
        file.sync()?;
        times.push(micros_since(from));
    }
    Ok(Flushes { device, max_micros: times.iter().copied().max().unwrap_or(0), median_micros: median(times) })
}

fn goes_on(began: Instant, times: &[u64]) -> bool {
    times.is_empty() || (times.len() < STEPS_MAX && began.elapsed() < SPAN)
}

fn median(mut times: Vec<u64>) -> u64 {
    times.sort_unstable();
    times[times.len() / 2]
}

fn micros_since(from: Instant) -> u64 {
    u64::try_from(from.elapsed().as_micros()).unwrap_or(u64::MAX)
}

fn refused(reason: impl std::fmt::Display) -> RpcError {
    RpcError::Refused { reason: reason.to_string() }
}
