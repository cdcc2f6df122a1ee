//! Runs the tests of the S3 gateway. They are in Python, so that a real SDK makes the requests.

use pohmelfs_kit::cluster::Turn;

#[tokio::test]
async fn boto3_and_a_mount_share_the_files_through_three_gateways() {
    let python = |arguments: &[&str]| {
        crate::python()
            .args(arguments)
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3"))
            .env("POHMELFS_BIN", pohmelfs_kit::node::program_path())
            .status()
            .is_ok_and(|status| status.success())
    };
    if !python(&["-c", "import boto3"]) {
        return pohmelfs_kit::skip("`scripts/helpers/setup --test` installs boto3");
    }
    let _turn = Turn::take().await;
    assert!(python(&["-B", "-m", "unittest", "--verbose"]));
}
