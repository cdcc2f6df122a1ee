//! The last fault of a siege: any subset of the servers goes back to images that were taken one after the
//! other.
//!
//! The cluster may refuse to work then. But if its health is `ok`, its states agree and no file is missing.

use std::time::{Duration, Instant};

use pohmelfs_base::wire::status::Health;
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::invariants::true_health;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::nemesis::Nemesis;

const LEN: usize = 50_000;
/// Time for the data servers to note the newest state, and for the health to show an older one.
const NOTICE: Duration = Duration::from_secs(10);

/// Returns the broken promises.
pub async fn put_back(nemesis: &mut Nemesis, seed: u64) -> Vec<String> {
    let mut dice = StdRng::seed_from_u64(seed);
    let imaged: Vec<usize> = (0..nemesis.cluster.nodes.len()).filter(|_| dice.random()).collect();
    let path = |at: &usize| format!("/after-image-{at}");
    let client = nemesis.cluster.client().await;
    for at in &imaged {
        nemesis.take_image(*at);
        nemesis.calm().await;
        client.write(path(at), content_of(&path(at), LEN)).await.unwrap();
    }
    client.close().await;
    tokio::time::sleep(NOTICE).await;
    nemesis.cluster.kill_all();
    imaged.iter().for_each(|at| nemesis.put_image_back(*at));
    let cluster = &mut nemesis.cluster;
    cluster.start_all();
    tokio::time::sleep(NOTICE).await;
    let told = cluster.cluster_status().await.map(|status| (status.health, status.reasons));
    eprintln!("servers {imaged:?} went back to images: {told:?}");
    if !matches!(told, Ok((Health::Ok, _))) {
        return Vec::new();
    }
    let began = Instant::now();
    let mut broken = true_health::watch(&cluster.addresses(), || began.elapsed() > NOTICE).await;
    cluster.same_state().await;
    // The newest file has blocks on two data servers at least. If both went back, nobody may know of it.
    let has_witness = cluster.data_indexes().filter(|at| imaged.contains(at)).count() < 2;
    let client = cluster.client().await;
    if has_witness {
        for path in imaged.iter().map(path) {
            if !client.read(&path).await.is_ok_and(|bytes| bytes == content_of(&path, LEN)) {
                broken.push(format!("health is `ok`, but {path} is lost"));
            }
        }
    }
    broken
}
