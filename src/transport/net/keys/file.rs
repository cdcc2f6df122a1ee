//! Reads files that hold a secret.
//!
//! Holds: a file is refused if users outside its group may read it, or others than its owner may write it. A
//! pipe or a huge file is refused too, without blocking.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// The maximum length of a file, in bytes. A key file has about 2 KB.
const LEN_MAX: u64 = 64 << 10;

/// Why a key cannot be made or used, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyError(String);

impl KeyError {
    pub(super) fn new(reason: impl ToString) -> Self {
        Self(reason.to_string())
    }

    /// Adds the path of the file to the error.
    #[must_use]
    pub fn at(self, path: &Path) -> Self {
        Self(format!("key file {}: {self}", path.display()))
    }
}

/// Reads a secret file: only its owner has access, and its group may read it, as Kubernetes mounts secrets.
///
/// # Errors
/// If the file cannot be read, is not a small regular file, or is open to other users.
pub fn read_secret(path: &Path) -> Result<Vec<u8>, KeyError> {
    // A user may pass the contents of a key file instead of its name. The error must not repeat this secret.
    if path.to_string_lossy().contains("-----BEGIN") {
        return Err(KeyError::new("give the name of the key file, not its contents"));
    }
    read(path).map_err(|error| KeyError::new(error).at(path))
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    if !found.is_file() || found.len() > LEN_MAX {
        return Err(std::io::Error::other("it is not a file that `pohmelfs keys` has made"));
    }
    if found.mode() & 0o037 != 0 {
        let mode = found.mode() & 0o777;
        let path = path.display();
        let reason = format!("its mode {mode:o} opens it to other users: run `chmod 600 {path}`");
        return Err(std::io::Error::other(reason));
    }
    let mut bytes = Vec::new();
    file.take(LEN_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
