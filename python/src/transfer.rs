//! A put or a get of a whole file, to which Python hands the bytes part by part.
//!
//! Holds: a put takes effect only through `finish`; one that is dropped leaves the file as it was.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use pohmelfs::ClientError;
use pohmelfs::client::Buffer;
use pohmelfs::client::{BlockReader, BlockWriter, PutOptions};
use pyo3::prelude::*;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;

use crate::session::{Call, OfProcess, Session};

enum Part {
    Bytes(Bytes),
    Hole(u64),
    End,
}

fn given_up() -> io::Error {
    io::Error::other("the transfer was given up")
}

/// The source of a put.
struct Source {
    parts: mpsc::Receiver<Part>,
    /// What is left of the last part; `None` after the end.
    rest: Option<Bytes>,
    size: u64,
    holes: Vec<Range<u64>>,
}

impl BlockReader for Source {
    async fn fill(&mut self, mut room: Buffer, mut filled: usize) -> io::Result<(Buffer, usize)> {
        while let Some(rest) = &mut self.rest {
            let taken = rest.split_to(rest.len().min(room.len() - filled));
            room[filled..][..taken.len()].copy_from_slice(&taken);
            filled += taken.len();
            if filled == room.len() {
                break;
            }
            match self.parts.recv().await.ok_or_else(given_up)? {
                Part::Bytes(bytes) => {
                    self.size += bytes.len() as u64;
                    *rest = bytes;
                }
                Part::Hole(len) => {
                    self.holes.push(self.size..self.size + len);
                    self.size += len;
                }
                Part::End => self.rest = None,
            }
        }
        Ok((room, filled))
    }

    fn skipped_holes(&self) -> &[Range<u64>] {
        &self.holes
    }
}

/// The target of a get.
struct Target(mpsc::Sender<Part>);

impl BlockWriter for Target {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        self.0.send(Part::Bytes(bytes)).await.map_err(|_| given_up())
    }

    async fn take_hole(&mut self, len: u64) -> io::Result<()> {
        self.0.send(Part::Hole(len)).await.map_err(|_| given_up())
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A running call, and Python's end of its channel.
struct Running<C> {
    channel: C,
    task: Option<JoinHandle<Result<(), ClientError>>>,
}

type Transfer<C> = OfProcess<(Arc<Mutex<Running<C>>>, Arc<Session>)>;

impl<C> Running<C> {
    fn start(session: Arc<Session>, channel: C, call: impl Call<()>) -> Transfer<C> {
        OfProcess::new((Arc::new(Mutex::new(Self { channel, task: Some(session.spawn(call)) })), session))
    }

    async fn result(&mut self) -> Result<(), ClientError> {
        self.task.take().ok_or_else(given_up)?.await.map_err(io::Error::from)?
    }
}

/// Drops Python's end of the channel, and leaves the end of a `dead` channel in its place.
fn hang_up<C: Send + 'static>(py: Python<'_>, transfer: &Transfer<C>, dead: C) -> PyResult<()> {
    let (running, session) = transfer.get()?.clone();
    session.wait(py, async move {
        running.lock().await.channel = dead;
        Ok(())
    })
}

/// A running put.
#[pyclass(frozen, module = "pohmelfs._native")]
pub struct Upload(Transfer<mpsc::Sender<Part>>);

impl Upload {
    pub fn start(session: Arc<Session>, path: PathBuf, options: PutOptions) -> Self {
        let client = session.client.clone();
        let (sender, parts) = mpsc::channel(1);
        let source = Source { parts, rest: Some(Bytes::new()), size: 0, holes: Vec::new() };
        Self(Running::start(
            session,
            sender,
            async move { client.put(source, path, options).await.map(drop) },
        ))
    }

    fn send(&self, py: Python<'_>, part: Part) -> PyResult<()> {
        let (running, session) = self.0.get()?.clone();
        session.wait(py, async move {
            let is_last = matches!(part, Part::End);
            let mut running = running.lock().await;
            // The channel closes early if the put has failed.
            if running.channel.send(part).await.is_err() || is_last { running.result().await } else { Ok(()) }
        })
    }
}

#[pymethods]
impl Upload {
    fn write(&self, py: Python<'_>, data: &[u8]) -> PyResult<()> {
        self.send(py, Part::Bytes(Bytes::copy_from_slice(data)))
    }

    fn skip(&self, py: Python<'_>, len: u64) -> PyResult<()> {
        self.send(py, Part::Hole(len))
    }

    fn finish(&self, py: Python<'_>) -> PyResult<()> {
        self.send(py, Part::End)
    }

    /// Gives up an unfinished put, and so frees its share of the session's memory.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        hang_up(py, &self.0, mpsc::channel(1).0)
    }
}

/// A running get.
#[pyclass(frozen, module = "pohmelfs._native")]
pub struct Download(Transfer<mpsc::Receiver<Part>>);

impl Download {
    pub fn start(session: Arc<Session>, path: PathBuf) -> Self {
        let client = session.client.clone();
        let (sender, parts) = mpsc::channel(1);
        Self(Running::start(session, parts, async move { client.get(path, Target(sender)).await.map(drop) }))
    }
}

#[pymethods]
impl Download {
    /// Gives up an unfinished get, and so frees its share of the session's memory.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        hang_up(py, &self.0, mpsc::channel(1).1)
    }

    /// The length of a hole and the bytes behind it; `None` at the end of the file.
    fn read(&self, py: Python<'_>) -> PyResult<Option<(u64, Vec<u8>)>> {
        let (running, session) = self.0.get()?.clone();
        session.wait(py, async move {
            let mut running = running.lock().await;
            match running.channel.recv().await {
                Some(Part::Bytes(bytes)) => Ok(Some((0, bytes.into()))),
                Some(Part::Hole(len)) => Ok(Some((len, Vec::new()))),
                Some(Part::End) | None => running.result().await.map(|()| None),
            }
        })
    }
}
