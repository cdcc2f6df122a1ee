//! A request that is sent again, to any server and after any failure, takes effect once and gets the same
//! reply.

use bytes::Bytes;
use pohmelfs_base::types::{
    Extent, ExtentSource, FsError, InodeId, Name, Publish, QueryReply, ROOT_INODE, Rename, RenameMode,
    Unlink, Update, UpdateReply, UpdateResult,
};
use pohmelfs_base::wire::message::{KeepAlive, MetaReply, MetaRequest};
use pohmelfs_kit::raw::{Raw, Stubborn, make, request};
use pohmelfs_kit::{Cluster, rounds, seed, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn append(inode: InodeId, bytes: &[u8]) -> Update {
    let source = ExtentSource::Inline(Bytes::copy_from_slice(bytes));
    let extents = vec![Extent { offset: 0, len: bytes.len() as u64, source }];
    Update::Publish(Publish { inode, extents, grow_to: None, append: true, mtime: None })
}

fn stubborn(cluster: &Cluster, first: usize) -> Stubborn {
    Stubborn::new(cluster.meta().iter().map(|n| n.address.clone()).collect(), first)
}

/// A request whose reply was lost takes effect once. The request reaches a server, and the connection is cut
/// before the reply. Then the same request goes to all servers, twice.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_reply_was_lost_takes_effect_once() {
    let cluster = Cluster::keyless(3, 0).await;
    let name = |s: &str| Name::new(s).unwrap();
    for n in 0..20 {
        // Without keep-alives, this session lasts long enough for a few requests, even on a slow disk.
        let session = stubborn(&cluster, n).open_session().await;
        let mut id = 0;
        let first = format!("first-{n}");
        let second = format!("second-{n}");
        let rename = Update::Rename(Rename {
            from_parent: ROOT_INODE,
            from_name: name(&first),
            to_parent: ROOT_INODE,
            to_name: name(&second),
            mode: RenameMode::NoReplace,
        });
        let unlink = Update::Unlink(Unlink { parent: ROOT_INODE, name: name(&second), dir: false });
        // The last request fails, and must fail in the same way when it is repeated.
        for update in [
            make(&first),
            rename,
            unlink,
            Update::Unlink(Unlink { parent: ROOT_INODE, name: name(&second), dir: false }),
        ] {
            id += 1;
            let update = request(session, id, id, update);
            let mut cut = Raw::connect(&cluster.nodes[n % 3].address).await.unwrap();
            cut.post(&MetaRequest::Update(update.clone())).await.unwrap();
            drop(cut);
            let mut replies = Vec::new();
            for turn in 0..6 {
                let node = &cluster.nodes[(n + turn) % 3];
                let mut link = Raw::connect(&node.address).await.unwrap();
                replies.push(link.update(update.clone()).await.unwrap());
            }
            assert!(replies.windows(2).all(|r| r[0] == r[1]), "replies differ: {replies:?}");
            match (id % 4, &replies[0]) {
                (0, Err(FsError::NotFound)) | (1..=3, Ok(_)) => {}
                other => panic!("request {id}: {other:?}"),
            }
        }
    }
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// If many copies of one request are sent to all servers at the same moment, only one copy is applied.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_request_whose_reply_was_lost_takes_effect_once"]
async fn copies_sent_at_the_same_moment_take_effect_once() {
    let cluster = Cluster::keyless(3, 0).await;
    let session = stubborn(&cluster, 0).open_session().await;
    for id in 1..=50 {
        let update = request(session, id, id, make(&format!("copy-{id}")));
        let copies = (0..9).map(|i| {
            let address = cluster.nodes[i % 3].address.clone();
            let update = update.clone();
            tokio::spawn(async move { Raw::connect(&address).await?.update(update).await })
        });
        let mut replies = Vec::new();
        for copy in copies.collect::<Vec<_>>() {
            replies.push(copy.await.unwrap().unwrap());
        }
        let created = |r: &UpdateResult| matches!(r, Ok(UpdateReply::Made { created: true, .. }));
        assert!(replies.iter().all(|r| created(r) && *r == replies[0]), "{replies:?}");
        // Keep the session alive: on a slow machine, the whole loop takes longer than the session's ttl.
        let alive = MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() });
        Raw::connect(&cluster.nodes[0].address).await.unwrap().ask(&alive).await.unwrap();
    }
}

