//! Writers and readers in both sites, which note outside the cluster what they were told.
//!
//! The rule: a read fails, or gives one whole version of a file, no older than the last one that was
//! acknowledged before the read began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use pohmelfs_base::types::sites::Site;
use pohmelfs_base::types::{BLOCK_LEN_MAX, KeyRole};
use pohmelfs_base::wire::sites::SitesView;
use pohmelfs_client::{Client, ClientError, ClientOptions, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::{keys, workload};
use pohmelfs_transport::runtime;

use super::machines::{NAMES, Shape};

/// The way that bytes take into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An overwrite that the fsync only journals.
    Inline,
    Block,
    /// Small new files of a client that writes back.
    Packed,
    Coded,
    Fast,
    /// A whole block that is stored seconds before it is published.
    Late,
}

impl Kind {
    pub const ALL: [Self; 6] = [Self::Inline, Self::Block, Self::Packed, Self::Coded, Self::Fast, Self::Late];

    pub fn dir(self, site: Site) -> String {
        format!("/{self:?}-{}", NAMES[site.index()])
    }

    /// The length of a write, and the longest pause after it in milliseconds.
    fn pace(self) -> (usize, u64) {
        match self {
            Self::Inline => (6000, 600),
            Self::Block => (30_000, 1000),
            Self::Packed => (9000, 2500),
            Self::Coded => (140_000, 5000),
            Self::Fast => (30_000, 2500),
            Self::Late => (BLOCK_LEN_MAX as usize, 20_000),
        }
    }
}

/// A write whose fsync has returned.
#[derive(Clone, Debug)]
pub struct Ack {
    pub path: String,
    pub site: Site,
    pub kind: Kind,
    pub began: Duration,
    version: u32,
    len: usize,
}

#[derive(Default)]
pub struct Notes {
    pub now: Duration,
    /// With the time of each, oldest first.
    pub acks: Vec<(Duration, Ack)>,
    /// The last failure of each writer.
    pub errors: BTreeMap<(Site, Kind), String>,
    pub broken: Vec<String>,
    /// The leader's last answer, and when it was asked for.
    pub view: (Duration, Option<SitesView>),
    pub read_count: usize,
    /// The last version of each file whose write has begun.
    versions: BTreeMap<String, u32>,
    name_count: u32,
}

#[derive(Clone, Default)]
pub struct Ledger(pub Arc<Mutex<Notes>>);

/// A client that is told its site, if the cluster has sites.
pub async fn connect(shape: Shape, site: Site, call_timeout: Duration) -> Client {
    let name = NAMES[site.index()];
    let addresses = shape.addresses();
    let options = ClientOptions { call_timeout, ..workload::options(name) };
    let client = Box::pin(workload::connect_as(keys::of(KeyRole::Client), options, &addresses)).await;
    if client.sites().is_some() {
        client.set_site(name).unwrap();
    }
    client
}

fn content(path: &str, version: u32, len: usize) -> Vec<u8> {
    content_of(&format!("{path}, version {version}"), len)
}

async fn pause(millis_max: u64) {
    runtime::sleep(Duration::from_millis(runtime::random_below(millis_max))).await;
}

impl Ledger {
    pub fn now(&self) -> Duration {
        self.0.lock().now
    }

    /// Adds a line to the output, which tells the whole story of a failed test.
    pub fn tell(&self, what: &str) {
        println!("{:>8.3} s  {what}", self.now().as_secs_f64());
    }

    fn new_path(&self, site: Site, kind: Kind) -> String {
        let mut notes = self.0.lock();
        notes.name_count += 1;
        format!("{}/{}", kind.dir(site), notes.name_count)
    }

    /// Notes that the next version of a file is being written. Returns its bytes too.
    pub fn begin(&self, site: Site, kind: Kind, path: &str, len: usize) -> (Ack, Vec<u8>) {
        let mut notes = self.0.lock();
        let version = *notes.versions.entry(path.into()).and_modify(|last| *last += 1).or_insert(1);
        (Ack { path: path.into(), site, kind, began: notes.now, version, len }, content(path, version, len))
    }

    pub fn acknowledge(&self, ack: Ack) {
        let now = self.now();
        self.0.lock().acks.push((now, ack));
    }

    pub async fn write(&self, client: &Client, (ack, bytes): (Ack, Vec<u8>)) -> Result<(), ClientError> {
        let mark = client.sync_mark();
        let file = client.open(ack.path.clone(), OpenOptions::writing()).await?;
        if ack.kind == Kind::Packed {
            file.append(bytes.into()).await?;
            client.sync_changes(file.inode(), &mark).await?;
        } else {
            file.write_at(0, bytes.into()).await?;
        }
        if ack.kind == Kind::Late {
            pause(10_000).await;
        }
        file.sync().await?;
        self.acknowledge(ack);
        Ok(())
    }

