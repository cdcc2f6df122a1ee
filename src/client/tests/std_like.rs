//! The calls that follow `std::fs`, and tokio's I/O traits.

use std::io::{self, ErrorKind, SeekFrom};
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use crate::testing::{Fake, Fault};
use crate::types::Cred;
use crate::{Client, ClientError, ClientOptions, OpenOptions};

fn pattern(len: usize, seed: usize) -> Vec<u8> {
    (seed..seed + len).map(|i| (i * 7 + i / 251).to_le_bytes()[0]).collect()
}

fn kind<T>(result: Result<T, impl Into<io::Error>>) -> ErrorKind {
    result.err().unwrap().into().kind()
}

#[tokio::test]
async fn whole_files_take_one_call() {
    let fake = Fake::start(1, 3).await;
    let client = Client::connect_to(format!(" {},", fake.addresses()[0])).await.unwrap();
    assert_eq!(client.cred().uid, rustix::process::geteuid().as_raw());
    let client = client.with_cred(Cred::root());
    assert!(!client.exists("/a").await.unwrap());
    for len in [200_000, 0, 70_000, 5] {
        client.write("/a", pattern(len, len)).await.unwrap();
        assert_eq!(client.copy("/a", "/b").await.unwrap(), len as u64);
        assert_eq!(client.read("/b").await.unwrap(), pattern(len, len));
    }
    client.create("/a").await.unwrap().file().truncate(3).await.unwrap();
    client.copy("/a", "/b").await.unwrap();
    assert_eq!(client.read_to_string("/b").await.unwrap(), "\0\0\0", "a hole replaces old bytes");
    let entries = client.read_dir("/").await.unwrap().map_ok(|(name, attr)| format!("{name} {}", attr.size));
    let mut entries: Vec<String> = entries.try_collect().await.unwrap();
    entries.sort();
    assert_eq!(entries, ["a 3", "b 3"]);
}

#[tokio::test]
async fn errors_have_the_kinds_of_std_and_keep_their_cause() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    client.write("/f", b"\xff").await.unwrap();
    let missing = io::Error::from(client.read("/none").await.unwrap_err());
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    assert!(missing.to_string().starts_with("/none: "));
    assert!(missing.downcast::<ClientError>().unwrap().is_not_found());
    assert_eq!(kind(Client::connect_to("no port").await), ErrorKind::InvalidInput);
    assert_eq!(kind(client.read("/").await), ErrorKind::IsADirectory);
    assert_eq!(kind(client.read_to_string("/f").await), ErrorKind::InvalidData);
    assert_eq!(kind(client.copy("/f", "/./f").await), ErrorKind::InvalidInput);
    let nobody = client.with_cred(Cred { uid: 7, gid: 7, groups: Vec::new() });
    assert_eq!(kind(nobody.create("/f").await), ErrorKind::PermissionDenied);
    client.mkdir("/private", 0o700).await.unwrap();
    assert_eq!(kind(nobody.read_dir("/private").await), ErrorKind::PermissionDenied);
    let mut reading = client.open_read("/f").await.unwrap();
    assert_eq!(kind(reading.write(b"x").await), ErrorKind::InvalidInput);
    assert_eq!(kind(reading.seek(SeekFrom::End(-2)).await), ErrorKind::InvalidInput);
    assert_eq!(reading.read_u8().await.unwrap(), 0xff);
    let mut writing = client.create("/g").await.unwrap();
    assert_eq!(kind(writing.read_u8().await), ErrorKind::InvalidInput);
    writing.seek(SeekFrom::Current(i64::MAX - 1)).await.unwrap();
    writing.write_u8(1).await.unwrap();
    assert_eq!(kind(writing.write_u8(1).await), ErrorKind::FileTooLarge);
    writing.close().await.unwrap();
    assert_eq!(kind(client.read("/g").await), ErrorKind::OutOfMemory);
}

