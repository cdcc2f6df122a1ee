//! The commands that set a mirror up, change its roles, show it, and end it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;

use serde_json::{Value, json};

use super::locks::{LockSession, MirrorTurn};
use super::other_side::OtherSide;
use super::{SwitchArgs, ends_at, find_end};
use crate::cli::backup::common::{showing, warn_of_versions};
use crate::cli::backup::trees::{json_of, line_of};
use crate::cli::{Failure, text};
use crate::client::backup::Progress;
use crate::client::backup::mirror::{Mirror, Unsent};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::Timestamp;
use crate::types::mirrors::{MirrorEnd, MirrorRole};

/// What each cluster needs of its own.
const STAYS_BEHIND: &str = "quotas, storage policies, the trash, snapshots and their schedules, keys, file locks; \
                            and of S3: access keys, bucket policies, public-read, lifecycle rules, old \
                            versions, object locks";
/// Nothing tells the new source that an owner has withdrawn one of them on the other side.
const OWN_SETTINGS: &str =
    "If the new source has bucket policies, public-read or lifecycle rules of its own, they apply now.";

/// The result for people, and as JSON.
pub(super) struct Report(Vec<String>, Value);

impl Report {
    pub(super) fn print(self, json: bool) -> Result<ExitCode, Failure> {
        let lines = self.0.iter().map(|line| text::shown(line.as_bytes()) + "\n");
        let said = if json { format!("{:#}\n", self.1) } else { lines.collect() };
        text::end(text::print(&said), ExitCode::SUCCESS)
    }
}

fn json_of_end(end: &MirrorEnd) -> Value {
    let now = runtime::wall_clock();
    json!({
        "path": end.path,
        "role": end.role.word(),
        "other_side": end.peer,
        "has_complete_round": end.complete_id.is_some(),
        "as_of_ns": end.as_of.0,
        "lag_secs": end.lag_secs(now),
        "is_superseded": end.superseded_by.is_some(),
        "alarm": end.alarm(now),
    })
}

/// To the millisecond, so that it can be compared with the log of a database.
fn moment(at: Timestamp) -> String {
    text::local(at).strftime("%F %T%.3f %z").to_string()
}

pub(super) async fn set_up(client: &Client, path: &Path, other: &OtherSide<'_>) -> Result<Report, Failure> {
    // The slash makes a file an error.
    let dir = client.stat(path.join("")).await?.inode;
    client.mirror_end(dir).await?;
    let target = other.address.to_string();
    let identity = other.identity().await?;
    let end = Mirror::new(client, dir, other).set_up(&identity, &target).await.map_err(|e| e.at(path))?;
    warn_of_versions(client, dir, path).await?;
    let lines = if end.role.sends() {
        vec![
            format!("{} is the source of a mirror, and {target} is its read-only target.", end.path),
            "`pohmelfs mirror run` sends the changes, and the unit pohmelfs-mirror@NAME runs that.".into(),
            format!("These do not travel, and the other cluster needs its own: {STAYS_BEHIND}."),
        ]
    } else {
        vec![format!("this mirror is set up already, and {} is now its target", end.path)]
    };
    Ok(Report(lines, json_of_end(&end)))
}

pub(super) async fn switch(
    session: &LockSession<'_>,
    client: &Client,
    args: &SwitchArgs,
    other: &OtherSide<'_>,
) -> Result<Report, Failure> {
    args.rate.apply_to_sending(client);
    let path = &args.pair.dir;
    let before = find_end(client, path).await?;
    let locks = session.locks_of(before.dir).await?;
    let progress = Progress::default();
    let mut mirror = Mirror::new(client, before.dir, other);
    let switching = async {
        locks.take(MirrorTurn::Round).await?;
        mirror.switch(&progress).await
    };
    let end = showing(&progress, Box::pin(switching)).await.map_err(|error| error.at(path))?;
    let start = if before.role == MirrorRole::Target { "nothing was changed" } else { "switched" };
    let lines = vec![
        format!("{start}: {} is the writable source, and {} its read-only target.", other.address, end.path),
        "`pohmelfs mirror run` on that side sends the changes back.".into(),
        format!("These have not travelled: {STAYS_BEHIND}."),
        OWN_SETTINGS.into(),
    ];
    Ok(Report(lines, json_of_end(&end)))
}

