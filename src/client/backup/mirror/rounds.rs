//! The rounds of a source.
//!
//! ```text
//! meet -> resume a cut round -> flush -> snapshot, if anything has changed -> send -> meet
//! ```

use std::io::ErrorKind;
use std::time::Duration;

use super::{MirrorPeer, MirrorRequest, refusal, snapshot_of};
use crate::backup::{Progress, Resumption};
use crate::types::InodeId;
use crate::types::calendar;
use crate::types::mirrors::{MirrorEnd, MirrorRefusal, MirrorRole, MirrorRound, MirrorStep, NewRound};
use crate::{Client, ClientError, runtime};

/// An ordinary round waits so often for the flush of a mount: a second in all. What the mount stores later
/// travels with a later round.
const FLUSH_WAITS: u32 = 2;

/// The end `dir` of a mirror, with a way to the other end.
pub struct Mirror<'a> {
    pub(super) client: &'a Client,
    pub(super) dir: InodeId,
    pub(super) peer: &'a dyn MirrorPeer,
    /// The number of the last round that would fail again.
    refused: Option<u32>,
}

/// What a round has done.
#[derive(Clone, Debug)]
pub struct RoundReport {
    /// The source's end afterwards.
    pub end: MirrorEnd,
    /// The name of the snapshot. `None` if nothing had changed.
    pub sent: Option<String>,
    /// Which files the round lacks, in words.
    pub lack: Option<String>,
    /// The mounts that have not confirmed the flush.
    pub silent: Vec<String>,
}

impl<'a> Mirror<'a> {
    /// `dir` need not be an end yet.
    #[must_use]
    pub const fn new(client: &'a Client, dir: InodeId, peer: &'a dyn MirrorPeer) -> Self {
        Self { client, dir, peer, refused: None }
    }

    pub(super) async fn end(&self) -> Result<MirrorEnd, ClientError> {
        Ok(self.client.mirror_end(self.dir).await?.ok_or(MirrorRefusal::Unknown)?)
    }

    pub(super) async fn step(&self, step: MirrorStep) -> Result<MirrorEnd, ClientError> {
        self.client.mirror_step(self.dir, step).await
    }

    /// Lets both ends learn from each other. Returns this one, and the other.
    ///
    /// # Errors
    /// If either is out of reach, or no end of this mirror.
    pub async fn meet(&self) -> Result<(MirrorEnd, MirrorEnd), ClientError> {
        self.meet_as(self.end().await?).await
    }

    async fn meet_as(&self, ours: MirrorEnd) -> Result<(MirrorEnd, MirrorEnd), ClientError> {
        let theirs = self.peer.ask(MirrorRequest::Meet(ours), None).await?.end;
        Ok((self.step(MirrorStep::Meet(theirs.clone())).await?, theirs))
    }

    /// Brings the target up to date, and notes at both ends how that went.
    ///
    /// # Errors
    /// Whatever has kept the round from arriving.
    pub async fn round(
        &mut self,
        interval: Duration,
        progress: &Progress,
    ) -> Result<RoundReport, ClientError> {
        let outcome = Box::pin(self.send_round(FLUSH_WAITS, progress)).await;
        let interval_secs = u32::try_from(interval.as_secs()).unwrap_or(u32::MAX);
        let trouble = match &outcome {
            Ok(RoundReport { end, lack, .. })
                if (end.interval_secs, &end.trouble) == (interval_secs, lack) =>
            {
                return outcome;
            }
            Ok(report) => report.lack.clone(),
            Err(error) => Some(error.to_string()),
        };
        // A target that is out of reach learns of it with the next round.
        let is_reachable = outcome.as_ref().err().is_none_or(is_lasting);
        let telling = async {
            let ours = self.step(MirrorStep::Report { interval_secs, trouble }).await?;
            if is_reachable {
                self.meet_as(ours).await?;
            }
            Ok::<(), ClientError>(())
        };
        if let Err(error) = Box::pin(telling).await {
            logs::debug!(%error, "cannot note how a round has gone");
        }
        outcome
    }

