//! A connection between two programs of a mount, for JSON, bytes and descriptors.
//!
//! Each frame begins with its length: four bytes, the highest first. A message is the JSON of a `Result`, so
//! either side can give its reason for a failure at any step.
//! Holds: no call waits for a silent peer longer than the link's patience.

use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fuse;
use crate::runtime;

#[derive(Clone, Debug)]
pub struct IpcStream(Arc<UnixStream>);

impl IpcStream {
    pub fn new(stream: UnixStream, patience: Option<Duration>) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        let link = Self(Arc::new(stream));
        link.set_patience(patience)?;
        Ok(link)
    }

    pub(crate) fn set_patience(&self, patience: Option<Duration>) -> io::Result<()> {
        self.0.set_read_timeout(patience)?;
        self.0.set_write_timeout(patience)
    }

    pub async fn send(&self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.send_bytes(serde_json::to_vec(&Ok::<_, ()>(message))?.into()).await
    }

    /// Makes the peer's next [`IpcStream::receive`] fail with `reason`.
    #[macros::boxed]
    pub async fn fail(&self, reason: String) {
        let message = serde_json::json!({ "Err": reason }).to_string();
        if let Err(error) = self.send_bytes(message.into()).await {
            logs::debug!(%error, "the other program does not learn of the failure");
        }
    }

    pub async fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        let message: Result<T, String> = serde_json::from_slice(&self.receive_bytes().await?)?;
        message.map_err(io::Error::other)
    }

    #[macros::boxed]
    pub(crate) async fn send_bytes(&self, bytes: Bytes) -> io::Result<()> {
        let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.with(move |mut stream| {
            stream.write_all(&len.to_be_bytes()).and_then(|()| stream.write_all(&bytes))
        })
        .await
    }

    #[macros::boxed]
    pub(crate) async fn receive_bytes(&self) -> io::Result<Bytes> {
        self.with(|mut stream| {
            let mut len = [0; 4];
            let mut bytes = Vec::new();
            stream.read_exact(&mut len)?;
            let mut frame = stream.take(u32::from_be_bytes(len).into());
            frame.read_to_end(&mut bytes)?;
            if frame.limit() == 0 { Ok(bytes.into()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
        })
        .await
    }

    pub(crate) async fn send_descriptors(&self, all: Vec<Arc<OwnedFd>>) -> io::Result<()> {
        self.send(&all.len()).await?;
        self.with(move |stream| all.iter().try_for_each(|fd| send_descriptor(stream, fd))).await
    }

    pub(crate) async fn receive_descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let count: usize = self.receive().await?;
        self.with(move |stream| (0..count).map(|_| fuse::receive(stream).map_err(io::Error::other)).collect())
            .await
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&UnixStream) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof, WouldBlock};
        let stream = self.0.clone();
        runtime::blocking("mount-link", move || work(&stream)).await.map_err(|error| match error.kind() {
            WouldBlock => io::Error::other("the other program does not answer"),
            BrokenPipe | ConnectionReset | UnexpectedEof => io::Error::other("the other program has ended"),
            _ => error,
        })
    }
}

/// The counterpart of [`fuse::receive`].
pub(crate) fn send_descriptor(socket: impl AsFd, descriptor: &OwnedFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut along = SendAncillaryBuffer::new(&mut space);
    let descriptors = [descriptor.as_fd()];
    along.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(b"d")], &mut along, SendFlags::NOSIGNAL)?;
    Ok(())
}
