//! A mount from `mount(2)` to its end: its threads, its transport, its unmounting.
//!
//! ```text
//! Mount ──> readers: /dev/fuse ──┐                    the last reader ends: the mount is gone
//!       ──> rings, one a processor ──> Server ──> filesystem      └─> rings and notifier are told to end
//!       ──> notifier ──> kernel; a thread for each drop of pages       └─> the last thread ends: `ended`
//! ```
//!
//! Holds: after [`Mount::start`] has succeeded, the mount answers; if it fails, nothing is mounted. After
//! [`Mount::unmount`] none of its threads runs, unless they took longer than [`END_TIMEOUT`].

pub(super) mod handover;

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use zerocopy::FromBytes;

use self::handover::Intake;
use super::abi::{self, opcode};
use super::device::{self, Device, DeviceSink};
use super::encode::Encoded;
use super::error::{Errno, MountError};
use super::filesystem::Filesystem;
use super::handover_gate::{HandoverGate, Stage};
use super::init::{self, Init};
use super::interrupt::Interrupts;
use super::lifecycle::{END_TIMEOUT, Phase, Until, spawn};
use super::mountpoint::Mountpoint;
use super::notification::Notification;
use super::notify::{Next, Notifier};
use super::options::{Negotiated, Options, Transport};
use super::parse::Limits;
use super::serve::{Server, Shared};
use super::size_probe::SizeProbe;
use super::stats::Stats;
use super::sync_bolts::SyncBolts;
use super::uring::{Rings, RunningRings};
use crate::runtime::{self, Handle};

/// Longest time to unmount a filesystem that is not in use; the kernel writes back its cache meanwhile. After
/// this time, the filesystem is unmounted by force.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the kernel to tell the threads that the mount is gone. If that news does not come in
/// time, the reason is that a program still has files open.
const GONE_TIMEOUT: Duration = Duration::from_millis(500);

/// A mounted filesystem. Dropping this value without [`Mount::unmount`] unmounts the filesystem, but does not
/// wait until its threads have ended.
#[derive(Debug)]
pub struct Mount {
    mountpoint: Mountpoint,
    device: Device,
    intake: Intake,
    stats: Arc<Stats>,
    negotiated: Negotiated,
    bolts: Option<SyncBolts>,
    phases: watch::Receiver<Phase>,
}

impl Mount {
    /// Mounts `filesystem` on `dir`. Must be called inside the tokio runtime in which the handlers should
    /// run. `notifier` must be the one that the filesystem uses, and must not have served another mount.
    ///
    /// # Errors
    /// [`MountError`] says what is wrong and what to do. Nothing is mounted then.
    pub async fn start<F: Filesystem>(
        filesystem: Arc<F>,
        notifier: Notifier,
        dir: &Path,
        options: Options,
    ) -> Result<Self, MountError> {
        let handle = Handle::current();
        let dir = dir.to_owned();
        // If the future of `start` is dropped while this closure runs, the closure still finishes, and the
        // new `Mount` is dropped.
        runtime::blocking("mount", move || {
            let start = |transport| start(&filesystem, &notifier, &dir, &options, transport, &handle);
            let is_auto = options.transport == Transport::Auto;
            match start(if is_auto { Transport::PREFERRED } else { options.transport }) {
                Err(MountError::Uring(reason)) if is_auto => {
                    logs::info!(reason, "mounting over /dev/fuse, because io_uring cannot be used");
                    start(Transport::Dev)
                }
                started => started,
            }
        })
        .await
    }

