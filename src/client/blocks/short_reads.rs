//! Further connections to a data server, for short reads: one for each async runtime that sends such reads.
//!
//! The thread that waits for the bytes also reads the socket, so no other thread of the client is woken
//! (decision 0014).
//! Holds: a connection over TCP exists only while it carries many reads, and no read waits for its handshake.
//! So the rate of a server bounds the further connections of all its clients.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;

use crate::net::{Channel, ChannelOptions};
use crate::runtime::{self, RuntimeId, Task, current_runtime};
use crate::types::{NodeAddress, SECTOR_LEN};
use crate::wire::message::DataRequest;
use crate::wire::{Class, Hello};

/// A runtime gets a connection over TCP with this many reads in one [`PERIOD`], and loses it after a period
/// with fewer. They save about as much time as a handshake takes.
const READS_MIN: u32 = 32;
const PERIOD: Duration = Duration::from_millis(500);
/// If the reads from a server usually take longer than this, a change of threads does not matter.
pub(super) const QUICK_MAX: Duration = Duration::from_millis(5);

/// The connections for short reads from one data server.
#[derive(Debug)]
pub(super) struct ShortReads {
    hello: Hello,
    options: ChannelOptions,
    /// The runtime of the client, which has the main connection.
    home: RuntimeId,
    lanes: Arc<Mutex<HashMap<RuntimeId, Lane>>>,
}

/// The short reads of one runtime.
#[derive(Debug)]
struct Lane {
    /// The reads of this period.
    read_count: u32,
    channel: Option<Channel>,
    /// Runs [`close_when_quiet`], and ends with the runtime.
    closer: Task<()>,
}

impl ShortReads {
    /// Starts without connections. Call this in the runtime of the client.
    pub(super) fn new(hello: Hello, options: ChannelOptions) -> Self {
        Self { hello, options, home: current_runtime(), lanes: Arc::default() }
    }

    /// The connection of the caller's runtime, if the request is a short read. `is_local` says that the
    /// server is reached through a Unix socket, where a connect costs little.
    pub(super) fn channel_for(
        &self,
        request: &DataRequest,
        address: &NodeAddress,
        is_local: bool,
    ) -> Option<Channel> {
        let here = current_runtime();
        if here == self.home || !matches!(request, DataRequest::Get { len: ..=SECTOR_LEN, .. }) {
            return None;
        }
        let mut lanes = self.lanes.lock();
        if lanes.get(&here).is_none_or(|lane| lane.closer.is_finished()) {
            lanes.retain(|_, lane| !lane.closer.is_finished());
            let closing = close_when_quiet(Arc::downgrade(&self.lanes), is_local);
            let closer = runtime::spawn("client-short-reads", closing);
            lanes.insert(here, Lane { read_count: 0, channel: None, closer });
        }
        let lane = lanes.get_mut(&here)?;
        lane.read_count = lane.read_count.saturating_add(1);
        if lane.channel.is_none() && (is_local || lane.read_count >= READS_MIN) {
            let channel =
                Channel::new(address.clone(), self.hello.clone(), Class::Bulk, self.options.clone());
            if !is_local {
                // Only begin to connect.
                channel.settle().now_or_never();
            }
            lane.channel = Some(channel);
        }
        lane.channel.clone().filter(|channel| is_local || channel.is_connected())
    }

    /// True if [`Channel::is_receiving`] holds for any connection.
    pub(super) fn is_receiving(&self, moment: Duration) -> bool {
        self.lanes.lock().values().filter_map(|lane| lane.channel.as_ref()).any(|c| c.is_receiving(moment))
    }
}

/// Removes the lane of this runtime after a period with few reads, or without a connection. A local lane
/// stays, because the first read after each pause would wait for a handshake.
async fn close_when_quiet(lanes: Weak<Mutex<HashMap<RuntimeId, Lane>>>, is_local: bool) {
    if is_local {
        std::future::pending::<()>().await;
    }
    loop {
        runtime::sleep(PERIOD).await;
        let Some(lanes) = lanes.upgrade() else { return };
        let mut lanes = lanes.lock();
        let Some(mut lane) = lanes.remove(&current_runtime()) else { return };
        let read_count = std::mem::take(&mut lane.read_count);
        let is_used = |channel: &Channel| {
            channel.is_connected() && (read_count >= READS_MIN || channel.in_flight() > 0)
        };
        if !lane.channel.as_ref().is_some_and(is_used) {
            lane.closer.detach();
            return;
        }
        lanes.insert(current_runtime(), lane);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Local;
    use crate::testing::Fake;
    use crate::types::{BlockId, BlockRef, Checksum, GroupId, SessionId};
    use crate::wire::Role;

    #[test]
    fn each_other_runtime_gets_one_connection_for_short_reads() {
        let id = BlockId { session: SessionId(1), index: 1 };
        let block = BlockRef { id, group: GroupId(1), len: 1 << 20, checksum: Checksum(0) };
        let home = Local::new().unwrap();
        let hello = Hello::new(Role::Client, "test");
        let reads = home.run(async { ShortReads::new(hello, ChannelOptions::default()) });
        // No request is sent, so nothing connects.
        let address = NodeAddress("127.0.0.1:1".into());
        let has_channel = |runtime: &Local, len| {
            let request = DataRequest::Get { block, offset: 0, len };
            runtime.run(async { reads.channel_for(&request, &address, true).is_some() })
        };
        assert!(!has_channel(&home, 1));
        let mut others: Vec<_> = (0..20).map(|_| Local::new().unwrap()).collect();
        assert!(!has_channel(&others[0], SECTOR_LEN + 1));
        assert!(others.iter().chain(&others).all(|runtime| has_channel(runtime, SECTOR_LEN)));
        others.pop();
        let late = Local::new().unwrap();
        assert!(has_channel(&late, 1));
        assert_eq!(reads.lanes.lock().len(), 20, "the connection of an ended runtime is dropped");
    }

    #[test]
    fn a_connection_over_tcp_comes_with_many_reads_and_goes_without_them() {
        let id = BlockId { session: SessionId(1), index: 1 };
        let block = BlockRef { id, group: GroupId(1), len: 1 << 20, checksum: Checksum(0) };
        let request = DataRequest::Get { block, offset: 0, len: 1 };
        let home = Local::new().unwrap();
        let hello = Hello::new(Role::Client, "test");
        let reads = home.run(async { ShortReads::new(hello, ChannelOptions::default()) });
        let story = Box::pin(async {
            let fake = Fake::start(1, 3).await;
            let address = fake.client().await.map().data.values().next().unwrap().address.clone();
            let has_channel = || reads.channel_for(&request, &address, false).is_some();
            for count in 1..=READS_MIN {
                assert!(!has_channel(), "no read waits for the handshake");
                assert_eq!(reads.lanes.lock()[&current_runtime()].channel.is_some(), count == READS_MIN);
            }
            while !(0..READS_MIN).any(|_| has_channel()) {
                runtime::sleep(PERIOD / 50).await;
            }
            while !reads.lanes.lock().is_empty() {
                runtime::sleep(PERIOD / 50).await;
            }
        });
        Local::new().unwrap().run(runtime::timeout(Duration::from_mins(1), story)).unwrap();
    }
}
