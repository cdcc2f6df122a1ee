//! Shifts the wall clock of a server, with the library of `clock.c` in `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds the library in `folder`, and returns its path.
pub fn build(folder: &Path) -> Result<PathBuf, String> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clock.c");
    let library = folder.join("clock.so");
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-O2", source, "-ldl", "-o"]).arg(&library).output();
    match built {
        Ok(output) if output.status.success() => Ok(library),
        Ok(output) => Err(format!("cc: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(format!("cc: {error}")),
    }
}
