//! Two programs that run only in a cluster with keys. The first replaces the key that signs tokens. In the
//! second, a confined client reads what a holder has just written.
//!
//! Holds: whatever faults strike, the confined client is never denied access inside its directory, and never
//! gets access outside it.

use std::time::Duration;

use pohmelfs_base::types::{KeyRole, KeyUsers};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::workload;

const DIR: &str = "/home/photos";
const SECRET: &str = "/home/secret";
/// File contents that are too long to be stored inline, so they go to data servers.
const CONTENT: &[u8] = &[7; 5000];
const PAUSE: Duration = Duration::from_millis(200);

/// Replaces the signing key `count` times within about `span`. A token stays valid after one replacement, but
/// not after two.
pub async fn replace_signing_keys(count: u32, span: Duration) {
    let client = workload::connect("operator", &meta_addresses()).await;
    for _ in 0..count {
        runtime::sleep(span / (count + 1)).await;
        // Ignore the result: the clients must keep working whether or not the key is replaced.
        drop(client.replace_signing_key().await);
    }
    client.close().await;
}

/// Makes calls with a confined key for the time `span`, and returns the rules that were broken.
pub async fn use_bounds(span: Duration) -> Vec<String> {
    let began = runtime::now();
    let holder = workload::connect_with(keys::of(KeyRole::Client), "holder", &meta_addresses()).await;
    while holder.mkdir_all(DIR, 0o777).await.is_err() {
        runtime::sleep(PAUSE).await;
    }
    holder.start_write_back();
    let users = if runtime::random_u64().is_multiple_of(2) { KeyUsers::Any } else { KeyUsers::SquashRoot };
    let key = keys::for_users(KeyRole::Client, Some(DIR), users);
    let confined = workload::connect_with(key, "confined", &meta_addresses()).await;
    confined.start_write_back();
    let mut broken = Vec::new();
    let mut rounds = 0;
    while began.elapsed() < span {
        runtime::sleep(PAUSE).await;
        let theirs = format!("{DIR}/theirs-{rounds}");
        let ours = format!("{DIR}/ours-{rounds}");
        if holder.write(SECRET, CONTENT).await.is_err() || holder.write(&theirs, CONTENT).await.is_err() {
            continue;
        }
        let outcomes = [confined.read(&theirs).await.err(), confined.write(&ours, CONTENT).await.err()];
        // A key for users gets delegations only for their own directories.
        let own = confined.mkdir_all(format!("{DIR}/own/{rounds}/below"), 0o700).await.err();
        let refusals = outcomes.into_iter().flatten().chain(own).filter(|error| error.is_about_key());
        broken.extend(refusals.map(|error| format!("a key was refused within its bounds: {error}")));
        if let Ok(secret) = holder.stat(SECRET).await
            && (confined.stat(SECRET).await.is_ok() || confined.getattr(secret.inode).await.is_ok())
        {
            broken.push(format!("a key for {DIR} has seen {SECRET}"));
        }
        rounds += 1;
    }
    println!("BOUNDS {rounds} rounds");
    confined.close().await;
    holder.close().await;
    broken
}
