//! Passes the connection to the kernel from one program to the next.
//!
//! Both programs have the same descriptors of the device. Rings cannot be passed, and closing one fails a
//! request that is just entering it. But the kernel always fills the entry that it got last. So the old
//! program stops answering, the new one registers its entries on top, and the old rings run dry.
//! Holds: the old program answers nothing from [`Mount::seal`] until [`Mount::reopen`].

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, IntoBytes};

use super::{Agreed, Mount, run};
use crate::fuse::abi::InHeader;
use crate::fuse::connection::Connection;
use crate::fuse::device::{Device, DeviceSink};
use crate::fuse::filesystem::Filesystem;
use crate::fuse::handover_gate::{HandoverGate, HeldCall, Received, ReplyChannel, Stage};
use crate::fuse::interrupt::Interrupts;
use crate::fuse::mountpoint::Mountpoint;
use crate::fuse::notify::Notifier;
use crate::fuse::options::{Negotiated, Options, Transport};
use crate::fuse::ring_memory::{Layout, Region};
use crate::fuse::serve::Server;
use crate::fuse::uring::{Queues, Rings};
use crate::runtime::{self, Handle};

/// Pause between two looks at the gate.
const LOOK_PERIOD: Duration = Duration::from_millis(2);
/// Time for a caller that has chosen an entry of an old ring to signal that ring. It needs a few
/// instructions, but may lose its processor in between.
const ENTERING_TIME: Duration = Duration::from_millis(50);

/// The ways by which requests come in.
pub(super) struct Intake {
    gate: Arc<HandoverGate>,
    interrupts: Arc<Interrupts>,
    devices: Vec<Device>,
    queues: Queues,
    serve: Box<dyn Fn(Received, DeviceSink) + Send + Sync>,
}

impl fmt::Debug for Intake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Intake")
    }
}

impl Intake {
    pub(super) fn new<F: Filesystem>(server: &Arc<Server<F>>, devices: Vec<Device>, queues: Queues) -> Self {
        let gate = server.shared.gate.clone();
        let interrupts = server.shared.interrupts.clone();
        // A strong reference would keep the mount from ending.
        let server = Arc::downgrade(server);
        let serve = Box::new(move |request: Received, sink: DeviceSink| {
            if let Some(server) = server.upgrade() {
                server.serve(&request.header, request.body, sink);
            }
        });
        Self { gate, interrupts, devices, queues, serve }
    }

    async fn settle(&self) -> io::Result<Vec<Layout>> {
        self.queues.settle().await.ok_or_else(|| io::Error::other("a ring does not answer"))
    }
}

/// What the next program needs, besides the descriptors.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandedTransport {
    negotiated: Negotiated,
    connection: Connection,
    regions: Vec<Layout>,
}

/// A connection that is ready to be served. The kernel knows nothing of that yet.
pub struct Inherited {
    agreed: Agreed,
    regions: Regions,
}

/// Memory at the addresses of the old program's entries.
pub struct Regions(Vec<Arc<Region>>);

impl Inherited {
    pub fn prepare(
        handed: HandedTransport,
        devices: Vec<OwnedFd>,
        dir: &Path,
        options: Options,
    ) -> io::Result<Self> {
        let HandedTransport { negotiated, connection, regions } = handed;
        if devices.is_empty() {
            return Err(io::Error::other("no descriptor of /dev/fuse has arrived"));
        }
        let regions = regions.into_iter().map(|layout| Region::map_at(layout, rustix::param::page_size()));
        let regions = regions.collect::<Result<_, _>>();
        let regions =
            regions.map_err(|e| io::Error::other(format!("cannot map the memory of the rings: {e}")))?;
        let options = Options { io_len_max: options.io_len_max.max(negotiated.io_len_max), ..options };
        let rings = (negotiated.transport == Transport::Uring).then(|| Rings::prepare(&options));
        let agreed = Agreed {
            mountpoint: Mountpoint::of_other(dir, connection),
            devices: devices.into_iter().map(Device::of).collect(),
            rings: rings.transpose().map_err(io::Error::other)?,
            negotiated,
        };
        Ok(Self { agreed, regions: Regions(regions) })
    }

