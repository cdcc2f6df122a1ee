//! Checks the histories of buckets: the links between the versions of a key, their inodes, and the totals.

use super::subject;
use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::store::keys::{Range, VERSIONS};
use crate::namespace::store::records::Record;
use crate::namespace::store::version_records::{
    self, BUCKET, HISTORY, HistoryEntry, TIP, Tip, VERSIONED, Versioned, decode_entry,
};
use crate::types::InodeId;
use crate::types::object_versions::{HistoryTotals, ObjectKey, Versioning};

type Entry = (ObjectKey, HistoryEntry);

pub(super) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let table = |kind| Range::prefix(&[VERSIONS, kind]);
    check
        .each(&table(BUCKET), |key, value| bucket(check, subject(&key[1..])?, &Versioning::decode(value)?))?;
    let mut inodes = check.sorter();
    let mut tips = check.sorter();
    let mut last = None::<Entry>;
    check.each(&table(HISTORY), |key, value| {
        let both = decode_entry(key, value)?;
        let (of, entry) = &both;
        if last.as_ref().is_none_or(|(last, _)| last.bucket != of.bucket) {
            let is_bucket = version_records::bucket(check.view, of.bucket)?.is_some();
            hold!(check, is_bucket, "directory {} has a history, but keeps no versions", of.bucket);
        }
        links(check, last.as_ref(), Some(&both));
        if entry.newer.is_none() {
            tips.push(version_records::tip_key(of), entry.number)?;
        }
        if entry.is_null {
            let null = version_records::tip(check.view, of)?.and_then(|tip| tip.null);
            hold!(check, null == Some(entry.number), "{} is not found as `null`", named(&both));
        }
        inodes.push(version_records::key(VERSIONED, entry.inode).to_vec(), both.clone())?;
        last = Some(both);
        Ok(())
    })?;
    links(check, last.as_ref(), None);
    check.join(tips, &table(TIP), |key, newest, stored| {
        let said = stored.map(|value| Tip::decode(value)).transpose()?.map(|tip| tip.newest);
        hold!(check, said == newest, "the tip {key:02x?} names version {said:?} instead of {newest:?}");
        Ok(())
    })?;
    check.join(inodes, &table(VERSIONED), |key, entry, stored| {
        let id = subject(&key[1..])?;
        let stored = stored.map(|value| Versioned::decode(value)).transpose()?;
        hold!(check, entry.is_some(), "inode {id} is kept as a version, but is in no history");
        entry.map_or(Ok(()), |entry| inode(check, &entry, stored))
    })
}

fn named((of, entry): &Entry) -> String {
    format!(
        "version {} of key {:?} in directory {}",
        entry.number,
        String::from_utf8_lossy(&of.key),
        of.bucket
    )
}

fn bucket(check: &Checker<'_>, dir: InodeId, stored: &Versioning) -> Result<(), ViewError> {
    let is_dir = inode_of(check.view, dir)?.is_some_and(|inode| inode.is_dir() && inode.nlink > 0);
    hold!(check, is_dir, "inode {dir} keeps versions, but is removed or no directory");
    let mut totals = HistoryTotals::default();
    let mut highest = 0;
    check.each(&version_records::history(dir, b""), |_, value| {
        let entry = HistoryEntry::decode(value)?;
        highest = entry.number.max(highest);
        if entry.is_marker {
            totals.markers += 1;
        } else if entry.is_current() {
            totals.current += 1;
        } else {
            totals.noncurrent += 1;
            totals.noncurrent_bytes = totals.noncurrent_bytes.wrapping_add(entry.size);
        }
        Ok(())
    })?;
    hold!(check, totals == stored.totals, "directory {dir} has {totals:?}, but counts {:?}", stored.totals);
    hold!(check, highest <= stored.last_number, "directory {dir} has a version above its counter");
    Ok(())
}

/// Two neighbours in the table must name each other exactly if they have the same key.
fn links(check: &Checker<'_>, first: Option<&Entry>, second: Option<&Entry>) {
    let pair = first.zip(second).filter(|(first, second)| first.0 == second.0);
    let (newer, older) = pair.map(|(first, second)| (first.1.number, second.1.number)).unzip();
    if let Some(first) = first {
        hold!(check, first.1.older == older, "{} names a wrong older version", named(first));
    }
    if let Some(second) = second {
        let said = second.1.newer.map(|next| next.number);
        hold!(check, said == newer, "{} names a wrong newer version", named(second));
    }
}

fn inode(check: &Checker<'_>, both: &Entry, stored: Option<Versioned>) -> Result<(), ViewError> {
    let (of, entry) = both;
    let id = both.1.inode;
    let agrees = stored.is_some_and(|stored| stored.key == *of && stored.number == entry.number);
    hold!(check, agrees, "inode {id} is not kept as {}", named(both));
    let Some(inode) = inode_of(check.view, id)? else {
        check.report(format_args!("{} is inode {id}, which is missing", named(both)));
        return Ok(());
    };
    let is_in_place = match inode.nlink {
        0 => !entry.is_current() && !inode.is_dir() && inode.parent == of.bucket,
        nlink => entry.is_current() && inode.is_dir() == of.is_dir() && (nlink == 1 || inode.is_dir()),
    };
    hold!(check, is_in_place, "{} is inode {id}, whose kind, names or parent do not fit", named(both));
    hold!(check, inode.is_dir() || inode.size == entry.size, "{} has changed its size", named(both));
    Ok(())
}
