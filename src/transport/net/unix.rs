//! [`UnixSocket`]: a listener with a file name in a directory.
//!
//! Holds: only this process's user can write to the directory; no client can connect before the permissions
//! of the file are set; the file is removed with its listener, and the file of a killed process is replaced.
//!
//! A client can send file descriptors along with its bytes. The server does not take them, so the kernel
//! closes them when the server reads or closes the stream. Closing a descriptor can block for as long as the
//! client wants (`SO_LINGER`). So if a socket is open to all users, read and close its streams only where
//! blocking delays nothing else.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};

use super::BACKLOG;
use super::accept::next_connection;
use crate::runtime::Failures;

/// The directory for sockets of programs that run as root.
pub const ROOT_SOCKETS: &str = "/run/pohmelfs";

/// A listener at a path.
#[derive(Debug)]
pub struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Inode number of the socket file.
    file: u64,
}

/// Fails unless `dir` is a directory that only this process's user can write to.
pub(super) fn is_own(dir: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(dir)?;
    let user = rustix::process::geteuid().as_raw();
    if found.is_dir() && found.uid() == user && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    let reason = format!("{} is not a directory that only user {user} can write to", dir.display());
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
}

/// Makes a directory that only this process's user can write to, and any missing parents. The directory may
/// exist already.
///
/// # Errors
/// If the directory cannot be made, or if other users can write to it.
pub fn make_own(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    is_own(dir)
}

impl UnixSocket {
    /// Listens at `path`. `mode` is the mode of the socket file: users who may write to it can connect. Makes
    /// the directory if needed. The path must belong to the caller alone, because an existing file is
    /// replaced.
    ///
    /// # Errors
    /// If the directory cannot be made, or if other users can write to it. Also if an existing file cannot be
    /// removed, or if the system cannot create the socket, bind it to `path` (which may be too long), set its
    /// mode, or listen on it.
    pub fn listen(path: PathBuf, mode: u32) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            make_own(dir)?;
        }
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        socket.listen(BACKLOG.into())?;
        socket.set_nonblocking(true)?;
        let file = fs::symlink_metadata(&path)?.ino();
        Ok(Self { listener: UnixListener::from_std(socket.into())?, path, file })
    }

    /// The next connection. Dropping the future loses nothing.
    ///
    /// # Errors
    /// If the system cannot accept the connection, usually because no file descriptors are left.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Like [`UnixSocket::accept`], but logs failures and waits until they are over.
    #[macros::boxed]
    pub async fn next_connection(&self) -> UnixStream {
        static FAILURES: Failures = Failures::new();
        next_connection(
            || self.accept(),
            &FAILURES,
            |error, failures| {
                logs::warn!(socket = %self.path.display(), %error, failures, "cannot accept a connection");
            },
        )
        .await
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // The file may be gone because the directory was cleaned, or may belong to another listener at the
        // same path.
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.file) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_replaces_a_dead_one_and_never_removes_the_file_of_another() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("sockets").join("a.sock");
        let dead = UnixSocket::listen(path.clone(), 0o600).unwrap();
        let next = UnixSocket::listen(path.clone(), 0o600).unwrap();
        drop(dead);
        let (called, accepted) = tokio::join!(UnixStream::connect(&path), next.accept());
        assert!(called.is_ok() && accepted.is_ok());
        drop(next);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_directory_that_others_can_write_to_is_refused() {
        let place = tempfile::tempdir().unwrap();
        let open = place.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, fs::Permissions::from_mode(0o777)).unwrap();
        let link = place.path().join("link");
        std::os::unix::fs::symlink(place.path(), &link).unwrap();
        for dir in [open, link] {
            let refused = UnixSocket::listen(dir.join("a.sock"), 0o600).unwrap_err().to_string();
            assert!(refused.contains("only user"), "{refused}");
        }
    }
}