    /// The absolute path of the directory on which it is mounted.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.mountpoint.dir()
    }

    /// The device number, as in the table of mounts.
    #[must_use]
    pub fn number(&self) -> String {
        format!("0:{}", self.minor())
    }

    pub(crate) fn minor(&self) -> u32 {
        self.mountpoint.connection().minor
    }

    /// The descriptor of `/dev/fuse` for this mount. A program that has it can mount the filesystem once more
    /// ([`super::join`]), and read everything that is written to the filesystem.
    #[must_use]
    pub fn device(&self) -> Arc<OwnedFd> {
        self.device.shared()
    }

    pub(crate) fn own_device(&self) -> Device {
        self.device.clone()
    }

    /// Counts and latencies.
    #[must_use]
    pub fn stats(&self) -> Arc<Stats> {
        self.stats.clone()
    }

    /// What the kernel agreed to.
    #[must_use]
    pub fn negotiated(&self) -> Negotiated {
        self.negotiated
    }

    /// True if `sync(2)` and `syncfs(2)` wait for the filesystem.
    #[macros::boxed]
    pub async fn holds_syncs(&self) -> bool {
        match &self.bolts {
            Some(bolts) => bolts.work().await,
            None => self.negotiated.sends_syncfs(),
        }
    }

    /// Returns when the filesystem is unmounted, by any program, and no more requests arrive. Dropping this
    /// call loses nothing.
    pub async fn gone(&self) {
        wait(&self.phases, Phase::Gone).await;
    }

    /// Unmounts the filesystem: at once if it is not in use, else by force, so that calls on it fail. Returns
    /// when all threads and handlers have ended, or when their time is over.
    ///
    /// # Errors
    /// When the directory is still mounted, for instance because the user may not unmount it.
    #[macros::boxed]
    pub async fn unmount(self) -> Result<(), MountError> {
        let Self { mut mountpoint, phases, bolts, .. } = self;
        bolts.iter().for_each(SyncBolts::close);
        let connection = mountpoint.connection();
        let mut unmounting = Box::pin(runtime::blocking("unmount", move || {
            mountpoint.unmount().or_else(|e| {
            logs::warn!(dir = %mountpoint.dir().display(), error = %e, "cannot unmount normally: unmounting by force");
            mountpoint.unmount_by_force()
        })
        }));
        let unmounted = match runtime::timeout(UNMOUNT_TIMEOUT, &mut unmounting).await {
            Ok(unmounted) => unmounted,
            Err(_) => {
                logs::warn!("the kernel cannot write back its cache in time: the mount is aborted");
                connection.abort();
                unmounting.await
            }
        };
        unmounted.map_err(|errno| MountError::System { what: "unmount", errno })?;
        if runtime::timeout(GONE_TIMEOUT, wait(&phases, Phase::Gone)).await.is_err() {
            // A program detached the mount from its directory while files were open.
            connection.abort();
        }
        if runtime::timeout(END_TIMEOUT, wait(&phases, Phase::Ended)).await.is_err() {
            logs::warn!("some requests of the mount do not end: not waiting for them");
        }
        Ok(())
    }
}

async fn wait(phases: &watch::Receiver<Phase>, wanted: Phase) {
    // An error means that the sender is gone. That is harmless: the sender announces the last phase before it
    // is dropped.
    let _ = phases.clone().wait_for(|phase| *phase >= wanted).await;
}

fn start<F: Filesystem>(
    filesystem: &Arc<F>,
    notifier: &Notifier,
    dir: &Path,
    options: &Options,
    transport: Transport,
    handle: &Handle,
) -> Result<Mount, MountError> {
    // Prepare the rings first. Once the kernel has been told to use rings, the mount cannot fall back to
    // another transport.
    let rings = match transport {
        Transport::Dev => None,
        Transport::Uring | Transport::Auto => Some(Rings::prepare(options).map_err(MountError::Uring)?),
    };
    let (mountpoint, device) = Mountpoint::mount(dir, options)?;
    let negotiated = agree(&device, options, rings.is_some())?;
    if rings.is_some() && negotiated.transport != Transport::Uring {
        return Err(MountError::Uring(
            "the kernel does not offer FUSE over io_uring (Linux 6.14 and newer do)".to_owned(),
        ));
    }
    // If there are rings, few requests arrive through the device.
    let reader_count = if rings.is_some() { 1 } else { options.reader_count };
    let mut devices = vec![device.clone()];
    devices.extend((1..reader_count).map(|_| device.another().unwrap_or(device.clone())));
    let agreed = Agreed { mountpoint, devices, rings, negotiated };
    let mut mount = run(filesystem, notifier, agreed, Stage::Open, handle)?;
    mount.mountpoint.complete(options)?;
    mount.mountpoint.set_read_ahead(options.read_ahead_kb);
    Ok(mount)
}

/// A connection to the kernel after INIT, with one descriptor for each reader.
struct Agreed {
    mountpoint: Mountpoint,
    devices: Vec<Device>,
    rings: Option<Rings>,
    negotiated: Negotiated,
}

