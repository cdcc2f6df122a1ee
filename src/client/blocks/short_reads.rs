//! Further connections to a data server, for short reads: one for each async runtime that sends such reads.
//!
//! The thread that waits for the bytes also reads the socket, so no other thread of the client is woken
//! (decision 0014). `data_servers` uses these connections only for servers on this machine. So only local
//! clients add connections to a server, and no such connection crosses a slow link.

use parking_lot::Mutex;

use crate::net::{Channel, ChannelOptions};
use crate::runtime::{RuntimeId, current_runtime};
use crate::types::{NodeAddress, SECTOR_LEN};
use crate::wire::message::DataRequest;
use crate::wire::{Class, Hello};

/// Maximum number of connections for short reads to one server. Each async runtime gets one; once the limit
/// is reached, further runtimes use the main connection.
const CHANNELS_MAX: usize = 16;

/// The connections for short reads from one data server.
#[derive(Debug)]
pub(super) struct ShortReads {
    hello: Hello,
    options: ChannelOptions,
    /// The runtime of the client, which has the main connection.
    home: RuntimeId,
    channels: Mutex<Vec<(RuntimeId, Channel)>>,
}

impl ShortReads {
    /// Starts without connections. Call this in the runtime of the client.
    pub(super) fn new(hello: Hello, options: ChannelOptions) -> Self {
        Self { hello, options, home: current_runtime(), channels: Mutex::default() }
    }

    /// The connection of the caller's runtime, if the request is a short read.
    pub(super) fn channel_for(&self, request: &DataRequest, address: &NodeAddress) -> Option<Channel> {
        let runtime = current_runtime();
        if runtime == self.home || !matches!(request, DataRequest::Get { len: ..=SECTOR_LEN, .. }) {
            return None;
        }
        let mut channels = self.channels.lock();
        channels.retain(|(_, channel)| channel.is_kept());
        if let Some((_, channel)) = channels.iter().find(|(of, _)| *of == runtime) {
            return Some(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            return None;
        }
        let channel = Channel::new(address.clone(), self.hello.clone(), Class::Bulk, self.options.clone());
        channels.push((runtime, channel.clone()));
        Some(channel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Local;
    use crate::types::{BlockId, BlockRef, Checksum, GroupId, SessionId};
    use crate::wire::Role;

    #[test]
    fn each_other_runtime_gets_one_connection_for_short_reads_up_to_the_limit() {
        let id = BlockId { session: SessionId(1), index: 1 };
        let block = BlockRef { id, group: GroupId(1), len: 1 << 20, checksum: Checksum(0) };
        let (home, hello) = (Local::new().unwrap(), Hello::new(Role::Client, "test"));
        let reads = home.run(async { ShortReads::new(hello, ChannelOptions::default()) });
        // No request is sent, so nothing connects.
        let address = NodeAddress("127.0.0.1:1".into());
        let has_channel = |runtime: &Local, len| {
            let request = DataRequest::Get { block, offset: 0, len };
            runtime.run(async { reads.channel_for(&request, &address).is_some() })
        };
        assert!(!has_channel(&home, 1));
        let mut others: Vec<_> = (0..CHANNELS_MAX).map(|_| Local::new().unwrap()).collect();
        assert!(!has_channel(&others[0], SECTOR_LEN + 1));
        assert!(others.iter().chain(&others).all(|runtime| has_channel(runtime, SECTOR_LEN)));
        let late = Local::new().unwrap();
        assert!(!has_channel(&late, 1));
        others.pop();
        assert!(has_channel(&late, 1), "the connection of an ended runtime is dropped");
    }
}
