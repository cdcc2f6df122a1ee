//! A hot upgrade: passes the descriptors and the state of a running mount to another program
//! (decision 0052).
//!
//! ```text
//! old                                                 new
//!                                 <── its formats ──  has connected to the cluster
//!                     ── Outline, the devices ──>     makes rings
//! holds requests back, stores     <── prepared ──
//!                     ── State, the joiners ──>       checks the session, registers the rings
//! leaves the session              <── listening ──
//!                     ── the held requests ──>        opens the files, answers
//! ends                            <── serving ──
//! ```
//!
//! Holds: until it leaves the session, the old program goes on after any failure.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Behind, MountOptions, Server, Service, StartError, fs_options, fuse_options};
use crate::client::Client;
use crate::client::handover::{Frozen, HandedClient};
use crate::fs::handover::HandedFs;
use crate::fs::{Atime, EchoPosition, Feed, HandedNames, MountFs, OwedEchoes, Paused};
use crate::fuse::{HandedTransport, HeldCall, Inherited, MountError, Notifier, ReplyChannel};
use crate::ipc::IpcStream;
use crate::runtime::{self, Backoff};
use crate::shared_superblock::{self, StartTurn};
use crate::types::InodeId;

/// The version of the messages, with all types in them. Raise it if an older program would misread them, and
/// go on reading the version of the last release.
const FORMAT: u32 = 1;
/// How long the first attempt may hold requests back. A running request may wait for a held one, so the gate
/// opens after this time. Each further attempt gets twice as much.
const HOLD: Backoff = Backoff::new(Duration::from_secs(2), Duration::MAX);
/// Pause between two attempts, in which the held requests are served.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// Longest silence of the new program while requests are held: enough for an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Once there is no way back, a slow successor is better than none.
const LAST_STEP_TIMEOUT: Duration = Duration::from_mins(2);
const LOOK_PERIOD: Duration = Duration::from_millis(2);

/// What never changes while a filesystem is mounted.
#[derive(Serialize, Deserialize)]
struct Outline {
    format: u32,
    cluster: String,
    key: Option<String>,
    dir: OsString,
    subdir: OsString,
    root: InodeId,
    write_back: bool,
    sets_atime: bool,
    transport: HandedTransport,
}

#[derive(Serialize, Deserialize)]
struct State {
    client: HandedClient,
    fs: HandedFs,
    feeds: Vec<EchoPosition>,
    owed_echoes: OwedEchoes,
    known_names: HandedNames,
}

/// A mount whose next program waits for the last step.
#[derive(Debug)]
pub struct Offered {
    frozen: Frozen,
    calls: Vec<HeldCall>,
    paused: Paused,
    _turn: Option<StartTurn>,
}

impl Offered {
    /// Gives the mount away. Whatever the result, this process must then end without dropping the service,
    /// which would unmount.
    #[macros::boxed]
    pub async fn complete(self, link: &IpcStream) -> io::Result<()> {
        // The next program would take an echo of this one for a real change.
        std::mem::forget(self.paused);
        link.set_patience(Some(LAST_STEP_TIMEOUT))?;
        self.frozen.leave().await;
        let heads: Vec<_> = self.calls.iter().map(|call| (call.origin, call.is_interrupted)).collect();
        link.send(&heads).await?;
        for call in self.calls {
            link.send_bytes(call.bytes).await?;
        }
        link.receive().await
    }
}