/// Starts the threads, with the gate at `stage`.
fn run<F: Filesystem>(
    filesystem: &Arc<F>,
    notifier: &Notifier,
    agreed: Agreed,
    stage: Stage,
    handle: &Handle,
) -> Result<Mount, MountError> {
    let Agreed { mountpoint, devices, rings, negotiated } = agreed;
    let device = devices[0].clone();
    let gate = Arc::<HandoverGate>::default();
    gate.set(stage);
    filesystem.agreed(negotiated);
    let (phases, watching) = watch::channel(Phase::Mounted);
    let stats = Arc::new(Stats::default());
    let interrupts = Arc::new(Interrupts::default());
    let until_end = Until { phase: Phase::Ended, phases: phases.clone(), then: None };
    let bolts = super::bolt_keeper::start(filesystem, &device, negotiated, handle)?;
    let server = Arc::new(Server {
        filesystem: filesystem.clone(),
        shared: Arc::new(Shared {
            gate,
            interrupts: interrupts.clone(),
            answer_threads: Arc::default(),
            stats: stats.clone(),
            until_end,
        }),
        limits: Limits {
            io_len_max: negotiated.io_len_max,
            setxattr_ext: negotiated.capabilities & abi::cap::SETXATTR_EXT != 0,
        },
        runtime: handle.clone(),
        bolts: bolts.clone(),
    });
    let rings = rings.map(|rings| rings.start(&device, &server, mountpoint.connection())).transpose();
    let rings = rings.map_err(MountError::Uring)?;
    stats.agreed(negotiated);
    connect(notifier, device.clone(), stats.clone());
    let intake =
        Intake::new(&server, devices.clone(), rings.as_ref().map(RunningRings::queues).unwrap_or_default());
    let closing = notifier.clone();
    let closing_bolts = bolts.clone();
    let when_gone = move || {
        closing.close();
        closing_bolts.iter().for_each(SyncBolts::close);
        interrupts.interrupt_all();
        drop(rings);
    };
    let until_gone = Arc::new(Until { phase: Phase::Gone, phases, then: Some(Box::new(when_gone)) });
    for (index, device) in devices.into_iter().enumerate() {
        let server = server.clone();
        let handle = handle.clone();
        let until_gone = until_gone.clone();
        spawn(format!("fuse-read-{index}"), move || {
            let _until_gone = until_gone;
            let _runtime = handle.enter();
            device::serve_all(&DeviceSink { device, index }, &server);
        })?;
    }
    start_notifier(notifier.clone(), device.clone(), server.shared.clone())?;
    Ok(Mount { mountpoint, device, intake, stats, negotiated, bolts, phases: watching })
}

fn start_notifier(notifier: Notifier, device: Device, shared: Arc<Shared>) -> Result<(), MountError> {
    // The threads own `shared`, so the mount does not count as ended before they have finished.
    super::notify_threads::start(notifier, move |next| {
        shared.stats.notified();
        match next {
            Next::Tell(notification) => tell(&device, notification),
            Next::DropPages(pages) if pages.only_lengthens => {
                if let Err(error) = device.lengthen(pages.inode, pages.range.0) {
                    logs::debug!(inode = pages.inode, %error, "the kernel refused a new size");
                }
            }
            Next::DropPages(pages) => {
                tell(&device, &Notification::Inode { inode: pages.inode, pages: Some(pages.range) });
            }
        }
    })
}

fn connect(notifier: &Notifier, device: Device, stats: Arc<Stats>) {
    notifier.connect(SizeProbe::new(device.clone()), move |notification| {
        stats.notified();
        tell(&device, notification);
    });
}

fn tell(device: &Device, notification: &Notification) {
    match device.notify(notification) {
        // ENOENT: the kernel had not cached the inode or name.
        Ok(()) | Err(Errno::NOENT | Errno::NOTCONN | Errno::NODEV | Errno::CONNABORTED) => {}
        Err(e) => logs::debug!(?notification, error = %e, "the kernel refused a notification"),
    }
}

/// The first request, INIT, and its answer.
fn agree(device: &Device, options: &Options, rings: bool) -> Result<Negotiated, MountError> {
    let protocol = |what: &str| MountError::Protocol(what.to_owned());
    let page_len = u32::try_from(rustix::param::page_size())
        .map_err(|_| protocol("the memory pages of this machine are too large"))?;
    let mut request = device::buffer(options.io_len_max);
    loop {
        request.clear();
        let read = rustix::io::retry_on_intr(|| device.read(&mut request));
        let read = read.map_err(|e| MountError::system("read /dev/fuse", e))?;
        read.ok_or_else(|| protocol("another program unmounted the directory while it was being mounted"))?;
        let Ok((header, body)) = abi::InHeader::read_from_prefix(&request) else {
            return Err(protocol("the kernel's first request is too short"));
        };
        if header.opcode != opcode::INIT {
            return Err(protocol("the kernel did not begin with INIT"));
        }
        match init::negotiate(body, options, rings, page_len) {
            Init::Agreed(answer, negotiated) => {
                let answer = super::request_timeout::lengthen(super::request_timeout::SETTINGS, answer);
                device.answer(header.unique, Ok(Encoded::head(&answer)));
                return Ok(negotiated);
            }
            Init::Again(answer) => device.answer(header.unique, Ok(Encoded::head(&answer))),
            Init::Refused(why) => {
                device.answer(header.unique, Err(Errno::PROTO));
                return Err(MountError::Protocol(why));
            }
        }
    }
}
