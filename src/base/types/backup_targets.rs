//! When each target of a directory's backups has last got a complete one, by the snapshots alone.

use std::collections::BTreeMap;

use super::snapshots::Snapshot;
use super::{InodeId, Timestamp, codec};

/// How the name of a night begins. The time follows as `YYYY-MM-DD-HHMMSS`, and then a dash and the tag.
pub const NIGHT_PREFIX: &str = "backup-";
/// The mark on a source whose local targets are disks that may take turns: its [`DiskTurns`].
pub const TURNS_MARK: &str = "user.pohmelfs.mark.turns";

/// The tag in the name of a night, which stands for one pair of source and target. `None` if
/// `pohmelfs backup` has not chosen the name.
#[must_use]
pub fn tag_of(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(NIGHT_PREFIX)?;
    let (time, tag) = rest.strip_suffix("-incomplete").unwrap_or(rest).rsplit_once('-')?;
    let fields =
        time.split('-').map(|field| field.bytes().all(|b| b.is_ascii_digit()).then_some(field.len()));
    let has_form = fields.eq([4, 2, 2, 6].map(Some)) && tag.len() == 8;
    if has_form { u32::from_str_radix(tag, 16).ok() } else { None }
}

/// The tag of each local target, with a checksum of its path. Disks that take turns at one path count as
/// one target. Stored, so the form is frozen.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DiskTurns(pub Vec<(u32, u32)>);

impl DiskTurns {
    /// Users can write anything into a mark, which then counts as empty.
    #[must_use]
    pub fn of_mark(mark: &[u8]) -> Self {
        Self(codec::decode(mark).unwrap_or_default())
    }

    /// The first tag that has had the path of `tag`.
    fn first_of(&self, tag: u32) -> u32 {
        let path = self.0.iter().find(|one| one.0 == tag).map(|one| one.1);
        self.0.iter().find(|one| Some(one.1) == path).map_or(tag, |first| first.0)
    }
}

/// The marks of a directory that bear on its backups.
#[derive(Debug, Default)]
pub struct BackupMarks {
    /// The value of [`Snapshot::RESTORED_MARK`].
    pub restored: Vec<u8>,
    pub turns: DiskTurns,
}

/// A directory, and the tag of a target of `pohmelfs backup`. Streams that are received, or sent by hand,
/// have no tag.
pub type BackupRoute = (InodeId, Option<u32>);

/// The time of the last complete backup on each route, from snapshots with the newest first. A route
/// without one has the time 0. A copy that is sent on by hand does not hide that no stream arrives, and what
/// a restore has brought does not count.
#[must_use]
pub fn last_backups(
    newest_first: &[Snapshot],
    marks: &BTreeMap<InodeId, BackupMarks>,
) -> BTreeMap<BackupRoute, Timestamp> {
    let unmarked = BackupMarks::default();
    let oldest_first = || newest_first.iter().rev();
    let own = oldest_first().filter(|one| !one.is_received());
    let mut last = BTreeMap::new();
    for one in own.chain(oldest_first().filter(|one| one.is_received())) {
        let marks = marks.get(&one.dir).unwrap_or(&unmarked);
        let tag = if one.is_received() { None } else { tag_of(&one.name) };
        let tag = tag.map(|tag| marks.turns.first_of(tag));
        if (one.is_backup || tag.is_some()) && !one.is_restored(&marks.restored) {
            let time = last.entry((one.dir, tag)).or_default();
            if one.is_backup && one.id != Snapshot::incomplete_id(one.id) {
                *time = one.taken;
            }
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(2);

    /// Each night has a tag, a time, and whether it has arrived.
    fn last_of(nights: &[(u32, i64, bool)], turns: &[(u32, u32)]) -> Vec<(u32, i64)> {
        let night = |&(tag, at, is_backup): &(u32, i64, bool)| {
            let name = format!("backup-2027-01-02-030000-{tag:08x}");
            Snapshot { dir: DIR, name, taken: Timestamp(at), is_backup, ..Snapshot::default() }
        };
        let marks = BackupMarks { turns: DiskTurns(turns.to_vec()), ..BackupMarks::default() };
        let last = last_backups(&Vec::from_iter(nights.iter().rev().map(night)), &[(DIR, marks)].into());
        last.into_iter().map(|((_, tag), at)| (tag.unwrap(), at.0)).collect()
    }

    #[test]
    fn a_target_that_works_hides_none_that_fails_or_has_never_worked() {
        let nights = [(1, 10, true), (2, 11, true), (2, 20, false), (3, 21, false), (1, 30, true)];
        assert_eq!(last_of(&nights, &[]), [(1, 30), (2, 11), (3, 0)]);
    }

    #[test]
    fn disks_that_take_turns_are_one_target() {
        let nights = [(1, 10, true), (3, 11, true), (2, 20, true)];
        assert_eq!(last_of(&nights, &[(1, 7), (3, 8), (2, 7)]), [(1, 20), (3, 11)]);
    }

    #[test]
    fn only_the_names_of_nights_have_a_tag() {
        assert_eq!(tag_of("backup-2027-01-02-030000-0000001f-incomplete"), Some(31));
        for name in ["backup-0000001f", "backup-2027-01-02-030000-1f", "old-2027-01-02-030000-0000001f"] {
            assert_eq!(tag_of(name), None, "{name}");
        }
    }
}
