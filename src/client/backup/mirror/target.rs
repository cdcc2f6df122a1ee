//! What happens at a target: it answers its source, is promoted, or ends.
//!
//! Holds: each change of the tree comes from a session of its own, which the cluster has admitted.

use std::path::Path;

use futures::FutureExt;

use super::{MirrorAnswer, MirrorRequest, snapshot_of};
use crate::backup::rebuild::Rebuilder;
use crate::backup::{Input, Progress, receive, staging};
use crate::error::At;
use crate::types::InodeId;
use crate::types::mirrors::{MirrorEnd, MirrorRefusal, MirrorRole, MirrorStep};
use crate::{Client, ClientError};

#[macros::internal]
impl Client {
    /// Answers the other end of the mirror at `path`. `input` has the stream, if the request has one.
    #[macros::boxed]
    pub async fn answer_mirror(
        &self,
        path: &Path,
        request: MirrorRequest,
        input: Input<'_>,
    ) -> Result<MirrorAnswer, ClientError> {
        self.answer_at(path, request, input).await.at(path)
    }

    async fn answer_at(
        &self,
        path: &Path,
        request: MirrorRequest,
        input: Input<'_>,
    ) -> Result<MirrorAnswer, ClientError> {
        let dir = async || Ok::<_, ClientError>(self.stat(path).await?.inode);
        let mut answer = MirrorAnswer::default();
        match request {
            MirrorRequest::SetUp { id, source } => answer.end = self.become_target(path, id, source).await?,
            MirrorRequest::Meet(peer) => {
                answer.end = self.mirror_step(dir().await?, MirrorStep::Meet(peer)).await?;
            }
            MirrorRequest::Gaps(number) => {
                let end = self.mirror_end(dir().await?).await?.ok_or(MirrorRefusal::Unknown)?;
                let round = end.rounds.iter().find(|round| round.number == number);
                let number = round.ok_or(MirrorRefusal::Overtaken)?.number;
                answer.gaps = self.gaps_of(&snapshot_of(self, number).await?).await?;
            }
            MirrorRequest::Prepare(source, number) => {
                let rebuilder = Rebuilder::for_mirror(self).await?;
                let admitted =
                    rebuilder.client.mirror_step(dir().await?, MirrorStep::Admit(source, number)).await;
                rebuilder.client.close().await;
                answer.end = admitted?;
                answer.resumption = self.resumption(path).await?;
            }
            MirrorRequest::Receive(source, number) => {
                let (dir, rebuilder) = futures::future::try_join(dir(), Rebuilder::for_mirror(self)).await?;
                let receiving = async {
                    rebuilder.client.mirror_step(dir, MirrorStep::Admit(source, number)).await?;
                    receive::receive_round(&rebuilder, input, path).boxed().await
                };
                let received = receiving.await;
                let (end, ()) = futures::future::join(self.mirror_end(dir), rebuilder.client.close()).await;
                answer.end = received.and(end)?.ok_or(MirrorRefusal::Unknown)?;
            }
        }
        Ok(answer)
    }

    async fn become_target(&self, path: &Path, id: u128, peer: String) -> Result<MirrorEnd, ClientError> {
        let step = MirrorStep::SetUp { id, peer, is_target: true };
        match self.stat(path).await {
            Err(error) if error.is_not_found() => {}
            found => return self.mirror_step(found?.inode, step).await,
        }
        let made = self.mirror_step(self.mkdir(path, 0o700).await?.inode, step).await;
        if made.is_err()
            && let Err(error) = self.rmdir(path).await
        {
            logs::warn!(%error, "the new directory stays");
        }
        made
    }

    /// Makes the end `dir` at `path` writable. A target becomes equal to its complete round.
    #[macros::boxed]
    pub async fn promote_mirror(&self, dir: InodeId, path: &Path) -> Result<MirrorEnd, ClientError> {
        let rebuilder = Rebuilder::for_mirror(self).await?;
        let client = &rebuilder.client;
        let promoting = async {
            let end = client.mirror_step(dir, MirrorStep::Promote).await?;
            if end.role != MirrorRole::Promoting {
                return Ok(end);
            }
            let complete = end.complete().ok_or(MirrorRefusal::NoCompleteRound)?;
            staging::discard(client, path).boxed().await?;
            rebuilder
                .roll_back(&snapshot_of(client, complete.number).await?, &Progress::default())
                .boxed()
                .await?;
            receive::forget_unfinished(client, dir).await?;
            client.mirror_step(dir, MirrorStep::Open).await
        };
        let promoted = promoting.boxed().await;
        rebuilder.client.close().await;
        promoted
    }

    /// Removes the end `dir` at `path`, which is a source, or a target without a complete round.
    #[macros::boxed]
    pub async fn end_mirror(&self, dir: InodeId, path: &Path) -> Result<MirrorEnd, ClientError> {
        let end = self.mirror_step(dir, MirrorStep::End).await?;
        if end.role != MirrorRole::Source {
            staging::discard(self, path).boxed().await?;
            receive::forget_unfinished(self, dir).await?;
        }
        Ok(end)
    }
}
