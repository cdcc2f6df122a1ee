//! ListObjectVersions: the history of a bucket, merged with the objects that are older than that history.
//!
//! Holds: a version that exists throughout a listing appears once. The objects are read before the history,
//! because an overwrite moves a version from the former into the latter.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::call::Call;
use super::listings::{self, Item, rolled_up};
use crate::bucket::ValidKey;
use crate::protocol::dates::xml_time_with_millis;
use crate::protocol::error::{Code, Result};
use crate::protocol::response::Response;
use crate::protocol::version_id;
use crate::types::object_versions::{ListedVersion, ObjectLock, ObjectVersion, VersionId, VersionListing};
use crate::types::objects::PAGE_MAX;
use crate::types::{InodeId, Timestamp};

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let marker = request.text("key-marker");
    let count = request.page_len("max-keys")?;
    let (after, mut dates) = FallingDates::resume(marker, request.text("version-id-marker"))?;
    Code::InvalidArgument.unless(
        matches!(after, None | Some(VersionId::Null)) || !marker.is_empty(),
        "a version-id-marker needs a key-marker",
    )?;
    let mut objects = listings::gather(call, marker, count + 1).await?;
    let mut history = Vec::new();
    let look = call.bucket()?.look(ValidKey::default(), &[], false).await?;
    let mut gone = BTreeSet::new();
    if look.versioning.is_some() {
        let start = behind(request.text("prefix"), request.text("delimiter"), marker, after);
        let listing = VersionListing { limit: u16::try_from(count + 1).unwrap_or(PAGE_MAX), ..start };
        history = call.client.list_versions(look.bucket().inode, listing).await?.entries;
        keep_older(&mut objects, &history, count + 1);
        gone = Box::pin(deleted_meanwhile(call, &objects, marker, count + 1)).await?;
    }
    let mut entries = merged(objects, history);
    let following = entries.get(count).cloned();
    entries.truncate(count);
    for entry in &mut entries {
        dates.lower(entry);
    }
    let next = following.as_ref().and(entries.last());

    let shown = |entry: &ListedVersion| request.shown(&String::from_utf8_lossy(&entry.key));
    let mut xml = listings::begin("ListVersionsResult", request, count, next.is_some());
    xml.add("KeyMarker", request.shown(marker)).add("VersionIdMarker", request.text("version-id-marker"));
    let next_id = next.zip(following.as_ref()).map(|(last, following)| dates.marker(last, following));
    xml.add_all("NextKeyMarker", next.map(shown)).add_all("NextVersionIdMarker", next_id);
    for entry in &entries {
        let Some(version) = entry.version.as_ref().filter(|version| !gone.contains(&version.attr.inode))
        else {
            continue;
        };
        xml.open(if version.is_marker { "DeleteMarker" } else { "Version" }).add("Key", shown(entry));
        xml.add("VersionId", version.id).add("IsLatest", version.replaced.is_none());
        xml.add("LastModified", xml_time_with_millis(version.attr.mtime));
        if version.is_marker {
            xml.add_user("Owner", version.attr.uid);
        } else {
            listings::describe(&mut xml, &version.attr, &entry.head, true);
        }
        xml.close();
    }
    for prefix in entries.iter().filter(|entry| entry.version.is_none()) {
        xml.open("CommonPrefixes").add("Prefix", shown(prefix)).close();
    }
    Ok(Response::xml(&mut xml))
}

/// SDKs split a page into versions and markers, and programs merge them again by their dates. So each entry
/// of a key shows an earlier millisecond than the one before it, even if a wrong clock has dated it.
///
/// A date thus depends on all newer entries of its key. So that no page must read these, a version id marker
/// is `ID.NANOSECONDS` if the date of that version lowers the next one.
struct FallingDates {
    /// The key and the shown date of the last version.
    newer: Option<(Bytes, Timestamp)>,
}

