//! What the kernel is to hear of one change.

use std::sync::Arc;

use super::Inotify;
use crate::client::{Change, ChangeKind, ChangedName, ClientError};
use crate::types::{Cookie, FileKind, InodeId, Query};

/// The `st_ino` of a directory, and a name in it.
pub(super) type EchoName = (u64, Arc<[u8]>);

#[derive(Clone, Debug)]
pub(super) struct Echo {
    /// The `st_ino` of the changed inode.
    pub(super) number: u64,
    pub(super) kind: FileKind,
    pub(super) step: EchoStep,
    /// The inode whose name was removed or replaced.
    pub(super) loser: Option<(u64, FileKind)>,
}

#[derive(Clone, Debug)]
pub(super) enum EchoStep {
    Create(EchoName),
    /// Like `Create`, for a name that a rescan has found.
    Find(EchoName),
    Remove(EchoName),
    /// The old and the new place. `None` is a place outside the watched directory.
    Rename(Option<EchoName>, Option<EchoName>),
    Touch(EchoName, Touch),
    /// ATTRIB, under the name that the kernel has.
    Nudge,
    /// Only the events of the loser are left.
    Done,
}

/// Events that change no name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Touch {
    Attrib,
    Modify,
    /// MODIFY and CLOSE_WRITE.
    Write,
}

impl Echo {
    pub(super) const fn nudge(number: u64) -> Self {
        Self { number, kind: FileKind::File, step: EchoStep::Nudge, loser: None }
    }

    pub(super) const fn of((number, kind): (u64, FileKind), step: EchoStep) -> Self {
        Self { number, kind, step, loser: None }
    }

    pub(super) fn departure(file: (u64, FileKind), at: EchoName, lives_on: bool) -> Self {
        if lives_on {
            Self::of(file, EchoStep::Rename(Some(at), None))
        } else {
            Self { loser: Some(file), ..Self::of(file, EchoStep::Remove(at)) }
        }
    }

    /// The name that ends, and the name that begins.
    pub(super) const fn names(&self) -> [Option<&EchoName>; 2] {
        match &self.step {
            EchoStep::Create(at) | EchoStep::Find(at) => [None, Some(at)],
            EchoStep::Remove(at) => [Some(at), None],
            EchoStep::Rename(from, to) => [from.as_ref(), to.as_ref()],
            EchoStep::Touch(..) | EchoStep::Nudge | EchoStep::Done => [None, None],
        }
    }

    /// Takes steps until none is left. `take` returns the next one, or `None` if its own must be repeated.
    pub(super) fn advance(&mut self, mut take: impl FnMut(&Self) -> Option<EchoStep>) {
        while !matches!(self.step, EchoStep::Done)
            && let Some(next) = take(self)
        {
            self.step = next;
        }
    }

    /// The inodes whose watchers hear this echo.
    pub(super) fn audience(&self) -> impl Iterator<Item = u64> {
        let places = match &self.step {
            EchoStep::Create(at) | EchoStep::Find(at) | EchoStep::Remove(at) | EchoStep::Touch(at, _) => {
                [Some(at), None]
            }
            EchoStep::Rename(from, to) => [from.as_ref(), to.as_ref()],
            EchoStep::Nudge | EchoStep::Done => [None, None],
        };
        places
            .into_iter()
            .flatten()
            .map(|at| at.0)
            .chain([self.number])
            .chain(self.loser.map(|loser| loser.0))
    }
}

impl Inotify {
    /// The echoes of a change.
    pub(super) async fn echoes_of(&self, change: &Change) -> Vec<Echo> {
        let place =
            |at: &ChangedName| -> EchoName { (self.kernel.number(at.parent), at.name.as_bytes().into()) };
        let number = self.kernel.number(change.inode);
        let kind = change.file_kind;
        let at = place(&change.at);
        let from = change.from.as_ref().map(place);
        let mut loser = change.replaced.map(|(inode, kind)| (self.kernel.number(inode), kind));
        // Without its own departure, a mirror would keep the contents of a directory that is replaced.
        let mut echoes = Vec::new();
        if let Some(dir @ (_, FileKind::Dir)) = loser {
            echoes.push(Echo::departure(dir, at.clone(), change.lives_on));
        }
        let step = match change.kind {
            ChangeKind::Created if change.moved => EchoStep::Rename(None, Some(at)),
            ChangeKind::Created => EchoStep::Create(at),
            ChangeKind::Modified => EchoStep::Touch(at, Touch::Modify),
            ChangeKind::Written => EchoStep::Touch(at, Touch::Write),
            ChangeKind::Renamed => EchoStep::Rename(from, Some(at)),
            ChangeKind::Exchanged => {
                if kind == FileKind::Dir {
                    echoes.extend(from.clone().map(|from| Echo::departure((number, kind), from, true)));
                }
                let arrivals = [Some(((number, kind), at)), loser.zip(from)].into_iter().flatten();
                echoes.extend(arrivals.map(|(file, at)| Echo::of(file, EchoStep::Rename(None, Some(at)))));
                return echoes;
            }
            // A directory must follow, with the working directories and the mounts inside it. If its new
            // place cannot be found, the event is a weaker one.
            ChangeKind::Removed
                if change.moved
                    && !change.is_own
                    && kind == FileKind::Dir
                    && self.kernel.has(change.inode) =>
            {
                let to = Box::pin(self.place_of_dir(change.inode)).await.ok().flatten();
                EchoStep::Rename(Some(at), to)
            }
            ChangeKind::Removed if change.moved => EchoStep::Rename(Some(at), None),
            ChangeKind::Removed => {
                loser = Some((number, kind));
                EchoStep::Remove(at)
            }
            _ => EchoStep::Touch(at, Touch::Attrib),
        };
        echoes.push(Echo { number, kind, step, loser });
        echoes
    }

    pub(super) async fn place_of_dir(&self, dir: InodeId) -> Result<Option<EchoName>, ClientError> {
        let parent = self.reader_of(dir).await?.parent_of(dir).await?.attr.inode;
        let mut after = Cookie(0);
        let reader = self.reader_of(parent).await?;
        loop {
            let (entries, is_end) = reader.readdir_page(parent, after, Query::READDIR_MAX, false).await?;
            match (entries.iter().find(|entry| entry.inode == dir), entries.last()) {
                (Some(entry), _) => {
                    return Ok(Some((self.kernel.number(parent), entry.name.as_bytes().into())));
                }
                (None, Some(last)) if !is_end => after = last.cookie,
                _ => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_repeats_only_the_step_that_has_stalled() {
        let mut echo = Echo { step: EchoStep::Remove((1, b"f"[..].into())), ..Echo::nudge(2) };
        let mut results = [Some(EchoStep::Nudge), None, Some(EchoStep::Done)].into_iter();
        let mut taken = Vec::new();
        for _ in 0..3 {
            echo.advance(|echo| {
                taken.push(echo.step.clone());
                results.next().unwrap()
            });
        }
        std::assert_matches!(taken[..], [EchoStep::Remove(_), EchoStep::Nudge, EchoStep::Nudge], "{taken:?}");
    }
}
