//! Writes a snapshot, or its changes since another one, as a stream.
//!
//! Holds: only a stream that has every step gets its last frame.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncWrite, AsyncWriteExt, BufWriter};

use super::frozen::Frozen;
use super::in_use::InUse;
use super::plan::{Plan, Planned};
use super::progress::Progress;
use super::step::{DEPTH_MAX, Step, relative};
use super::stream::{DATA_LEN_MAX, Header, Position, bad};
use crate::error::At;
use crate::runtime::{self, Task};
use crate::types::snapshots::Snapshot;
use crate::{Client, ClientError};

/// The bytes of up to this many later steps are read while a step is written: about 64 small files.
const AHEAD_MAX: usize = 192;

/// Where a stream is written.
pub type Output<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

type Reading = Task<Result<Vec<Bytes>, ClientError>>;

/// A stream that is ready to be written.
pub struct Sending {
    header: Header,
    tree: Frozen,
    steps: BoxStream<'static, Planned>,
    _in_use: Vec<InUse>,
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.header.fmt(f)
    }
}

impl Client {
    /// Prepares the stream of a snapshot: all of it, or its changes `since` another one. If `resume` is a
    /// place in this very stream, the steps before it are left out. Otherwise the stream begins at its start.
    ///
    /// # Errors
    /// If the snapshots cannot be read.
    pub async fn send_snapshot(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        resume: Position,
    ) -> Result<Sending, ClientError> {
        let in_use = self.use_scheduled([Some(snapshot), since]).await;
        let (mut old, tree) = (None, Frozen::open(self, snapshot).await?);
        if let Some(since) = since {
            old = Some(Frozen::open(self, since).await?);
        }
        let mut header = Header::new(tree.origin().clone(), old.as_ref().map(|old| old.origin().clone()));
        let plan = Plan { write_len_max: DATA_LEN_MAX, ..Plan::new(old, tree.clone()) };
        let (mut steps, mut at) = (plan.steps().fuse().boxed(), header.start);
        if resume.stream == at.stream {
            while at.step_count < resume.step_count
                && let Some((step, _)) = steps.try_next().await?
            {
                at.pass(&step)?;
            }
            if at == resume {
                header.start = at;
            } else {
                // A rewrite has changed which bytes the two snapshots share.
                steps = plan.steps();
            }
        }
        Ok(Sending { header, tree, steps, _in_use: in_use })
    }
}

impl Sending {
    /// What the stream contains.
    #[must_use]
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// Writes the stream, and flushes `output`.
    ///
    /// # Errors
    /// Those of `output`; if the caller may not read a file; [`ClientError::BlockLost`].
    pub async fn write(self, output: Output<'_>, progress: &Progress) -> Result<(), ClientError> {
        output.write_all(&self.header.encode()?).await?;
        self.append(output, progress).await
    }

    /// Like [`Sending::write`], but without the header: for a file that has the first part of the stream.
    #[doc(hidden)]
    pub async fn append(self, output: Output<'_>, progress: &Progress) -> Result<(), ClientError> {
        let (mut at, mut steps) = (self.header.start, self.steps.fuse());
        let mut output = BufWriter::with_capacity(256 << 10, output);
        let core = &self.tree.client.core;
        let ahead_len_max = DATA_LEN_MAX
            .saturating_mul(core.transfers.depth_max() as u64)
            .min(core.connection.options.memory_max.max(1) as u64);
        let (mut ahead, mut ahead_len) = (VecDeque::<(Step, Option<Reading>)>::new(), 0);
        loop {
            while ahead.len() < AHEAD_MAX
                && ahead_len < ahead_len_max
                && let Some((step, written)) = steps.try_next().await?
            {
                let reading = written.filter(|_| step.data_len() > 0).map(|(file, extents)| {
                    let tree = self.tree.clone();
                    runtime::spawn("backup-read", async move { tree.read_extents(file, &extents).await })
                });
                ahead_len += step.data_len();
                ahead.push_back((step, reading));
            }
            let Some((step, reading)) = ahead.pop_front() else { break };
            if !step.is_valid() {
                let error = bad(format!("a stream cannot carry a tree of more than {DEPTH_MAX} levels"));
                return Err(ClientError::from(error).at(relative(&step.path[..step.path.len().min(8)])));
            }
            let pieces = match reading {
                Some(reading) => {
                    reading.await.unwrap_or(Err(ClientError::Closed)).at(relative(&step.path))?
                }
                None => Vec::new(),
            };
            output.write_all(&at.encode(Some(&step), &pieces)?).await?;
            ahead_len -= step.data_len();
            progress.count(&step);
        }
        output.write_all(&at.encode(None, &[])?).await?;
        Ok(output.flush().await?)
    }
}
