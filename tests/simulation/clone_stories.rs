//! Stories about a clone that rides on a batch, and meets a recall or an outage (decision 0113).

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::{Cred, FileKind, InodeId, MakeNode, ROOT_INODE, SetAttr};
use pohmelfs_client::{Client, File};
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::delegation_stories::{PACKED, mkdir, name};
use super::stage::{SHORT, Stage};

/// Longer than a session lives.
const OUTAGE: Duration = Duration::from_secs(14);
/// What the target has before its cloned bytes.
const HEAD: &[u8] = b"head";

/// Two delegated files. The cluster knows both, but not the head of the target.
struct Pair {
    source: File,
    target: File,
}

impl Pair {
    async fn new(holder: &Client, label: &str) -> Self {
        // A delegation ends whenever the cluster map changes, as it does in a new cluster.
        for attempt in 0..20 {
            let dir = mkdir(holder, ROOT_INODE, &format!("{label}-{attempt}")).await.unwrap();
            let source = create(holder, dir, "source").await;
            source.write_coherently(&Cred::root(), 0, PACKED.into()).await.unwrap();
            source.flush().await.unwrap();
            let target = create(holder, dir, "target").await;
            holder.store_changes().await;
            target.write_coherently(&Cred::root(), 0, HEAD.into()).await.unwrap();
            if holder.is_delegated(source.inode()) && holder.is_delegated(target.inode()) {
                return Self { source, target };
            }
            runtime::sleep(Duration::from_millis(500)).await;
        }
        panic!("the holder gets no delegation");
    }

    async fn copy(&self) {
        let (_, len) = self.target.clone_range(HEAD.len() as u64, &self.source, 0, 0).await.unwrap();
        assert_eq!(len, PACKED.len() as u64);
    }
}

async fn create(holder: &Client, parent: InodeId, text: &str) -> File {
    let make = MakeNode {
        parent,
        name: name(text),
        kind: FileKind::File,
        mode: 0o644,
        umask: 0,
        rdev: 0,
        content: Bytes::new(),
        exclusive: true,
    };
    holder.make_claimed(make).await.unwrap().1.unwrap()
}

async fn assert_copied(reader: &Client, target: InodeId) {
    let mut bytes = Vec::new();
    reader.get_inode(target, &mut bytes).await.unwrap();
    assert!(bytes == [HEAD, PACKED].concat(), "{} bytes", bytes.len());
}

fn with_holder(round_trip_ms: u64) -> (Stage, Client) {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage.set_round_trip(round_trip_ms);
    let holder = stage.client(0);
    assert!(holder.start_write_back());
    (stage, holder)
}

#[test]
fn a_recall_that_overtakes_the_answer_to_a_clone_takes_the_target() {
    let (mut stage, holder) = with_holder(20);
    let other = stage.client(0);
    stage.run(Box::pin(async move {
        for delay_ms in [0, 8, 16] {
            let pair = Box::pin(Pair::new(&holder, &format!("recall-{delay_ms}"))).await;
            let target = pair.target.inode();
            let copy = async {
                runtime::sleep(Duration::from_millis(delay_ms)).await;
                pair.copy().await;
            };
            let chmod = other.setattr_at(target, SetAttr { mode: Some(0o600), ..SetAttr::default() }, false);
            let (changed, ()) = futures::join!(chmod, copy);
            changed.unwrap();
            assert_eq!(holder.getattr(target).await.unwrap().mode & 0o777, 0o600, "after {delay_ms} ms");
            assert_copied(&holder, target).await;
            assert_copied(&other, target).await;
        }
        assert_eq!(holder.lost_count(), 0);
    }));
}

/// The session of the holder ends while it waits for the answer to a clone.
fn clone_into_outage(arrives: bool) {
    let (mut stage, holder) = with_holder(2);
    let network = stage.network.clone();
    let own = stage.hosts[META].id;
    let servers = Vec::from_iter(stage.hosts.iter().map(|host| host.id).filter(|id| *id != own));
    let cut = move |inward, outward| {
        for server in &servers {
            network.cut(*server, own, inward);
            network.cut(own, *server, outward);
        }
    };
    let target = stage.run(Box::pin(async move {
        // A mount begins with this. The cluster keeps no replies for a client that has not introduced itself.
        holder.keep_files().await;
        let pair = Box::pin(Pair::new(&holder, "outage")).await;
        let session = holder.session_id();
        cut(true, !arrives);
        let outage = async {
            runtime::sleep(Duration::from_millis(300)).await;
            assert!(!holder.is_delegated(pair.target.inode()), "the clone is not in the log");
            cut(true, true);
            runtime::sleep(OUTAGE).await;
            cut(false, false);
        };
        futures::join!(pair.copy(), outage);
        assert_copied(&holder, pair.target.inode()).await;
        assert_ne!(holder.session_id(), session);
        assert_eq!(holder.lost_count(), 0);
        pair.target.inode()
    }));
    let other = stage.client(0);
    stage.run(async move { assert_copied(&other, target).await });
}

#[test]
fn a_clone_whose_answer_is_lost_in_an_outage_succeeds() {
    clone_into_outage(true);
}

#[test]
fn a_clone_that_is_lost_in_an_outage_follows_the_resent_log() {
    clone_into_outage(false);
}
