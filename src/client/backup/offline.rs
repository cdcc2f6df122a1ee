//! What can be done with a stream without a cluster: verify it, unpack it, find the end of a partial one.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};

use super::local::LocalTree;
use super::progress::Progress;
use super::step::{Action, Names, TreeStep, child, relative};
use super::stream::{DATA_LEN_MAX, Header, Input, Origin, Position, Reader, Resumption, bad};
use crate::runtime;
use crate::types::{FileKind, Name};

/// Reads a whole stream and checks every byte.
///
/// # Errors
/// Those of `input`. The kind `InvalidData` if the stream is cut, damaged or of a later version.
#[macros::boxed]
pub async fn verify(input: Input<'_>, progress: &Progress) -> io::Result<Header> {
    let (mut header, mut reader) = open_whole(input).await?;
    while let Some((step, _)) = reader.next().await? {
        header.follow(&step);
        progress.count(&step);
    }
    Ok(header)
}

/// Reads only the header of a file, and checks that the file ends like a stream.
pub async fn glance(file: &mut (impl AsyncRead + AsyncSeek + Send + Unpin)) -> io::Result<Header> {
    let header = open_whole(file).await?.0;
    let end = Position::default().encode(None, &[])?;
    let len = file.seek(io::SeekFrom::End(0)).await?;
    let mut found = [0; 16];
    file.seek(io::SeekFrom::Start(len.saturating_sub(end.len() as u64))).await?;
    file.read_exact(&mut found).await?;
    if end.starts_with(&found) {
        Ok(header)
    } else {
        Err(bad(format!("the stream is cut after {len} bytes")))
    }
}

/// The index of a stream whose base is lost, in streams of any order. They may continue one snapshot that a
/// target has already; beside a full stream, that snapshot must be older than all others.
#[must_use]
pub fn gap(streams: &[Header]) -> Option<usize> {
    let unreached = |given: Option<u128>| {
        let mut reached = BTreeSet::from_iter(given);
        let mut left = Vec::from_iter(streams.iter().enumerate());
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
pub async fn good_part(input: Input<'_>) -> io::Result<(Position, u64)> {
    resumable_part(input).await.map(|(good, len)| (good.position, len))
}

/// The same for a stream that may have gaps.
#[macros::boxed]
pub async fn resumable_part(input: Input<'_>) -> io::Result<(Resumption, u64)> {
    let mut good = Resumption::default();
    let mut len = 0;
    let read = async {
        let (_, mut reader) = open_whole(input).await?;
        while reader.next().await?.is_some() {
            good.position = reader.position;
            len = reader.offset;
            good.gaps.append(&mut reader.gaps);
        }
        io::Result::Ok(())
    };
    match read.await {
        Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
        _ => Ok((good, len)),
    }
}

#[macros::boxed]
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

/// Why a stream was unpacked only in part.
#[derive(Debug)]
pub struct Damage {
    /// The error at which the unpacking stopped.
    pub cause: io::Error,
    /// The files that may lack bytes, each with the name that it has got instead.
    pub partial: Vec<(PathBuf, PathBuf)>,
}

/// The files whose first steps were done, but not their last one.
#[derive(Default)]
struct Unfinished(BTreeSet<Names>);

impl Unfinished {
    fn follow(&mut self, TreeStep { path, action }: &TreeStep) {
        match action {
            Action::Make { kind: FileKind::File, .. }
            | Action::Write(_)
            | Action::Punch(_)
            | Action::Reserve(_)
            | Action::Resize(_) => self.0.insert(path.clone()),
            Action::LinkFrom(from) if self.0.contains(from) => self.0.insert(path.clone()),
            Action::Set(_) | Action::Remove => self.0.remove(path),
            _ => false,
        };
    }

    /// Gives the files names under which nobody takes them for whole ones.
    fn set_aside(self, tree: &mut LocalTree, cause: io::Error) -> io::Result<Damage> {
        let mut partial = Vec::new();
        for from in self.0 {
            let name =
                Name::new(format!("partial-{:016x}", runtime::random_u64())).map_err(io::Error::other)?;
            let path = child(&from[..from.len() - 1], &name);
            partial.push((relative(&from), relative(&path)));
            tree.run(vec![(TreeStep { path, action: Action::MoveFrom(from) }, Bytes::new())])?;
        }
        tree.keep_closed();
        Ok(Damage { cause, partial })
    }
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
        let (unpacker, damage) = self.salvage(input).await?;
        damage.map_or(Ok(unpacker), |damage| Err(damage.cause))
    }

    /// Unpacks the next stream as far as it can be read. After damage, only [`Unpacker::finish`] may follow.
    #[macros::boxed]
    #[macros::internal]
    pub async fn salvage(self, input: Input<'_>) -> io::Result<(Self, Option<Damage>)> {
        let (mut header, mut reader) = match open_whole(input).await {
            Err(cause) if self.newest.is_some() => {
                return Ok((self, Some(Damage { cause, partial: Vec::new() })));
            }
            opened => opened?,
        };
        let Self { mut tree, newest } = self;
        if header.base.as_ref().map(|base| base.id) != newest.map(|newest| newest.id) {
            let what =
                header.base.map_or("is a full one".into(), |base| format!("needs the base {}", base.name));
            return Err(bad(format!(
                "the stream {what}: give one full stream, then each later one in order"
            )));
        }
        let mut end = None;
        let mut unfinished = Unfinished::default();
        while end.is_none() {
            let mut steps = Vec::new();
            let full = reader.offset + DATA_LEN_MAX;
            while end.is_none() && reader.offset < full {
                match reader.next().await {
                    Ok(Some((step, data))) => {
                        header.follow(&step);
                        unfinished.follow(&step);
                        steps.push((step, data));
                    }
                    other => end = Some(other.err()),
                }
            }
            tree = runtime::blocking("unpack", move || tree.run(steps).map(|()| tree)).await?;
        }
        runtime::blocking("unpack", move || {
            let damage = end.flatten().map(|cause| unfinished.set_aside(&mut tree, cause)).transpose()?;
            Ok((Self { tree, newest: Some(header.snapshot) }, damage))
        })
        .await
    }

    /// Makes everything durable. Returns the snapshot that the directory shows now.
    ///
    /// # Errors
    /// Those of the local filesystem; if no stream was unpacked.
    #[macros::boxed]
    pub async fn finish(self) -> io::Result<Origin> {
        let Self { tree, newest } = self;
        let newest = newest.ok_or_else(|| bad("no stream was given"))?;
        runtime::blocking("unpack", move || tree.finish()).await?;
        Ok(newest)
    }
}
