//! `DIR@NAME` on the command line.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};

use crate::client::backup::SnapshotPart;
use crate::client::{Client, ClientError};
use crate::types::snapshots::Snapshot;

/// A snapshot, as people name it.
#[derive(Clone, Debug)]
pub(super) struct SnapshotPath {
    pub(super) dir: PathBuf,
    pub(super) name: String,
}

impl SnapshotPath {
    pub(super) fn parse(text: &OsStr) -> Result<Self, &'static str> {
        let mut parts = text.as_bytes().rsplitn(2, |byte| *byte == b'@');
        let (Some(Ok(name)), Some(dir @ [_, ..])) = (parts.next().map(str::from_utf8), parts.next()) else {
            return Err(
                "give DIR@NAME, for instance /home@monday; `pohmelfs snapshot ls` lists the snapshots",
            );
        };
        Snapshot::flaw_of_name(name)
            .map_or_else(|| Ok(Self { dir: OsStr::from_bytes(dir).into(), name: name.into() }), Err)
    }

    pub(super) fn parser() -> impl TypedValueParser<Value = Self> {
        OsStringValueParser::new().try_map(|text: OsString| Self::parse(&text))
    }

    /// The path may lie below the directory of the snapshot.
    pub(super) async fn find_part(&self, client: &Client) -> Result<SnapshotPart, ClientError> {
        client.snapshot_part(&self.dir, &self.name).await
    }

    /// The same path in a second snapshot, given as `NAME`, `@NAME` or `PATH@NAME`.
    pub(super) async fn find_other_part(
        &self,
        client: &Client,
        text: Option<&str>,
    ) -> Result<Option<SnapshotPart>, ClientError> {
        let Some(text) = text else { return Ok(None) };
        let beside = |_| Self { dir: self.dir.clone(), name: text.strip_prefix('@').unwrap_or(text).into() };
        Self::parse(text.as_ref()).unwrap_or_else(beside).find_part(client).await.map(Some)
    }
}