impl FallingDates {
    /// Reads the markers of a request. Also returns the version behind which the page begins.
    fn resume(key_marker: &str, id_marker: &str) -> Result<(Option<VersionId>, Self)> {
        if let Some((id, nanos)) = id_marker.split_once('.')
            && let Ok(nanos) = nanos.parse()
        {
            let newer = Some((Bytes::copy_from_slice(key_marker.as_bytes()), Timestamp(nanos)));
            return Ok((Some(version_id::parse(id)?), Self { newer }));
        }
        let after = if id_marker.is_empty() { None } else { Some(version_id::parse(id_marker)?) };
        Ok((after, Self { newer: None }))
    }

    /// The date that the next entry shows, if that is earlier than its stored one.
    fn lowered(&self, entry: &ListedVersion) -> Option<Timestamp> {
        let (_, newer) = self.newer.as_ref().filter(|(key, _)| *key == entry.key)?;
        let latest = Timestamp(newer.0.saturating_sub(1_000_000));
        (latest < entry.version.as_ref()?.attr.mtime).then_some(latest)
    }

    /// Gives the next entry the date that it shows.
    fn lower(&mut self, entry: &mut ListedVersion) {
        let lowered = self.lowered(entry);
        if let Some(version) = &mut entry.version {
            version.attr.mtime = lowered.unwrap_or(version.attr.mtime);
            self.newer = Some((entry.key.clone(), version.attr.mtime));
        }
    }

    /// The version id marker of a page that ends between two entries.
    fn marker(&self, last: &ListedVersion, following: &ListedVersion) -> String {
        match &last.version {
            Some(version) if self.lowered(following).is_some() => {
                format!("{}.{}", version.id, version.attr.mtime.0)
            }
            Some(version) => version.id.to_string(),
            None => VersionId::Null.to_string(),
        }
    }
}

/// The history behind the markers of a request.
fn behind(prefix: &str, delimiter: &str, marker: &str, after: Option<VersionId>) -> VersionListing {
    let (from, after) = match (rolled_up(marker, prefix, delimiter), after) {
        _ if marker.is_empty() => (Vec::new(), None),
        // No byte of UTF-8 is 0xff.
        (Some(common), _) => ([common.as_bytes(), &[0xff]].concat(), None),
        (None, None) => ([marker.as_bytes(), &[0]].concat(), None),
        (None, Some(_)) => (marker.as_bytes().to_vec(), after),
    };
    let [prefix, delimiter] = [prefix, delimiter].map(|text| Bytes::copy_from_slice(text.as_bytes()));
    VersionListing { prefix, delimiter, from: from.into(), after, limit: 0 }
}

/// Keeps the objects that surely have no history. A full page of it says nothing about later keys.
fn keep_older(objects: &mut Vec<Item>, history: &[ListedVersion], limit: usize) {
    objects.retain(|(key, _)| {
        history.binary_search_by(|entry| entry.key[..].cmp(key.as_bytes())).is_err_and(|at| at < limit)
    });
}

/// Those of `objects` that the history lacks only because they were deleted before it was read. They never
/// had the id `null`.
async fn deleted_meanwhile(
    call: &Call<'_>,
    objects: &[Item],
    marker: &str,
    count: usize,
) -> Result<BTreeSet<InodeId>> {
    let inodes = objects.iter().filter_map(|(key, entry)| Some((entry.as_ref()?.attr.inode, key)));
    let mut doubtful = BTreeMap::from_iter(inodes);
    let mut gone = BTreeSet::new();
    if !doubtful.is_empty() {
        let again = listings::gather(call, marker, count).await?;
        for entry in again.into_iter().filter_map(|(_, entry)| entry) {
            doubtful.remove(&entry.attr.inode);
        }
    }
    for (inode, key) in doubtful {
        let look = call.bucket()?.look_at(ValidKey::new(key)?, Some(VersionId::Null), &[], false).await?;
        gone.extend(look.existing().is_none().then_some(inode));
    }
    Ok(gone)
}