/// Every append takes effect exactly once. Many clients append to one file while leaders are killed, and a
/// fifth of the requests is sent twice. The final length must be the sum of the appends, and each record must
/// be there once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_request_whose_reply_was_lost_takes_effect_once"]
async fn appends_under_leader_kills_add_up_exactly() {
    const WRITERS: u64 = 8;
    const RECORD_LEN: usize = 16;
    let seed = seed();
    let mut cluster = Cluster::keyless(3, 0).await;
    let mut link = stubborn(&cluster, 0);
    let session = link.open_session().await;
    let made = link.update(&request(session, 1, 1, make("counter"))).await.unwrap();
    let UpdateReply::Made { attr, .. } = made else { panic!("{made:?}") };
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let mut random = StdRng::seed_from_u64(seed ^ writer);
        let mut link = stubborn(&cluster, random.random_range(0..3));
        let stopped = stopped.clone();
        writers.push(tokio::spawn(async move {
            let session = link.open_session().await;
            let mut id = 0;
            while !*stopped.borrow() {
                id += 1;
                let record = format!("{writer:03}-{id:011}\n");
                assert_eq!(record.len(), RECORD_LEN);
                let update = request(session, id, id, append(attr.inode, record.as_bytes()));
                if random.random_range(0..5) == 0 {
                    // The connection is cut before the reply is read, and another server gets the same
                    // request.
                    if let Ok(raw) = link.link().await {
                        let _ = raw.post(&MetaRequest::Update(update.clone())).await;
                    }
                    link.cut();
                }
                let reply = link.update(&update).await;
                std::assert_matches!(reply, Ok(UpdateReply::Attr(_)), "append {id} of {writer}: {reply:?}");
                if id % 50 == 0
                    && let Ok(raw) = link.link().await
                {
                    // Without keep-alives, the session would expire.
                    let alive = MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() });
                    match raw.ask(&alive).await {
                        Ok(MetaReply::SessionGone) => panic!("a session that was used has expired"),
                        Ok(_) => {}
                        Err(_) => link.cut(),
                    }
                }
            }
            id
        }));
    }
    let size = async |cluster: &Cluster| {
        let leader = cluster.leader().await;
        until("the size", async || {
            let mut link = Raw::connect(&cluster.nodes[leader].address).await?;
            match link.lookup(ROOT_INODE, "counter").await? {
                Ok(QueryReply::Found(found)) => Ok(found.attr.size),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    };
    for _ in 0..rounds(2) {
        let before = size(&cluster).await;
        until("appends", async || match size(&cluster).await {
            now if now > before + 500 * RECORD_LEN as u64 => Ok(()),
            now => Err(format!("{before} -> {now}")),
        })
        .await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.leader().await;
        cluster.nodes[leader].start();
        cluster.ready().await;
    }
    stop.send(true).unwrap();
    let mut counts = Vec::new();
    for writer in writers {
        counts.push(writer.await.unwrap());
    }
    let total: u64 = counts.iter().sum();
    assert_eq!(size(&cluster).await, total * RECORD_LEN as u64, "appends acknowledged: {counts:?}");

    let bytes = pohmelfs_kit::load::read_all(&cluster.client().await, "/counter").await.unwrap();
    let mut seen = vec![0; counts.len()];
    for record in bytes.chunks(RECORD_LEN) {
        let text = std::str::from_utf8(record).unwrap();
        let (writer, id) = text.trim_end().split_once('-').unwrap();
        let writer: usize = writer.parse().unwrap();
        let id: u64 = id.parse().unwrap();
        seen[writer] += 1;
        assert_eq!(id, seen[writer], "records of writer {writer} are in order, each once");
    }
    assert_eq!(seen, counts);
    println!("{total} appends, each once");
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
