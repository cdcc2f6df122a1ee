//! Decides whether an existing copy is up to date under `--update`, and what it needs otherwise.
//!
//! This is rsync's quick check, by size and mtime, with a test of the ctime added. The quick check alone
//! misses a file that a program has changed and then given its old mtime.
//!
//! Holds: the bytes of a copy are trusted only if it has the size and mtime of its source, and is younger
//! than the source's ctime. Otherwise they are compared. No program can set a ctime back.

use super::job::{Copier, CopyJob, Need, Pair};
use super::side::{CopyRoute, Side, Stat};
use crate::client::ClientError;
use crate::types::{FileKind, Timestamp};

/// The units in which filesystems store times, in nanoseconds.
const TIME_UNITS: [i64; 5] = [100, 1000, 1_000_000, 10_000_000, Timestamp::NANOS];
/// The times of FAT begin with 1980, in local time. This second is a day later.
const FAT_EPOCH_MAX: i64 = 315_619_200;

/// `may_change` is false if the copy has names that are not those of its source.
pub async fn need(
    job: &CopyJob<'_, impl Copier>,
    pair: &Pair,
    may_change: bool,
) -> Result<Need, ClientError> {
    let Pair { route, source, old, .. } = pair;
    let Some(old) = old.as_ref().filter(|old| old.basic.kind == source.basic.kind) else {
        return Ok(Need::Copy);
    };
    let at_most = if source.is_dir() { Need::Attributes } else { Need::Copy };
    if !job.flags.update || (source.is_file() && source.size != old.size) {
        return Ok(at_most);
    }
    match Box::pin(compare(job, route, source, old, may_change)).await {
        // A new copy mends the target, or reports what is wrong with the source.
        Err(error) if !error.is_outage() => Ok(at_most),
        compared => compared,
    }
}

async fn compare(
    job: &CopyJob<'_, impl Copier>,
    route: &CopyRoute,
    source: &Stat,
    old: &Stat,
    may_change: bool,
) -> Result<Need, ClientError> {
    let CopyJob { copier, keeper, flags, .. } = *job;
    let from = copier.source();
    let to = copier.target();
    let wanted = from.attributes(route, source).await?;
    let found = to.attributes(route, old).await?;
    let wanted = keeper.changing(&wanted, &found);
    let is_younger = old.ctime >= source.settles_at();
    let has_time = found.mtime == wanted.mtime || (is_younger && is_rounded(found.mtime, wanted.mtime));
    let is_alike = match copier.is_on_fat(old) {
        true => is_same_on_fat(found.mtime, wanted.mtime) && keeper.has_rights_but_mode(&wanted, &found),
        false => has_time && keeper.has_rights(&wanted, &found),
    };
    let unless = |is_same, need| if is_same { Need::Nothing } else { need };
    let need = match wanted.kind {
        FileKind::Dir => unless(is_alike, Need::Attributes),
        FileKind::Symlink if is_alike => {
            unless(from.read_link(route, source).await? == to.read_link(route, old).await?, Need::Copy)
        }
        FileKind::File => {
            let owns = keeper.owns(found.uid);
            // Setuid and setgid go only to bytes that nobody else could write.
            let is_usable = is_alike || (may_change && owns && wanted.mode & 0o6000 == 0);
            let is_trusted = has_time && is_younger && !flags.checksum;
            match is_usable && (is_trusted || Box::pin(copier.has_same_bytes(route, source, old)).await) {
                true if is_alike => unless(is_younger || !owns, Need::Stamp),
                true => Need::Attributes,
                false => Need::Copy,
            }
        }
        _ => unless(is_alike && source.rdev == old.rdev, Need::Copy),
    };
    // Each pass tells what the copy lacks. A directory counts when it gets its attributes.
    let lacks_owner = keeper.preserves && (found.uid, found.gid) != (wanted.uid, wanted.gid);
    let is_narrower =
        keeper.is_bound(&wanted, &found) && wanted.mode & !found.mode != 0 && !copier.is_on_fat(old);
    if need == Need::Nothing && is_narrower {
        keeper.count(&wanted, found.uid, found.gid, found.mode);
    } else if need == Need::Nothing && (lacks_owner || wanted.mode_without_foreign_list.is_some()) {
        if source.is_dir() && keeper.owns(found.uid) && !flags.dry_run {
            return Ok(Need::Stamp);
        }
        keeper.count(&wanted, found.uid, found.gid, found.mode);
    }
    Ok(need)
}

/// True if a filesystem with coarser times would store `exact` as `stored`.
fn is_rounded(stored: Timestamp, exact: Timestamp) -> bool {
    TIME_UNITS.iter().any(|unit| exact.0.checked_sub(exact.0.rem_euclid(*unit)) == Some(stored.0))
}

/// True if FAT, which counts in steps of two seconds, may store `exact` as `stored`.
fn is_same_on_fat(stored: Timestamp, exact: Timestamp) -> bool {
    let step = |time: Timestamp| time.secs().max(FAT_EPOCH_MAX) / 2;
    step(stored) == step(exact)
}
