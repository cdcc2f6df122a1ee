//! Random writes, rounds and changes of roles at both ends, with cut lines, killed commands, and requests
//! that arrive late or twice. `SEEDS` sets the number of histories, and `SEED` the first one.
//!
//! The judges:
//! - Exactly a source is writable. Both ends are sources only after a promotion.
//! - After a round the trees are equal, and a switch keeps the tree of the source.
//! - A promoted tree equals that of a source at the time that the promotion names.
//! - A hard link outside the mirror changes only by the writes of its own side.
//! - The number of snapshots is bounded, and from each state there is a way to a working mirror.

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::task::Poll;

use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tests::{Cut, Side, Tree, pair};
use crate::types::mirrors::{MirrorEnd, MirrorRole, MirrorStep};
use crate::types::{RenameMode, Timestamp};
use crate::{ClientError, OpenOptions, runtime};

const NAMES: [&str; 6] = ["a", "b", "c", "a/a", "a/b", "b/c"];
const OUTSIDE: &str = "/outside";
/// Rounds that may arrive, the two last ones, and the marks of a killed receive and of its killed rollbacks.
const SNAPSHOTS_MAX: usize = 8;

struct World {
    sides: [Side; 2],
    dice: StdRng,
    /// For each side, its trees while it was writable, each with the time from which it had it.
    histories: [Vec<(Timestamp, Tree)>; 2],
    /// For each side, the links in [`OUTSIDE`] after its last writes.
    outside: [Tree; 2],
    /// A promotion may have made a second source.
    may_be_split: bool,
    /// A promotion opens the target as it is.
    is_broken: bool,
    seen: BTreeSet<&'static str>,
}

/// Runs `work`, and drops it after so many polls.
async fn killed_after<T>(mut poll_count: u32, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    std::future::poll_fn(|context| {
        let Some(rest) = poll_count.checked_sub(1) else { return Poll::Ready(None) };
        poll_count = rest;
        work.as_mut().poll(context).map(Some)
    })
    .await
}

impl World {
    async fn roles(&self) -> [MirrorRole; 2] {
        [self.sides[0].end().await.role, self.sides[1].end().await.role]
    }

    async fn note_tree(&mut self, at: usize, since: Timestamp) {
        let tree = self.sides[at].tree().await;
        self.histories[at].push((since, tree));
    }

    async fn write(&mut self, at: usize) {
        let side = &self.sides[at];
        let began = runtime::wall_clock();
        let mut has_changed = false;
        for _ in 0..4 {
            let [one, other] = [(); 2].map(|()| NAMES[self.dice.random_range(0..NAMES.len())]);
            let [path, new] = [one, other].map(|name| Path::new("/home").join(name));
            let bytes = vec![self.dice.random::<u8>(); [9, 9000, 70_000][self.dice.random_range(0..3)]];
            let client = &side.client;
            let overwrite = async |bytes: Vec<u8>| {
                let file = client.open(&path, OpenOptions::writing()).await?;
                file.write_at(5000, bytes.into()).await.and(file.close().await)
            };
            let changed = match self.dice.random_range(0..7) {
                0 => client.mkdir(&path, 0o750).await.map(drop),
                1 => side.write(one, bytes).await,
                2 | 3 => overwrite(bytes).boxed_local().await,
                4 => client.link(&path, &new).await.map(drop),
                5 => client.rename(&path, &new, RenameMode::Replace).await.map(drop),
                _ => client.unlink(&path).await.map(drop),
            };
            has_changed |= changed.is_ok();
            if self.dice.random_bool(0.3) {
                let link = Path::new(OUTSIDE).join(self.dice.random::<u8>().to_string());
                has_changed |= client.link(&path, link).await.is_ok();
            }
        }
        let probe = side.write("probe", began.0.to_le_bytes().to_vec()).await;
        let is_source = side.end().await.role == MirrorRole::Source;
        assert_eq!(
            (has_changed || probe.is_ok(), probe.is_err_and(|e| e.is_sealed())),
            (is_source, !is_source)
        );
        if is_source {
            self.outside[at] = side.tree_at(OUTSIDE).await;
            self.note_tree(at, began).await;
        }
    }

    /// Runs a command of the side `at` under one fault, or none. `None` unless it has succeeded.
    async fn try_command<T>(
        &mut self,
        at: usize,
        command: impl AsyncFnOnce(&Side, &Side) -> Result<T, ClientError>,
    ) -> Option<T> {
        let [own, other] = [&self.sides[at], &self.sides[1 - at]];
        let cuts = [Cut::Request, Cut::Stream(self.dice.random_range(0..2000)), Cut::Answer];
        let mut poll_count = u32::MAX;
        match self.dice.random_range(0..10) {
            0..=2 => other.cut.set(Some((self.dice.random_range(0..6), cuts[self.dice.random_range(0..3)]))),
            3..=6 => poll_count = self.dice.random_range(1..120),
            _ => {}
        }
        let outcome = killed_after(poll_count, command(own, other)).boxed_local().await;
        other.cut.set(None);
        if outcome.is_none() {
            self.sides.iter().for_each(|side| side.fake.expire_sessions());
        }
        outcome?.ok()
    }

    async fn promote(&mut self, at: usize, may_fail: bool) {
        let was_source = self.roles().await[at].sends();
        self.may_be_split |= !was_source;
        let is_broken = self.is_broken;
        let promote = async |side: &Side, _: &Side| {
            if !is_broken || was_source {
                return side.promote().await;
            }
            side.client.mirror_step(side.dir().await, MirrorStep::Promote).await?;
            side.client.mirror_step(side.dir().await, MirrorStep::Open).await
        };
        if may_fail {
            self.try_command(at, promote).await;
        } else {
            promote(&self.sides[at], &self.sides[at]).await.unwrap();
        }
        let end = self.sides[at].end().await;
        if !was_source && end.role == MirrorRole::Source {
            self.seen.insert("promotion");
            self.judge_promotion(at, &end).await;
        }
    }