    /// Starts the threads behind a sealed gate. With rings, new requests come to this program from now on.
    pub async fn listen<F: Filesystem>(
        self,
        filesystem: Arc<F>,
        notifier: Notifier,
    ) -> io::Result<(Mount, Regions)> {
        let Self { agreed, regions } = self;
        let handle = Handle::current();
        let running =
            runtime::blocking("mount", move || run(&filesystem, &notifier, agreed, Stage::Sealed, &handle));
        Ok((running.await.map_err(io::Error::other)?, regions))
    }
}

impl Mount {
    pub(crate) fn connection(&self) -> Connection {
        self.mountpoint.connection()
    }

    pub(crate) async fn handed(&self) -> io::Result<(HandedTransport, Vec<Arc<OwnedFd>>)> {
        let regions = self.intake.settle().await?;
        let handed = HandedTransport { negotiated: self.negotiated, connection: self.connection(), regions };
        Ok((handed, self.intake.devices.iter().map(Device::shared).collect()))
    }

    /// Holds new requests back, except those for which running work may wait.
    pub(crate) fn drain(&self) {
        self.intake.gate.set(Stage::Draining);
    }

    /// True if no request is being served.
    pub(crate) fn is_idle(&self) -> bool {
        self.intake.gate.is_idle()
    }

    /// Holds all requests back, and returns when the kernel has the answers to the running ones.
    pub(crate) async fn seal(&self) -> io::Result<()> {
        // An answer that was sent aside may wait for a write-back, which the closed gate would hold.
        self.intake.settle().await?;
        let gate = &self.intake.gate;
        gate.set(Stage::Closed);
        while !gate.is_idle() {
            runtime::sleep(LOOK_PERIOD).await;
        }
        if let Some(bolts) = &self.bolts {
            bolts.rest().await;
        }
        gate.set(Stage::Sealed);
        // A signal that comes just before the read is lost, so repeat it.
        while gate.wake_readers()? {
            runtime::sleep(LOOK_PERIOD).await;
        }
        self.intake.settle().await.map(drop)
    }

    /// Serves the held requests, and all later ones. Closes get a head start, because they end locks.
    pub(crate) async fn reopen(&self) {
        self.drain();
        runtime::sleep(LOOK_PERIOD).await;
        self.intake.gate.set(Stage::Open);
    }

    /// The requests that this program will not answer. The next program must be listening.
    pub(crate) async fn held_calls(&self) -> io::Result<Vec<HeldCall>> {
        if self.negotiated.transport == Transport::Uring {
            runtime::sleep(ENTERING_TIME).await;
        }
        self.intake.settle().await?;
        let call = |Received { origin, header, body, .. }| HeldCall {
            origin,
            is_interrupted: self.intake.interrupts.of(header.unique).is_interrupted(),
            bytes: [header.as_bytes(), &body[..]].concat().into(),
        };
        Ok(self.intake.gate.held().into_iter().map(call).collect())
    }

    /// Puts the requests of the old program before the gate. The mount belongs to this program afterwards.
    pub(crate) async fn adopt(&mut self, calls: Vec<HeldCall>, regions: Regions) -> io::Result<()> {
        let adopted = calls.iter().try_for_each(|call| self.adopt_one(call, &regions));
        adopted.ok_or_else(|| io::Error::other("a request of the old program is malformed"))?;
        self.intake.settle().await?;
        self.mountpoint.own();
        Ok(())
    }

    fn adopt_one(&self, call: &HeldCall, regions: &Regions) -> Option<()> {
        let Intake { interrupts, devices, queues, serve, .. } = &self.intake;
        let (header, body) = InHeader::read_from_prefix(&call.bytes).ok()?;
        if call.is_interrupted {
            interrupts.interrupt(header.unique);
        }
        let request = Received {
            origin: call.origin,
            header,
            body: call.bytes.slice_ref(body),
            lent: bytes::Bytes::new(),
        };
        match call.origin {
            ReplyChannel::Device(index) => {
                serve(request, DeviceSink { device: devices.get(index)?.clone(), index })
            }
            ReplyChannel::Ring { queue, region, index } => {
                let region = regions.0.iter().find(|mapped| mapped.layout().address == region)?;
                queues.adopt(queue, region, index, request)?;
            }
        }
        Some(())
    }
}
