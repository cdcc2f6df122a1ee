//! Stories about the disks of data servers: what a small write costs them, and what a power cut leaves.

use bytes::Bytes;
use pohmelfs::client::OpenOptions;

use super::cluster::META;
use super::stage::{SHORT, Stage};

const PAGE: usize = 16 << 10;

fn stage() -> Stage {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage
}

#[test]
fn a_synced_write_of_16_kib_costs_each_of_the_six_servers_one_sync() {
    let mut stage = stage();
    let client = stage.client(0);
    let syncs = |stage: &Stage| stage.hosts.iter().map(|host| host.disk.syncs()).sum::<u64>();
    let before = syncs(&stage);
    stage.run(async move {
        let file = client.open("/table", OpenOptions::writing()).await.unwrap();
        for write in 0..200 {
            file.write_at(write * 7 % 50 * PAGE as u64, vec![7; PAGE].into()).await.unwrap();
            file.sync().await.unwrap();
        }
    });
    // Checkpoints, high-water marks and the deletion of overwritten blocks count too.
    stage.pass(5000);
    let each = (syncs(&stage) - before) as f64 / 200.0;
    assert!((4.0..7.0).contains(&each), "{each} syncs for each write");
}

#[test]
fn blocks_survive_a_power_cut_of_all_data_servers_before_and_after_a_checkpoint() {
    let mut stage = stage();
    for pause_ms in [0, 5000] {
        let file = move |i: u8| {
            (format!("/{pause_ms}-{i}"), Bytes::from(vec![i; [9000, 140_000][usize::from(i % 2)]]))
        };
        let writer = stage.client(0);
        stage.run(async move {
            for (path, bytes) in (0..20).map(file) {
                writer.write(path, bytes).await.unwrap();
            }
        });
        stage.pass(pause_ms);
        for host in &mut stage.hosts[META + 1..] {
            host.power_off(pause_ms);
            host.start();
        }
        stage.pass(3000);
        let reader = stage.client(0);
        stage.run(async move {
            for (path, bytes) in (0..20).map(file) {
                assert!(reader.read(&path).await.unwrap() == bytes, "{path}");
            }
        });
    }
}
