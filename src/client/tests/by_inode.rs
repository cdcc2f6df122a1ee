//! Calls by inode that only users of the library make: seeks, and the steps of a path.

use super::{name, pattern};
use crate::testing::Fake;
use crate::types::{FsError, NamedInode, ROOT_INODE};
use crate::{ClientError, OpenOptions, SeekFor};

/// A seek finds the edges of the flushed data, and fails at the end of the file.
#[tokio::test]
async fn a_seek_finds_data_and_holes() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    file.write_at(1_000_000, pattern(10_000, 1)).await.unwrap();
    file.flush().await.unwrap();
    let inode = client.stat("/f").await.unwrap().inode;
    for (offset, what, found) in [
        (0, SeekFor::Hole, 0),
        (0, SeekFor::Data, 1_000_000),
        (1_000_005, SeekFor::Data, 1_000_005),
        (1_000_005, SeekFor::Hole, 1_010_000),
    ] {
        assert_eq!(client.seek_at(inode, offset, what).await.unwrap(), found, "{what:?} from {offset}");
    }
    let at_end = client.seek_at(inode, 1_010_000, SeekFor::Hole).await;
    std::assert_matches!(at_end, Err(ClientError::Fs(FsError::NoSuchRange)));
}

/// The steps of a path end before the first missing name; only a missing first name is an error. A caller
/// that asks for a lease of no time gets the same answer, without a lease.
#[tokio::test]
async fn steps_end_before_the_first_missing_name() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let mut made = Vec::new();
    for path in ["/a", "/a/b"] {
        client.mkdir(path, 0o755).await.unwrap();
        made.push(client.stat(path).await.unwrap().inode);
    }
    let inodes = |steps: &[NamedInode]| steps.iter().map(|seen| seen.attr.inode).collect::<Vec<_>>();
    let path = ["a", "b", "missing", "c"].map(name).to_vec();

    let (steps, as_of) = client.steps_at(ROOT_INODE, path, None).await.unwrap();
    assert_eq!(inodes(&steps), made);
    let (rest, _) = client.steps_at(made[0], vec![name("b")], as_of).await.unwrap();
    assert_eq!(rest, steps[1..]);
    let missing = client.steps_at(ROOT_INODE, vec![name("missing")], None).await;
    std::assert_matches!(missing, Err(ClientError::Fs(FsError::NotFound)));
}
