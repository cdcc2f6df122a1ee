//! Small files are packed at once and written again, while the other faults strike.
//!
//! The rules: a file keeps the bytes of its acknowledged writes, and is in a pack in the end.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_base::wire::background::BackgroundRequest;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::Ordered;
use pohmelfs_client::{ClientError, ExtentLocation, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::effects;
use super::features::Feature;
use super::workload::{self, Work, until_done};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let client = workload::connect("packs", &meta_addresses()).await;
    let dir = work.make_aside(&client, "packs").await;
    let mut files = BTreeMap::new();
    let mut is_on = false;
    for round in (0..).take_while(|_| Duration::from_nanos(work.clock.now()) < until) {
        let order = MetaRequest::Background(BackgroundRequest::SetPacking(Some(0)));
        is_on = is_on
            || matches!(
                client.request(&order, SECOND).await,
                Ok(MetaReply::Ordered(Ordered::Done | Ordered::Already))
            );
        let slot = runtime::random_below(8);
        let text = format!("{round}");
        let new = content_of(&text, 200 + usize::try_from(runtime::random_below(3000)).unwrap());
        // A file is no longer judged after a write whose outcome is unknown.
        let old: Option<(_, Vec<u8>)> = files.remove(&slot);
        let write = async {
            let (file, old) = match old {
                Some((inode, old)) => (client.open_inode(inode, OpenOptions::writing()).await?, old),
                None => {
                    (client.create_open_at(dir, name(&text), OpenOptions::writing()).await?.file, Vec::new())
                }
            };
            file.write_at(0, new.clone().into()).await?;
            file.sync()
                .await
                .map(|()| (file.inode(), [&new, old.get(new.len()..).unwrap_or_default()].concat()))
        };
        files.extend(Box::pin(write).await.ok().map(|file| (slot, file)));
        runtime::sleep(SECOND / 2).await;
    }
    let mut broken = Vec::new();
    for (inode, bytes) in files.values() {
        let is_packed = async || {
            client
                .locate(*inode)
                .await
                .is_ok_and(|(_, parts)| matches!(parts[0].place, ExtentLocation::Block { .. }))
        };
        while is_on && !is_packed().await {
            // The rewriter waits out a minute by which the leader's clock was ahead.
            if Duration::from_nanos(work.clock.now()) > until + 120 * SECOND {
                return vec![format!("file {inode} is not packed")];
            }
            runtime::sleep(SECOND).await;
        }
        let read = || async {
            let file = client.open_inode(*inode, OpenOptions::reading()).await?;
            Ok::<_, ClientError>(file.read_at(0, 2 * bytes.len()).await? == *bytes)
        };
        broken.extend((!until_done(read).await).then(|| format!("the packed file {inode} has other bytes")));
    }
    effects::note_if(is_on && !files.is_empty(), Feature::Packs);
    println!("PACKS: {} files, policy set: {is_on}", files.len());
    client.close().await;
    broken
}