impl Service {
    /// Leads the program at `link` up to the last step. After an error, end that program, and then call
    /// [`Service::go_on`].
    #[macros::boxed]
    pub async fn offer(&self, link: &IpcStream) -> io::Result<Offered> {
        let Behind::Own(server) = &self.behind else {
            return Err(io::Error::other("another program serves it"));
        };
        link.set_patience(Some(server.options.connect_timeout.min(LAST_STEP_TIMEOUT) + STEP_TIMEOUT))?;
        if !link.receive::<Vec<u32>>().await?.contains(&FORMAT) {
            return Err(io::Error::other("the two versions are too far apart: unmount, and mount again"));
        }
        link.set_patience(Some(STEP_TIMEOUT))?;
        server.send_outline(link).await?;
        link.receive::<()>().await?;
        // No mount may join while the sockets change hands.
        let turn = if rustix::process::geteuid().is_root() && !server.options.separate {
            StartTurn::wait().await
        } else {
            None
        };
        let paused = server.echoes.pause().await;
        let (frozen, mut state) = Box::pin(server.come_to_rest()).await?;
        state.feeds = paused.positions();
        state.owed_echoes = paused.owed();
        state.known_names = server.fs.inotify().handed_names();
        if server.fs.client().write_back_use().lost > 0 {
            return Err(io::Error::other(
                "it has lost changes, which programs must learn of: see its log, unmount, and mount again",
            ));
        }
        link.send(&state).await?;
        let joiners = server.joiners.lock().clone();
        link.send_descriptors(joiners).await?;
        link.receive::<()>().await?;
        Ok(Offered { frozen, calls: server.mount.held_calls().await?, paused, _turn: turn })
    }

    /// Serves requests again after a failed offer.
    #[macros::boxed]
    pub async fn go_on(&self) {
        if let Behind::Own(server) = &self.behind {
            server.mount.reopen().await;
        }
    }

    pub(super) async fn take_over(
        client: &Client,
        options: MountOptions,
        link: &IpcStream,
    ) -> Result<Self, StartError> {
        let server = Server::take_over(client, options, link).await;
        let server = server.map_err(|error| MountError::Protocol(error.to_string()))?;
        Ok(Self { behind: Behind::Own(Box::new(server)), spare: None, warnings: Vec::new() })
    }
}

impl Server {
    async fn send_outline(&self, link: &IpcStream) -> io::Result<()> {
        let client = self.fs.client();
        let (transport, devices) = self.mount.handed().await?;
        let outline = Outline {
            format: FORMAT,
            cluster: client.map().cluster.to_string(),
            key: shared_superblock::key_serial(client),
            dir: self.mount.dir().into(),
            subdir: self.options.subdir.clone().into(),
            root: self.fs.root(),
            write_back: client.writes_back(),
            sets_atime: self.options.atime != Atime::Off,
            transport,
        };
        link.send(&outline).await?;
        link.send_descriptors(devices).await
    }

    /// Returns when no request runs, and everything is stored.
    async fn come_to_rest(&self) -> io::Result<(Frozen, State)> {
        let deadline = runtime::now() + self.options.timeout;
        let mut patience = HOLD.min;
        // Store the bulk while requests are still served. As with a killed caller, no write is lost if one of
        // these waits is dropped.
        while let Ok(stored) = runtime::timeout_at(deadline, Box::pin(self.fs.settle())).await {
            stored?;
            if let Ok(rested) = runtime::timeout(patience, Box::pin(self.try_to_rest(patience / 2))).await
                && let Some(rested) = rested?
            {
                return Ok(rested);
            }
            logs::info!(
                is_idle = self.mount.is_idle(),
                is_busy = self.fs.is_busy(),
                "the mount has not come to rest yet"
            );
            self.mount.reopen().await;
            runtime::sleep(ATTEMPT_PAUSE).await;
            patience = HOLD.after(patience).min(deadline.saturating_duration_since(runtime::now()));
            if patience.is_zero() {
                break;
            }
        }
        Err(io::Error::other("its calls or writes do not end: see `pohmelfs status`, and try again"))
    }

    async fn try_to_rest(&self, drain_time: Duration) -> io::Result<Option<(Frozen, State)>> {
        self.mount.drain();
        // A program that reads a large mapping lets this stage never end by itself.
        let began = runtime::now();
        while (!self.mount.is_idle() || self.fs.is_busy()) && began.elapsed() < drain_time {
            runtime::sleep(LOOK_PERIOD).await;
        }
        self.mount.seal().await?;
        self.fs.settle().await?;
        while self.fs.is_busy() {
            runtime::sleep(LOOK_PERIOD).await;
        }
        let frozen = self.fs.client().freeze().await.map_err(io::Error::other)?;
        Ok(frozen.handed().zip(self.fs.handed()).map(|(client, fs)| {
            (
                frozen,
                State {
                    client,
                    fs,
                    feeds: Vec::new(),
                    owed_echoes: OwedEchoes::default(),
                    known_names: HandedNames::default(),
                },
            )
        }))
    }

