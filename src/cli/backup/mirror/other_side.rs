//! The other side of a mirror. It is reached at the first request, so that a command can begin without it.

use std::io::{self, ErrorKind};

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::sync::OnceCell;

use crate::cli::backup::nightly::{Address, BackupFault, Remote, RemoteFlags};
use crate::cli::connect::RateLimit;
use crate::cli::{Failure, Global};
use crate::client::ClientError;
use crate::client::backup::mirror::{MirrorAnswer, MirrorPeer, MirrorRequest};
use crate::client::backup::{Progress, Sending};

pub(super) struct OtherSide<'a> {
    global: &'a Global,
    pub(super) address: &'a Address,
    flags: &'a RemoteFlags,
    rate: RateLimit,
    remote: OnceCell<Remote>,
}

impl<'a> OtherSide<'a> {
    pub(super) fn new(
        global: &'a Global,
        address: &'a Address,
        flags: &'a RemoteFlags,
        rate: RateLimit,
    ) -> Result<Self, Failure> {
        flags.check(address)?;
        Ok(Self { global, address, flags, rate, remote: OnceCell::new() })
    }

    async fn remote(&self) -> Result<&Remote, BackupFault> {
        let reach = async || {
            let transport = self.flags.transport(self.global, self.address, self.rate).await;
            Ok(Remote::new(transport.map_err(BackupFault::new)?, false).called(self.address.to_string()))
        };
        self.remote.get_or_try_init(reach).await
    }

    /// The same by whichever way the directory is reached.
    pub(super) async fn identity(&self) -> Result<String, BackupFault> {
        self.remote().await?.identity().await
    }

    pub(super) async fn close(self) {
        if let Some(remote) = self.remote.into_inner() {
            remote.close().await;
        }
    }
}

impl MirrorPeer for OtherSide<'_> {
    fn ask<'a>(
        &'a self,
        request: MirrorRequest,
        stream: Option<(Sending, &'a Progress)>,
    ) -> LocalBoxFuture<'a, Result<MirrorAnswer, ClientError>> {
        let asking = async move { self.remote().await?.ask_mirror(request, stream).await };
        asking.map(|answer| answer.map_err(error_of)).boxed_local()
    }
}

fn error_of(fault: BackupFault) -> ClientError {
    let (kind, advice) = match fault {
        BackupFault { lacks_room: true, .. } => (ErrorKind::StorageFull, "; make room there"),
        BackupFault { is_refusal: true, .. } => (ErrorKind::InvalidInput, ""),
        _ => (ErrorKind::Other, ""),
    };
    io::Error::new(kind, fault.message + advice).into()
}
