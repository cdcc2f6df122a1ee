//! `pohmelfs dump --directory`: a dump from the files of a stopped metadata server.
//!
//! Holds: nothing in that directory changes, so it may be on a read-only disk; no server starts there while
//! it is read. Not here: which of its files are used (`meta/salvage`).

use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::super::{Failure, progress, text};
use super::contents::DumpContents;
use super::file::{DumpHeader, DumpWriter};
use crate::meta::salvage::{Salvaged, salvage};
use crate::runtime;

/// Writes the state in `directory` to `out`. The working copy of the state lies next to the file `beside`,
/// or else among the temporary files.
pub(super) async fn dump(
    directory: &Path,
    beside: Option<&Path>,
    out: impl Write,
) -> Result<DumpContents, Failure> {
    let _locks = lock(directory)?;
    let scratch = Scratch::make(beside)?;
    let from = directory.to_owned();
    let to = scratch.0.clone();
    let read = runtime::blocking("read directory", move || salvage(&from, &to));
    let Salvaged { frozen, stamp, notes } =
        progress::waiting("reading the directory", read).await.map_err(Failure::new)?;
    drop(scratch);
    notes.iter().for_each(|note| text::complain(note));

    let unwritten = |e: io::Error| Failure::new(format!("the dump cannot be written: {e}"));
    let header = DumpHeader { stamp, program: env!("CARGO_PKG_VERSION").to_owned() };
    let mut writer = DumpWriter::new(BufWriter::with_capacity(1 << 20, out), &header).map_err(unwritten)?;
    let mut contents = DumpContents::new(header);
    for packed in (0..).map_while(|number| frozen.packed(number).transpose()) {
        for (key, value) in &writer.block(&packed.map_err(Failure::new)?).map_err(unwritten)? {
            contents.add(key, value).map_err(Failure::new)?;
        }
        // Lets a signal end the command.
        runtime::yield_now().await;
    }
    contents.len = writer.finish().map_err(unwritten)?.1;
    Ok(contents)
}

/// Takes the locks that a running server holds, without making their files.
fn lock(directory: &Path) -> Result<Vec<File>, Failure> {
    let failed = |path: &Path, e: io::Error| Failure::new(format!("{}: {e}", path.display()));
    let parts = ["log", "state"].map(|part| directory.join(part));
    let mut locks = Vec::new();
    for path in parts.iter().map(|part| part.join("lock")) {
        let file = match File::open(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            opened => opened.map_err(|e| failed(&path, e))?,
        };
        file.try_lock_shared().map_err(|e| match e {
            TryLockError::WouldBlock => Failure::new(format!(
                "a metadata server runs in {}: stop it, or ask it with --from",
                directory.display()
            )),
            TryLockError::Error(e) => failed(&path, e),
        })?;
        locks.push(file);
    }
    if !parts.iter().any(|part| part.is_dir()) {
        return Err(Failure::usage(format!(
            "{} has neither `log` nor `state`: give the `directory` from the configuration of a metadata server",
            directory.display()
        )));
    }
    Ok(locks)
}

/// A directory that only its owner may read, and that is removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn make(beside: Option<&Path>) -> Result<Self, Failure> {
        let name = format!("pohmelfs-dump-{:016x}.tmp", runtime::random_u64());
        let path = beside.map_or_else(|| std::env::temp_dir().join(&name), |file| file.with_file_name(&name));
        let made = DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|e| {
            Failure::new(format!("cannot make {} for a copy of the state: {e}", path.display()))
        })?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(e) = std::fs::remove_dir_all(&self.0) {
            text::complain(&format!("cannot remove {}: {e}; remove it by hand", self.0.display()));
        }
    }
}