    pub(super) async fn send_round(
        &mut self,
        flush_waits: u32,
        progress: &Progress,
    ) -> Result<RoundReport, ClientError> {
        let (ours, mut theirs) = self.meet().await?;
        require_source_and_target(&ours, &theirs)?;
        let last_id = ours.rounds.last().map(|last| last.id);
        if let Some(&lost) = ours.rounds.last().filter(|last| !has_copy(&theirs, last)) {
            theirs = Box::pin(self.resume(ours, lost, progress)).await?;
        }
        let silent = self.client.flush_mounts_within(Some(self.dir), flush_waits).await?;
        let is_forced = last_id != theirs.complete_id;
        let new = NewRound { is_forced, ..new_round(MirrorEnd::NAME_START, silent.clone()) };
        let ours = self.step(MirrorStep::Take(new)).await?;
        let newest = *ours.rounds.last().ok_or(MirrorRefusal::Overtaken)?;
        if Some(newest.id) == theirs.complete_id {
            return Ok(RoundReport { end: self.meet_as(ours).await?.0, sent: None, lack: None, silent });
        }
        let (name, theirs) = Box::pin(self.send(ours, &theirs, &Resumption::default(), progress)).await?;
        let lack = (Some(newest.id) != theirs.complete_id).then(|| lack_of(progress));
        Ok(RoundReport { end: self.step(MirrorStep::Meet(theirs)).await?, sent: Some(name), lack, silent })
    }

    /// Finishes the round `lost` if a part of it has arrived. Returns the other end afterwards.
    async fn resume(
        &mut self,
        ours: MirrorEnd,
        lost: MirrorRound,
        progress: &Progress,
    ) -> Result<MirrorEnd, ClientError> {
        let answer = self.peer.ask(MirrorRequest::Prepare(ours, lost.number), None).await?;
        let ours = self.step(MirrorStep::Meet(answer.end.clone())).await?;
        let has_begun = answer.resumption.position.step_count > 0 && !has_copy(&answer.end, &lost);
        if !has_begun || self.refused == Some(lost.number) {
            return Ok(answer.end);
        }
        let (_, theirs) = self.send(ours, &answer.end, &answer.resumption, progress).await?;
        self.step(MirrorStep::Meet(theirs.clone())).await?;
        Ok(theirs)
    }

    /// Sends the newest round. Returns its name, and the other end afterwards.
    async fn send(
        &mut self,
        ours: MirrorEnd,
        theirs: &MirrorEnd,
        resume: &Resumption,
        progress: &Progress,
    ) -> Result<(String, MirrorEnd), ClientError> {
        let number = ours.rounds.last().ok_or(MirrorRefusal::Overtaken)?.number;
        let snapshot = snapshot_of(self.client, number).await?;
        let mut base = None;
        let mut gaps = Vec::new();
        if let Some((copy, original)) = ours.common(theirs) {
            base = Some(snapshot_of(self.client, original.number).await?);
            if copy.lacks_files() {
                gaps = self.peer.ask(MirrorRequest::Gaps(copy.number), None).await?.gaps;
            }
        }
        let sending = self.client.send_differences(&snapshot, base.as_ref(), &gaps, resume).await?;
        let answer = self.peer.ask(MirrorRequest::Receive(ours, number), Some((sending, progress))).await;
        let answer = answer.inspect_err(|error| self.refused = is_lasting(error).then_some(number))?;
        Ok((snapshot.name, answer.end))
    }
}

/// True if the same stream would fail again.
fn is_lasting(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn has_copy(target: &MirrorEnd, round: &MirrorRound) -> bool {
    target.rounds.iter().any(|copy| copy.is_copy_of(round))
}

fn require_source_and_target(ours: &MirrorEnd, theirs: &MirrorEnd) -> Result<(), ClientError> {
    if !ours.role.sends() {
        Err(MirrorRefusal::NotSource.into())
    } else if ours.superseded_by.is_some() {
        Err(MirrorRefusal::Superseded.into())
    } else if theirs.role != MirrorRole::Target {
        Err(refusal(
            "the other side is the old source, and takes no rounds: run `pohmelfs mirror demote` there, or \
             here if the promotion was only a drill",
        ))
    } else if !theirs.rounds.is_empty() && ours.common(theirs).is_none() {
        Err(refusal(
            "the two sides have no round in common, as after the restore of a dump: end this mirror, and set \
             up another one with a new directory",
        ))
    } else {
        Ok(())
    }
}

fn lack_of(progress: &Progress) -> String {
    let unreadable = progress.unreadable();
    let Some((path, reason)) = unreadable.first() else { return "the last round lacks files".into() };
    format!(
        "the target stays behind while files cannot be read ({}), such as {path:?}: repair or remove them; {reason}",
        unreadable.len()
    )
}

/// A snapshot whose name has the time in UTC, and is unique at both ends.
pub(super) fn new_round(start: &str, silent: Vec<String>) -> NewRound {
    let id = runtime::random_u128();
    let time = calendar::rfc3339(runtime::wall_clock());
    let to_the_second = time.get(..19).unwrap_or(&time).replace('T', "-").replace(':', "");
    let name = format!("{start}{to_the_second}-{:08x}", id >> 96);
    NewRound { name, id, silent, is_forced: false }
}
