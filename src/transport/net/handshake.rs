//! Mutual TLS: both ends of a connection prove their keys, before the hellos.
//!
//! ```text
//!   caller                                server
//!     | ---- TLS 1.3, both certificates --- |
//!     | <--- one byte: 0, or a TLS alert -- |    TLS itself does not tell a caller that it was let in.
//!     | ---- frames ----------------------- |    encrypted, except over a Unix socket
//! ```
//!
//! Holds: a peer can send only a bounded number of bytes before it has proved its key.
//! Not here: the time limit, which `connector` and `serve` set.

use std::io::{self, Read, Write};
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, ClientConnection, Connection, Error, ServerConnection};

use crate::types::{KeyInfo, KeyRole, NodeAddress};
use crate::wire::RpcError;
use crate::wire::frame::MAGIC;

use super::keys::{Key, KeyContents, explain, server_name};
use super::pipe::Pipe;

/// The first byte of a TLS connection. No frame begins with it.
pub const TLS_FIRST_BYTE: u8 = 22;
/// The length of the header of a TLS record. The header holds the record's type, version and length.
const RECORD_HEADER_LEN: usize = 5;
/// A peer may send at most this many bytes during the handshake. A usual key needs 2 KB, the longest 12 KB.
const HANDSHAKE_LEN_MAX: usize = 16 << 10;
const WELCOME: u8 = 0;

/// The key that a peer has shown.
pub(super) struct Shown {
    pub(super) info: Arc<KeyInfo>,
    own: Key,
    since: Arc<KeyContents>,
}

/// Waits until the key of either end of a connection was replaced or revoked, or has expired, and returns the
/// reason. On a keyless connection, waits for ever.
#[macros::boxed]
pub(super) async fn outlived(shown: Option<&Shown>) -> String {
    match shown {
        Some(shown) => shown.own.outlived(&shown.since, &shown.info).await,
        None => std::future::pending().await,
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{}", refusal(.0).unwrap_or_else(|| format!("TLS failed: {}", .0)))]
    Tls(#[from] Error),
    #[error("the server has no key, and this program has one: give the server a key, or connect without one")]
    Keyless,
    #[error("it speaks HTTP")]
    Http,
    #[error("its handshake is longer than {HANDSHAKE_LEN_MAX} bytes")]
    TooLong,
}

/// The reason why one end refuses the other's key; `None` if the error is not about keys.
fn refusal(error: &Error) -> Option<String> {
    use AlertDescription as Alert;
    match error {
        Error::InvalidCertificate(_) => Some(format!("its key {}", explain(error))),
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate,
        ) => Some(format!("the peer refuses the key of this program, which {}", explain(error))),
        _ => None,
    }
}

impl Failed {
    /// Converts this failure into the error that the calls to `peer` get.
    pub(super) fn of_call(&self, peer: &NodeAddress) -> RpcError {
        match self {
            Self::Http => RpcError::wrong_service(peer, "an HTTP server"),
            Self::Keyless => RpcError::bad_key(format!("{peer}: {self}")),
            Self::Tls(error) if refusal(error).is_some() => RpcError::bad_key(format!("{peer}: {self}")),
            _ => RpcError::Unreachable { peer: peer.clone(), reason: self.to_string() },
        }
    }
}

/// The handshake of the calling end.
pub(super) async fn call(pipe: &mut Pipe, key: &Key) -> Result<Shown, Failed> {
    let since = key.fresh().await;
    let tls = Box::new(ClientConnection::new(since.calling.clone(), server_name())?.into());
    let mut handshake = Handshake { pipe, tls, received: 0 };
    handshake.run().await?;
    let info = key.judge(handshake.tls.peer_certificates().unwrap_or_default())?;
    if info.role != KeyRole::Server {
        return Err(Error::from(CertificateError::InvalidPurpose).into());
    }
    while handshake.tls.wants_read() {
        handshake.receive().await?;
    }
    let mut verdict = [0];
    handshake.tls.reader().read_exact(&mut verdict)?;
    if verdict != [WELCOME] {
        return Err(Error::AlertReceived(verdict[0].into()).into());
    }
    handshake.finish();
    Ok(Shown { info: Arc::new(info), own: key.clone(), since })
}

/// The handshake of the serving end. `None`: the caller shows no key.
pub(super) async fn answer(pipe: &mut Pipe, key: &Key) -> Result<Option<Shown>, Failed> {
    if pipe.peek(1).await? != [TLS_FIRST_BYTE] {
        return Ok(None);
    }
    let since = key.fresh().await;
    let tls = Box::new(ServerConnection::new(since.serving.clone())?.into());
    let mut handshake = Handshake { pipe, tls, received: 0 };
    handshake.run().await?;
    let judged = key.judge(handshake.tls.peer_certificates().unwrap_or_default());
    let verdict = match &judged {
        Ok(_) => WELCOME,
        Err(Error::InvalidCertificate(error)) => AlertDescription::from(error.clone()).into(),
        Err(_) => AlertDescription::BadCertificate.into(),
    };
    handshake.tls.writer().write_all(&[verdict])?;
    handshake.pipe.send(&mut handshake.tls).await?;
    let info = Arc::new(judged?);
    handshake.finish();
    Ok(Some(Shown { info, own: key.clone(), since }))
}

struct Handshake<'a> {
    pipe: &'a mut Pipe,
    tls: Box<Connection>,
    received: usize,
}

impl Handshake<'_> {
    async fn run(&mut self) -> Result<(), Failed> {
        loop {
            self.pipe.send(&mut self.tls).await?;
            if !self.tls.is_handshaking() {
                return Ok(());
            }
            self.receive().await?;
        }
    }

    /// Reads exactly one TLS record, because the bytes after the last record of the handshake may not be TLS.
    async fn receive(&mut self) -> Result<(), Failed> {
        let header = self.pipe.peek(RECORD_HEADER_LEN).await?;
        if self.received == 0 && header.starts_with(&MAGIC) {
            return Err(Failed::Keyless);
        }
        if header.starts_with(b"HTTP") {
            return Err(Failed::Http);
        }
        let len = RECORD_HEADER_LEN + usize::from(u16::from_be_bytes([header[3], header[4]]));
        self.received += len;
        if self.received > HANDSHAKE_LEN_MAX {
            return Err(Failed::TooLong);
        }
        let mut record = self.pipe.peek(len).await?;
        while !record.is_empty() && self.tls.read_tls(&mut record)? > 0 {}
        self.pipe.skip(len);
        if let Err(error) = self.tls.process_new_packets() {
            // Send the peer the TLS alert with the reason. Even if sending fails, the error to report is
            // `error`.
            let _ = self.pipe.send(&mut self.tls).await;
            return Err(error.into());
        }
        Ok(())
    }

    /// Turns on encryption, except on a Unix socket: only root can open that socket, and nobody can eavesdrop
    /// on it.
    fn finish(self) {
        if !self.pipe.is_local {
            self.pipe.encrypt(self.tls);
        }
    }
}
