//! A get never mixes two versions of a file. A changed clone shares most pieces with its original, so no
//! single piece tells the two apart.

use std::io::ErrorKind;

use tokio::io::AsyncReadExt;

use crate::testing::Fake;
use crate::{Client, ClientOptions, ExtentLocation, OpenOptions};

pub(crate) async fn start() -> (Fake, Client) {
    let fake = Fake::start(1, 1).await;
    let client = fake.connect(ClientOptions { blocks_in_flight: 1, ..ClientOptions::default() }).await;
    (fake, client)
}

pub(crate) async fn write(
    client: &Client,
    path: &str,
    text: &'static str,
    offsets: impl IntoIterator<Item = u64>,
) {
    let file = client.open(path, OpenOptions::writing()).await.unwrap();
    for offset in offsets {
        file.write_at(offset, text.into()).await.unwrap();
    }
    file.close().await.unwrap();
}

pub(crate) async fn replace_by_clone(client: &Client, changed: [u64; 2]) {
    client.copy("/f", "/clone").await.unwrap();
    write(client, "/clone", "b", changed).await;
    client.copy("/clone", "/f").await.unwrap();
}

/// Gets `/f`, and runs `change` after the first byte. True if the get has returned the old contents.
async fn get_during(client: &Client, change: impl Future<Output = ()>) -> Result<bool, ErrorKind> {
    let old = client.read("/f").await.unwrap();
    let (writer, mut reader) = tokio::io::duplex(512);
    let reading = Box::pin(async {
        let mut bytes = vec![reader.read_u8().await.unwrap()];
        change.await;
        reader.read_to_end(&mut bytes).await.unwrap();
        bytes
    });
    let (got, bytes) = tokio::join!(Box::pin(client.get("/f", writer)), reading);
    got.map(|_| bytes == old).map_err(|error| error.kind())
}

#[tokio::test]
async fn a_get_of_several_pages_fails_only_if_a_later_page_has_changed() {
    let (_fake, client) = start().await;
    // The second page begins at byte 1999, and the file ends at byte 2199.
    write(&client, "/f", "a", (0..2200).step_by(2)).await;
    let stale = Err(ErrorKind::StaleNetworkFileHandle);
    for (changed, expected) in [([1000, 2100], stale), ([2102, 2300], stale), ([1002, 2301], Ok(true))] {
        let change = Box::pin(replace_by_clone(&client, changed));
        assert_eq!(get_during(&client, change).await, expected, "{changed:?}");
    }
}

#[tokio::test]
async fn a_get_takes_no_newer_bytes_for_a_block_that_is_gone() {
    let (fake, client) = start().await;
    // The last of three blocks has one byte.
    let last = 2 * u64::from(client.map().layout.block_len);
    client.write("/f", vec![b'a'; usize::try_from(last).unwrap() + 1]).await.unwrap();
    let (_, located) = client.locate(client.stat("/f").await.unwrap().inode).await.unwrap();
    let ExtentLocation::Block { block, .. } = located[2].place else { panic!("{located:?}") };
    let change = Box::pin(async {
        replace_by_clone(&client, [last - 1, last]).await;
        fake.data.values().for_each(|server| drop(server.blocks.lock().remove(&block.id)));
    });
    assert_eq!(get_during(&client, change).await, Err(ErrorKind::StaleNetworkFileHandle));
}
