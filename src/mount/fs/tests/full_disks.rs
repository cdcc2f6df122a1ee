//! Bytes that lack room keep nobody from changing, shortening or reading their file.

use super::*;
use crate::client::SeekFor;

/// The kernel sends the release after `close` has returned, so later calls may still find the refused bytes.
#[tokio::test]
async fn a_file_with_refused_bytes_is_changed_shortened_and_read() {
    let fake = Fake::start(1, 3).await;
    let (fs, other) = (mounted(&fake).await, fake.client().await);
    other.write("/f", vec![1; 64 << 10]).await.unwrap();
    let inode = other.stat("/f").await.unwrap().inode;
    fake.data.values().for_each(|server| server.set(Fault::Full));
    let writer = open(&fs, inode, WRITE_ONLY).await;
    fs.shared.writer.write(root(), writer, 0, vec![2; 64 << 10].into(), WRITE_ONLY, false).await.unwrap();
    assert_eq!(fs.fsync(writer).await, Err(Errno::NOSPC));
    assert_eq!(fs.shared.closer.flush(writer, 1).await, Err(Errno::NOSPC));

    let chmod = |mode| fs.setattr(root(), inode, KernelSet { mode: Some(mode), ..KernelSet::default() });
    chmod(0o600).await.unwrap();
    assert_eq!(chmod(0o4755).await, Err(Errno::NOSPC), "the old contents must not get setuid");
    assert_eq!(fs.shared.files.get(writer).unwrap().file.seek(0, SeekFor::Hole).await.unwrap(), 64 << 10);
    for size in [9000, 10] {
        let handle = open(&fs, inode, READ_WRITE).await;
        let set = KernelSet { size: Some(size), handle: Some(handle), ..KernelSet::default() };
        fs.setattr(root(), inode, set).await.unwrap();
        assert_eq!(fs.read(handle, size - 2, 9, 0).await, Ok(Answer::Data(vec![vec![2; 2].into()])));
        fs.shared.closer.flush(handle, 2).await.unwrap();
    }
    fs.fsync(writer).await.unwrap();
    assert_eq!((other.read("/f").await.unwrap(), other.stat("/f").await.unwrap().mode), (vec![2; 10], 0o600));
}
