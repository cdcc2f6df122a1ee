//! A connection for consensus moves to the runtime that the handler names.

use pohmelfs_transport::runtime::{Handle, Local};

use super::*;

struct Echo(Handle);

impl Handler for Echo {
    async fn handle(&self, _: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        Ok(Reply { meta: request.meta, ..Reply::default() })
    }

    fn consensus_runtime(&self) -> Option<Handle> {
        Some(self.0.clone())
    }
}

#[test]
fn consensus_is_served_while_the_runtime_for_requests_stands_still() {
    let consensus =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    // This runtime polls its tasks and sockets only during `run`.
    let requests = Local::new().unwrap();
    for unix_socket in [false, true] {
        let tasks = Tasks::new();
        let hello = Hello::new(Role::Meta, "meta");
        let handler = Echo(consensus.handle().clone());
        let limits = Limits { unix_socket, ..Limits::default() };
        let server = requests.run(Server::bind(&any(), hello.clone(), handler, limits, &tasks)).unwrap();
        let address = NodeAddress(server.local_addr().to_string());
        let options = ChannelOptions { connect_timeout: LONG, ..ChannelOptions::default() };
        let channel = consensus.block_on(async { Channel::new(address, hello, Class::Consensus, options) });
        assert_eq!(requests.run(echo(&channel, ECHO, "first")).unwrap().meta, "first");
        assert_eq!(consensus.block_on(echo(&channel, ECHO, "second")).unwrap().meta, "second");
        requests.run(tasks.stop());
        assert_eq!(server.connection_count(), 0);
    }
}
