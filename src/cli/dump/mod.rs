//! `pohmelfs dump`: writes all metadata, as of one log index, to a self-contained file.
//!
//! One metadata server makes a copy of its state and sends it block by block. The next server is asked only
//! if this one has not begun. Holds: the file gets its name only when it is complete and
//! durable; the state hash of the file's records equals that of the server. Only then does the cluster learn
//! that the dump is complete, and may free the blocks of older dumps.
//! Not here: the file format (`file`), and reading a dump back (`cli/restore`).

pub(super) mod contents;
mod directory;
pub(crate) mod file;
mod rotation;
mod verify;

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use self::contents::DumpContents;
use self::file::{DumpHeader, DumpWriter};
use super::backup::sync_dir;
use super::interrupt::unless_interrupted;
use super::long_request::{self, Unanswered};
use super::sender::{RequestSender, RetryLimit, call, require_one_cluster};
use super::status::channels;
use super::text;
use super::{Failure, Global};
use crate::config;
use crate::net::Channel;
use crate::types::NodeAddress;
use crate::wire::RpcError;
use crate::wire::dump::{BackupRequest, DumpReply, DumpRequest};
use crate::wire::message::{MetaReply, MetaRequest};

/// Longest wait for one block of the copy.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Blocks requested at the same time: about 2 MiB in flight.
const IN_FLIGHT: usize = 8;
/// How many times each server is tried.
const ROUNDS: usize = 2;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs dump /backup/pohmelfs-$(date +%F).dump
  pohmelfs dump --rotate 24 /backup                 keeps the newest 24 dumps there
  pohmelfs dump --from host2:7000 metadata.dump     asks this server, leader or not
  pohmelfs dump --from host2:7000 --as-it-is last.dump    when all other servers are lost for good
  pohmelfs dump --directory /var/lib/pohmelfs/meta-1 last.dump  from a server that does not start
  pohmelfs dump - | ssh vault 'cat > metadata.dump'
  pohmelfs dump --verify metadata.dump              with a cluster, also looks for the blocks

A dump contains names, attributes, small files, and where the blocks of larger files are. The blocks themselves stay on the \
data servers. `pohmelfs restore` makes a new metadata cluster from a dump. Exit codes: 0 the dump is complete, 1 it is not, \
2 wrong arguments.")]
pub(super) struct DumpArgs {
    /// The file to write, or `-` for standard output. An existing file is replaced once the new one is
    /// complete. The dump of another cluster is kept as FILE.cluster-ID
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Ask only this metadata server, HOST:PORT
    #[arg(long, value_name = "ADDRESS", conflicts_with = "verify")]
    from: Option<String>,
    /// Dump this server's state without a quorum. Use this if the other servers are
    /// lost for good: the last changes before the loss may be missing
    #[arg(long, requires = "from")]
    as_it_is: bool,
    /// Read the directory of a stopped metadata server, even a damaged one, and change nothing there. Needs
    /// no cluster, but room for a copy of the state next to FILE
    #[arg(long, value_name = "DIR", conflicts_with_all = ["from", "verify"])]
    directory: Option<PathBuf>,
    /// FILE is a directory: add a dump to it, and keep this many of this cluster. Fails if it has no files
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["as_it_is", "directory", "verify"])]
    rotate: Option<NonZeroUsize>,
    /// Read a dump, verify all its checksums, and say what it contains. If a cluster answers, also say
    /// whether its blocks still exist; the exit code is only about the file
    #[arg(long)]
    verify: bool,
    /// Print the contents as JSON
    #[arg(long)]
    json: bool,
}

/// Why an attempt to copy from one server failed.
enum Failed {
    /// The server has not begun, so the next one may be asked.
    NotBegun(RpcError),
    /// The server has failed in the middle. The operator decides whether another one should try.
    Here(String),
    /// Another attempt would fail too, whichever server is asked.
    Everywhere(Failure),
}

