//! The socket of the driver, and the table of its calls.
//!
//! Holds: one call at a time works on a volume, a snapshot or a target. Others get ABORTED, and Kubernetes
//! repeats them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;

use super::messages::{
    Capabilities, Capability, CreateSnapshot, EnumMessage, Id, PluginInfo, Publish, Published,
};
use super::node::{self, NodeService};
use super::status::{Code, Status};
use super::volumes::Controller;
use super::{checks, grpc};
use crate::net::UnixSocket;
use crate::runtime::{self, Failures};

/// CREATE_DELETE_VOLUME, GET_CAPACITY, CREATE_DELETE_SNAPSHOT, LIST_SNAPSHOTS, CLONE_VOLUME, EXPAND_VOLUME.
const OF_CONTROLLER: &[i32] = &[1, 4, 5, 6, 7, 9];
/// GET_VOLUME_STATS, GET_VOLUME_HEALTH.
const OF_NODE: &[i32] = &[2, 7];
const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;
/// Time between two looks for dead binds: less than the kubelet waits before it restarts a container.
const HEAL_PERIOD: Duration = Duration::from_secs(2);

/// A driver with one or both services.
#[derive(Debug)]
pub struct Plugin {
    name: String,
    controller: Option<Controller>,
    node: Option<NodeService>,
    busy: Mutex<BTreeSet<String>>,
}

/// A call's turn on its subject.
struct SubjectTurn<'p>(&'p Plugin, String);

impl Drop for SubjectTurn<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

fn decode<M: Message + Default>(request: &Bytes) -> Result<M, Status> {
    M::decode(request.clone()).map_err(|error| Code::InvalidArgument.because(error))
}

fn encode(answer: Result<impl Message, Status>) -> Result<Vec<u8>, Status> {
    answer.map(|message| message.encode_to_vec())
}

fn capabilities(kinds: &[i32]) -> Capabilities {
    let all = kinds
        .iter()
        .map(|&value| Capability { service: Some(EnumMessage { value }), volume_expansion: None });
    Capabilities { capabilities: all.collect() }
}

fn unknown(call: &str) -> Status {
    Code::Unimplemented.because(format!("this process does not offer {call}"))
}

impl Plugin {
    /// `name` is what storage classes give as their provisioner.
    #[must_use]
    pub fn new(name: String, controller: Option<Controller>, node: Option<NodeService>) -> Self {
        Self { name, controller, node, busy: Mutex::default() }
    }

    /// Answers calls on a Unix socket, which only this user can open.
    ///
    /// # Errors
    /// If the socket cannot be made, or another kind of file has its path.
    #[macros::boxed]
    pub async fn serve(self, path: &Path) -> io::Result<Infallible> {
        if path.symlink_metadata().is_ok_and(|found| !found.file_type().is_socket()) {
            return Err(io::Error::other("it exists, and is not a socket"));
        }
        let socket = UnixSocket::listen(std::path::absolute(path)?, 0o600)?;
        let plugin = Arc::new(self);
        logs::info!(socket = %path.display(), driver = plugin.name, "serving CSI");
        let _healing = runtime::spawn("csi-heal", plugin.clone().heal());
        loop {
            let stream = socket.next_connection().await;
            let served = grpc::serve(stream, plugin.clone());
            runtime::spawn(
                "csi-connection",
                served.map(|ended| logs::debug!(?ended, "a connection has ended")),
            )
            .detach();
        }
    }

    /// Replaces dead binds once the node has a new mount. The kubelet does not publish a volume again.
    async fn heal(self: Arc<Self>) {
        let Some(node) = &self.node else { return };
        let failures = Failures::new();
        loop {
            let looking = node.clone();
            for old in runtime::blocking("csi-heal", move || looking.outdated()).await {
                let node = node.clone();
                let target = old.entry.dir.to_string_lossy().into_owned();
                let Ok(_turn) = self.turn("target", &target) else { continue };
                if let Err(error) = runtime::blocking("csi-heal", move || node.rebind(&old)).await
                    && let Some(failures) = failures.failed(&error)
                {
                    logs::warn!(dir = target, %error, failures, "a dead bind is not replaced yet");
                }
            }
            runtime::sleep(HEAL_PERIOD).await;
        }
    }

