//! `pohmelfs versioning chown` and `chmod`: the rights in a bucket with versions, which no mount can change.
//!
//! Holds: both need an admin's key, because the owner of a version may lift its legal hold.

use std::path::PathBuf;

use clap::Args;
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::{Failure, text};
use crate::client::{Client, ClientError};
use crate::types::object_versions::{Amendment, VersionListing, VersionsUpdate};
use crate::types::objects::UPLOADS;
use crate::types::{FileKind, FsError, InodeId, MODE_BITS};

/// How many inodes change at a time. They share commits.
const AT_A_TIME: usize = 128;

#[derive(Clone, Debug, Args)]
pub(super) struct ChownArgs {
    /// The new owner, in numbers
    #[arg(value_name = "UID[:GID]", value_parser = owner)]
    owner: Owner,
    /// A bucket with versions
    bucket: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ChmodArgs {
    /// The new mode, in octal
    #[arg(value_parser = mode)]
    mode: u32,
    /// A bucket with versions, or a directory or file in it
    path: PathBuf,
}

#[derive(Clone, Copy, Debug)]
struct Owner {
    uid: u32,
    gid: Option<u32>,
}

fn owner(text: &str) -> Result<Owner, &'static str> {
    let id = |text: &str| {
        text.parse::<u32>().ok().filter(|id| *id != u32::MAX).ok_or("give numbers, as in 1000:100")
    };
    match text.split_once(':') {
        Some((uid, gid)) => Ok(Owner { uid: id(uid)?, gid: Some(id(gid)?) }),
        None => Ok(Owner { uid: id(text)?, gid: None }),
    }
}

fn mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= MODE_BITS).ok_or("give an octal mode, as in 750")
}

pub(super) async fn chmod(client: &Client, args: &ChmodArgs) -> Result<(String, Value), Failure> {
    let change = Amendment::Mode(client.stat(&args.path).await?.inode, args.mode);
    client.change_versions(VersionsUpdate::Amend(change)).await?.map_err(Failure::new)?;
    let path = text::shown(args.path.as_os_str().as_encoded_bytes());
    Ok((format!("{path} has the mode {:o}.", args.mode), json!({ "path": path })))
}

/// The tree goes before the history, because an overwrite moves a version from the former into the latter.
pub(super) async fn chown(client: &Client, args: &ChownArgs) -> Result<(String, Value), Failure> {
    let bucket = client.stat(&args.bucket).await?.inode;
    let path = text::shown(args.bucket.as_os_str().as_encoded_bytes());
    if !client.versioned_buckets(bucket).await?.buckets.iter().any(|found| found.dir == bucket) {
        return Err(Failure::new(format!(
            "{path} is no bucket with versions: see `pohmelfs versioning list`"
        )));
    }
    give_tree(client, bucket, args.owner).await?;
    let mut next = Some(VersionListing::all());
    while let Some(listing) = next {
        let page = client.list_versions(bucket, listing).await?;
        let inodes = Vec::from_iter(page.nameless().map(|(_, version)| version.attr.inode));
        give_all(client, &inodes, args.owner).await?;
        next = VersionListing::behind(&page);
    }
    Ok((format!("{path} and all its versions belong to user {}.", args.owner.uid), json!({ "path": path })))
}

async fn give_tree(client: &Client, bucket: InodeId, owner: Owner) -> Result<(), Failure> {
    let mut dirs = vec![bucket];
    let mut inodes = vec![bucket];
    while let Some(dir) = dirs.pop() {
        let mut entries = client.readdir_at(dir, false);
        while let Some(entry) = unless_gone(entries.next().await)?.flatten() {
            if entry.name.as_bytes() == UPLOADS.as_bytes() {
                continue;
            }
            if entry.kind == FileKind::Dir {
                dirs.push(entry.inode);
            }
            inodes.push(entry.inode);
            if inodes.len() >= AT_A_TIME {
                give_all(client, &inodes, owner).await?;
                inodes.clear();
            }
        }
    }
    give_all(client, &inodes, owner).await
}

async fn give_all(client: &Client, inodes: &[InodeId], owner: Owner) -> Result<(), Failure> {
    for batch in inodes.chunks(AT_A_TIME) {
        try_join_all(Vec::from_iter(batch.iter().map(|inode| give(client, *inode, owner)))).await?;
    }
    Ok(())
}

async fn give(client: &Client, inode: InodeId, Owner { uid, gid }: Owner) -> Result<(), Failure> {
    let sent = client.change_versions(VersionsUpdate::Amend(Amendment::Owner { inode, uid, gid })).await;
    unless_gone(sent)?.transpose().map(drop).map_err(Failure::new)
}

/// `None` if a client of S3 has deleted the inode meanwhile.
fn unless_gone<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if matches!(error.fs(), Some(FsError::NotFound | FsError::Stale)) => Ok(None),
        other => other.map(Some),
    }
}
