//! Stories about the disks of data servers: what a small write costs them, and what a power cut leaves.

use bytes::Bytes;
use pohmelfs_base::types::NodeId;
use pohmelfs_base::wire::message::{DataReply, DataRequest};
use pohmelfs_base::wire::status::ServerStatus;
use pohmelfs_client::OpenOptions;
use pohmelfs_transport::runtime::disk::Disk;

use super::cluster::META;
use super::new_disks;
use super::stage::{SHORT, Stage};

const PAGE: usize = 16 << 10;

fn stage() -> Stage {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage
}

#[test]
fn a_write_of_16_kib_costs_three_syncs_in_the_log_and_six_in_a_block() {
    let mut stage = stage();
    let syncs = |stage: &Stage| stage.hosts.iter().map(|host| host.disk.syncs()).sum::<u64>();
    for (is_synced, expected) in [(true, 2.0..4.0), (false, 4.0..7.0)] {
        let client = stage.client(0);
        let before = syncs(&stage);
        stage.run(async move {
            let file = client.open(format!("/{is_synced}"), OpenOptions::writing()).await.unwrap();
            for write in 0..200 {
                file.write_at(write * 7 % 50 * PAGE as u64, vec![7; PAGE].into()).await.unwrap();
                let stored = if is_synced { file.sync().await } else { file.flush().await };
                stored.unwrap();
            }
        });
        // Checkpoints, high-water marks and the deletion of overwritten blocks count too.
        stage.pass(5000);
        let each = (syncs(&stage) - before) as f64 / 200.0;
        assert!(expected.contains(&each), "{each} syncs for each write, synced: {is_synced}");
    }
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

/// The host of data server 101.
const FIRST: usize = META + 1;

fn block_files(stage: &Stage) -> Vec<std::path::PathBuf> {
    stage.hosts[FIRST].disk.files_below("/data/blocks".as_ref())
}

#[test]
fn a_new_disk_is_filled_and_its_index_file_hides_no_lost_block() {
    let mut stage = stage();
    let writer = stage.client(0);
    let operator = stage.client(0);
    stage.run(async move {
        for number in 0..40 {
            writer.write(format!("/{number}"), Bytes::from(vec![number; 9000])).await.unwrap();
        }
    });
    let await_all = |stage: &mut Stage| stage.until(|stage| (block_files(stage).len() == 40).then_some(()));
    await_all(&mut stage);
    let disk = stage.hosts[FIRST].disk.clone();
    new_disks::wipe(&disk);
    stage.run(async move { new_disks::renew(&operator, NodeId(101)).await });
    await_all(&mut stage);
    for loses_one in [false, true] {
        stage.pass(4000);
        stage.hosts[FIRST].power_off(7);
        if loses_one {
            disk.unlink(&block_files(&stage)[0]).unwrap();
        }
        let before = disk.listed();
        stage.hosts[FIRST].start();
        stage.pass(1000);
        await_all(&mut stage);
        assert_eq!(disk.listed() - before >= 39, loses_one);
    }
}

#[test]
fn a_data_server_is_not_ready_while_no_metadata_server_answers_it() {
    let mut stage = stage();
    let client = stage.client(0);
    for (is_cut, millis) in [(true, 11_000), (false, 8000)] {
        (0..=META)
            .filter(|host| stage.hosts[*host].name.starts_with("meta"))
            .for_each(|host| stage.network.cut(FIRST, host, is_cut));
        stage.pass(millis);
        let client = client.clone();
        let timeout = std::time::Duration::from_secs(5);
        let reply =
            stage.run(async move { client.ask_data(NodeId(101), &DataRequest::Status, timeout).await });
        let Ok(DataReply::Status(json)) = reply else { panic!("{reply:?}") };
        let status: ServerStatus = serde_json::from_str(&json).unwrap();
        assert_eq!([status.ready, status.failed_checks.is_empty()], [!is_cut; 2], "{}", status.reason);
    }
}
