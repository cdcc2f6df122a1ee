//! Sets a mirror up, and takes the role of the source from this end.
//!
//! Holds: a switch opens the target only after the source has given up its role for good. It does that only
//! with a whole round, which was taken when nobody held anything in the sealed tree.

use xxhash_rust::xxh3::xxh3_128;

use super::rounds::{Mirror, RoundReport, new_round};
use super::{MirrorRequest, refusal, snapshot_of};
use crate::backup::rebuild::partial;
use crate::backup::{Difference, Progress};
use crate::types::mirrors::{MirrorEnd, MirrorRefusal, MirrorRole, MirrorStep};
use crate::types::snapshots::Snapshot;
use crate::types::{InodeId, Timestamp};
use crate::{Client, ClientError};

/// What a demoted source has never sent.
#[derive(Clone, Debug)]
pub struct Unsent {
    /// The tree at the demotion.
    pub kept: Snapshot,
    /// The last round that is known to have arrived.
    pub sent: Option<Snapshot>,
    /// From `sent` to `kept`.
    pub differences: Vec<Difference>,
}

impl Mirror<'_> {
    /// Makes this end a source, and the other one its target. `identity` is the same by whichever way the
    /// target is reached, so that a repeated call finds its own work. `name` is for people.
    ///
    /// # Errors
    /// If either directory cannot be an end. Both are then as they were.
    pub async fn set_up(&self, identity: &str, name: &str) -> Result<MirrorEnd, ClientError> {
        let cluster = self.client.refresh_map().await?.cluster;
        let id = xxh3_128(format!("{cluster} {} {identity}", self.dir).as_bytes());
        let is_new = self.client.mirror_end(self.dir).await?.is_none();
        let ours = self.step(MirrorStep::SetUp { id, peer: name.into(), is_target: false }).await?;
        let source = format!("{} in cluster {cluster}", ours.path);
        let error = match self.peer.ask(MirrorRequest::SetUp { id, source }, None).await {
            Ok(answer) if answer.end == ours => {
                refusal("the target is the source itself: name another directory")
            }
            Ok(answer)
                if is_new && (answer.end.role != MirrorRole::Target || !answer.end.rounds.is_empty()) =>
            {
                refusal("the other side still has an earlier mirror of this directory: name a new directory")
            }
            Ok(_) => return Ok(ours),
            Err(error) => error,
        };
        if is_new && let Err(why) = self.step(MirrorStep::Withdraw).await {
            return Err(partial(error, format!("repeat the command, or run `pohmelfs mirror end` ({why})")));
        }
        Err(error)
    }

    /// Makes the target the source without any loss, or finishes an earlier switch.
    ///
    /// # Errors
    /// The error says if this end stays read-only.
    pub async fn switch(&mut self, progress: &Progress) -> Result<MirrorEnd, ClientError> {
        let ours = self.end().await?;
        match ours.role {
            MirrorRole::Source => Box::pin(self.seal_and_hand_over(progress)).await?,
            MirrorRole::Leaving(sealed) => {
                Box::pin(self.hand_over(sealed, progress)).await.map_err(stays_sealed)?;
            }
            MirrorRole::Handed => {}
            MirrorRole::Target if ours.term > 0 => {}
            MirrorRole::Target | MirrorRole::Promoting => return Err(MirrorRefusal::NotSource.into()),
        }
        match self.meet().await.map_err(stays_sealed)? {
            (ours, theirs) if ours.role == MirrorRole::Target && theirs.role.sends() => Ok(ours),
            _ => Err(refusal("neither side is writable: run `pohmelfs mirror promote` at one of them")),
        }
    }

    /// A round before the seal keeps the read-only time short, and finds most causes of a refusal.
    async fn seal_and_hand_over(&mut self, progress: &Progress) -> Result<(), ClientError> {
        require_none(&self.client.unstored_in(self.dir).await?.doubtful)?;
        self.whole_round(progress).await?;
        let MirrorRole::Leaving(sealed) = self.step(MirrorStep::Leave).await?.role else {
            return Err(MirrorRefusal::Overtaken.into());
        };
        let Err(error) = self.hand_over(sealed, progress).await else { return Ok(()) };
        Err(match self.step(MirrorStep::Reopen(sealed)).await {
            Ok(_) => partial(error, "the source is writable again".into()),
            Err(_) => stays_sealed(error),
        })
    }

    async fn hand_over(&mut self, sealed: Timestamp, progress: &Progress) -> Result<(), ClientError> {
        require_none(&self.client.recall_all_in(self.dir).await?)?;
        let last_id = self.whole_round(progress).await?;
        self.step(MirrorStep::HandOver { sealed, last_id }).await.map(drop)
    }

    /// Sends all that has returned on any mount before this call. Returns the id of that round.
    async fn whole_round(&mut self, progress: &Progress) -> Result<u128, ClientError> {
        let RoundReport { end, lack, silent, .. } = Box::pin(self.send_round(u32::MAX, progress)).await?;
        require_none(&unflushed(&silent))?;
        match lack {
            Some(lack) => Err(refusal(lack)),
            None => Ok(end.complete_id.ok_or(MirrorRefusal::Overtaken)?),
        }
    }
}

fn unflushed(mounts: &[String]) -> Vec<String> {
    mounts.iter().map(|mount| format!("{mount} has not flushed")).collect()
}

fn require_none(doubts: &[String]) -> Result<(), ClientError> {
    if doubts.is_empty() {
        return Ok(());
    }
    Err(refusal(format!(
        "a switch is not safe beside these clients (see `pohmelfs clients`): {}",
        doubts.join("; ")
    )))
}

fn stays_sealed(error: ClientError) -> ClientError {
    let left =
        "this side stays read-only: repeat the switch, or give it up with `pohmelfs mirror promote` here";
    partial(error, left.into())
}

impl Client {
    /// Makes a source a target, unless it is one. Returns what it has never sent, as long as no round has
    /// arrived, and the clients that would have prevented a switch.
    #[macros::boxed]
    #[macros::internal]
    pub async fn demote_mirror(&self, dir: InodeId) -> Result<(Option<Unsent>, Vec<String>), ClientError> {
        let mut end = self.mirror_end(dir).await?.ok_or(MirrorRefusal::Unknown)?;
        let mut doubtful = Vec::new();
        if !end.role.receives() {
            self.mirror_step(dir, MirrorStep::Retire).await?;
            doubtful = self.recall_all_in(dir).await?;
            let silent = self.flush_mounts(Some(dir)).await?;
            doubtful.extend(unflushed(&silent));
            end = self.mirror_step(dir, MirrorStep::Demote(new_round("unsent-", silent))).await?;
        }
        let Some(last) = end.complete().filter(|round| round.is_kept) else { return Ok((None, doubtful)) };
        let kept = snapshot_of(self, last.number).await?;
        let mut unsent = Unsent { kept, sent: None, differences: Vec::new() };
        if let Some(before) = end.rounds.iter().rfind(|round| round.is_kept && round.number < last.number) {
            let sent = snapshot_of(self, before.number).await?;
            unsent.differences = self.diff_snapshots(&sent, Some(&unsent.kept)).await?;
            unsent.sent = Some(sent);
        }
        Ok((Some(unsent), doubtful))
    }
}
