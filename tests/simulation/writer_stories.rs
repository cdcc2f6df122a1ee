//! Stories that count the bytes which a writer sends, beside healthy, slow and dead data servers.

use std::path::Path;
use std::time::Duration;

use pohmelfs_base::types::ROOT_INODE;
use pohmelfs_client::Client;
use pohmelfs_kit::content_of;
use pohmelfs_transport::net::simulated::Line;

use super::cluster::{DATA, META};
use super::large_files::{code_on_write, is_coded};
use super::stage::{SHORT, Stage};

/// Three full blocks, and one whose last chunk is short.
const LEN: usize = (13 << 20) + 1000;
const BLOCKS: usize = 4;
/// The hosts of the writer and of the first data server.
const WRITER: usize = META;
const FIRST: usize = META + 1;

struct Story {
    stage: Stage,
    client: Client,
}

impl Story {
    fn new() -> Self {
        let mut stage = Stage::new(1, [SHORT; META]);
        stage.start_data_servers();
        let story = Self { client: stage.client(0), stage };
        (WRITER..FIRST + DATA).for_each(|host| story.line(host, 100, 0));
        story
    }

    fn line(&self, host: usize, mbit: u64, delay_ms: u64) {
        let latency = Duration::from_millis(delay_ms);
        let queue = Duration::from_millis(50);
        self.stage.network.set_line(host, Some(Line { bits_per_second: mbit * 1_000_000, latency, queue }));
    }

    /// What `host` has sent, in percent of the file.
    fn sent(&self, host: usize) -> u64 {
        self.stage.network.sent_len(host) * 100 / LEN as u64
    }

    /// Writes the file, and lets `fault` strike amid its first block.
    fn write(&mut self, fault: impl FnOnce(&mut Stage)) {
        let client = self.client.clone();
        let runtime = self.stage.hosts[WRITER].ask(async { tokio::runtime::Handle::current() }).unwrap();
        let writing = runtime.spawn(async move { client.write("/f", content_of("", LEN)).await });
        self.stage.until(|stage| (stage.network.sent_len(WRITER) > 2 << 20).then_some(()));
        fault(&mut self.stage);
        self.stage.run(writing).unwrap().unwrap();
    }

    /// Cuts the power of all data servers. Returns how many blocks each has kept, and reads the file.
    fn survivors(&mut self) -> Vec<usize> {
        let counts = Vec::from_iter(self.stage.hosts[FIRST..].iter_mut().map(|host| {
            host.power_off(1);
            let count = host.disk.files_below(Path::new("/data/blocks")).len();
            host.start();
            count
        }));
        (WRITER..FIRST + DATA).for_each(|host| self.stage.network.set_line(host, None));
        let reader = self.stage.client(0);
        assert!(self.stage.run(async move { reader.read("/f").await }).unwrap() == content_of("", LEN));
        counts
    }

    fn is_coded(&mut self) -> bool {
        let client = self.client.clone();
        self.stage.run(async move { is_coded(&client, client.stat("/f").await.unwrap().inode).await })
    }
}

#[test]
fn a_writer_sends_each_byte_once_on_fast_slow_and_long_lines() {
    for (mbit, delay_ms) in [(1000, 0), (100, 0), (100, 50), (4, 150)] {
        let mut story = Story::new();
        story.line(WRITER, mbit, delay_ms);
        story.write(|_| ());
        let sent = Vec::from_iter((WRITER..FIRST + DATA).map(|host| story.sent(host)));
        assert!(sent.iter().all(|sent| *sent <= 105), "{sent:?} % at {mbit} Mbit/s, {delay_ms} ms");
        assert_eq!(story.survivors(), [BLOCKS; DATA], "at {mbit} Mbit/s, {delay_ms} ms");
    }
}

#[test]
fn a_forwarder_that_dies_hangs_or_restarts_costs_only_its_own_share() {
    type Fault = fn(&mut Stage);
    let faults: [(Fault, u64); 3] = [
        (|stage| stage.hosts[FIRST].power_off(1), 120),
        (|stage| stage.hosts[FIRST].is_paused = true, 130),
        (
            |stage| {
                stage.hosts[FIRST].kill();
                stage.hosts[FIRST].start();
            },
            220,
        ),
    ];
    for (fault, sent_max) in faults {
        let mut story = Story::new();
        story.write(fault);
        assert!(story.sent(WRITER) <= sent_max, "{} % of {sent_max}", story.sent(WRITER));
        story.stage.hosts[FIRST].is_paused = false;
        assert_eq!(story.survivors()[1..], [BLOCKS; 2]);
    }
}

#[test]
#[ignore = "variant of a_forwarder_that_dies_hangs_or_restarts_costs_only_its_own_share"]
fn a_slow_member_forwards_little_and_is_left_behind() {
    let mut story = Story::new();
    story.line(FIRST, 5, 0);
    story.write(|_| ());
    let sent = [WRITER, FIRST].map(|host| story.sent(host));
    assert!(sent[0] <= 120 && sent[1] <= 10, "{sent:?} %");
    assert_eq!(story.survivors(), [0, BLOCKS, BLOCKS]);
}

#[test]
fn servers_that_cannot_reach_each_other_get_all_bytes_from_the_writer() {
    let mut story = Story::new();
    story.write(|stage| {
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            stage.network.cut(FIRST + from, FIRST + to, true);
        }
    });
    assert!((250..=305).contains(&story.sent(WRITER)), "{} %", story.sent(WRITER));
    assert_eq!(story.survivors(), [BLOCKS; DATA]);
}

#[test]
fn a_coded_write_sends_only_shards_and_all_of_them_are_durable() {
    let mut story = Story::new();
    assert!(story.stage.run(code_on_write(ROOT_INODE)));
    story.write(|_| ());
    assert_eq!([WRITER, FIRST].map(|host| story.sent(host)), [150, 0]);
    assert_eq!((story.survivors(), story.is_coded()), (vec![BLOCKS; DATA], true));
}

#[test]
fn a_block_that_lacks_a_shard_gets_replicas() {
    let mut story = Story::new();
    assert!(story.stage.run(code_on_write(ROOT_INODE)));
    story.stage.hosts[FIRST].is_paused = true;
    story.write(|stage| stage.hosts[FIRST].power_off(1));
    assert!(!story.is_coded());
    story.stage.hosts[FIRST + 1].power_off(1);
    let reader = story.stage.client(0);
    assert!(story.stage.run(async move { reader.read("/f").await }).unwrap() == content_of("", LEN));
}