    async fn judge_promotion(&self, at: usize, end: &MirrorEnd) {
        let moment = end.complete().unwrap().at;
        let tree = self.sides[at].tree().await;
        let then = |history: &Vec<(Timestamp, Tree)>| {
            history.iter().rfind(|(since, _)| *since <= moment).is_some_and(|(_, then)| *then == tree)
        };
        assert!(self.histories.iter().any(then), "no source had the promoted tree at {moment:?}: {tree:?}");
    }

    async fn step(&mut self) {
        let roles = self.roles().await;
        let source = roles.iter().position(|role| role.sends()).filter(|_| self.dice.random_bool(0.8));
        let at = source.unwrap_or_else(|| self.dice.random_range(0..2));
        let is_split = roles.iter().all(|role| role.sends());
        let began = runtime::wall_clock();
        match self.dice.random_range(0..20) {
            0..=5 => self.write(at).await,
            6..=8 if is_split => self.demote().await,
            6..=11 => {
                if self.try_command(at, async |own, other| own.round(other).await).await.is_some() {
                    self.seen.insert("round");
                    assert_eq!(self.sides[1 - at].tree().await, self.sides[at].tree().await);
                    assert!(self.sides[1 - at].end().await.as_of >= began);
                }
            }
            12..=14 => drop(self.try_command(at, async |own, other| own.switch(other).await).await),
            15 | 16 => self.promote(1 - at, true).await,
            _ => {
                let side = &self.sides[1 - at];
                let count = side.asked.borrow().len();
                if count > 0 {
                    let back = self.dice.random_range(0..count.min(12));
                    let (request, bytes) = side.asked.borrow()[count - 1 - back].clone();
                    // It may well be refused. The judges see what it has done.
                    drop(side.answer(request, &bytes).await);
                }
            }
        }
        self.judge(roles, began).await;
    }

    async fn demote(&mut self) {
        let at = self.dice.random_range(0..2);
        self.try_command(at, async |own, _| own.client.demote_mirror(own.dir().await).await).await;
        self.seen.insert("demotion");
    }

    async fn judge(&mut self, before: [MirrorRole; 2], began: Timestamp) {
        let roles = self.roles().await;
        assert!(self.may_be_split || roles != [MirrorRole::Source; 2]);
        for at in 0..2 {
            let side = &self.sides[at];
            assert_eq!(side.fake.violations(), [""; 0]);
            assert_eq!(side.tree_at(OUTSIDE).await, self.outside[at]);
            let kept_count = side.end().await.rounds.iter().filter(|round| round.is_kept).count();
            let mut names = side.snapshot_names().await;
            let unsent_count = names.extract_if(.., |name| name.starts_with("unsent-")).count();
            assert!(names.len() <= SNAPSHOTS_MAX + unsent_count + kept_count, "{names:?}");
            if roles[at] == MirrorRole::Source && !before[at].sends() {
                if !self.may_be_split {
                    self.seen.insert("switch");
                    assert_eq!(side.tree().await, self.histories[1 - at].last().unwrap().1);
                }
                self.note_tree(at, began).await;
            }
        }
    }

    /// Does what the messages tell an operator, until a round succeeds.
    async fn mend(&mut self) {
        let before = self.roles().await;
        let began = runtime::wall_clock();
        let at = before.iter().position(|role| !role.receives()).unwrap_or(0);
        if before[at] != MirrorRole::Source {
            self.promote(at, false).await;
        }
        if self.roles().await[1 - at] == MirrorRole::Promoting {
            self.promote(1 - at, false).await;
        }
        self.judge(before, began).await;
        let [own, other] = [&self.sides[at], &self.sides[1 - at]];
        other.client.demote_mirror(other.dir().await).await.unwrap();
        own.round(other).await.unwrap();
        assert_eq!(other.tree().await, own.tree().await);
        self.may_be_split = false;
    }
}

async fn history(seed: u64, is_broken: bool) -> BTreeSet<&'static str> {
    println!("seed {seed}");
    let histories = [vec![(Timestamp(0), Tree::new())], Vec::new()];
    let dice = StdRng::seed_from_u64(seed);
    let sides = pair().await;
    for side in &sides {
        side.client.mkdir(OUTSIDE, 0o755).await.unwrap();
    }
    let (outside, seen) = Default::default();
    let mut world = World { sides, dice, histories, outside, may_be_split: false, is_broken, seen };
    for _ in 0..4 {
        world.mend().boxed_local().await;
        for _ in 0..14 {
            world.step().boxed_local().await;
        }
    }
    world.mend().boxed_local().await;
    world.seen
}

#[tokio::test]
async fn a_mirror_keeps_its_promises_in_random_histories() {
    let mut seen = BTreeSet::new();
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("SEED", 0);
    for seed in first..first + number("SEEDS", 5) {
        seen.append(&mut history(seed, false).await);
    }
    assert_eq!(Vec::from_iter(seen), ["demotion", "promotion", "round", "switch"]);
}

#[tokio::test]
#[should_panic(expected = "no source had the promoted tree")]
async fn a_promotion_without_its_rollback_is_caught() {
    // The first of these usually shows it, but the faults also depend on timing.
    for seed in 19..200 {
        history(seed, true).await;
    }
}
