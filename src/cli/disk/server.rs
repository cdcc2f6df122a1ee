//! Calls the data server of this machine, with that server's own key. No metadata server is needed.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;

use crate::cli::cluster::await_drained;
use crate::cli::keys::own::of_server;
use crate::cli::{Failure, text};
use crate::config::DataConfig;
use crate::net::{Channel, ChannelOptions};
use crate::runtime;
use crate::types::{NodeAddress, codec};
use crate::wire::disks::{DiskAnswer, DiskOrder};
use crate::wire::message::{DataReply, DataRequest, kind};
use crate::wire::recovery::DirectoryOrder;
use crate::wire::{Class, Hello, Role, RpcError};

/// Longest wait for an answer to a question, which may wait for a disk that hangs.
const ANSWER_MAX: Duration = Duration::from_secs(30);
/// The same for a change: the server may have to list a full disk.
const CHANGE_MAX: Duration = Duration::from_mins(30);
/// `pohmelfs serve` starts a failed server again within half of this time.
const START_MAX: Duration = Duration::from_mins(1);

pub(super) struct LocalServer {
    name: String,
    channel: Channel,
}

fn internal(reason: impl ToString) -> RpcError {
    RpcError::Internal { reason: reason.to_string() }
}

impl LocalServer {
    pub(super) fn of(config: &DataConfig) -> Result<Self, Failure> {
        let listen = config.listen.parse::<SocketAddr>().ok().filter(|listen| listen.port() != 0);
        let mut listen = listen.ok_or_else(|| {
            Failure::usage("the server has no fixed port: give its present address with --set listen=IP:PORT")
        })?;
        if listen.ip().is_unspecified() {
            listen.set_ip(if listen.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        let options = ChannelOptions::with_key(of_server(&config.key_file, config.allow_keyless)?.as_ref());
        let hello = Hello::new(Role::Client, "pohmelfs disk");
        let channel = Channel::new(NodeAddress(listen.to_string()), hello, Class::Bulk, options);
        Ok(Self { name: config.name.clone(), channel })
    }

    async fn call(&self, request: &DataRequest, timeout: Duration) -> Result<DataReply, RpcError> {
        let meta = codec::encode(request).map_err(internal)?;
        let reply = self.channel.call_patiently(kind::DATA, meta, Bytes::new(), None, timeout).await?;
        codec::decode(&reply.meta).map_err(internal)
    }

    pub(super) async fn order(&self, path: &str, order: DiskOrder) -> Result<DiskAnswer, RpcError> {
        let timeout = if order == DiskOrder::Look { ANSWER_MAX } else { CHANGE_MAX };
        match self.call(&DataRequest::Disk { path: path.into(), order }, timeout).await? {
            DataReply::Disk(answer) => Ok(answer),
            other => Err(internal(format!("{other:?} in answer to Disk"))),
        }
    }

    /// Empties the directory at `path`.
    pub(super) async fn drain(&self, path: &str, order: DirectoryOrder) -> Result<(), Failure> {
        let ask = async |order| match self
            .call(&DataRequest::Directory { path: path.into(), order }, ANSWER_MAX)
            .await?
        {
            DataReply::Directory(drain) => Ok(drain),
            other => Err(internal(format!("{other:?} in answer to Directory"))),
        };
        let first = ask(order).await.map_err(|error| self.failure(error))?;
        if !first.is_retired {
            text::note("the blocks move even if this command is interrupted; repeat it then\n");
        }
        await_drained(&first, None, async || ask(DirectoryOrder::Look).await).await
    }

    pub(super) async fn await_start(&self, path: &str) -> Result<(), Failure> {
        text::note(&format!("{path} is prepared; waiting for the service to start {}\n", self.name));
        let began = runtime::now();
        while let Err(error) = self.order(path, DiskOrder::Look).await {
            if began.elapsed() > START_MAX {
                return Err(self.failure(error));
            }
            runtime::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    pub(super) fn failure(&self, error: RpcError) -> Failure {
        match error {
            RpcError::Refused { reason } => Failure::new(reason),
            error => Failure::new(format!(
                "no answer from data server {} ({error}): repeat the command on its machine, while it runs",
                self.name
            )),
        }
    }
}
