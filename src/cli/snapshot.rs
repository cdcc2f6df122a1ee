//! `pohmelfs snapshot`: takes, lists, holds and removes snapshots, and sets their schedules.
//!
//! Not here: `diff` and `rollback` (`backup`).

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::backup::{doubt, trees};
use super::connect::connect;
use super::snapshot_path::SnapshotPath;
use super::text::{self, Out};
use super::{Failure, Global, control, progress};
use crate::client::{Client, ClientOptions};
use crate::meta::calendar;
use crate::mount::control::ControlOp;
use crate::runtime;
use crate::types::Timestamp;
use crate::types::snapshots::{Period, Snapshot, Which};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs snapshot create /home monday
  pohmelfs snapshot schedule /home --hourly 24 --daily 30
  cp /mnt/home/ann/.snapshot/monday/text .

Paths are those in the cluster.")]
pub(super) struct SnapshotArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Take a snapshot of a directory tree
    #[command(after_help = "\
Examples:
  pohmelfs snapshot create /home monday
  pohmelfs snapshot create /db@nightly --strict")]
    Create {
        /// The directory, or DIR@NAME
        dir: PathBuf,
        /// The name [default: date and time in UTC]
        name: Option<String>,
        /// Fail, and keep no snapshot, unless all mounts have stored their writes
        #[arg(long)]
        strict: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List snapshots, and what each one keeps
    #[command(
        visible_alias = "list",
        after_help = "\
Examples:
  pohmelfs snapshot ls /home
  pohmelfs snapshot ls /mnt/home/ann    without a key: those in its .snapshot

KEEPS and RECORDS count what was changed or removed between a snapshot and the next one."
    )]
    Ls {
        /// The directory [default: all]
        dir: Option<PathBuf>,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Remove snapshots
    #[command(after_help = "\
Examples:
  pohmelfs snapshot rm /home@monday")]
    Rm {
        #[command(flatten)]
        chosen: Chosen,
        /// Also remove scheduled snapshots and those of other users; needs an admin's key
        #[arg(long, short)]
        force: bool,
    },
    /// Protect snapshots from removal; needs an admin's key
    #[command(after_help = "\
Examples:
  pohmelfs snapshot hold /home@monday
  pohmelfs snapshot hold /home@monday --release")]
    Hold {
        #[command(flatten)]
        chosen: Chosen,
        /// Release held snapshots
        #[arg(long)]
        release: bool,
    },
    /// Show or set the schedule of automatic snapshots
    Schedule(ScheduleArgs),
    /// List what has changed since a snapshot
    Diff(trees::DiffArgs),
    /// Roll a directory back to a snapshot
    Rollback(trees::RollbackArgs),
}

