//! A put replaces the contents of a file in one step, and a get never joins two versions.

use std::cell::Cell;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use pohmelfs::Client;
use pohmelfs_client::{BlockReader, BlockWriter, PutOptions};
use pohmelfs_transport::runtime::Buffer;

use super::Sides;

/// A source in which every other byte is a hole. It has as many extents as a file of many gigabytes.
struct Comb(io::Cursor<Vec<u8>>, Vec<Range<u64>>);

impl BlockReader for Comb {
    async fn fill(&mut self, room: Buffer, from: usize) -> io::Result<(Buffer, usize)> {
        self.0.fill(room, from).await
    }

    fn skipped_holes(&self) -> &[Range<u64>] {
        &self.1
    }
}

async fn put_comb(client: &Client, byte: u8, count: usize) {
    let holes = (0..count as u64).map(|tooth| 2 * tooth + 1..2 * tooth + 2).collect();
    client.put(Comb(io::Cursor::new(vec![byte; count]), holes), "/f", PutOptions::default()).await.unwrap();
}

async fn race(sides: &Sides) {
    let one = &sides.client;
    let other = sides.cluster.client().await;
    let versions = [vec![b's'; 9000], vec![b'L'; 20_000]];
    for _ in 0..20 {
        // In the first round, both make the file.
        tokio::try_join!(one.write("/f", &versions[1]), other.write("/f", &versions[1])).unwrap();
        tokio::try_join!(one.write("/f", &versions[0]), other.write("/f", &versions[1])).unwrap();
        assert!(versions.contains(&one.read("/f").await.unwrap()));
    }
    put_comb(one, b'c', 1100).await;
    assert!(one.read("/f").await.unwrap() == b"c\0".repeat(1100));
    sides.run(
        r#"
        seq 5000 >long; seq 2 2000 >short; chmod 600 short
        for round in {1..8}; do
            fs put long /g; fs put short /g & fs put long /g; wait $!
            fs get /g got; cmp got long || cmp got short
        done
        fs put long /g; touch -d @77 short; fs put short /g; fs get /g got; is "$(stat -c %a:%Y got)" 600:77
        "#,
    );
    assert_eq!(sides.cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_puts_leave_one_version() {
    race(&Sides::start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of two_puts_leave_one_version"]
async fn a_file_of_many_extents_is_never_seen_half_made() {
    let sides = Sides::start().await;
    let client = &sides.client;
    let watcher = sides.cluster.client().await;
    let is_done = Cell::new(false);
    let putting = async {
        put_comb(client, b'a', 4200).await;
        client.link("/f", "/twin").await.unwrap();
        client.copy("/f", "/copy").await.unwrap();
        put_comb(client, b'b', 2100).await;
        client.copy("/twin", "/copy").await.unwrap();
        is_done.set(true);
    };
    let watching = async {
        while !is_done.get() {
            for path in ["/f", "/copy"] {
                let seen = watcher.stat(path).await.map(|attr| (attr.size, attr.used)).map_err(|e| e.kind());
                std::assert_matches!(seen, Ok((8400, 4200) | (4200, 2100)) | Err(io::ErrorKind::NotFound));
            }
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::join!(putting, watching);
    assert!(client.read("/copy").await.unwrap() == b"b\0".repeat(2100));
    sides.cluster.has_blocks(0).await;
    assert_eq!(sides.cluster.check().await, Vec::<String>::new());
}

/// A target that runs a change of the file when it gets the first bytes.
struct Meddler<'a>(Option<futures::future::BoxFuture<'a, ()>>);

impl BlockWriter for Meddler<'_> {
    async fn take(&mut self, _: Bytes) -> io::Result<()> {
        if let Some(change) = self.0.take() {
            change.await;
        }
        Ok(())
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_get_bears_an_append_and_reports_a_put() {
    let sides = Sides::start().await;
    let client = &sides.client;
    put_comb(client, b'a', 1100).await;
    let log = client.open("/f", pohmelfs::OpenOptions::writing()).await.unwrap();
    let append = async { assert_eq!(log.append("more".into()).await.unwrap(), 2200) };
    assert_eq!(client.get("/f", Meddler(Some(Box::pin(append)))).await.unwrap().size, 2200);
    let got = client.get("/f", Meddler(Some(Box::pin(put_comb(client, b'b', 1200))))).await;
    assert_eq!(got.unwrap_err().kind(), io::ErrorKind::StaleNetworkFileHandle);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_put_leaves_the_old_file_and_no_block() {
    let sides = Sides::start().await;
    sides.client.write("/f", "old").await.unwrap();
    for path in ["/f", "/new"] {
        let holes_out_of_order = Comb(io::Cursor::new(vec![1; 9000]), vec![7..8, 1..2]);
        sides.client.put(holes_out_of_order, path, PutOptions::default()).await.unwrap_err();
    }
    sides.run(r#"is "$(fs ls /) $(fs cat /f)" 'f old'"#);
    sides.cluster.has_blocks(0).await;
}
