//! What can be done with a stream without a cluster: verify it, unpack it, find the end of a partial one.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use super::local::LocalTree;
use super::progress::Progress;
use super::stream::{DATA_LEN_MAX, Header, Input, Origin, Position, Reader, bad};
use crate::runtime;

/// Reads a whole stream and checks every byte.
///
/// # Errors
/// Those of `input`. The kind `InvalidData` if the stream is cut, damaged or of a later version.
pub async fn verify(input: Input<'_>, progress: &Progress) -> io::Result<Header> {
    let (header, mut reader) = open_whole(input).await?;
    while let Some((step, _)) = reader.next().await? {
        progress.count(&step);
    }
    Ok(header)
}

/// The index of a stream whose base is lost, in streams of any order. They may continue one snapshot that a
/// target has already; beside a full stream, that snapshot must be older than all others.
#[doc(hidden)]
#[must_use]
pub fn gap(streams: &[Header]) -> Option<usize> {
    let unreached = |given: Option<u128>| {
        let (mut reached, mut left) =
            (BTreeSet::from_iter(given), Vec::from_iter(streams.iter().enumerate()));
        left.sort_by_key(|(_, stream)| stream.snapshot.at);
        loop {
            let len = left.len();
            left.retain(|(_, stream)| {
                let follows = stream.base.as_ref().is_none_or(|base| reached.contains(&base.id));
                reached.extend(follows.then_some(stream.snapshot.id));
                !follows
            });
            if left.len() == len {
                return left;
            }
        }
    };
    let is_lost = |base: &&Origin| streams.iter().all(|stream| stream.snapshot.id != base.id);
    let bases = Vec::from_iter(unreached(None).into_iter().filter_map(|(_, stream)| stream.base.as_ref()));
    let first =
        bases.iter().copied().filter(is_lost).min_by_key(|base| base.at).or(bases.first().copied())?;
    let may_be_given = streams.iter().all(|stream| stream.base.is_some())
        || streams.iter().all(|stream| first.at < stream.snapshot.at);
    let left = unreached(may_be_given.then_some(first.id));
    let orphan = left.iter().find(|(_, stream)| stream.base.as_ref().filter(is_lost).is_some());
    orphan.or(left.first()).map(|(at, _)| *at)
}

/// The place behind the last good step of a partial stream, and the number of bytes up to there.
#[doc(hidden)]
pub async fn good_part(input: Input<'_>) -> io::Result<(Position, u64)> {
    let mut good = (Position::default(), 0);
    let read = async {
        let (_, mut reader) = open_whole(input).await?;
        while reader.next().await?.is_some() {
            good = (reader.position, reader.offset);
        }
        io::Result::Ok(())
    };
    match read.await {
        Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
        _ => Ok(good),
    }
}

async fn open_whole(input: Input<'_>) -> io::Result<(Header, Reader<'_>)> {
    let (header, reader) = Reader::open(input).await?;
    if header.is_resumed() {
        return Err(bad("this is only the rest of a stream: send it without --resume"));
    }
    Ok((header, reader))
}

/// Unpacks a full stream, and the incremental ones after it, into a local directory. If the value is dropped
/// before [`Unpacker::finish`], the directory is as it was.
#[derive(Debug)]
pub struct Unpacker {
    tree: LocalTree,
    newest: Option<Origin>,
}

impl Unpacker {
    /// Takes an empty directory, or makes one.
    ///
    /// # Errors
    /// If the directory has entries, or cannot be made.
    pub fn new(dir: impl AsRef<Path>, progress: &Progress) -> io::Result<Self> {
        Ok(Self { tree: LocalTree::new(dir.as_ref(), progress.clone())?, newest: None })
    }

    /// Unpacks the next stream.
    ///
    /// # Errors
    /// Those of [`verify`] and of the local filesystem; if the stream does not follow the one before.
    pub async fn unpack(self, input: Input<'_>) -> io::Result<Self> {
        let Self { mut tree, newest } = self;
        let (header, mut reader) = open_whole(input).await?;
        if header.base.as_ref().map(|base| base.id) != newest.map(|newest| newest.id) {
            let what =
                header.base.map_or("is a full one".into(), |base| format!("needs the base {}", base.name));
            return Err(bad(format!(
                "the stream {what}: give one full stream, then each later one in order"
            )));
        }
        let mut has_ended = false;
        while !has_ended {
            let (mut steps, full) = (Vec::new(), reader.offset + DATA_LEN_MAX);
            while !has_ended && reader.offset < full {
                let next = reader.next().await?;
                has_ended = next.is_none();
                steps.extend(next);
            }
            tree = runtime::blocking("unpack", move || tree.run(steps).map(|()| tree)).await?;
        }
        Ok(Self { tree, newest: Some(header.snapshot) })
    }

    /// Makes everything durable. Returns the snapshot that the directory shows now.
    ///
    /// # Errors
    /// Those of the local filesystem; if no stream was unpacked.
    pub async fn finish(self) -> io::Result<Origin> {
        let Self { tree, newest } = self;
        let newest = newest.ok_or_else(|| bad("no stream was given"))?;
        runtime::blocking("unpack", move || tree.finish()).await?;
        Ok(newest)
    }
}