#[derive(Clone, Debug, Args)]
struct Chosen {
    /// The snapshots
    #[arg(required = true, value_name = "DIR@NAME", value_parser = SnapshotPath::parser())]
    snapshots: Vec<SnapshotPath>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs snapshot schedule                         shows all schedules
  pohmelfs snapshot schedule /home --hourly 24 --daily 30
  pohmelfs snapshot schedule /db --every 15m --keep 8
  pohmelfs snapshot schedule /db --off

Periods that are not given stay as they are. A count of 0 ends a period; its snapshots stay.")]
struct ScheduleArgs {
    /// The directory
    dir: Option<PathBuf>,
    /// Number of hourly snapshots to keep
    #[arg(long, value_name = "COUNT", requires = "dir")]
    hourly: Option<u16>,
    /// Number of daily snapshots to keep
    #[arg(long, value_name = "COUNT", requires = "dir")]
    daily: Option<u16>,
    /// Number of weekly snapshots to keep
    #[arg(long, value_name = "COUNT", requires = "dir")]
    weekly: Option<u16>,
    /// Number of monthly snapshots to keep, one every 30 days
    #[arg(long, value_name = "COUNT", requires = "dir")]
    monthly: Option<u16>,
    /// A custom period, such as 15m
    #[arg(long, value_name = "TIME", value_parser = text::period, requires_all = ["dir", "keep"])]
    every: Option<Duration>,
    /// Number of snapshots to keep for the custom period
    #[arg(long, value_name = "COUNT", requires = "every")]
    keep: Option<u16>,
    /// Turn the schedule off
    #[arg(long, requires = "dir", conflicts_with_all = ["hourly", "daily", "weekly", "monthly", "every"])]
    off: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(global: &Global, args: &SnapshotArgs) -> Result<ExitCode, Failure> {
    if let (true, Command::Ls { dir, json }) = (global.via_mount, &args.command) {
        let all: Vec<Snapshot> = control::send(&control::real(dir.as_deref())?, ControlOp::Snapshots).await?;
        return text::end(list(&all, *json), ExitCode::SUCCESS);
    }
    let client = connect(global, ClientOptions::default()).await?;
    let done = Box::pin(dispatch(&client, &args.command)).await;
    client.close().await;
    done
}

async fn dispatch(client: &Client, command: &Command) -> Result<ExitCode, Failure> {
    let said = match command {
        Command::Create { dir, name, strict, json } => {
            say("Took", &create(client, dir, name.as_deref(), *strict).await?, *json)
        }
        Command::Ls { dir: Some(dir), json } => {
            let said = list(&client.snapshots(dir).await?, *json);
            if !json {
                note_those_above(client, dir).await;
            }
            said
        }
        Command::Ls { dir: None, json } => list(&client.all_snapshots().await?, *json),
        Command::Rm { chosen, force } => {
            let mut said = Ok(());
            for snapshot in chosen.find(client).await? {
                let done = if *force {
                    client.force_remove_snapshot(&snapshot).await
                } else {
                    client.remove_snapshot(&snapshot).await
                };
                done.map_err(|error| error.at(title(&snapshot)))?;
                said = said.and(say("Removed", &snapshot, chosen.json));
            }
            said
        }
        Command::Hold { chosen, release } => {
            let mut said = Ok(());
            for mut snapshot in chosen.find(client).await? {
                snapshot.is_held = !release;
                client
                    .hold_snapshot(&snapshot, !release)
                    .await
                    .map_err(|error| error.at(title(&snapshot)))?;
                said = said.and(say(if *release { "Released" } else { "Holding" }, &snapshot, chosen.json));
            }
            said
        }
        Command::Schedule(args) => schedule(client, args).await,
        Command::Diff(args) => return trees::diff(client, args).await,
        Command::Rollback(args) => return trees::rollback(client, args).await,
    };
    text::end(said, ExitCode::SUCCESS)
}

impl Chosen {
    /// All are looked up first, so that a wrong name changes nothing.
    async fn find(&self, client: &Client) -> Result<Vec<Snapshot>, Failure> {
        let mut found = Vec::new();
        for SnapshotPath { dir, name } in &self.snapshots {
            found.push(client.snapshot(dir, name).await?);
        }
        Ok(found)
    }
}

async fn create(
    client: &Client,
    dir: &Path,
    name: Option<&str>,
    is_strict: bool,
) -> Result<Snapshot, Failure> {
    let has_at = dir.as_os_str().as_encoded_bytes().contains(&b'@');
    let SnapshotPath { dir, name } = match name {
        Some(name) => SnapshotPath { dir: dir.into(), name: name.into() },
        None if has_at && client.stat(dir).await.is_err() => {
            SnapshotPath::parse(dir.as_os_str()).map_err(Failure::new)?
        }
        None => {
            let now = calendar::utc(runtime::wall_clock());
            SnapshotPath { dir: dir.into(), name: now.strftime("%Y-%m-%d-%H%M%S").to_string() }
        }
    };
    let snapshot =
        progress::waiting("waiting for the mounts", Box::pin(client.create_snapshot(dir, &name))).await?;
    if let Some(doubt) = doubt(&snapshot) {
        if is_strict {
            client.remove_snapshot(&snapshot).await?;
            return Err(Failure::new(format!("no snapshot was kept, because it {doubt}")));
        }
        text::complain(&format!("the snapshot {doubt}"));
    }
    Ok(snapshot)
}

fn title(snapshot: &Snapshot) -> String {
    text::shown(format!("{}@{}", snapshot.path, snapshot.name).as_bytes())
}

fn object(snapshot: &Snapshot) -> Value {
    json!({
        "path": snapshot.path,
        "name": snapshot.name,
        "number": snapshot.number,
        "id": format!("{:032x}", snapshot.id),
        "inode": snapshot.dir.0,
        "taken": snapshot.taken.to_string(),
        "uid": snapshot.uid,
        "period_seconds": snapshot.period_secs,
        "held": snapshot.is_held,
        "backup": snapshot.is_backup,
        "silent": snapshot.silent,
        "kept_bytes": snapshot.kept_bytes,
        "kept_records": snapshot.kept_records,
    })
}

fn say(verb: &str, snapshot: &Snapshot, as_json: bool) -> Result<(), Failure> {
    text::print(&if as_json {
        format!("{}\n", object(snapshot))
    } else {
        format!("{verb} {}\n", title(snapshot))
    })
}

/// The snapshots of directories above `dir` stay out of its list, because scripts remove what it names. This
/// is only a hint, so its errors do not fail the command.
async fn note_those_above(client: &Client, dir: &Path) {
    if let Ok(attr) = client.stat(dir).await
        && let Ok(all) = client.list_snapshots(Which::Showing(attr.inode), None).await
        && let Some(newest) = all.into_iter().rfind(|snapshot| snapshot.dir != attr.inode)
    {
        let newest = title(&newest);
        text::note(&format!(
            "pohmelfs: snapshots of directories above also contain it; the newest is {newest}\n"
        ));
    }
}

fn list(snapshots: &[Snapshot], as_json: bool) -> Result<(), Failure> {
    let mut out = Out::new();
    if as_json {
        snapshots.iter().try_for_each(|snapshot| out.json(&object(snapshot)))?;
        return out.end();
    }
    writeln!(out, "{:<25} {:>11} {:>8}  SNAPSHOT", "TAKEN", "KEEPS", "RECORDS")?;
    for snapshot in snapshots {
        let taken = text::time(snapshot.taken);
        let size = text::size(snapshot.kept_bytes, false);
        write!(out, "{taken} {size:>11} {:>8}  {}", snapshot.kept_records, title(snapshot))?;
        let doubt = doubt(snapshot);
        for note in
            [snapshot.is_held.then_some("held"), snapshot.is_backup.then_some("backup"), doubt.as_deref()]
                .iter()
                .flatten()
        {
            write!(out, " ({note})")?;
        }
        writeln!(out)?;
    }
    out.end()
}

async fn schedule(client: &Client, args: &ScheduleArgs) -> Result<(), Failure> {
    let named = Period::WORDS.iter().zip([args.hourly, args.daily, args.weekly, args.monthly]);
    let named = named.filter_map(|((_, secs), keep)| Some((Duration::from_secs((*secs).into()), keep?)));
    let given =
        Vec::from_iter(named.chain(args.every.zip(args.keep)).map(|(every, keep)| Period::new(every, keep)));
    let mut schedules = client.snapshot_schedules().await?;
    if let Some(dir) = &args.dir {
        let inode = client.stat(dir).await?.inode;
        if args.off || !given.is_empty() {
            let old =
                schedules.iter().filter(|old| old.dir == inode && !args.off).flat_map(|old| &old.periods);
            let old = old.map(|(old, _)| old).filter(|old| given.iter().all(|new| new.secs != old.secs));
            let mut periods = Vec::from_iter(old.chain(&given).filter(|period| period.keep > 0).copied());
            periods.sort_by_key(|period| period.secs);
            client.set_snapshot_schedule(dir, &periods).await?;
            schedules = client.snapshot_schedules().await?;
        }
        schedules.retain(|schedule| schedule.dir == inode);
    }
    let mut out = Out::new();
    if schedules.is_empty() && !args.json {
        writeln!(out, "No schedule.")?;
    }
    for schedule in &schedules {
        if args.json {
            let period = |(period, due): &(Period, Timestamp)| json!({ "seconds": period.secs, "keep": period.keep, "due": due.to_string() });
            let periods = Vec::from_iter(schedule.periods.iter().map(period));
            out.json(&json!({ "path": schedule.path, "inode": schedule.dir.0, "periods": periods }))?;
            continue;
        }
        for (period, due) in &schedule.periods {
            let path = text::shown(schedule.path.as_bytes());
            writeln!(out, "{path}: {}, keeps {}, next at {}", period.word(), period.keep, text::time(*due))?;
        }
    }
    out.end()
}