    fn turn(&self, kind: &str, id: &str) -> Result<SubjectTurn<'_>, Status> {
        let subject = format!("{kind} {id}");
        if self.busy.lock().insert(subject.clone()) {
            Ok(SubjectTurn(self, subject))
        } else {
            Err(Code::Aborted.because(format!("an earlier call still works on the {subject}")))
        }
    }

    fn identity(&self, call: &str) -> Result<Vec<u8>, Status> {
        match call {
            "GetPluginInfo" => encode(Ok(PluginInfo {
                name: self.name.clone(),
                vendor_version: env!("CARGO_PKG_VERSION").into(),
            })),
            "GetPluginCapabilities" => {
                let mut all = capabilities(&[CONTROLLER_SERVICE]);
                all.capabilities.push(Capability {
                    service: None,
                    volume_expansion: Some(EnumMessage { value: ONLINE_EXPANSION }),
                });
                encode(Ok(all))
            }
            // An empty answer means ready. A restart would not help against an outage of the cluster.
            "Probe" => Ok(Vec::new()),
            _ => Err(unknown(call)),
        }
    }

    async fn control(&self, call: &str, request: &Bytes) -> Result<Vec<u8>, Status> {
        let controller = self.controller.as_ref().ok_or_else(|| unknown(call))?;
        let _turn = match call {
            "CreateVolume" => Some(self.turn("volume", &checks::id_of(&decode::<Id>(request)?.id)?)?),
            "DeleteVolume" | "ControllerExpandVolume" => {
                Some(self.turn("volume", &decode::<Id>(request)?.id)?)
            }
            "CreateSnapshot" => Some(self.turn("snapshot", &decode::<CreateSnapshot>(request)?.name)?),
            "DeleteSnapshot" => Some(self.turn("snapshot", &decode::<Id>(request)?.id)?),
            _ => None,
        };
        match call {
            "ControllerGetCapabilities" => encode(Ok(capabilities(OF_CONTROLLER))),
            "CreateVolume" => encode(controller.create(decode(request)?).boxed().await),
            "DeleteVolume" => encode(controller.delete(decode(request)?).boxed().await),
            "ControllerExpandVolume" => encode(controller.expand(decode(request)?).boxed().await),
            "ValidateVolumeCapabilities" => encode(controller.validate(decode(request)?).boxed().await),
            "GetCapacity" => encode(controller.capacity().boxed().await),
            "CreateSnapshot" => encode(controller.create_snapshot(decode(request)?).boxed().await),
            "DeleteSnapshot" => encode(controller.delete_snapshot(decode(request)?).boxed().await),
            "ListSnapshots" => encode(controller.list_snapshots(decode(request)?).boxed().await),
            _ => Err(unknown(call)),
        }
    }

    async fn on_node(&self, call: &str, request: &Bytes) -> Result<Vec<u8>, Status> {
        let node = self.node.clone().ok_or_else(|| unknown(call))?;
        match call {
            "NodeGetCapabilities" => encode(Ok(capabilities(OF_NODE))),
            "NodeGetInfo" => encode(Ok(Id { id: node.name })),
            "NodePublishVolume" => {
                let request: Publish = decode(request)?;
                let _turn = self.turn("target", &request.target_path)?;
                encode(runtime::blocking("csi-publish", move || node.publish(&request)).await)
            }
            "NodeUnpublishVolume" => {
                let request: Published = decode(request)?;
                let _turn = self.turn("target", &request.path)?;
                encode(node.unpublish(&request).boxed().await)
            }
            "NodeGetVolumeStats" => {
                let request: Published = decode(request)?;
                let _turn = self.turn("figures of", &request.path)?;
                encode(runtime::blocking("csi-stats", move || node::stats(&request)).await)
            }
            "NodeGetVolumeHealth" => {
                let request: Published = decode(request)?;
                let _turn = self.turn("health of", &format!("{} {}", request.volume_id, request.path))?;
                encode(runtime::blocking("csi-health", move || node.health(&request)).await)
            }
            _ => Err(unknown(call)),
        }
    }
}

impl grpc::GrpcService for Plugin {
    fn call<'a>(&'a self, path: &'a str, request: Bytes) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            match path.rsplit_once('/') {
                Some(("/csi.v1.Identity", call)) => self.identity(call),
                Some(("/csi.v1.Controller", call)) => self.control(call, &request).await,
                Some(("/csi.v1.Node", call)) => self.on_node(call, &request).await,
                _ => Err(unknown(path)),
            }
        })
    }
}
