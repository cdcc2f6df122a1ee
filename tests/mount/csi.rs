//! Each call of the driver for Kubernetes may be repeated or cut off, and pods outlive the driver.

use super::unmounts::{script, small_cluster};

#[tokio::test(flavor = "multi_thread")]
async fn volumes_survive_repeated_and_interrupted_calls() {
    let Some(cluster) = small_cluster().await else { return };
    script(&cluster, r#"python3 "$SOURCES/tests/kubernetes/csi.py""#).await;
}
