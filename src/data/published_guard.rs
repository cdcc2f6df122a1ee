//! Keeps the bytes of writers out of published blocks (decision 0103).
//!
//! A checksum can be forged. So before a writer stores a block, this server asks for the next published block
//! from that id on. Writers count upwards, so one answer also covers their following blocks.
//!
//! Holds: a caller without a server's key stores bytes only under an id that was unpublished at most
//! [`LATE_MAX`] ago.
//! Not here: whose ids a key may use (`guard`, `lock_guard`), and the answer to other puts (`late_replicas`).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::meta_servers::{MetaChannels, unexpected};
use crate::runtime::{self, Instant};
use crate::types::{BlockId, BlockRef, SessionId};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};

/// An answer spares a writer further questions for this long.
const FRESH_MAX: Duration = Duration::from_secs(30);
/// An answer counts this long if no newer one comes, so that uploads outlast a restart of all metadata
/// servers.
const LATE_MAX: Duration = Duration::from_mins(5);
/// How long a put waits for a newer answer. A writer turns to another group after two seconds.
const RENEWAL_PATIENCE: Duration = Duration::from_millis(500);
/// So many answers take about a megabyte. A forgotten one only costs another question.
const ANSWERS_MAX: usize = 16_384;

/// A range of ids in which no block was published when the question began.
#[derive(Clone, Copy, Debug)]
struct Unpublished {
    /// The first published block after the range, if there is one.
    end: Option<BlockId>,
    asked: Instant,
}

/// The recent answers of the metadata servers, by the first id of their ranges.
#[derive(Debug, Default)]
pub(super) struct PublishedGuard(Mutex<BTreeMap<BlockId, Unpublished>>);

impl PublishedGuard {
    /// The published block that has this id or this shard. `None` if a writer may store it.
    pub(super) async fn closed(
        &self,
        meta: &MetaChannels,
        id: BlockId,
    ) -> Result<Option<BlockRef>, RpcError> {
        self.find(id.whole(), Box::pin(next_published(meta, id.whole()))).await
    }

    /// `next` asks for the first published block from `id` on.
    async fn find(
        &self,
        id: BlockId,
        next: impl Future<Output = Result<Option<BlockRef>, RpcError>>,
    ) -> Result<Option<BlockRef>, RpcError> {
        let asked = runtime::now();
        let next = match self.age(id, asked) {
            Some(age) if age < FRESH_MAX => return Ok(None),
            Some(age) if age + RENEWAL_PATIENCE < LATE_MAX => {
                let Ok(Ok(next)) = runtime::timeout(RENEWAL_PATIENCE, next).await else { return Ok(None) };
                next
            }
            _ => next.await?,
        };
        let end = next.map(|block| block.id);
        if end == Some(id) {
            return Ok(next);
        }
        self.note(id, Unpublished { end, asked });
        Ok(None)
    }

    /// How long ago `id` was known to be unpublished.
    fn age(&self, id: BlockId, now: Instant) -> Option<Duration> {
        let answers = self.0.lock();
        let (_, range) = answers.range(..=id).next_back()?;
        range.end.is_none_or(|end| id < end).then(|| now.saturating_duration_since(range.asked))
    }

    fn note(&self, first: BlockId, range: Unpublished) {
        let mut answers = self.0.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(first, range);
    }
}

async fn next_published(meta: &MetaChannels, from: BlockId) -> Result<Option<BlockRef>, RpcError> {
    let request = MetaRequest::Blocks { node: None, after: before(from), limit: 1 };
    let (reply, _) = meta.ask(&request).await.map_err(|error| RpcError::NotReady {
        reason: format!("it cannot ask whether block {from} is published: {error}"),
    })?;
    match reply {
        MetaReply::Blocks { blocks, .. } => Ok(blocks.first().copied()),
        other => Err(unexpected(&other)),
    }
}

fn before(id: BlockId) -> Option<BlockId> {
    Some(match id.index.checked_sub(1) {
        Some(index) => BlockId { index, ..id },
        None => BlockId { session: SessionId(id.session.0.checked_sub(1)?), index: u64::MAX },
    })
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::types::{Checksum, GroupId};

    fn id(index: u64) -> BlockId {
        BlockId { session: SessionId(5), index }
    }

    fn block(index: u64) -> BlockRef {
        BlockRef { id: id(index), group: GroupId(1), len: 1, checksum: Checksum(0) }
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_opens_only_its_range_and_only_for_a_while() {
        let guard = PublishedGuard::default();
        let published = |index| guard.find(id(index), ready(Ok(Some(block(index)))));
        assert_eq!(guard.find(id(3), ready(Ok(Some(block(7))))).await, Ok(None));
        assert_eq!(published(2).await, Ok(Some(block(2))));
        assert_eq!(published(7).await, Ok(Some(block(7))));
        assert_eq!(published(6).await, Ok(None), "a late replica");
        runtime::sleep(FRESH_MAX).await;
        assert_eq!(published(6).await, Ok(Some(block(6))));
        runtime::sleep(100 * LATE_MAX).await;
        assert_eq!(guard.find(id(4), ready(Ok(Some(block(6))))).await, Ok(None), "a writer that has slept");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_metadata_servers_stop_a_writer_only_after_the_stated_time() {
        let guard = PublishedGuard::default();
        let unanswered = |index| guard.find(id(index), ready(Err(RpcError::NoLeader)));
        assert_eq!(guard.find(id(3), ready(Ok(None))).await, Ok(None));
        runtime::sleep(LATE_MAX / 2).await;
        assert_eq!(unanswered(4).await, Ok(None));
        assert_eq!(guard.find(id(5), pending()).await, Ok(None));
        assert_eq!(unanswered(2).await, Err(RpcError::NoLeader));
        runtime::sleep(LATE_MAX / 2).await;
        assert_eq!(unanswered(4).await, Err(RpcError::NoLeader));
    }

    #[test]
    fn a_question_includes_the_first_id_of_a_session() {
        assert_eq!(before(id(1)), Some(id(0)));
        assert_eq!(before(id(0)), Some(BlockId { session: SessionId(4), index: u64::MAX }));
        assert_eq!(before(BlockId { session: SessionId(0), index: 0 }), None);
    }
}
