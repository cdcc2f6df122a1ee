//! Runs a control request, with the mount's key and the caller's permissions.
//!
//! It has a client of its own. So the mount and its kernel learn of a restore as of another client's change.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::visibility::Admitted;
use crate::client::{Client, ClientError, ClientOptions};
use crate::control::{ControlOp, QuotaReport, TrashList};
use crate::types::Access;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::space::Account;

/// The JSON of a `Result`.
pub(super) async fn run(mount: Client, timeout: Duration, admitted: Result<Admitted, String>) -> Bytes {
    let result = match admitted {
        Ok(admitted) => {
            Box::pin(connected(&mount, timeout, admitted)).await.map_err(|error| error.to_string())
        }
        Err(why) => Err(why),
    };
    result.unwrap_or_else(|why| serde_json::json!({ "Err": why }).to_string().into())
}

async fn connected(mount: &Client, timeout: Duration, admitted: Admitted) -> Result<Bytes, ClientError> {
    let program = format!("control request of user {} to process", admitted.cred.uid);
    let cred = admitted.cred.clone();
    let options =
        ClientOptions { cred, call_timeout: timeout, ..ClientOptions::default() }.of_program(&program);
    let client = Client::connect_with_key(&mount.meta_addresses(), options, mount.key().cloned()).await?;
    let confined = client.beneath(Path::new(&admitted.request.mount_point), admitted.top);
    let result = Box::pin(answer(&confined, admitted)).await;
    client.close().await;
    result
}

async fn answer(client: &Client, Admitted { request, covered, .. }: Admitted) -> Result<Bytes, ClientError> {
    let path = Path::new(&request.path);
    match request.op {
        ControlOp::Quota(Some(owner)) => json(&client.quota(owner).await?),
        ControlOp::Quota(None) => {
            let dir = client.stat(path).await?.inode;
            let report = QuotaReport::of(client, Account::Dir(dir)).await.map_err(|error| error.at(path))?;
            json(&with_local_paths(report, path, Path::new(&request.mount_point)))
        }
        ControlOp::Snapshots => json(&snapshots(client, path).await.map_err(|error| error.at(path))?),
        ControlOp::Trash => {
            let mut list = TrashList::at(client, path).await?;
            list.items.retain(|item| !covered.iter().any(|dir| item.path().starts_with(dir)));
            json(&list)
        }
        ControlOp::Restore(choice) => json(&choice.restore(client, path).await?),
    }
}

/// Names the directories of the report on `path` as the caller sees them.
fn with_local_paths(mut report: QuotaReport, path: &Path, mount_point: &Path) -> QuotaReport {
    let depth = |path: &[u8]| path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count();
    let own_depth = depth(&report.own.path);
    for quota in report.others.iter_mut().chain([&mut report.own]).filter(|quota| !quota.path.is_empty()) {
        let local = path.ancestors().nth(own_depth.saturating_sub(depth(&quota.path)));
        let local = local.filter(|dir| dir.starts_with(mount_point));
        quota.path = local.map(|dir| dir.as_os_str().as_bytes().to_vec()).unwrap_or_default();
    }
    report
}

/// The snapshots in the `.snapshot` of the last directory of `path`. They tell nothing of what lies above it.
async fn snapshots(client: &Client, path: &Path) -> Result<Vec<Snapshot>, ClientError> {
    let (path, dir) = client.living_dir(path).await?;
    client.access(dir, Access::EXEC).await?;
    let mut all = client.list_snapshots(Which::Showing(dir), None).await?;
    for snapshot in &mut all {
        snapshot.path = path.display().to_string();
        snapshot.silent.fill("a mount".to_owned());
        if snapshot.dir != dir {
            snapshot.dir = dir;
            snapshot.kept_bytes = 0;
            snapshot.kept_records = 0;
        }
    }
    Ok(all)
}

fn json(value: &impl Serialize) -> Result<Bytes, ClientError> {
    Ok(serde_json::to_vec(&Ok::<_, ()>(value)).map_err(std::io::Error::from)?.into())
}
