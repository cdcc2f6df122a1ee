//! A writer that never rests: its inline bytes, extents and blocks level off, also after faults.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_client::{Client, ExtentLocation, OpenOptions};
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::stage::{SHORT, Stage};

const PAGE: usize = 4096;
const PAGES: usize = 512;

/// What the file takes, in pages or extents.
#[derive(Debug)]
struct Footprint {
    inline: u64,
    stored: u64,
    extents: usize,
}

/// Overwrites and flushes ten pages in about a second. No page comes twice before all have come.
fn write_for_a_second(stage: &mut Stage, client: &Client, table: &mut [u8], second: u8) -> Footprint {
    let offsets: [usize; 10] = std::array::from_fn(|at| (usize::from(second) * 10 + at) * 197 % PAGES * PAGE);
    offsets.into_iter().for_each(|offset| table[offset..][..PAGE].fill(second));
    let client = client.clone();
    let located = stage.run(async move {
        let file = client.open("/table", OpenOptions::writing()).await.unwrap();
        for offset in offsets {
            file.write_at(offset as u64, vec![second; PAGE].into()).await.unwrap();
            file.flush().await.unwrap();
            runtime::sleep(Duration::from_millis(100)).await;
        }
        let (_, located) = client.locate(file.inode()).await.unwrap();
        file.close().await.unwrap();
        located
    });
    let blocks = BTreeMap::from_iter(located.iter().filter_map(|range| match &range.place {
        ExtentLocation::Block { block, .. } => Some((block.id, u64::from(block.len))),
        _ => None,
    }));
    let inline = located.iter().filter(|range| range.place == ExtentLocation::Inline).map(|range| range.len);
    Footprint {
        inline: inline.sum::<u64>() / PAGE as u64,
        stored: blocks.values().sum::<u64>() / PAGE as u64,
        extents: located.len(),
    }
}

#[test]
fn destaging_goes_on_while_a_data_server_is_down() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client(0);
    let mut table = vec![0xff_u8; PAGES * PAGE];
    let writer = client.clone();
    let bytes = table.clone();
    stage.run(async move { writer.write("/table", bytes).await.map(drop).unwrap() });
    stage.hosts[META + 1].power_off(1);
    for second in 0..9 {
        let now = write_for_a_second(&mut stage, &client, &mut table, second);
        assert!(now.inline <= 80, "{now:?}");
    }
    let reader = stage.client(0);
    assert!(stage.run(async move { reader.read("/table").await }).unwrap() == table);
}

#[test]
fn the_footprint_of_a_file_that_is_overwritten_without_rest_levels_off() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client(0);
    let mut table = vec![0xff_u8; PAGES * PAGE];
    let writer = client.clone();
    let bytes = table.clone();
    stage.run(async move { writer.write("/table", bytes).await.map(drop).unwrap() });

    // With the default timers nothing is compacted yet, and destaging copies only what was written.
    for second in 0..9 {
        let now = write_for_a_second(&mut stage, &client, &mut table, second);
        assert!(now.inline <= 70, "{now:?}");
        assert_eq!(now.inline + now.stored, PAGES as u64 + 10 * u64::from(second + 1));
    }

    // Each metadata server and one data server lose their power in turn.
    stage.servers.values().for_each(|server| server.lock().edit = |config| config.timers.rewrite_ms = 400);
    for (host, second) in [(0, 9), (1, 12), (2, 15), (META + 1, 18)] {
        stage.hosts[host].power_off(1);
        write_for_a_second(&mut stage, &client, &mut table, second);
        stage.hosts[host].start();
        for second in second + 1..second + 3 {
            write_for_a_second(&mut stage, &client, &mut table, second);
        }
    }
    for second in 21..42 {
        let now = write_for_a_second(&mut stage, &client, &mut table, second);
        // A quarter of the pages may be dead, and more die until the next scan.
        let is_level = now.inline <= 70 && now.extents <= 250 && now.stored <= PAGES as u64 + 200;
        assert!(second < 34 || is_level, "{now:?} after {second} s");
    }
    let reader = stage.client(0);
    assert!(stage.run(async move { reader.read("/table").await }).unwrap() == table);
}
