//! A story about one disk that is far slower than its peers (decision 0108).

use std::time::Duration;

use futures::FutureExt;
use pohmelfs_base::types::NodeId;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::Health;
use pohmelfs_client::OpenOptions;
use pohmelfs_transport::runtime;
use pohmelfs_transport::runtime::disk::DiskSpeed;
use tokio::runtime::Handle;

use super::cluster::{DATA, META};
use super::stage::{SHORT, Stage};

const FILE_COUNT: usize = 24;

fn set_seek(stage: &Stage, number: usize, millis: u64) {
    let speed = DiskSpeed { bytes_per_second: 100 << 20, seek: Duration::from_millis(millis) };
    stage.hosts[META + number].disk.set_speed(Some(speed));
}

/// The servers that the status names for a slow disk.
fn named(stage: &mut Stage) -> Vec<NodeId> {
    let source = stage.servers[&1].lock().source.clone().unwrap();
    let runtime = stage.hosts[1].ask(async { Handle::current() }).unwrap();
    let mut survey = runtime.spawn(async move { source.cluster().await });
    let report = stage.until(|_| (&mut survey).now_or_never()).unwrap().unwrap();
    assert_eq!(report.health, Health::Ok, "{:?}", report.findings);
    let notes = report.findings.into_iter().filter(|finding| finding.code() == HealthCode::DiskSlow);
    notes.flat_map(|note| note.nodes).collect()
}

/// The percent of the reads that the first data server gets in the next ten seconds.
fn share_of_first(stage: &mut Stage) -> u64 {
    let booked =
        |stage: &Stage| Vec::from_iter(stage.hosts[META + 1..].iter().map(|host| host.disk.booked_len()));
    let before = booked(stage);
    stage.pass(10_000);
    let lens = Vec::from_iter(booked(stage).into_iter().zip(before).map(|(new, old)| new - old));
    100 * lens[0] / lens.iter().sum::<u64>()
}

#[test]
fn readers_leave_a_slow_disk_and_the_status_names_it_until_it_recovers() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.servers[&1].lock().keeps_history = true;
    stage.hosts[1].kill();
    stage.hosts[1].start();
    stage.start_data_servers();
    let client = stage.client(0);
    client.set_cache_max(0);
    let _reader = stage.run(async move {
        let mut files = Vec::new();
        for number in 0..FILE_COUNT {
            let path = format!("/{number}");
            client.write(path.as_str(), vec![7; 200 << 10]).await.unwrap();
            files.push(client.open(path.as_str(), OpenOptions::reading()).await.unwrap());
        }
        let reading = async move {
            let _client = client;
            for file in files.iter().cycle() {
                file.read_at(64 << 10, 4096).await.unwrap();
                runtime::sleep(Duration::from_millis(100)).await;
            }
        };
        Some(runtime::spawn("reader", reading))
    });
    (1..=DATA).for_each(|number| set_seek(&stage, number, 4));
    stage.pass(3000);

    set_seek(&stage, 1, 300);
    stage.pass(5000);
    let share = share_of_first(&mut stage);
    assert!(share <= 6, "{share} %");
    stage.pass(40_000);
    assert_eq!(named(&mut stage), [NodeId(101)]);

    set_seek(&stage, 1, 1);
    stage.pass(10_000);
    let share = share_of_first(&mut stage);
    assert!(share >= 12, "{share} %");
    stage.pass(25_000);
    assert!(named(&mut stage).is_empty());
}