fn merged(objects: Vec<Item>, mut entries: Vec<ListedVersion>) -> Vec<ListedVersion> {
    for (key, object) in objects {
        let (attr, head) = object.map(|object| (object.attr, object.head)).unzip();
        let id = VersionId::Null;
        let lock = ObjectLock::default();
        let version = attr.map(|attr| ObjectVersion {
            id,
            attr,
            is_marker: false,
            is_oldest: true,
            replaced: None,
            lock,
        });
        entries.push(ListedVersion { key: key.into(), version, head: head.unwrap_or_default() });
    }
    // The sort is stable, so the newest version of a key stays its first.
    entries.sort_by(|one, other| one.key.cmp(&other.key));
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Attr, FileKind, Version};

    #[test]
    fn a_page_begins_behind_its_version_key_or_common_prefix() {
        let id = Some(VersionId::Number(7));
        for (marker, after, from, from_after) in [
            ("", Some(VersionId::Null), &b""[..], None),
            ("p/a", id, &b"p/a"[..], id),
            ("p/a", None, &b"p/a\0"[..], None),
            ("p/d/", Some(VersionId::Null), &b"p/d/\xff"[..], None),
            ("p/d/a", id, &b"p/d/\xff"[..], None),
        ] {
            let listing = behind("p/", "/", marker, after);
            assert_eq!((&listing.from[..], listing.after), (from, from_after), "{marker}");
        }
    }

    fn dated(key: &'static str, ms: i64) -> ListedVersion {
        let [atime, mtime, ctime, btime] = [Timestamp(ms * 1_000_000); 4];
        let (mode, nlink, uid, gid, rdev, size, used) = Default::default();
        let inode = InodeId(10);
        let kind = FileKind::File;
        let version = Version(2);
        let attr = Attr {
            inode,
            kind,
            mode,
            nlink,
            uid,
            gid,
            rdev,
            size,
            used,
            atime,
            mtime,
            ctime,
            btime,
            version,
        };
        let lock = ObjectLock::default();
        let id = VersionId::Number(7);
        let version = ObjectVersion { id, attr, is_marker: false, is_oldest: false, replaced: None, lock };
        ListedVersion { key: key.into(), version: Some(version), head: Bytes::new() }
    }

    #[test]
    fn the_dates_of_a_key_fall_whatever_is_stored_and_wherever_a_page_ends() {
        let stored = [("a", 50), ("a", 50), ("a", 900), ("a", 899), ("a", 7), ("b", 60), ("b", 70)];
        for page_len in 1..=stored.len() {
            let mut shown = Vec::new();
            let mut dates = FallingDates::resume("", "").unwrap().1;
            for (index, (key, ms)) in stored.into_iter().enumerate() {
                let mut entry = dated(key, ms);
                dates.lower(&mut entry);
                shown.push(entry.version.as_ref().unwrap().attr.mtime.0 / 1_000_000);
                if shown.len().is_multiple_of(page_len)
                    && let Some(&(next_key, next_ms)) = stored.get(index + 1)
                {
                    let marker = dates.marker(&entry, &dated(next_key, next_ms));
                    assert_eq!(version_id::parse(&marker).is_ok(), [3, 4].contains(&index), "{marker}");
                    let (after, resumed) = FallingDates::resume(key, &marker).unwrap();
                    assert_eq!(after, Some(VersionId::Number(7)));
                    dates = resumed;
                }
            }
            assert_eq!(shown, [50, 49, 48, 47, 7, 60, 59], "pages of {page_len}");
        }
    }

    #[test]
    fn a_damaged_marker_is_refused() {
        for wrong in ["null.", "null.x", ".5", "1.5", "null.5.5"] {
            let code = FallingDates::resume("a", wrong).err().map(|error| error.code);
            assert_eq!(code, Some(Code::InvalidArgument), "{wrong}");
        }
    }

    #[test]
    fn only_objects_without_history_join_it() {
        let entry = |key: &'static str| ListedVersion { key: key.into(), version: None, head: Bytes::new() };
        for (limit, expected) in [(3, "abbcd"), (4, "abbcde")] {
            let history = Vec::from(["b", "b", "d"].map(entry));
            let mut objects = Vec::from(["a", "b", "c", "e"].map(|key| (key.to_owned(), None)));
            keep_older(&mut objects, &history, limit);
            let keys =
                String::from_iter(merged(objects, history).iter().map(|entry| char::from(entry.key[0])));
            assert_eq!(keys, expected);
        }
    }
}
