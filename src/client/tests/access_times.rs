//! A report of access times ends no lease, and only the reader sees the new time at once.

use super::firm_leases::{lease, reader_of_file};
use super::*;
use crate::types::{Accessed, Attr, InodeId, Level, Timestamp};

/// Reports a read. Returns the attributes that the cluster has afterwards.
async fn read(client: &Client, inode: InodeId) -> Attr {
    let attr = client.getattr(inode).await.unwrap();
    let at = Timestamp(attr.atime.0 + 1);
    client.report_reads(vec![Accessed { inode, before: attr.atime, at }]).await.unwrap();
    Attr { atime: at, ..attr }
}

#[tokio::test]
async fn a_report_recalls_other_readers_only_below_its_level() {
    for (level, recalled) in [(Level::SERVED, 1), (Level::QUIET_ACCESS_TIMES, 0)] {
        let fake = Fake::at_level(level, 1, 0).await;
        let (other, _, inode) = reader_of_file(&fake).await;
        lease(&other, inode).await;
        let attr = read(&fake.client().await, inode).await;
        lease(&other, inode).await;
        assert_eq!(other.record_use().recalled, recalled);

        other.core.records.skip_attrs_age();
        let is_new = async || other.getattr(inode).await.unwrap() == attr;
        let waiting = async {
            while !is_new().await {
                runtime::sleep(Duration::from_millis(20)).await;
            }
        };
        runtime::timeout(Duration::from_secs(30), waiting).await.expect("old attributes are fetched again");
        assert_eq!(other.record_use().recalled, recalled);
    }
}

#[tokio::test]
async fn a_reader_learns_its_own_access_time_even_after_its_leases_have_ended() {
    let fake = Fake::start(1, 0).await;
    let (reader, heard, inode) = reader_of_file(&fake).await;
    lease(&reader, inode).await;
    heard.0.lock().clear();
    let attr = read(&reader, inode).await;
    assert_eq!(reader.getattr(inode).await.unwrap(), attr);

    while reader.core.records.are_leased_for(Duration::ZERO) {
        runtime::sleep(Duration::from_millis(20)).await;
    }
    let at = Timestamp(attr.atime.0 + 1);
    reader.report_reads(vec![Accessed { inode, before: attr.atime, at }]).await.unwrap();
    // This renews the leases, and fetches no record of the file.
    lease(&reader, crate::types::ROOT_INODE).await;
    assert_eq!(reader.getattr(inode).await.unwrap().atime, at);
    assert_eq!(*heard.0.lock(), []);
}
