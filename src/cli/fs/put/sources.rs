//! Opens the local files that `put` copies.
//!
//! Holds: the attributes of a regular file are those of the file that was opened, whatever has happened to
//! its name since the listing.

use std::sync::Arc;

use indicatif::ProgressBar;

use super::super::attributes::FileAttributes;
use super::super::copy::job::Pair;
use super::super::copy::local_tree::{LocalPath, LocalTree};
use super::super::copy::side::{Side, Stat};
use super::super::local::{LocalFile, holes_of};
use crate::client::ClientError;

/// A source at the moment when it is copied.
pub(super) struct OpenedSource {
    pub(super) stat: Stat,
    pub(super) attributes: FileAttributes,
    /// The bytes of a regular file.
    pub(super) bytes: Option<LocalFile>,
}

pub(super) async fn open(
    tree: &LocalTree,
    listed: &Pair,
    bar: ProgressBar,
) -> Result<OpenedSource, ClientError> {
    let Pair { route, source, .. } = listed;
    if !source.is_file() {
        return Ok(OpenedSource {
            stat: source.clone(),
            attributes: tree.attributes(route, source).await?,
            bytes: None,
        });
    }
    let open = move |place: LocalPath| {
        let (file, metadata) = place.open()?;
        let attributes = FileAttributes::of_open(&file, &metadata)?;
        let holes = holes_of(&file, &metadata)?;
        Ok(OpenedSource {
            stat: (&metadata).into(),
            attributes,
            bytes: Some(LocalFile::new(Arc::new(file), holes, bar)),
        })
    };
    tree.at(route, open).await
}
