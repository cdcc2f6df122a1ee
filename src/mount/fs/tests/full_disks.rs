//! Bytes that lack room keep nobody from changing, shortening or reading their file.

use super::*;
use crate::client::SeekFor;

/// The kernel sends the release after `close` has returned, so later calls may still find the refused bytes.
#[tokio::test]
async fn a_file_with_refused_bytes_is_changed_shortened_and_read() {
    let fake = Fake::start(1, 3).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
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
        assert_eq!(fs.read_parts(handle, size - 2, 9, 0, false).await, Ok(vec![vec![2; 2].into()]));
        fs.shared.closer.flush(handle, 2).await.unwrap();
    }
    fs.fsync(writer).await.unwrap();
    assert_eq!((other.read("/f").await.unwrap(), other.stat("/f").await.unwrap().mode), (vec![2; 10], 0o600));
}

#[tokio::test]
async fn pages_that_data_servers_do_not_take_keep_out_only_other_mounts() {
    const LEN: usize = 1 << 20;
    for is_full in [true, false] {
        let fake = Fake::start(1, 1).await;
        // No kernel takes notifications.
        let notifier = Notifier::default();
        notifier.close();
        let fs = MountFs::new(fake.client_within(Duration::from_secs(2)).await, usual(), notifier);
        let other = fake.client().await;
        let (inode, handle) = create(&fs, "a").await;
        let file = fs.shared.inodes.get(inode).unwrap();
        file.truncate(LEN as u64).await.unwrap();
        fake.data.values().for_each(|server| server.set(if is_full { Fault::Full } else { Fault::Refuses }));
        setlk(&fs, record(handle, 7, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
        fs.shared.writer.write(root(), handle, 0, vec![7; LEN].into(), READ_WRITE, true).await.unwrap();
        assert_eq!(setlk(&fs, record(handle, 7, KernelLockKind::Unlock, (0, 9))).await.is_ok(), is_full);

        let next = record(handle, 8, KernelLockKind::Shared, (0, 9));
        fs.shared.locks.setlk_wait(next, 0, Arc::<Interrupts>::default().of(1)).await.unwrap();
        assert!(file.read_at(0, LEN).await.unwrap() == vec![7; LEN]);
        let reading = Lock { write: false, ..theirs(inode, 0, 9) };
        assert_eq!(other.lock(reading).await.unwrap_err().errno(), 11);

        fake.data.values().for_each(|server| server.set(Fault::None));
        other.lock(Lock { wait: true, ..reading }).await.unwrap();
        assert!(other.read("/a").await.unwrap() == vec![7; LEN]);
    }
}