    async fn take_over(client: &Client, mut options: MountOptions, link: &IpcStream) -> io::Result<Self> {
        client.close_session().await.map_err(io::Error::other)?;
        link.send(&[FORMAT]).await?;
        let outline = link.receive::<Outline>().await?;
        let devices = link.receive_descriptors().await?;
        if outline.cluster != client.map().cluster.to_string()
            || outline.key != shared_superblock::key_serial(client)
        {
            return Err(io::Error::other("its key or its cluster has changed: unmount, and mount again"));
        }
        options.subdir = outline.subdir.into();
        options.write_back = Some(outline.write_back && client.start_write_back());
        options.atime = if outline.sets_atime { options.atime } else { Atime::Off };
        let transport =
            Inherited::prepare(outline.transport, devices, Path::new(&outline.dir), fuse_options(&options))?;
        let notifier = Notifier::default();
        let fs = MountFs::new(client.clone(), fs_options(&options, outline.root), notifier.clone());
        fs.set_fence(options.fence());
        link.send(&()).await?;

        let state = link.receive::<State>().await?;
        let joiners = link.receive_descriptors().await?;
        // Give up well before the old program does: it must not end this one when the rings hold requests.
        let session = runtime::timeout(STEP_TIMEOUT / 2, client.inherit(state.client)).await;
        let session = session
            .map_err(|_| io::Error::other("the cluster does not answer"))?
            .map_err(io::Error::other)?;
        let (mut mount, regions) = transport.listen(Arc::new(fs.clone()), notifier).await?;
        link.send(&()).await?;

        let mut calls = Vec::new();
        for (origin, is_interrupted) in link.receive::<Vec<(ReplyChannel, bool)>>().await? {
            calls.push(HeldCall { origin, is_interrupted, bytes: link.receive_bytes().await? });
        }
        client.resume(&session).await;
        fs.inherit(state.fs).await?;
        drop(session);
        logs::info!(held_calls = calls.len(), open_files = fs.open_counts().0, "taking the mount over");
        mount.adopt(calls, regions).await?;
        let server = Self::around(mount, fs, &options);
        server.joiners.lock().extend(joiners.into_iter().map(Arc::new));
        let feeds = state.feeds.into_iter().map(Feed::at).collect();
        server.fs.inotify().inherit_names(state.known_names);
        server.echoes.inherit(state.owed_echoes).await;
        server.echoes.start(server.fs.inotify(), server.mount.own_device(), feeds, &server.tasks).await;
        server.mount.reopen().await;
        Ok(server)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// All messages of a handover.
    #[derive(Serialize, Deserialize)]
    struct Messages {
        formats: Vec<u32>,
        outline: Outline,
        state: State,
        held: Vec<(ReplyChannel, bool)>,
    }

    /// `now` may have more fields than `was`.
    fn assert_kept(was: &Value, now: &Value, path: &str) {
        match was {
            Value::Object(fields) => {
                for (name, was) in fields {
                    assert_kept(was, &now[name], &format!("{path}.{name}"));
                }
            }
            Value::Array(items) => {
                assert_eq!(Some(items.len()), now.as_array().map(Vec::len), "{path}");
                for (at, was) in items.iter().enumerate() {
                    assert_kept(was, &now[at], path);
                }
            }
            _ => assert_eq!(was, now, "{path}"),
        }
    }

    /// An upgrade of the package hands each mount to another release. This is what 0.7 sends.
    #[test]
    fn golden_messages_of_a_handover_are_read_without_loss() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/handover/1.json");
        let text = std::fs::read_to_string(path).unwrap();
        let read: Messages = serde_json::from_str(&text).unwrap();
        assert!(read.formats.contains(&FORMAT), "add a sample of the new format");
        assert_kept(&serde_json::from_str(&text).unwrap(), &serde_json::to_value(read).unwrap(), "");
    }
}
