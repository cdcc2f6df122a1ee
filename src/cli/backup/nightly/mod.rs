//! `pohmelfs backup`: one more night on a target, or a comparison with it (decision 0059).
//!
//! `job` decides, from what both sides have. `streams` is a local target; `remote` is one in a cluster, for
//! which `serve` answers, in this process or behind `ssh`. A mirror reaches its other side so too.

mod address;
mod former;
mod frames;
mod job;
mod mount_points;
mod night;
mod openssh;
mod remote;
mod remote_flags;
mod retention;
pub(in crate::cli) mod serve;
mod ssh;
mod streams;
mod turns;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde_json::json;

pub(super) use self::address::Address;
use self::job::{BackupJob, BackupTarget};
use self::mount_points::MountPoints;
pub(super) use self::night::BackupFault;
pub(super) use self::remote::Remote;
pub(super) use self::remote_flags::RemoteFlags;
use self::retention::Keep;
use self::streams::Streams;
use super::common::{INCOMPLETE, outcome, summary, warn_of_lost_versions};
use crate::cli::connect::{RateLimit, connect};
use crate::cli::interrupt::unless_interrupted;
use crate::cli::{Failure, Global, local_paths, text};
use crate::client::{Client, ClientOptions};
use crate::types::InodeId;

const INSIDE: &str = "the target lies in the directory that is saved: name another one";

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs backup /home --to far:/home --keep-daily 14 --keep-monthly 12
  pohmelfs backup /home --to pohmelfs://far1:7000/home --to-key far.key
  pohmelfs backup /home --to /media/disk/home
  pohmelfs backup /home --to far:/home --compare

To restore, use `receive` as root, into a new or empty directory.
From a cluster, log in as the user who received the backup, with an ssh key that is not confined to backup-target:
  ssh far pohmelfs snapshot ls /home
  ssh far pohmelfs send /home@NAME | pohmelfs receive /home

From a local disk, give all streams with the highest first number:
  pohmelfs receive /home /media/disk/home/0003-*.stream
  pohmelfs receive --unpack ./home /media/disk/home/0003-*.stream

--unpack needs no cluster. `pohmelfs restore` is only for metadata dumps.

