//! Stories about a key whose rates an admin limits while its clients run (decision 0107).

use std::num::NonZeroU64;
use std::time::Duration;

use pohmelfs_base::types::limits::{KeyLimit, LimitedKey};
use pohmelfs_base::types::{Cred, KeyRole};
use pohmelfs_base::wire::recovery::Ordered;
use pohmelfs_client::{Client, ClientOptions, OpenOptions};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::net::Key;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::stage::Stage;
use super::tenant_stories::with_dir;

const BYTE_RATE: u64 = 100_000;
const REQUEST_RATE: u64 = 10;
/// Work that no limit delays takes less time.
const PROMPT: Duration = Duration::from_secs(2);

struct Story {
    stage: Stage,
    admin: Client,
    /// The key that gets the limit.
    key: Key,
}

impl Story {
    fn new() -> Self {
        let (mut stage, admin, _) = with_dir("/dir");
        stage.start_data_servers();
        Self { stage, admin, key: keys::of(KeyRole::Client).unwrap() }
    }

    fn limited_client(&mut self) -> Client {
        self.stage.client_with(0, Some(self.key.clone()))
    }

    fn other_client(&mut self) -> Client {
        self.stage.client_with(0, keys::of(KeyRole::Client))
    }

    fn order(&mut self, limit: KeyLimit) {
        let admin = self.admin.clone();
        assert_eq!(self.stage.run(async move { admin.set_key_limit(limit).await }).unwrap(), Ordered::Done);
    }

    fn lifted(&self) -> KeyLimit {
        KeyLimit::lifted(LimitedKey::Key(self.key.info().serial))
    }

    /// Sets the limit, and waits until all have learned it.
    fn limit(&mut self) {
        let bytes = NonZeroU64::new(BYTE_RATE);
        self.order(KeyLimit { bytes, requests: NonZeroU64::new(REQUEST_RATE), ..self.lifted() });
        self.stage.pass(5000);
    }

    fn lift(&mut self) {
        self.order(self.lifted());
    }

    /// How long `client` takes to make 55 directories.
    fn time_of_mkdirs(&mut self, client: &Client, prefix: &'static str) -> Duration {
        let client = client.clone();
        self.stage.run(timed(async move {
            for number in 0..55 {
                client.mkdir(format!("/{prefix}{number}"), 0o755).await.unwrap();
            }
        }))
    }
}

async fn timed(work: impl Future<Output = ()>) -> Duration {
    let began = runtime::now();
    work.await;
    began.elapsed()
}

/// Fails unless work for which the rate allows five or six seconds has taken about that long.
#[track_caller]
fn assert_limited(took: Duration) {
    assert!((4..15).contains(&took.as_secs()), "{took:?}");
}

async fn save(client: &Client, path: &str) -> Duration {
    timed(async { client.write(path, vec![7; 300_000]).await.unwrap() }).await
}

#[test]
fn the_clients_of_a_key_share_its_rate_of_bytes_and_slow_no_other_key() {
    let mut story = Story::new();
    let running = story.limited_client();
    story.limit();
    let new = story.limited_client();
    let other = story.other_client();
    story.stage.run(async move {
        let times = tokio::join!(save(&running, "/a"), save(&new, "/b"), save(&other, "/c"));
        assert_limited(times.0.max(times.1));
        assert!(times.2 < PROMPT, "{times:?}");
        let reading = async {
            assert_eq!(running.read("/b").await.unwrap().len(), 300_000);
            assert_eq!(running.read("/c").await.unwrap().len(), 300_000);
        };
        assert_limited(timed(reading).await);
    });
}

#[test]
fn attribute_changes_of_an_open_file_keep_to_the_rate_of_requests() {
    let mut story = Story::new();
    let client = story.limited_client();
    story.limit();
    story.stage.run(async move {
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        let resizing = async {
            for len in 1..=55 {
                file.truncate(len).await.unwrap();
            }
        };
        assert_limited(timed(resizing).await);
    });
}

#[test]
fn a_writer_that_waits_for_its_limit_answers_recalls_keeps_its_session_and_goes_on_once_it_is_lifted() {
    let mut story = Story::new();
    let writer = story.limited_client();
    let reader = story.other_client();
    story.limit();
    let [waiting] = story.stage.run(async move {
        let session = writer.session_id();
        let file = writer.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_coherently(&Cred::root(), 0, vec![7; 100_000].into()).await.unwrap();
        // The rate allows this write after twenty seconds.
        let waiting = tokio::spawn(async move {
            file.write_coherently(&Cred::root(), 100_000, vec![8; 2_000_000].into()).await.unwrap();
            file.close().await.unwrap();
            assert_eq!(writer.session_id(), session);
        });
        let reading = async { assert_eq!(reader.read("/f").await.unwrap().len(), 100_000) };
        assert!(timed(reading).await < PROMPT);
        [waiting]
    });
    story.stage.pass(12_000);
    assert!(!waiting.is_finished());
    story.lift();
    assert!(story.stage.run(timed(async { waiting.await.unwrap() })) < PROMPT);
}

#[test]
fn reads_that_wait_for_the_limit_hold_no_memory_that_a_recalled_flush_needs() {
    let mut story = Story::new();
    let other = story.other_client();
    let key = story.key.clone();
    let writer = other.clone();
    let limited = story.stage.run(async move {
        writer.write("/long", vec![7; 1_000_000]).await.unwrap();
        let options = ClientOptions { memory_max: 4 << 20, ..ClientOptions::default() };
        Client::connect_with_key(&meta_addresses(), options, Some(key)).await.unwrap()
    });
    story.limit();
    let reads = story.stage.run(async move {
        let long = limited.open("/long", OpenOptions::reading()).await.unwrap();
        let file = limited.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_coherently(&Cred::root(), 0, vec![7; 100_000].into()).await.unwrap();
        let reads = Vec::from_iter((0..6).map(|_| {
            let long = long.clone();
            tokio::spawn(async move { long.read_at(0, 1_000_000).await.unwrap().len() })
        }));
        runtime::sleep(Duration::from_millis(700)).await;
        let reading = async { assert_eq!(other.read("/f").await.unwrap().len(), 100_000) };
        assert!(timed(reading).await < PROMPT);
        assert!(!reads.iter().any(tokio::task::JoinHandle::is_finished));
        reads
    });
    story.lift();
    assert_eq!(story.stage.run(futures::future::try_join_all(reads)).unwrap(), [1_000_000; 6]);
}

#[test]
fn a_rate_of_requests_survives_a_failover() {
    let mut story = Story::new();
    let client = story.limited_client();
    let other = story.other_client();
    story.limit();
    assert_limited(story.time_of_mkdirs(&client, "a"));
    assert!(story.time_of_mkdirs(&other, "b") < PROMPT);
    story.stage.hosts[0].kill();
    story.stage.pass(4000);
    assert_limited(story.time_of_mkdirs(&client, "c"));
    story.lift();
    assert!(story.time_of_mkdirs(&client, "d") < PROMPT);
}
