//! Lets a mount do a command for a user who has no key. `local_paths` decides when.

use std::io;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use super::local_paths::working_dir;
use super::{Failure, progress};
use crate::mount::control::{ControlOp, ControlRequest};
use crate::mount::table;

/// Asks the mount of a path that is [`real`].
pub(super) async fn send<T: DeserializeOwned>(path: &Path, op: ControlOp) -> Result<T, Failure> {
    let mount = table::find(path)
        .ok_or_else(|| Failure::usage(format!("{} is not on a mount of POHMELFS", path.display())))?;
    let request = ControlRequest { mount_point: mount.dir.into(), path: path.into(), op };
    progress::waiting("waiting for the mount", Box::pin(request.send())).await.map_err(Failure::new)
}

/// The absolute path, with the symlinks of its directories followed by the kernel. Its end need not exist.
/// `None` is the working directory.
pub(super) fn real(path: Option<&Path>) -> Result<PathBuf, Failure> {
    let mut real = PathBuf::new();
    for name in &working_dir().join(path.unwrap_or(Path::new(""))) {
        if name == ".." {
            real.pop();
            continue;
        }
        real.push(name);
        match real.canonicalize() {
            Ok(dir) if dir.is_dir() => real = dir,
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Err(Failure::new(format!("{}: {error}", real.display())));
            }
            Ok(_) | Err(_) => {}
        }
    }
    Ok(real)
}