pub(super) async fn promote(client: &Client, path: &Path) -> Result<Report, Failure> {
    let before = find_end(client, path).await?;
    let end = client.promote_mirror(before.dir, path).await.map_err(|error| error.at(path))?;
    let mut json = json_of_end(&end);
    let (false, Some(round)) = (before.role.sends(), end.complete()) else {
        return Ok(Report(vec![format!("{} is the source, and is writable", end.path)], json));
    };
    // The round of a demotion is this side's own tree, and is newer than the last common one.
    let has_unsent = round.is_kept && end.as_of < round.at;
    let at = if has_unsent { end.as_of } else { round.at };
    json["moment_ns"] = at.0.into();
    let age = runtime::wall_clock().secs().saturating_sub(at.secs()).max(0);
    let state = if has_unsent {
        "has its own unsent changes, but none of its source after"
    } else {
        "equals its source at"
    };
    let lines = vec![
        format!("promoted: {} is writable, and {state} {}, {age} s ago.", end.path, moment(at)),
        "The old source stays writable if it lives: stop its users, and run `pohmelfs mirror demote` there."
            .into(),
        "If this is only a drill, demote this side instead.".into(),
        format!("These have not travelled: {STAYS_BEHIND}."),
        OWN_SETTINGS.into(),
    ];
    Ok(Report(lines, json))
}

pub(super) async fn demote(
    client: &Client,
    path: &Path,
    other: Option<&OtherSide<'_>>,
) -> Result<Report, Failure> {
    let at_path = |error: ClientError| error.at(path);
    let before = find_end(client, path).await?;
    if let Some(other) = other
        && before.role.sends()
    {
        let (_, theirs) = Mirror::new(client, before.dir, other).meet().await.map_err(at_path)?;
        if theirs.role.receives() {
            return Err(Failure::new(
                "the other side is the target, so no side would be writable: use `pohmelfs mirror switch`",
            ));
        }
    }
    if other.is_none() && before.role == MirrorRole::Source && before.superseded_by.is_none() {
        text::complain(
            "unless the other side is a source, no side stays writable: `pohmelfs mirror promote` here undoes this",
        );
    }
    let (unsent, doubtful) = client.demote_mirror(before.dir).await.map_err(at_path)?;
    if !doubtful.is_empty() {
        text::complain(&format!(
            "the side is demoted without what its mounts have not stored, and in spite of these clients: {}",
            doubtful.join("; ")
        ));
    }
    let end = find_end(client, path).await?;
    let mut json = json_of_end(&end);
    let mut lines = vec![format!(
        "{} is a read-only target. `pohmelfs mirror run` on the other side brings it up to date.",
        end.path
    )];
    let Some(Unsent { kept, sent, differences, .. }) = unsent else {
        if before.role.sends() {
            lines.push("The other side has all of its changes.".into());
        }
        return Ok(Report(lines, json));
    };
    lines.push(format!("The snapshot {}@{} keeps the tree as it is now.", end.path, kept.name));
    match &sent {
        Some(sent) if differences.is_empty() => {
            lines.push(format!("No file differs from the snapshot {}, which the other side has.", sent.name));
        }
        Some(sent) => lines.push(format!("These changes since the snapshot {} were never sent:", sent.name)),
        None => lines.push("No round is known to have arrived, so all of it may be unsent.".into()),
    }
    lines.extend(differences.iter().map(line_of));
    json["kept"] = kept.name.into();
    json["last_sent"] = sent.map(|sent| sent.name).into();
    json["unsent"] = differences.iter().map(json_of).collect();
    Ok(Report(lines, json))
}

pub(super) async fn status(client: &Client, path: Option<&Path>) -> Result<Report, Failure> {
    let ends = match path {
        Some(path) => ends_at(client, path).await?.into_iter().map(|found| found.end).collect(),
        None => client.mirror_ends().await?,
    };
    let now = runtime::wall_clock();
    let mut lines = Vec::new();
    for end in &ends {
        lines.push(format!("{}: {}, with {}", end.path, end.role.word(), end.peer));
        lines.push(match end.complete_id {
            Some(_) => {
                format!("  lag {} s: the target has all until {}", end.lag_secs(now), moment(end.as_of))
            }
            None => format!("  no complete round in the {} s since the set-up", end.lag_secs(now)),
        });
        lines.extend(end.alarm(now).map(|alarm| format!("  ALARM: {alarm}")));
    }
    if ends.is_empty() {
        lines.push("no directory is a side of a mirror: see `pohmelfs mirror setup --help`".into());
    }
    Ok(Report(lines, json!({ "mirrors": Vec::from_iter(ends.iter().map(json_of_end)) })))
}

pub(super) async fn end(client: &Client, path: &Path) -> Result<Report, Failure> {
    // The mirror of a removed source comes first, because it protects nothing.
    let found = ends_at(client, path).await?;
    let end = client.end_mirror(found[0].end.dir, path).await.map_err(|error| error.at(path))?;
    let shown = text::shown(path.as_os_str().as_bytes());
    let mut lines = vec![
        match found.len() {
            1 => format!("{shown} is no side of a mirror any more."),
            _ => format!("The mirror of a removed {shown} has ended. Another mirror with that path goes on."),
        },
        format!(
            "At the set-up, the other side was {}. End it too, unless it is in another mirror now.",
            end.peer
        ),
    ];
    if end.role != MirrorRole::Source {
        lines.push("No round was complete, so the directory may have any part of the source.".into());
    }
    Ok(Report(lines, json!({ "path": end.path, "other_side": end.peer })))
}