/// The random calls include reads and flushes that the caller cancels.
#[tokio::test]
async fn random_calls_on_a_cursor_give_the_results_of_one_in_memory() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let mut cursor = client.open("/f", OpenOptions::writing()).await.unwrap().into_cursor();
    let mut model = io::Cursor::new(Vec::new());
    let mut dice = StdRng::seed_from_u64(1);
    for step in 0..400 {
        let len = dice.random_range(1..if step % 3 == 0 { 200_000 } else { 100 });
        match dice.random_range(0..6) {
            0 | 1 => {
                let data = pattern(len, step);
                cursor.write_all(&data).await.unwrap();
                model.write_all(&data).await.unwrap();
            }
            2 => {
                let mut ours = Vec::new();
                let mut theirs = Vec::new();
                (&mut cursor).take(len as u64).read_to_end(&mut ours).await.unwrap();
                (&mut model).take(len as u64).read_to_end(&mut theirs).await.unwrap();
                assert!(ours == theirs, "step {step}");
            }
            3 => {
                let by = dice.random_range(-300_000..50_000);
                let to = [SeekFrom::Start(len as u64), SeekFrom::Current(by), SeekFrom::End(by)][step % 3];
                assert_eq!(cursor.seek(to).await.ok(), model.seek(to).await.ok(), "step {step}");
            }
            4 => drop(cursor.fill_buf().now_or_never()),
            _ => drop(cursor.flush().now_or_never()),
        }
    }
    cursor.close().await.unwrap();
    let pieces = fake.client().await.open_read("/f").await.unwrap().into_stream();
    assert!(pieces.try_collect::<Vec<_>>().await.unwrap().concat() == model.into_inner());
}

#[tokio::test]
async fn a_flush_fails_until_every_accepted_byte_is_durable() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    let mut cursor = client.create("/f").await.unwrap();
    let data = pattern(1 << 20, 0);
    fake.data.values().for_each(|server| server.set(Fault::Refuses));
    cursor.write_all(&data).await.unwrap();
    cursor.flush().await.unwrap_err();
    assert_eq!(client.stat("/f").await.unwrap().size, 0);
    fake.data.values().for_each(|server| server.set(Fault::None));
    // Each block that was in flight during the outage may still report its failure.
    for _ in 0..ClientOptions::default().blocks_in_flight {
        if cursor.flush().await.is_ok() {
            assert_eq!(client.stat("/f").await.unwrap().size, 1 << 20);
        }
    }
    cursor.close().await.unwrap();
    assert!(client.read("/f").await.unwrap() == data);
}

#[tokio::test]
async fn every_flush_of_a_cursor_reports_bytes_that_were_lost_with_the_session() {
    let fake = Fake::start(1, 3).await;
    let client = fake.connect(ClientOptions { blocks_in_flight: 1, ..ClientOptions::default() }).await;
    client.write("/f", b"").await.unwrap();
    let attr = client.stat("/f").await.unwrap();
    let file = client.share(attr.inode).await.unwrap();
    file.saw(&attr);
    let mut cursor = file.clone().into_cursor();
    cursor.write_all(&pattern(300_000, 0)).await.unwrap();
    // Asking for the position waits until the cursor has passed the write on to the file. By then the first
    // blocks are stored.
    cursor.stream_position().await.unwrap();
    fake.expire_sessions();
    fake.client().await.write("/f", b"of another client").await.unwrap();
    file.flush().await.unwrap();
    cursor.flush().await.unwrap_err();
    cursor.close().await.unwrap_err();
    file.into_cursor().close().await.unwrap();
}

#[tokio::test]
async fn a_cursor_that_nobody_polls_keeps_no_memory_from_others() {
    let fake = Fake::start(1, 3).await;
    let client = fake.connect(ClientOptions { memory_max: 1, ..ClientOptions::default() }).await;
    let data = pattern(300_000, 0);
    let mut idle = client.create("/idle").await.unwrap();
    idle.write_all(&data).await.unwrap();
    client.write("/other", &data).await.unwrap();
    idle.close().await.unwrap();
    assert!(client.read("/idle").await.unwrap() == data);
}
