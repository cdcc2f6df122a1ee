//! Three clients change one file through mappings and calls (decision 0118).
//!
//! Each has pages of its own, and all use one more. The rules hold while the sessions live and all bytes can
//! be stored: a page shows each earlier store and write of all clients, and no write-back is refused.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use pohmelfs_base::types::{KeyRole, ROOT_INODE, SessionId, SetAttr};
use pohmelfs_client::{Client, Pages};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::effects;
use super::features::Feature;
use super::kernel_pages::{Kernel, PAGE};
use super::workload::{self, Work, until_done};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x006d_6170_7065_7273;
const MAPPERS: u64 = 3;
const OWN_PAGES: u64 = 4;
const PAGES: u64 = MAPPERS * OWN_PAGES + 1;
const PAGE_LEN: usize = 4096;

struct Mapper {
    client: Client,
    first_session: Option<SessionId>,
    kernel: Arc<Kernel>,
}

struct Mappers {
    all: Vec<Mapper>,
    /// What each page must show. The lock orders the uses of the page.
    pages: Vec<Mutex<Vec<u8>>>,
    broken: Mutex<Vec<String>>,
}

/// Works until the cluster's time is `until`. Returns the rules that were broken.
pub async fn run(seed: u64, work: Work, until: Duration) -> Vec<String> {
    let mappers = Box::pin(Mappers::connect(&work)).await;
    let act = async |(number, mapper): (u64, &Mapper)| {
        let mut dice = StdRng::seed_from_u64(seed ^ STREAM ^ ((number + 1) << 56));
        while Duration::from_nanos(work.clock.now()) < until {
            Box::pin(mappers.act(number, mapper, &mut dice)).await;
            runtime::sleep(Duration::from_millis(dice.random_range(0..300))).await;
        }
    };
    join_all((0..).zip(&mappers.all).map(act)).await;
    Box::pin(mappers.judge()).await
}

impl Mappers {
    async fn connect(work: &Work) -> Self {
        let connect =
            async || workload::connect_with(keys::of(KeyRole::Client), "mapper", &meta_addresses()).await;
        let clients = [connect().await, connect().await, connect().await];
        let dir = work.make_aside(&clients[0], "mappers").await;
        let inode = until_done(|| clients[0].create_at(dir, name("file"), 0o644, false)).await.0.inode;
        let size = SetAttr { size: Some(PAGES * PAGE), ..SetAttr::default() };
        until_done(|| clients[0].setattr_at(inode, size.clone(), false)).await;
        assert!(clients[1].start_write_back());
        let mut all = Vec::new();
        for client in clients {
            let kernel = Kernel::of(until_done(|| client.share(inode)).await);
            all.push(Mapper { first_session: client.session_id(), client, kernel });
        }
        let pages = (0..PAGES).map(|_| Mutex::new(vec![0; PAGE_LEN])).collect();
        Self { all, pages, broken: Mutex::default() }
    }

    async fn act(&self, number: u64, Mapper { kernel, .. }: &Mapper, dice: &mut StdRng) {
        let index = match dice.random_range(0..20) {
            0 => dice.random_range(0..PAGES),
            1 => PAGES - 1,
            _ => number * OWN_PAGES + dice.random_range(0..OWN_PAGES),
        };
        let at = dice.random_range(0..PAGE_LEN);
        let byte = dice.random_range(1..=u8::MAX);
        match dice.random_range(0..30) {
            0 => self.read(kernel, index).await,
            // This may fail in an outage, and changes no byte.
            1 => drop(kernel.truncate(PAGES * PAGE).await),
            draw => {
                let mut page = self.page(index).await;
                if draw < 5 {
                    kernel.write(index, at, byte).await;
                } else {
                    let is_right = kernel.store(index, at, byte).await == *page;
                    self.require(is_right, format!("page {index} of mapper {number} lacks a change")).await;
                }
                page[at] = byte;
            }
        }
    }

    async fn page(&self, index: u64) -> tokio::sync::MutexGuard<'_, Vec<u8>> {
        self.pages[usize::try_from(index).unwrap()].lock().await
    }

    /// The kernel writes its own pages back before a direct read.
    async fn read(&self, kernel: &Arc<Kernel>, index: u64) {
        let page = self.page(index).await;
        kernel.clone().write_back().await;
        let is_right = until_done(|| kernel.file.read_at(index * PAGE, PAGE_LEN)).await == *page;
        self.require(is_right, format!("a read of page {index} misses a change")).await;
    }

    async fn require(&self, holds: bool, rule: String) {
        if !holds && self.is_exact().await {
            self.broken.lock().await.push(rule);
        }
    }

    async fn is_exact(&self) -> bool {
        for Mapper { client, .. } in &self.all {
            // An update finds out that its session has ended.
            until_done(|| client.setattr_at(ROOT_INODE, SetAttr::default(), false)).await;
        }
        self.all.iter().all(|Mapper { client, first_session, .. }| {
            client.session_id() == *first_session && client.claim_use().unstored == 0
        })
    }

    async fn judge(&self) -> Vec<String> {
        for index in 0..PAGES {
            self.read(&self.all[0].kernel, index).await;
        }
        let refused: u64 = self.all.iter().map(|mapper| mapper.kernel.refused.load(Ordering::Relaxed)).sum();
        self.require(refused == 0, format!("{refused} pages were refused although their session lives"))
            .await;
        let ranges: u64 = self.all.iter().map(|mapper| mapper.client.claim_use().ranges).sum();
        effects::note_if(ranges > 0, Feature::Mappers);
        println!("MAPPERS {ranges} ranges, {refused} refused, exact: {}", self.is_exact().await);
        for Mapper { client, .. } in &self.all {
            client.clone().close().await;
        }
        self.broken.lock().await.clone()
    }
}
