//! `pohmelfs receive`: applies, verifies or unpacks streams.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde_json::json;
use tokio::fs::File;

use super::super::connect::connect;
use super::super::interrupt::unless_interrupted;
use super::super::{Failure, Global, text, versioning};
use super::common::{INCOMPLETE, outcome, print_summary, showing};
use crate::client::backup::{self, Damage, IfChanged, Progress, Unpacker};
use crate::client::{Client, ClientOptions};
use crate::types::backup_targets::tag_of;
use crate::types::snapshots::{Snapshot, Which};

const INTO_BUCKET: &str =
    "; receive all streams into a new directory, or finish a restore with `pohmelfs versioning restore`";

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs send /home@mon | ssh far pohmelfs receive /home
  pohmelfs receive /home mon.stream tue.stream
  pohmelfs receive --verify mon.stream
  pohmelfs receive --unpack ./home mon.stream tue.stream")]
pub(in super::super) struct ReceiveArgs {
    /// The target: a new or empty directory, or one that has the base of the stream
    #[arg(value_name = "DIR", required_unless_present = "verify")]
    target: Option<PathBuf>,
    /// Streams, the oldest first [default: standard input]
    #[arg(value_name = "FILE", conflicts_with_all = ["token", "abort"])]
    files: Vec<PathBuf>,
    /// If the target has changed since the base, roll it back first. A new snapshot keeps those changes
    #[arg(long, group = "mode")]
    force: bool,
    /// Keep the versions and locks of S3 buckets as files, also those of a backup, so that more streams can
    /// follow, or the copy can be removed
    #[arg(long, conflicts_with_all = ["verify", "unpack", "token", "abort"])]
    versions_as_files: bool,
    /// Only check these streams, and that none is missing between them; needs no cluster
    #[arg(long, group = "mode", value_name = "FILE", num_args = 0.., conflicts_with = "target")]
    verify: Option<Vec<PathBuf>>,
    /// DIR is a local directory; needs no cluster. The first stream must be a full one
    #[arg(long, group = "mode")]
    unpack: bool,
    /// With --unpack: keep what precedes the damage in a stream. The exit code is 3 then
    #[arg(long, requires = "unpack", conflicts_with_all = ["force", "verify", "token", "abort"])]
    salvage: bool,
    /// Print the resume token of an interrupted stream, for `pohmelfs send --resume`
    #[arg(long, group = "mode")]
    token: bool,
    /// Delete the data of an interrupted receive
    #[arg(long, group = "mode")]
    abort: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(in super::super) async fn run(global: &Global, args: &ReceiveArgs) -> Result<ExitCode, Failure> {
    let given = args.verify.as_ref().unwrap_or(&args.files);
    let files: &[PathBuf] = if given.is_empty() { &["-".into()] } else { &given[..] };
    let Some(target) = &args.target else { return verify(files, args.json).await };
    if args.unpack {
        return unless_interrupted(Box::pin(unpack(files, target, args))).await?;
    }
    let client = connect(global, ClientOptions::default()).await?;
    let received = unless_interrupted(Box::pin(receive(&client, files, target, args))).await;
    client.close().await;
    received?
}

async fn receive(
    client: &Client,
    files: &[PathBuf],
    target: &Path,
    args: &ReceiveArgs,
) -> Result<ExitCode, Failure> {
    if args.token {
        let token = client.receive_position(target).await?.to_string();
        text::print(&format!("{}\n", if args.json { json!({ "token": token }).to_string() } else { token }))?;
    } else if args.abort {
        client.abort_receive(target).await?;
        text::print(if args.json { "{\"aborted\":true}\n" } else { "" })?;
    } else {
        let if_changed = if args.force { IfChanged::RollBack } else { IfChanged::Refuse };
        let mut newest = None;
        let mut last = Progress::default();
        // The last stream that has arrived is given again, which checks that the target is unchanged.
        let passed = arrived_count(client, files, target).await.saturating_sub(1);
        for file in &files[passed..] {
            let mut input = open(file).await?;
            let progress = Progress::default();
            let work = Box::pin(client.receive_snapshot(&mut input, target, if_changed, &progress));
            let received = showing(&progress, work).await.map_err(|error| {
                let advice = if error.is_sealed() && !error.is_sealed_by_mirror() { INTO_BUCKET } else { "" };
                about(file, format!("{error}{advice}"))
            })?;
            let name = &newest.insert(received).name;
            last = progress.clone();
            print_summary(
                args.json.then(|| json!({ "snapshot": name })),
                &format!("received {name}"),
                &progress,
            )?;
        }
        let Some(copy) = newest else { return Ok(ExitCode::SUCCESS) };
        let code = outcome(&(&copy).into());
        // A stream that had arrived before has shown no step.
        let may_have_shelves = last.has_shelves() || last.totals().inodes == 0;
        // A backup is received to be restored. After other streams, more may follow, which a bucket refuses.
        if may_have_shelves && tag_of(&copy.name).is_some() && !args.versions_as_files {
            return Ok(if restore_versions(client, target, &copy).await { code } else { INCOMPLETE.into() });
        }
        if last.has_shelves() {
            text::complain(&format!("the versions of S3 objects are kept as files: {}", way_back(target)));
        }
        return Ok(code);
    }
    Ok(ExitCode::SUCCESS)
}

/// Brings back the versions and locks of a backup's buckets. False, with the reason, if some stay files.
async fn restore_versions(client: &Client, target: &Path, copy: &Snapshot) -> bool {
    let Err(why) = Box::pin(versioning::restore(client, target, Some(copy))).await else { return true };
    text::complain(&why.message);
    text::complain(&format!(
        "all files are there, but versions of S3 objects stay files: {}",
        way_back(target)
    ));
    false
}

fn way_back(target: &Path) -> String {
    format!("with an admin's key, `pohmelfs versioning restore {}` brings them back", target.display())
}

/// How many of the first streams an earlier command has received. The receive itself reports errors.
async fn arrived_count(client: &Client, files: &[PathBuf], target: &Path) -> usize {
    let Ok(dir) = client.stat(target).await else { return 0 };
    let all = client.list_snapshots(Which::Of(dir.inode), None).await.unwrap_or_default();
    let mut count = 0;
    // A pipe can be read only once.
    for file in files.iter().take_while(|file| file.as_os_str() != "-" && file.is_file()) {
        let Ok(mut input) = File::open(file).await else { break };
        let Ok(header) = backup::glance(&mut input).await else { break };
        let ids = [header.snapshot.id, header.snapshot.incomplete().id];
        if !all.iter().any(|one| ids.contains(&one.id)) {
            break;
        }
        count += 1;
    }
    count
}

async fn verify(files: &[PathBuf], json: bool) -> Result<ExitCode, Failure> {
    let mut headers = Vec::new();
    for file in files {
        let mut input = open(file).await?;
        let progress = Progress::default();
        let header =
            showing(&progress, backup::verify(&mut input, &progress)).await.map_err(|e| about(file, e))?;
        headers.push(header.clone());
        let name = header.snapshot.name;
        let taken = header.snapshot.at;
        let base = header.base.map(|base| base.name);
        let exact = text::local(taken).strftime("%FT%T%.9f%:z").to_string();
        let json = json.then(|| json!({ "snapshot": name, "taken": exact, "base": base }));
        let kind = base.map_or("full".into(), |base| format!("since {base}"));
        print_summary(json, &format!("{name} of {}, {kind}, is whole", text::time(taken)), &progress)?;
    }
    if let Some(at) = backup::gap(&headers)
        && let Some(base) = &headers[at].base
    {
        let text = format!("the stream needs the base {}, which none of these streams has", base.name);
        return Err(about(&files[at], text));
    }
    Ok(headers.iter().map(|one| &one.snapshot).max_by_key(|one| one.at).map_or(ExitCode::SUCCESS, outcome))
}

async fn unpack(files: &[PathBuf], target: &Path, args: &ReceiveArgs) -> Result<ExitCode, Failure> {
    let progress = Progress::default();
    let mut damage = None;
    let mut unpacker = Unpacker::new(target, &progress).map_err(|e| about(target, e))?;
    for file in files {
        (unpacker, damage) =
            showing(&progress, unpacker.salvage(&mut open(file).await?)).await.map_err(|e| about(file, e))?;
        let Some(Damage { cause, partial }) = &damage else { continue };
        if !args.salvage {
            return Err(about(file, format!("{cause}; --salvage keeps what comes before")));
        }
        text::complain(&about(file, cause).message);
        for (path, now) in partial {
            text::complain(&format!("{path:?} may lack bytes, and is now {now:?}"));
        }
        break;
    }
    let copy = unpacker.finish().await.map_err(|e| about(target, e))?;
    let json = args.json.then(|| json!({ "snapshot": copy.name, "damaged": damage.is_some() }));
    let extent = if damage.is_some() { " up to the damage" } else { "" };
    print_summary(json, &format!("unpacked {}{extent}", copy.name), &progress)?;
    Ok(if damage.is_some() { INCOMPLETE.into() } else { outcome(&copy) })
}

async fn open(file: &Path) -> Result<File, Failure> {
    if file != Path::new("-") {
        if file.is_dir() {
            let advice = "is a directory: name the streams of one chain in it, such as 0001-*.stream";
            return Err(about(file, advice));
        }
        File::open(file).await.map_err(|e| about(file, e))
    } else if io::stdin().is_terminal() {
        Err(Failure::usage("no stream: pipe `pohmelfs send` into this command, or name a file"))
    } else {
        Ok(text::stdin()?)
    }
}

fn about(file: &Path, error: impl std::fmt::Display) -> Failure {
    if file == Path::new("-") {
        Failure::new(error)
    } else {
        Failure::new(format!("{}: {error}", file.display()))
    }
}
