//! `pohmelfs warm PATH...`: reads files through their mount, so that its caches have them.
//!
//! Holds: the command reads with its caller's rights, follows no symlink below a path, and stays in the
//! mount. It goes on after an error, and fails at the end.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indicatif::ProgressBar;
use rustix::fs::{Mode, OFlags};

use super::super::{Failure, progress, text};
use crate::client::Reader;
use crate::mount::table;
use crate::runtime;

/// The length of one read: the longest that the kernel passes on in one piece.
const READ_LEN: usize = 1 << 20;

/// Read files ahead of time into the caches of their mount.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:\n  pohmelfs warm /mnt/pohmelfs/datasets/images\n\n\
    The mount keeps as much as fits into its memory (see `pohmelfs stats`), and into the directory of its option cache=DIR.")]
pub(crate) struct WarmArgs {
    /// Files or directories in a mount
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Number of files to read in parallel
    #[arg(long, short = 'j', default_value_t = 4, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
}

enum Visited {
    File(u64),
    Entries(Vec<PathBuf>),
}

/// Runs `pohmelfs warm`.
pub(crate) async fn run(args: &WarmArgs) -> Result<ExitCode, Failure> {
    let mut waiting = args.paths.iter().rev().map(|path| start(path)).collect::<Result<Vec<_>, _>>()?;
    let bar = progress::bytes(None);
    let mut running = FuturesUnordered::new();
    let mut file_count = 0_u64;
    let mut len = 0;
    let mut code = ExitCode::SUCCESS;
    loop {
        while running.len() < usize::from(args.jobs)
            && let Some((path, device)) = waiting.pop()
        {
            let bar = bar.clone();
            running.push(runtime::blocking("warm", move || (visit(&path, device, &bar), path, device)));
        }
        let Some((visited, path, device)) = running.next().await else { break };
        match visited {
            Ok(Visited::File(read)) => (file_count, len) = (file_count + 1, len + read),
            Ok(Visited::Entries(paths)) => waiting.extend(paths.into_iter().rev().map(|path| (path, device))),
            // It was removed after the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                text::complain(&format!("{}: {error}", text::shown(path.as_os_str().as_encoded_bytes())));
                code = ExitCode::FAILURE;
            }
        }
    }
    bar.finish_and_clear();
    let plural = if file_count == 1 { "" } else { "s" };
    text::end(text::print(&format!("read {file_count} file{plural}, {}\n", text::size(len, false))), code)
}

/// An argument without symlinks, and its device.
fn start(path: &Path) -> Result<(PathBuf, u64), Failure> {
    let failed = |error: io::Error| Failure::new(format!("{}: {error}", path.display()));
    let real = fs::canonicalize(path).map_err(failed)?;
    if table::find(&real).is_none() {
        return Err(Failure::new(format!(
            "{} is not in a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts",
            path.display()
        )));
    }
    let device = fs::metadata(&real).map_err(failed)?.dev();
    Ok((real, device))
}

fn visit(path: &Path, device: u64, bar: &ProgressBar) -> io::Result<Visited> {
    let found = fs::symlink_metadata(path)?;
    if found.dev() != device || !(found.is_dir() || found.is_file()) {
        return Ok(Visited::Entries(Vec::new()));
    }
    if found.is_dir() {
        return fs::read_dir(path)?
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<_, _>>()
            .map(Visited::Entries);
    }
    let mut buffer = vec![0; usize::try_from(found.len()).unwrap_or(READ_LEN).min(READ_LEN)];
    let mut len = 0;
    // Each part has its own open. Otherwise the mount would take a long file for a scan, and not keep it.
    for part in 1..=found.len().div_ceil(Reader::SCAN_AFTER) {
        // Pages that the kernel has would keep a read from the daemon's caches.
        let flags = OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        while len < found.len().min(part * Reader::SCAN_AFTER)
            && let read @ 1.. = file.read_at(&mut buffer, len)? as u64
        {
            bar.inc(read);
            len += read;
        }
    }
    Ok(Visited::File(len))
}
