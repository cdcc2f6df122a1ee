//! Distinguishes writes made through a file from changes by other clients.
//!
//! The cluster gives an inode a new [`Version`] with each change, one higher than the last. If a publish is
//! answered with the version that follows the last known one, no other client has changed the file in
//! between. The mount uses this to decide whether pages that the kernel keeps are still right.
//! Holds: a change by another client is never mistaken for a write through this file. A write through this
//! file may be mistaken for a change by another client.

use crate::types::Version;

use super::File;

/// A range of consecutive versions that all came from writes through one open file. `first` is the version
/// before the first of these writes, and `last` is the version after the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OwnChanges {
    first: Version,
    last: Version,
}

impl OwnChanges {
    /// Records a version that the cluster returned. Any client may have made the change.
    pub(super) fn saw(known: &mut Option<Self>, version: Version) {
        if known.is_none_or(|known| known.last < version) {
            *known = Some(Self { first: version, last: version });
        }
    }

    /// Records the version in the reply to a publish of this file.
    pub(super) fn published(known: &mut Option<Self>, version: Version) {
        match known {
            Some(known) if known.last.0.checked_add(1) == Some(version.0) => known.last = version,
            _ => Self::saw(known, version),
        }
    }

    fn covers(self, since: Version, now: Version) -> bool {
        self.first <= since && now == self.last
    }
}

impl File {
    /// The newest version of the file that the cluster has returned.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.0.own_changes.lock().map(|own| own.last)
    }

    /// True if all changes from version `since` to version `now` are writes made through this file.
    #[must_use]
    #[macros::internal]
    pub fn has_changed_alone(&self, since: Version, now: Version) -> bool {
        // If this client has lost changes that it made in write-back mode, versions prove nothing. The
        // cluster never saw the lost changes, so it uses their version numbers again, possibly for changes of
        // other clients.
        self.core().delegations.lost_count() == self.0.lost_before
            && (since == now || self.0.own_changes.lock().is_some_and(|own| own.covers(since, now)))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Fake;
    use crate::{OpenOptions, PutOptions};

    #[tokio::test]
    async fn own_writes_are_distinguished_from_changes_by_other_clients() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let other = fake.client().await;
        let attr = client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap();
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        let version = async || other.getattr(attr.inode).await.unwrap().version;
        let write = async |file: &super::File| {
            file.write_at(0, "more".into()).await.unwrap();
            file.flush().await.unwrap();
        };
        let since = version().await;
        assert_eq!(file.version(), Some(since));
        write(&file).await;
        write(&file).await;
        let now = version().await;
        assert!(now > since && file.has_changed_alone(since, now));

        write(&other.open("/f", OpenOptions::writing()).await.unwrap()).await;
        let theirs = version().await;
        assert!(!file.has_changed_alone(since, theirs), "another client has written");
        write(&file).await;
        let last = version().await;
        assert!(!file.has_changed_alone(since, last) && !file.has_changed_alone(now, last));
        assert!(!file.has_changed_alone(theirs, last), "the last publish came after that write");
        write(&file).await;
        assert!(file.has_changed_alone(last, version().await));
        // Only publishes count as own writes.
        file.truncate(2).await.unwrap();
        assert!(!file.has_changed_alone(last, version().await));
    }
}
