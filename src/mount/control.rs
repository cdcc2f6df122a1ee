//! *Control requests*: what a mount does in the cluster for a user who has no key (decision 0023).
//!
//! A request travels through the kernel, as extended attributes of the mount point that no listing shows:
//!
//! ```text
//! getxattr system.pohmelfs.TICKET.add.TEXT      the next piece of the request's JSON
//! setxattr system.pohmelfs.TICKET.write         proves that the caller's mount is writable
//! getxattr system.pohmelfs.TICKET.read.OFFSET   the next piece of the result; EAGAIN while it runs
//! ```
//!
//! Commands and mounts of different releases meet, so new fields need `#[serde(default)]`.
//! Not here: who may ask for what (`fs/control`).

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::client::{Client, ClientError, RestoreOptions};
use crate::runtime;
use crate::types::space::{Account, Quota, Trashed};
use crate::types::{InodeId, Timestamp};

pub(crate) const PREFIX: &str = "system.pohmelfs.";
/// The longest value of an extended attribute.
pub(crate) const PIECE_LEN: usize = 64 << 10;
/// With prefix and ticket, this fits into the 255 bytes of a name.
const TEXT_LEN: usize = 200;

/// All paths are absolute, as the caller sees them, without symlinks and `..`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ControlRequest {
    pub mount_point: OsString,
    pub path: OsString,
    #[serde(rename = "wish")]
    pub op: ControlOp,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ControlOp {
    /// Gives the [`QuotaReport`] of a user or a group, or else of the path.
    Quota(Option<Account>),
    /// Gives each `Snapshot` that contains the path.
    Snapshots,
    /// Gives a [`TrashList`].
    Trash,
    /// Gives [`Restored`].
    Restore(Choice),
}

/// What `quota get` shows.
#[derive(Debug, Serialize, Deserialize)]
pub struct QuotaReport {
    #[serde(flatten)]
    pub own: Quota,
    /// For a directory, the other quotas that limit writes there. One above the mount point has no path.
    /// The answer for a user or a group lacks this field.
    #[serde(default)]
    pub others: Vec<Quota>,
}

impl QuotaReport {
    #[macros::boxed(Self)]
    pub async fn of(client: &Client, account: Account) -> Result<Self, ClientError> {
        let mut report = Self::from(client.quota(account).await?);
        if let Account::Dir(dir) = account {
            report.others = client.other_quotas_at(dir).await?;
        }
        Ok(report)
    }
}

impl From<Quota> for QuotaReport {
    fn from(own: Quota) -> Self {
        Self { own, others: Vec::new() }
    }
}

/// See [`RestoreOptions`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Choice {
    pub since: Option<Timestamp>,
    pub inode: Option<InodeId>,
    pub to: Option<OsString>,
}

/// What a user should know about the trash at a path.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rule {
    pub keep: Duration,
    pub is_bypassed: bool,
    pub gave_way: Option<Timestamp>,
}

impl Rule {
    #[macros::boxed(Self)]
    pub async fn at(client: &Client, path: &Path) -> Result<Self, ClientError> {
        let (keep, totals) = client.trash_rule(path).await?;
        Ok(Self { keep, is_bypassed: totals.is_bypassed, gave_way: totals.gave_way })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TrashList {
    pub items: Vec<Trashed>,
    pub rule: Rule,
}

impl TrashList {
    #[macros::boxed(Self)]
    pub async fn at(client: &Client, path: &Path) -> Result<Self, ClientError> {
        Ok(Self { items: client.trash(path).await?, rule: Rule::at(client, path).await? })
    }
}

/// What `trash restore` reports.
#[derive(Debug, Serialize, Deserialize)]
pub struct Restored {
    pub restored: u64,
    pub left_out: u64,
    pub newest_left_out: Option<OsString>,
    /// Each reason, and whether it is a name that is taken.
    pub refused: Vec<(String, bool)>,
    pub of_others: u64,
    pub lost_settings: Vec<(OsString, String)>,
    pub rule: Rule,
}

impl Choice {
    #[macros::boxed]
    pub async fn restore(self, client: &Client, path: &Path) -> Result<Restored, ClientError> {
        let rule = Rule::at(client, path).await?;
        let mut options = RestoreOptions::default();
        options.since = self.since;
        options.inode = self.inode;
        options.to = self.to.map(Into::into);
        let done = client.restore_from_large_trash(path, &options).await?;
        Ok(Restored {
            restored: done.restored,
            left_out: done.left_out,
            newest_left_out: done.left_out_paths().first().map(Into::into),
            refused: done.refused.iter().map(|error| (error.to_string(), error.is_exists())).collect(),
            of_others: done.of_others(),
            lost_settings: done
                .lost_settings()
                .iter()
                .map(|(path, what)| (path.into(), (*what).into()))
                .collect(),
            rule,
        })
    }
}

impl ControlRequest {
    /// Hands the request to the mount, and waits for its result.
    pub async fn send<T: DeserializeOwned>(self) -> Result<T, String> {
        let mount = Path::new(&self.mount_point).display().to_string();
        serde_json::from_slice(&self.send_encoded(&mount).await?)
            .map_err(|error| format!("cannot read the answer of the mount {mount}: {error}"))?
    }

    #[macros::boxed]
    async fn send_encoded(self, mount: &str) -> Result<Vec<u8>, String> {
        let text = serde_json::to_vec(&self).map_err(|error| error.to_string())?;
        // The mount knows its caller by the thread.
        let result = runtime::blocking("control", move || self.exchange(&text)).await;
        result.map_err(|errno| match errno {
            Errno::NODATA | Errno::NOTSUP => {
                format!("the mount {mount} shows a snapshot: give --key FILE")
            }
            Errno::ROFS => format!("the mount {mount} is read-only"),
            Errno::SRCH => {
                format!("the mount {mount} was restarted, or has waited too long: repeat the command")
            }
            other => format!("cannot ask the mount {mount}: {other}"),
        })
    }

    fn exchange(&self, text: &[u8]) -> Result<Vec<u8>, Errno> {
        let ticket = format!("{PREFIX}{}", runtime::random_u64());
        let mut room = vec![0; PIECE_LEN];
        let mut get = |verb: &str, rest: &[u8]| loop {
            let name = [format!("{ticket}.{verb}.").as_bytes(), rest].concat();
            match getxattr(&self.mount_point, &name[..], &mut room[..]) {
                // The mount has paused before this answer.
                Err(Errno::AGAIN) => {}
                len => return len.map(|len| room[..len].to_vec()),
            }
        };
        text.chunks(TEXT_LEN).try_for_each(|piece| get("add", piece).map(drop))?;
        if matches!(self.op, ControlOp::Restore(_)) {
            setxattr(&self.mount_point, format!("{ticket}.write"), b"", XattrFlags::empty())?;
        }
        let mut result = Vec::new();
        loop {
            match get("read", result.len().to_string().as_bytes())? {
                piece if piece.is_empty() => return Ok(result),
                piece => result.extend(piece),
            }
        }
    }
}
