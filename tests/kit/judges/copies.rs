//! Several users change a directory. An admin sends its snapshots to another directory, and now and then
//! rolls it back, while faults strike.
//!
//! The rules: a received snapshot equals its source, in names, bytes, owners and modes. After a rollback that
//! has returned, the directory equals the snapshot. A receive or rollback that failed can be repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_base::types::snapshots::Snapshot;
use pohmelfs_base::types::{Cookie, Cred, Name, NodeAddress, SetAttr};
use pohmelfs_client::backup::{IfChanged, Progress};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_transport::runtime;

use super::workload;
use crate::content_of;

const PAUSE: Duration = Duration::from_millis(200);
const FILE_LEN_MAX: u32 = 8_000;
const USERS: u32 = 3;

/// Owner, mode and the hash of the bytes of each file.
type Files = BTreeMap<Name, (u32, u32, u64)>;

/// Repeats a step until it succeeds. A step that never does makes the run fail by its time limit.
macro_rules! insist {
    ($step:expr) => {
        loop {
            match Box::pin($step).await {
                Ok(done) => break done,
                Err(error) => println!("COPIES {}: {error}", stringify!($step)),
            }
            runtime::sleep(PAUSE).await;
        }
    };
}

/// Works in a new directory `top` for about `span`, and returns the rules that were broken.
pub async fn run(addresses: Vec<NodeAddress>, top: String, span: Duration) -> Vec<String> {
    let admin = workload::connect("backup", &addresses).await;
    let began = runtime::now();
    admin.start_write_back();
    let source = format!("{top}/source");
    let target = format!("{top}/target");
    insist!(admin.mkdir_all(&source, 0o777));
    insist!(admin.setattr(&source, SetAttr { mode: Some(0o777), ..SetAttr::default() }, true));
    let mut broken = Vec::new();
    let mut sent = Vec::<Snapshot>::new();
    while began.elapsed() < span || sent.len() < 2 {
        for _ in 0..3 {
            // Users are refused on each other's files, and faults let calls fail.
            drop(Box::pin(change(&admin, &source)).await);
        }
        let snapshot = insist!(take(&admin, &source));
        let received = insist!(transfer(&admin, &snapshot, sent.last(), &target));
        let wanted = insist!(files(&admin, &snapshot));
        let found = insist!(files(&admin, &received));
        broken.extend((found != wanted).then(|| format!("a receive gave {found:?} for {wanted:?}")));
        if let Some(older) = sent.last()
            && runtime::random_below(3) == 0
        {
            insist!(admin.roll_back(older, &Progress::default()));
            let present = insist!(take(&admin, &source));
            let wanted = insist!(files(&admin, older));
            let found = insist!(files(&admin, &present));
            broken.extend((found != wanted).then(|| format!("a rollback gave {found:?} for {wanted:?}")));
        }
        sent.push(snapshot);
        runtime::sleep(PAUSE).await;
    }
    println!("COPIES {} streams", sent.len());
    insist!(tidy(&admin, [&source, &target]));
    admin.close().await;
    broken
}

/// A random user writes, removes or hides a random file.
async fn change(admin: &Client, dir: &str) -> Result<(), ClientError> {
    let uid = 1000 + u32::try_from(runtime::random_below(USERS.into())).unwrap();
    let user = admin.with_cred(Cred { uid, gid: uid, groups: Vec::new() });
    let path = format!("{dir}/{}", runtime::random_below(6));
    match runtime::random_below(5) {
        0 => user.unlink(&path).await.map(drop),
        1 => user.setattr(&path, SetAttr { mode: Some(0o600), ..SetAttr::default() }, true).await.map(drop),
        _ => {
            let len = runtime::random_below(FILE_LEN_MAX.into());
            user.write(&path, content_of(&len.to_string(), usize::try_from(len).unwrap())).await
        }
    }
}

async fn take(admin: &Client, dir: &str) -> Result<Snapshot, ClientError> {
    admin.create_snapshot(dir, &runtime::random_u64().to_string()).await
}

async fn transfer(
    admin: &Client,
    snapshot: &Snapshot,
    since: Option<&Snapshot>,
    target: &str,
) -> Result<Snapshot, ClientError> {
    let mut stream = Vec::new();
    let resume = admin.receive_position(target).await?;
    let progress = Progress::default();
    admin.send_snapshot(snapshot, since, resume).await?.write(&mut stream, &progress).await?;
    admin.receive_snapshot(&mut &stream[..], target, IfChanged::Refuse, &progress).await
}

async fn files(admin: &Client, snapshot: &Snapshot) -> Result<Files, ClientError> {
    let view = admin.view_of(snapshot.number);
    let mut files = Files::new();
    for entry in view.list(snapshot.dir, Cookie(0), 4096).await?.0 {
        let attr = entry.seen.attr;
        let bytes = view.read(attr.inode, 0, FILE_LEN_MAX).await?.concat();
        files.insert(entry.name, (attr.uid, attr.mode, xxhash_rust::xxh3::xxh3_64(&bytes)));
    }
    Ok(files)
}

async fn tidy(admin: &Client, dirs: [&str; 2]) -> Result<(), ClientError> {
    for dir in dirs {
        for snapshot in admin.snapshots(dir).await? {
            admin.force_remove_snapshot(&snapshot).await?;
        }
    }
    Ok(())
}