After an interruption, the same command continues. Without a --keep flag, all backups stay.
Exit code 3 means that the backup lacks files that could not be read, owners, or versions of S3 objects.")]
pub(in crate::cli) struct BackupArgs {
    /// The directory in this cluster
    dir: PathBuf,
    /// HOST:/DIR over ssh, pohmelfs://HOST:PORT,.../DIR, or a local directory for streams
    #[arg(long, value_name = "TARGET", value_parser = Address::parse)]
    to: Address,
    #[command(flatten)]
    keep: Keep,
    #[command(flatten)]
    rate: RateLimit,
    /// Save nothing, but compare every byte of the newest backup with its snapshot
    #[arg(long)]
    compare: bool,
    /// Roll back a target that has changed; a new snapshot keeps those changes. Also save to a local
    /// target whose disk is not mounted, for this run only
    #[arg(long)]
    force: bool,
    /// Stop expecting the disk that a local target was on, because the target has left it for good
    #[arg(long, conflicts_with = "compare", hide_short_help = true)]
    forget_disk: bool,
    #[command(flatten)]
    remote: RemoteFlags,
    /// Number of local streams per full stream [default: 30 with a --keep flag, else 1000]
    #[arg(long, value_name = "COUNT", hide_short_help = true, value_parser = clap::value_parser!(u32).range(1..=1000))]
    full_every: Option<u32>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(in crate::cli) async fn run(global: &Global, args: &BackupArgs) -> Result<ExitCode, Failure> {
    args.check()?;
    let client = connect(global, ClientOptions::default()).await?;
    args.rate.apply(&client);
    let done = Box::pin(with_target(global, &client, args)).await;
    client.close().await;
    done
}

async fn with_target(global: &Global, client: &Client, args: &BackupArgs) -> Result<ExitCode, Failure> {
    // The slash makes a file an error.
    let dir = client.stat(args.dir.join("")).await?.inode;
    let mut mount_points = None;
    if let Address::Local(target) = &args.to
        && !args.compare
    {
        Box::pin(refuse_inside(client, dir, target)).await?;
        mount_points = Box::pin(MountPoints::read(client, dir, target)).await?;
        if let Some(lost) = mount_points.as_ref().and_then(MountPoints::lost)
            && !args.forget_disk
        {
            let fact = format!("{} is not mounted, unlike at the last backup to this target", lost.display());
            if !args.force {
                return Err(Failure::new(format!(
                    "{fact}: mount the disk. To save without it, give --force for this run, or --forget-disk for good"
                )));
            }
            text::complain(&fact);
            // The next run must expect the disk again.
            mount_points = None;
        }
    }
    let mut job = BackupJob::new(client, dir, args.target(global).await?);
    let work = Box::pin(async {
        job.begin(global).await?;
        if let Some(mount_points) = mount_points {
            mount_points.remember(client, dir).await?;
        }
        if args.compare { compare(&job, args).await } else { save(&mut job, args).await }
    });
    let done = unless_interrupted(work).await;
    job.close().await;
    done?
}

/// Through a mount, each backup would save the earlier ones again.
async fn refuse_inside(client: &Client, dir: InodeId, target: &Path) -> Result<(), Failure> {
    let target = Path::new(".").join(target);
    let nearest = target.ancestors().find(|path| path.exists()).unwrap_or(&target);
    let Some(shown) = local_paths::in_cluster(client, nearest).await else { return Ok(()) };
    for above in shown.ancestors() {
        if client.stat(above).await.is_ok_and(|attr| attr.inode == dir) {
            return Err(Failure::new(INSIDE));
        }
    }
    Ok(())
}

async fn save(job: &mut BackupJob<'_>, args: &BackupArgs) -> Result<ExitCode, Failure> {
    let (saved, mut pruned) = Box::pin(job.save(&args.keep)).await?;
    let name = &saved.copy.name;
    let mut missing = Vec::new();
    for (path, reason) in saved.progress.unreadable() {
        let path = args.dir.join(path);
        let mut one = json!({ "reason": reason });
        let path = path.as_os_str().as_encoded_bytes();
        text::complain(&format!("{} is not saved: {reason}", text::shown(path)));
        text::put_path(&mut one, path);
        missing.push(one);
    }
    let unpruned =
        |fault: BackupFault| Failure::new(format!("saved {name}, but cannot prune: {}", fault.message));
    pruned.extend(Box::pin(job.prune(&args.keep)).await.map_err(unpruned)?);
    let lacks_versions = warn_of_lost_versions(&saved.progress);
    let is_complete = !saved.copy.is_incomplete() && !saved.lacks_attributes && !lacks_versions;
    let json = args.json.then(|| {
        json!({
            "snapshot": name, "base": saved.base, "complete": is_complete, "missing": missing, "pruned": pruned,
        })
    });
    let kind = saved.base.as_ref().map_or("in full".into(), |base| format!("since {base}"));
    let mut lines = summary(json, &format!("saved {name} {kind}"), &saved.progress);
    if !args.json {
        lines.extend(pruned.iter().map(|name| format!("pruned {name}\n")));
    }
    let code = outcome(&saved.copy);
    if saved.lacks_attributes {
        text::complain(&format!("{name} lacks owners or attributes: receive as root on the target"));
    }
    text::end(text::print(&lines), if is_complete { code } else { INCOMPLETE.into() })
}

async fn compare(job: &BackupJob<'_>, args: &BackupArgs) -> Result<ExitCode, Failure> {
    let (copy, differences) = Box::pin(job.compare()).await?;
    let mut differences = differences.peekable();
    let is_equal = differences.peek().is_none();
    // There may be a difference for every file, so each is printed as it comes.
    let print = || {
        let mut out = text::Out::new();
        if args.json {
            write!(out, r#"{{"complete":{},"differences":["#, !copy.is_incomplete())?;
            for (at, line) in differences.enumerate() {
                write!(out, "{}{}", if at == 0 { "" } else { "," }, json!(line?))?;
            }
            writeln!(out, r#"],"snapshot":{}}}"#, json!(copy.name))?;
        } else if is_equal {
            writeln!(out, "{} is equal on both sides", copy.name)?;
        } else {
            differences.try_for_each(|line| writeln!(out, "{}", line?))?;
        }
        out.end()
    };
    text::end(print(), if is_equal { outcome(&copy) } else { ExitCode::FAILURE })
}

impl BackupArgs {
    fn check(&self) -> Result<(), Failure> {
        let is_local = matches!(self.to, Address::Local(_));
        self.remote.check(&self.to)?;
        for (is_wrong, text) in [
            (self.forget_disk && !is_local, "--forget-disk needs a local target"),
            (self.full_every.is_some() && !is_local, "--full-every needs a local target"),
        ] {
            if is_wrong {
                return Err(Failure::usage(text));
            }
        }
        Ok(())
    }

    async fn target(&self, global: &Global) -> Result<BackupTarget, Failure> {
        if let Address::Local(dir) = &self.to {
            let full_every = self.full_every.unwrap_or(if self.keep.is_all() { 1000 } else { 30 });
            let streams =
                Streams::lock(dir, full_every, !self.compare).map_err(|e| BackupFault::at(dir, e))?;
            return Ok(BackupTarget::Streams(streams));
        }
        let transport = self.remote.transport(global, &self.to, self.rate).await?;
        Ok(BackupTarget::Remote(Remote::new(transport, self.force)))
    }
}
