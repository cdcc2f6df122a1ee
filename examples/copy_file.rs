//! Copies a local file into the cluster of `POHMELFS_CLUSTER`, and reads it back.
#[tokio::main]
async fn main() -> std::io::Result<()> {
    let client = pohmelfs::Client::from_env().await?;
    let mut copy = client.create("/Cargo.toml").await?;
    tokio::io::copy(&mut tokio::fs::File::open("Cargo.toml").await?, &mut copy).await?;
    copy.close().await?; // The file is durable now, and all clients see it.
    print!("{}", client.read_to_string("/Cargo.toml").await?);
    Ok(())
}