impl From<io::Error> for Failed {
    fn from(e: io::Error) -> Self {
        // Unlike in other commands, a closed pipe is an error here, because the reader got only a part of the
        // dump.
        Self::Everywhere(Failure::new(format!(
            "the dump cannot be written: {e}; what was written so far is not usable: solve that problem, and run the command again"
        )))
    }
}

pub(super) async fn run(global: &Global, args: &DumpArgs) -> Result<ExitCode, Failure> {
    if args.verify {
        if args.file == Path::new("-") {
            return Err(Failure::usage("--verify reads a file, not standard input: give its name"));
        }
        verify::run(global, &args.file, args.json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(directory) = &args.directory {
        let mut target = Target::new(&args.file)?;
        let out = target.open()?;
        let contents =
            unless_interrupted(directory::dump(directory, target.temporary.as_deref(), out)).await??;
        target.admit(&contents)?;
        target.keep()?;
        return report(args, &target.file, &contents, Some("no running cluster knows of it"));
    }
    let servers = match &args.from {
        Some(address) => {
            config::check_address("--from", address, false).map_err(Failure::usage)?;
            vec![NodeAddress(address.clone())]
        }
        None => global.servers()?,
    };
    let mut target =
        if args.rotate.is_some() { Target::rotating(&args.file).await? } else { Target::new(&args.file)? };
    let channels = channels(&servers, global.key()?.as_ref());
    require_one_cluster(&channels, &[]).await?;
    let advice = "no metadata server could send a complete dump; nothing was written. If a majority of the \
                  servers is lost for good, `--from SERVER --as-it-is` dumps the state of one that is left";
    let mut sender = RequestSender::new(RetryLimit::Rounds(ROUNDS), advice);
    loop {
        let (address, channel) = sender.target(&channels)?;
        // After a signal, dropping `target` removes the incomplete file.
        match unless_interrupted(attempt(channel, args.as_it_is, &mut target)).await? {
            Ok((contents, unprotected)) => {
                if let Some(count) = args.rotate {
                    rotation::prune(&target.file, &contents, count.get())?;
                }
                return report(args, &target.file, &contents, unprotected.as_deref());
            }
            Err(Failed::NotBegun(error)) => sender.failed(&channels, &error).await?,
            Err(Failed::Here(reason)) if target.is_untouched() => {
                return Err(Failure::new(format!(
                    "{address}: {reason}; nothing was written: run the command again, or ask another server with --from"
                )));
            }
            Err(Failed::Here(reason)) => {
                return Err(Failure::new(format!(
                    "{address}: {reason}; standard output has only a part of the dump, which is not usable: run the command again"
                )));
            }
            Err(Failed::Everywhere(failure)) => return Err(failure),
        }
    }
}

/// Says what a complete dump contains. `unprotected` is the reason if the cluster may not retain its blocks.
fn report(
    args: &DumpArgs,
    file: &Path,
    contents: &DumpContents,
    unprotected: Option<&str>,
) -> Result<ExitCode, Failure> {
    let mut value = contents.json();
    value["protected"] = json!(unprotected.is_none());
    // If the dump goes to standard output, the summary goes to standard error.
    match (file == Path::new("-"), args.json) {
        (true, true) => {
            writeln!(io::stderr(), "{value}")?;
            return Ok(ExitCode::SUCCESS);
        }
        (true, false) => io::stderr().write_all(contents.words().as_bytes())?,
        (false, true) => {
            value["file"] = json!(file.display().to_string());
            let mut out = text::Out::new();
            out.json(&value)?;
            out.end()?;
        }
        (false, false) => text::print(&contents.words())?,
    }
    if let Some(reason) = unprotected {
        text::complain(&format!(
            "warning: the dump is complete, but its blocks are not protected for certain: {reason}. If the \
             cluster goes on, it may free blocks that this dump needs: keep the older dumps, and dump again"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// The destination of a dump.
struct Target {
    file: PathBuf,
    rotates: bool,
    /// The path that the dump is written to until it is complete. `None`: the dump goes to standard output.
    temporary: Option<PathBuf>,
    begun: bool,
}

impl Target {
    fn new(file: &Path) -> Result<Self, Failure> {
        if file == Path::new("-") {
            return Ok(Self { file: file.into(), rotates: false, temporary: None, begun: false });
        }
        let name = if file.is_dir() { None } else { file.file_name() };
        let name = name.ok_or_else(|| {
            Failure::usage(format!("{} is not a file name: name the file to write", file.display()))
        })?;
        // The final rename would put the dump in the place of a device or a pipe.
        if file.exists() && !file.is_file() {
            return Err(Failure::usage(format!(
                "{} is not a regular file: name a file, or `-` for standard output",
                file.display()
            )));
        }
        let mut temporary = name.to_owned();
        temporary.push(format!(".{}.tmp", std::process::id()));
        Ok(Self {
            file: file.into(),
            rotates: false,
            temporary: Some(file.with_file_name(temporary)),
            begun: false,
        })
    }

    async fn rotating(dir: &Path) -> Result<Self, Failure> {
        let mut target = Self::new(&rotation::next_in(dir).await?)?;
        target.rotates = true;
        Ok(target)
    }

    /// Settles the name of a complete dump. Fails if it would displace one that it cannot stand in for.
    fn admit(&mut self, contents: &DumpContents) -> Result<(), Failure> {
        if self.rotates {
            self.file = rotation::destination(&self.file, contents)?;
        }
        if self.temporary.is_some() { rotation::make_way(&self.file, contents) } else { Ok(()) }
    }

    fn is_untouched(&self) -> bool {
        self.temporary.is_some() || !self.begun
    }

    /// Opens standard output, or an empty temporary file.
    fn open(&mut self) -> io::Result<Output> {
        self.begun = true;
        let Some(path) = &self.temporary else { return Ok(Output::Stdout(io::stdout())) };
        // A dump contains names and the contents of small files, so only its owner may read it.
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        Ok(Output::File(file.map_err(named)?))
    }

    /// Gives the dump its final name, durably. Returns false if the dump went into a pipe or a device: then
    /// nobody here knows whether it is stored.
    fn keep(&mut self) -> Result<bool, Failure> {
        let failed = |e: io::Error| Failure::new(format!("{}: {e}", self.file.display()));
        let Some(temporary) = &self.temporary else {
            let out = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
            let is_file = out.metadata().map_err(failed)?.is_file();
            return if is_file { out.sync_all().map(|()| true).map_err(failed) } else { Ok(false) };
        };
        std::fs::rename(temporary, &self.file).map_err(failed)?;
        let parent = self.file.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_dir(parent.unwrap_or(Path::new("."))).map_err(failed)?;
        self.temporary = None;
        Ok(true)
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Some(temporary) = self.temporary.take()
            && self.begun
            && let Err(e) = std::fs::remove_file(&temporary)
            && e.kind() != io::ErrorKind::NotFound
        {
            text::complain(&format!(
                "cannot remove {}, which is no longer needed: {e}; remove it by hand",
                temporary.display()
            ));
        }
    }
}

enum Output {
    File(File),
    Stdout(io::Stdout),
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::File(file) => file.write(bytes),
            Self::Stdout(out) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::File(file) => file.sync_all(),
            Self::Stdout(out) => out.flush(),
        }
    }
}

/// Fetches the state from one server, and writes the dump. Also returns the reason if the cluster may not
/// retain the blocks of the dump.
async fn attempt(
    channel: &Channel,
    as_it_is: bool,
    target: &mut Target,
) -> Result<(DumpContents, Option<String>), Failed> {
    let begin = if as_it_is { DumpRequest::BeginAsIs } else { DumpRequest::Begin };
    let request = MetaRequest::Dump(begin);
    let begun = match Box::pin(long_request::ask(channel, &request, "the server copies its state")).await {
        Ok(MetaReply::Dump(begun)) => begun,
        Ok(other) => return Err(unexpected(&other)),
        Err(Unanswered::NotBegun(error) | Unanswered::StoreFailed(error)) => {
            return Err(Failed::NotBegun(error));
        }
        Err(Unanswered::Interrupted(why)) => return Err(Failed::Here(why)),
    };
    let (dump, stamp, block_count) = match begun {
        DumpReply::Begun { dump, stamp, block_count } => (dump, stamp, block_count),
        DumpReply::TooMany => {
            let reason = "it is busy with other dumps".into();
            return Err(Failed::NotBegun(RpcError::NotReady { reason }));
        }
        other => return Err(unexpected(&other)),
    };
    let header = DumpHeader { stamp, program: env!("CARGO_PKG_VERSION").to_owned() };
    let writing = async {
        let contents = copy(channel, dump, block_count, header, target.open()?).await?;
        target.admit(&contents).map_err(Failed::Everywhere)?;
        let is_durable = target.keep().map_err(Failed::Everywhere)?;
        if as_it_is {
            return Ok((contents, Some("with --as-it-is, no leader hears of the dump".into())));
        }
        Ok((contents, confirm(channel, BackupRequest::Written { dump, is_durable }).await.err()))
    };
    let written = writing.await;
    // If this request is lost, the server drops its copy of the state without being asked.
    drop(ask(channel, DumpRequest::End { dump }).await);
    written
}

/// Tells the cluster that the dump is written. Fails unless the cluster confirms that it retains the blocks.
async fn confirm(channel: &Channel, written: BackupRequest) -> Result<(), String> {
    let answer = call(channel, &MetaRequest::Backup(written), BLOCK_TIMEOUT).await;
    answer.map(drop).map_err(|error| format!("the cluster has not confirmed the dump ({error})"))
}

async fn copy(
    channel: &Channel,
    dump: u64,
    block_count: u32,
    header: DumpHeader,
    out: Output,
) -> Result<DumpContents, Failed> {
    let mut writer = DumpWriter::new(BufWriter::with_capacity(1 << 20, out), &header)?;
    let mut contents = DumpContents::new(header);
    let bar = super::progress::things(Some(block_count.into()), "parts");
    let asked = (0..block_count).map(|number| async move {
        match ask(channel, DumpRequest::Block { dump, number }).await? {
            DumpReply::Block(packed) => Ok::<Bytes, Failed>(packed),
            DumpReply::Unknown => {
                Err(Failed::Here("the server no longer has the dump: was the server restarted?".into()))
            }
            other => Err(unexpected(&other)),
        }
    });
    let mut blocks = stream::iter(asked).buffered(IN_FLIGHT);
    while let Some(packed) = blocks.try_next().await? {
        for (key, value) in &writer.block(&packed)? {
            contents.add(key, value).map_err(|e| Failed::Everywhere(Failure::new(e)))?;
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    contents.len = writer.finish()?.1;
    Ok(contents)
}

async fn ask(channel: &Channel, request: DumpRequest) -> Result<DumpReply, Failed> {
    match call(channel, &MetaRequest::Dump(request), BLOCK_TIMEOUT).await {
        Ok(MetaReply::Dump(reply)) => Ok(reply),
        Ok(other) => Err(unexpected(&other)),
        Err(e) => Err(Failed::Here(e.to_string())),
    }
}

fn unexpected(reply: &impl std::fmt::Debug) -> Failed {
    let mut text = format!("unexpected answer {reply:?}");
    text.truncate(text.floor_char_boundary(200));
    Failed::Here(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_gets_its_name_only_when_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("metadata.dump");
        std::fs::write(&file, "yesterday's").unwrap();
        let names = || std::fs::read_dir(dir.path()).unwrap().count();
        let mut target = Target::new(&file).unwrap();
        target.open().unwrap().write_all(b"half").unwrap();
        assert_eq!(names(), 2);
        drop(target);
        assert_eq!((names(), std::fs::read(&file).unwrap()), (1, b"yesterday's".to_vec()));
        let mut target = Target::new(&file).unwrap();
        let mut out = target.open().unwrap();
        out.write_all(b"today's").unwrap();
        out.flush().unwrap();
        target.keep().unwrap();
        assert_eq!((names(), std::fs::read(&file).unwrap()), (1, b"today's".to_vec()));
        assert!(Target::new(dir.path()).is_err());
    }
}
