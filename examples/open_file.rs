//! Opens a file of the cluster, writes in the middle of it, reads it back and appends.
//!
//! ```sh
//! POHMELFS_CLUSTER=127.0.0.1:7001,127.0.0.1:7002 cargo run --example open_file -- /notes
//! ```

use std::error::Error;

use pohmelfs::client::{Client, OpenOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os().nth(1).ok_or("usage: open_file CLUSTER_PATH")?;
    let client = Client::from_env().await?;

    let file = client.open(&path, OpenOptions::writing()).await?;
    file.write_at(0, "hello, brave new world\n".into()).await?;
    file.write_at(7, "old  ".into()).await?;
    // Not flushed yet, but this handle already reads the new bytes.
    println!("{:?}", file.read_at(0, 100).await?);
    // After `sync`, all clients see the new bytes, and no single failure loses them.
    file.sync().await?;
    let at = file.append("one more line\n".into()).await?;
    println!("appended at {at}");
    file.close().await?;
    client.close().await;
    Ok(())
}
