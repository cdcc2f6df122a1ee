//! ListObjectVersions: the history of a bucket, merged with the objects that are older than that history.
//!
//! Holds: a version that exists throughout a listing appears once. The objects are read before the history,
//! because an overwrite moves a version from the former into the latter.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::call::Call;
use super::listings::{self, Item, rolled_up};
use crate::bucket::Key;
use crate::protocol::error::{Code, Result};
use crate::protocol::response::{Response, xml_time};
use crate::protocol::version_id;
use crate::types::InodeId;
use crate::types::object_versions::{ListedVersion, ObjectLock, ObjectVersion, VersionId, VersionListing};
use crate::types::objects::PAGE_MAX;

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let (marker, count) = (request.text("key-marker"), request.page_len("max-keys")?);
    let after = request.param("version-id-marker").filter(|id| !id.is_empty());
    let after = after.map(version_id::parse).transpose()?;
    Code::InvalidArgument.unless(
        matches!(after, None | Some(VersionId::Null)) || !marker.is_empty(),
        "a version-id-marker needs a key-marker",
    )?;
    let (mut objects, mut history) = (listings::gather(call, marker, count + 1).await?, Vec::new());
    let look = call.bucket()?.look(Key::default(), &[], false).await?;
    let mut gone = BTreeSet::new();
    if look.versioning.is_some() {
        let start = behind(request.text("prefix"), request.text("delimiter"), marker, after);
        let listing = VersionListing { limit: u16::try_from(count + 1).unwrap_or(PAGE_MAX), ..start };
        history = call.client.list_versions(look.bucket().inode, listing).await?.entries;
        keep_older(&mut objects, &history, count + 1);
        gone = Box::pin(deleted_meanwhile(call, &objects, marker, count + 1)).await?;
    }
    let mut entries = merged(objects, history);
    let goes_on = entries.len() > count;
    entries.truncate(count);
    let next = entries.last().filter(|_| goes_on);

    let shown = |entry: &ListedVersion| request.shown(&String::from_utf8_lossy(&entry.key));
    let mut xml = listings::begin("ListVersionsResult", request, count, next.is_some());
    xml.add("KeyMarker", request.shown(marker)).add("VersionIdMarker", request.text("version-id-marker"));
    let next_id = next.map(|entry| entry.version.as_ref().map_or(VersionId::Null, |version| version.id));
    xml.add_all("NextKeyMarker", next.map(shown)).add_all("NextVersionIdMarker", next_id);
    for entry in &entries {
        let Some(version) = entry.version.as_ref().filter(|version| !gone.contains(&version.attr.inode))
        else {
            continue;
        };
        xml.open(if version.is_marker { "DeleteMarker" } else { "Version" }).add("Key", shown(entry));
        xml.add("VersionId", version.id).add("IsLatest", version.replaced.is_none());
        if version.is_marker {
            xml.add("LastModified", xml_time(version.attr.mtime)).add_user("Owner", version.attr.uid);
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
    let (mut doubtful, mut gone) = (BTreeMap::from_iter(inodes), BTreeSet::new());
    if !doubtful.is_empty() {
        let again = listings::gather(call, marker, count).await?;
        for entry in again.into_iter().filter_map(|(_, entry)| entry) {
            doubtful.remove(&entry.attr.inode);
        }
    }
    for (inode, key) in doubtful {
        let look = call.bucket()?.look_at(Key::new(key)?, Some(VersionId::Null), &[], false).await?;
        gone.extend(look.existing().is_none().then_some(inode));
    }
    Ok(gone)
}

fn merged(objects: Vec<Item>, mut entries: Vec<ListedVersion>) -> Vec<ListedVersion> {
    for (key, object) in objects {
        let (attr, head) = object.map(|object| (object.attr, object.head)).unzip();
        let (id, lock) = (VersionId::Null, ObjectLock::default());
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