    /// Writes two files into the new directory `dir`. Empty files go first, because a client packs only in a
    /// directory that it holds, and takes one only after several changes in a row.
    async fn fill_directory(
        &self,
        client: &Client,
        site: Site,
        dir: &str,
        len: usize,
    ) -> Result<(), ClientError> {
        client.mkdir(dir.to_owned(), 0o777).await?;
        for number in 0..4 {
            client.open(format!("{dir}/empty-{number}"), OpenOptions::writing()).await?;
        }
        let write = |name: &str| {
            let begun = self.begin(site, Kind::Packed, &format!("{dir}/{name}"), len);
            Box::pin(self.write(client, begun))
        };
        join_all(["first", "second"].map(write)).await.into_iter().collect()
    }

    pub async fn keep_writing(self, client: Client, site: Site, kind: Kind) {
        let (len, pause_max) = kind.pace();
        let mut path = self.new_path(site, kind);
        if kind == Kind::Packed {
            client.start_write_back();
        }
        loop {
            let error = if kind == Kind::Packed {
                Box::pin(self.fill_directory(&client, site, &path, len)).await.err()
            } else {
                Box::pin(self.write(&client, self.begin(site, kind, &path, len))).await.err()
            };
            // A failed write may still take effect at any time, so it is the last one of its file.
            if error.is_some() || !matches!(kind, Kind::Inline | Kind::Block) || runtime::random_below(3) == 0
            {
                path = self.new_path(site, kind);
            }
            if let Some(error) = error {
                let text = format!("at {:?}: {error}", self.now());
                self.0.lock().errors.insert((site, kind), text);
            }
            pause(pause_max).await;
        }
    }

    /// Reads a file that has an acknowledged write, and notes a breach of the rule.
    pub async fn read(&self, client: &Client, path: &str) -> Result<(), ClientError> {
        let began = self.now();
        let (at, ack) = self.last_ack(path);
        let found = match Box::pin(client.read(path.to_owned())).await {
            Err(error) if error.is_not_found() => None,
            other => Some(other?),
        };
        let mut notes = self.0.lock();
        notes.read_count += 1;
        let is_it = |version: &u32| found == Some(content(path, *version, ack.len));
        let what = match ((1..=notes.versions[path]).rev().find(is_it), &found) {
            (Some(version), _) if version >= ack.version => return Ok(()),
            (Some(version), _) => format!("the old version {version}"),
            (None, Some(bytes)) => format!("{} bytes that nobody wrote", bytes.len()),
            (None, None) => "no file".to_owned(),
        };
        notes.broken.push(format!("a read finds {what}: it began at {began:?}, after {ack:?} at {at:?}"));
        Ok(())
    }

    pub fn last_ack(&self, path: &str) -> (Duration, Ack) {
        self.0.lock().acks.iter().rfind(|(_, ack)| ack.path == path).unwrap().clone()
    }

    /// Reads what the other site has just overwritten, so that caches hold old versions.
    pub async fn keep_reading(self, client: Client, site: Site) {
        loop {
            pause(800).await;
            let kind = if runtime::random_below(2) == 0 { Kind::Inline } else { Kind::Block };
            let last =
                self.0.lock().acks.iter().rfind(|(_, ack)| ack.site != site && ack.kind == kind).cloned();
            if let Some((_, ack)) = last {
                // A read may fail in an outage.
                drop(self.read(&client, &ack.path).await);
            }
        }
    }

    /// Keeps [`Notes::view`] up to date, and tells each change of the state.
    pub async fn keep_watching(self, client: Client) {
        let mut told = None;
        loop {
            let asked = self.now();
            if let Ok(view) = client.sites_view().await {
                let gist = view.as_ref().map(|SitesView { sites, silent, halted, waivers, .. }| {
                    format!("{:?}, silent {silent:?}, halted by {halted:?}, waivers {waivers:?}", sites.state)
                });
                if gist != told {
                    self.tell(&format!("    status: {}", gist.as_deref().unwrap_or("no sites")));
                    told = gist;
                }
                self.0.lock().view = (asked, view);
            }
            runtime::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The acknowledged writes that began after `since`.
    pub fn acks_after(&self, since: Duration) -> Vec<(Duration, Ack)> {
        self.0.lock().acks.iter().filter(|(_, ack)| ack.began > since).cloned().collect()
    }
}
