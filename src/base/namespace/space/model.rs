//! Random calls of several users, with trash, snapshots, quotas, links, attributes, objects and clones.
//!
//! The judges use only what users see: what comes back is what was there, nobody gets what is another's, and
//! each quota counts exactly the inodes below it. Every second history begins at format level 4. `SEEDS` sets
//! their number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::outlook;
use super::tests::{Dice, at_level, keep, limit, op, quota, removals, restore, tree, unlink, write, xattr};
use crate::namespace::inodes::{lookup, object_notes};
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::trash_usage;
use crate::namespace::{Command, Op, Reply, Txn, apply, check, orphans, snapshots};
use crate::types::objects::{Body, Expect, Note, ObjectUpdate, Put};
use crate::types::snapshots::{NewSnapshot, SnapshotUpdate};
use crate::types::space::{Account, Amount, Cause, Remover, SpaceStep, SpaceUpdate, Trashed};
use crate::types::*;

const USERS: [u32; 3] = [0, 1, 2];

/// What a restore must bring back.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    rights: (u32, u32, u32),
    used: u64,
    /// The bytes of names and values.
    attributes: u64,
}

fn node(bench: &Bench, inode: InodeId) -> Node {
    let (attr, Ok(QueryReply::Xattrs(names))) = (bench.attr(inode), bench.ask(&Query::ListXattr { inode }))
    else {
        panic!("no attributes of {inode}")
    };
    let len = |name: Bytes| match (name.len(), bench.ask(&Query::GetXattr { inode, name })) {
        (len, Ok(QueryReply::Xattr(value))) => (len + value.len()) as u64,
        other => panic!("{other:?}"),
    };
    Node {
        rights: (attr.uid, attr.gid, attr.mode),
        used: attr.used,
        attributes: names.into_iter().map(len).sum(),
    }
}

/// The bytes and the inodes that a walk finds in an account.
fn walk(bench: &Bench, account: Account) -> (u64, u64) {
    let top = if let Account::Dir(dir) = account { dir } else { ROOT_INODE };
    let inodes = BTreeSet::from_iter(tree(bench, top).iter().map(|entry| entry.2));
    let mut nodes = Vec::from_iter(inodes.into_iter().map(|inode| node(bench, inode)));
    nodes.retain(|node| !matches!(account, Account::User(uid) if uid != node.rights.0));
    (nodes.iter().map(|node| node.used + node.attributes.saturating_sub(4096)).sum(), nodes.len() as u64)
}

fn nameless(bench: &Bench) -> Vec<InodeId> {
    orphans(&bench.view, None, 999).unwrap().iter().map(|orphan| orphan.inode).collect()
}

struct World {
    bench: Bench,
    dice: Dice,
    log: Vec<Command>,
    /// True if the history has begun at format level 5.
    is_new: bool,
    limits: BTreeMap<Account, (Option<u64>, Option<u64>)>,
    /// By the number of its item: who has removed an inode, and what it was after its last change.
    removed: BTreeMap<u64, (u32, InodeId, Node)>,
    seen: BTreeMap<&'static str, u32>,
}

impl World {
    fn items(&self, uid: u32) -> Vec<Trashed> {
        removals(&self.bench, uid).items.into_iter().map(|(item, _)| item).collect()
    }

    fn draw_change(&mut self, parent: InodeId, text: &str) -> Option<Update> {
        let all = tree(&self.bench, ROOT_INODE);
        let trashed = self.items(0);
        let any = all.iter().map(|entry| entry.2).chain(trashed.iter().map(|item| item.inode));
        let any = Vec::from_iter(any.chain(nameless(&self.bench)));
        let dice = &mut self.dice;
        Some(match dice.below(24) {
            0..=5 => {
                let kind = dice.of(&[FileKind::Dir, FileKind::File])?;
                let mode = dice.of(&[0o777, 0o777, 0o700])?;
                Update::Make(MakeNode { parent, kind, mode, ..self.bench.file(text) })
            }
            6..=8 => Update::Publish(write(dice.of(&any)?, dice.below(4000), 1 + dice.below(3000))),
            9..=12 => {
                let (from_parent, from, ..) = dice.of(&all)?;
                let mode = dice.of(&[RenameMode::Replace, RenameMode::Exchange])?;
                let from_name = name(&from);
                let to_name = name(text);
                Update::Rename(Rename { from_parent, from_name, to_parent: parent, to_name, mode })
            }
            13..=16 => Update::Link(Link { inode: dice.of(&any)?, parent, name: name(text) }),
            17 | 18 => xattr(dice.of(&any)?, text, dice.of(&[10, 3000, 3800])?),
            19 => Update::Clone(CloneRange {
                from: dice.of(&any)?,
                from_offset: 0,
                to: dice.of(&any)?,
                to_offset: 0,
                len: 0,
            }),
            _ => {
                let bytes = Extent { offset: 0, len: 900, source: ExtentSource::Inline(vec![7; 900].into()) };
                let body = dice.of(&[Body::Dir, Body::Extents(vec![bytes])])?;
                let notes = vec![(Note::Head, "h".into())];
                let below = dice.of(&[vec![], vec![name("c")]])?;
                let expect = Expect::Any;
                let put = Put { parent, name: name(text), below, expect, body, umask: 0, notes };
                Update::Object(Box::new(ObjectUpdate::Put(put)))
            }
        })
    }

    fn draw_removal(&mut self, parent: InodeId) -> Option<Update> {
        let below = tree(&self.bench, parent).into_iter();
        let names =
            Vec::from_iter(below.map(|(parent, text, _, dir)| Unlink { parent, name: name(&text), dir }));
        let one = self.dice.of(&names)?;
        let key = self.dice.of(&Vec::from_iter(names.iter().filter(|name| name.dir).cloned()));
        Some(match self.dice.below(5) {
            0 => Update::UnlinkMany(names.into_iter().take(5).collect()),
            1 => Update::UnlinkBy(one, Remover { process: 9, cause: Cause::Work }),
            2 => unlink(one.parent, &one.name.to_string(), one.dir),
            choice => {
                let names = vec![if choice == 3 { one } else { key? }];
                let remove = ObjectUpdate::Remove { names, expect: Expect::Any, unless_last: false };
                Update::Object(Box::new(remove))
            }
        })
    }

    fn draw(&mut self) -> Option<Op> {
        let all = tree(&self.bench, ROOT_INODE);
        let dirs =
            Vec::from_iter(all.iter().filter(|entry| entry.3).map(|entry| entry.2).chain([ROOT_INODE]));
        let parent = self.dice.of(&dirs)?;
        let text = self.dice.of(&["a", "b", "c"])?;
        let uid = self.dice.of(&USERS)?;
        let is_raised = self.is_new || self.seen.contains_key("raise");
        let update = match self.dice.below(44) {
            0..=23 => self.draw_change(parent, text)?,
            24..=29 => self.draw_removal(parent)?,
            30..=33 => {
                let (item, origin) = self.dice.of(&removals(&self.bench, 0).items)?;
                match (origin.is_some_and(|origin| origin.is_marker), self.dice.below(2)) {
                    (true, _) => Update::Space(SpaceUpdate::RestoreMarker {
                        below: ROOT_INODE,
                        item: item.id,
                        dir: item.id.dir,
                    }),
                    (false, 0) => restore(ROOT_INODE, &item, parent, text),
                    (false, _) => restore(ROOT_INODE, &item, item.id.dir, item.path().file_name()?.to_str()?),
                }
            }
            34..=36 => {
                let account =
                    self.dice.of(&[Account::Dir(parent), Account::Dir(parent), Account::User(1)])?;
                let bytes = self.dice.of(&[None, Some(3000), Some(9000)])?;
                limit(account, bytes, self.dice.of(&[None, None, Some(6)])?, true)
            }
            37 | 38 => {
                let keep_ms = self.dice.of(&[None, Some(0), Some(9), Some(90_000), Some(90_000)])?;
                Update::Space(SpaceUpdate::SetTrash { dir: parent, keep_ms })
            }
            39 => {
                let new =
                    NewSnapshot { dir: parent, name: text.into(), id: 1, received: None, silent: Vec::new() };
                let old = self.dice.of(&snapshots::all(&self.bench.view).unwrap());
                let old = if uid == 1 { old } else { None };
                let update =
                    old.map_or(SnapshotUpdate::Create(new), |old| SnapshotUpdate::ForceRemove(old.number));
                return Some(op(&mut self.bench, 0, Update::Snapshot(Box::new(update))));
            }
            40 => return Some(Op::FreeOrphans(nameless(&self.bench))),
            41 => return Some(Op::Space(SpaceStep::Expire { ran_ms: 50 })),
            42 if is_raised => {
                let usage = self.dice.of(&trash_usage(
                    &self.bench.view,
                    &crate::namespace::ShortGroups::default(),
                    None,
                )
                .unwrap()
                .0)?;
                return Some(Op::Space(SpaceStep::GiveUp(vec![usage.item])));
            }
            42 => return Some(Op::Space(SpaceStep::GiveWay(Amount { bytes: u64::MAX, inodes: 5 }))),
            _ => return is_raised.then_some(Op::Space(SpaceStep::Recount)),
        };
        Some(op(&mut self.bench, uid, update))
    }

    fn run(&mut self, op: Op) -> Reply {
        self.bench.now = self.bench.now.plus_millis(5);
        self.log.push(Command { at: self.bench.now, op: op.clone() });
        let reply = self.bench.command(op);
        assert_eq!(check(&self.bench.view).unwrap(), [""; 0]);
        reply
    }

    fn count(&mut self, what: &'static str, has_happened: bool) {
        if has_happened {
            *self.seen.entry(what).or_default() += 1;
        }
    }

    /// A refusal changes no record that the live tree or a snapshot shows.
    fn judge_refusal(&self, op: &Op, before: &BTreeMap<Vec<u8>, Bytes>) {
        assert!(snapshots::shown(before) == snapshots::shown(&self.bench.without_replies()), "{op:?}");
    }

    fn usages(&self) -> Vec<(Account, (u64, u64))> {
        let usage = |account: &Account| Some((*account, quota(&self.bench, *account)?.usage?));
        self.limits
            .keys()
            .filter_map(usage)
            .map(|(account, usage)| (account, (usage.used, usage.inodes())))
            .collect()
    }

    fn step(&mut self) {
        let Some(op) = self.draw() else { return };
        self.play(&op);
    }

    fn play_as_root(&mut self, update: Update) {
        let op = op(&mut self.bench, 0, update);
        self.play(&op);
    }

    /// Dice seldom restore the key of a directory. So this deletes one, and restores all that the trash has.
    fn restore_keys(&mut self) {
        self.play_as_root(limit(Account::Dir(ROOT_INODE), None, None, true));
        self.play_as_root(Update::Space(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(90_000) }));
        let parent = ROOT_INODE;
        let expect = Expect::Any;
        for below in [vec![name("child")], vec![]] {
            let notes = vec![(Note::Head, "h".into())];
            let put = Put { parent, name: name("key"), below, expect, body: Body::Dir, umask: 0, notes };
            self.play_as_root(Update::Object(Box::new(ObjectUpdate::Put(put))));
        }
        let names = vec![Unlink { parent, name: name("key"), dir: true }];
        let remove = ObjectUpdate::Remove { names, expect, unless_last: false };
        self.play_as_root(Update::Object(Box::new(remove)));
        for (item, origin) in removals(&self.bench, 0).items {
            if origin.is_some_and(|origin| origin.is_marker) {
                let back = SpaceUpdate::RestoreMarker { below: ROOT_INODE, item: item.id, dir: item.id.dir };
                self.play_as_root(Update::Space(back));
            }
        }
    }

    fn play(&mut self, op: &Op) {
        let before = self.bench.without_replies();
        let was_settled = !outlook(&self.bench.view).unwrap().is_recounting;
        let walked =
            Vec::from_iter(self.usages().iter().map(|(account, _)| (*account, walk(&self.bench, *account))));
        let reply = self.run(op.clone());
        let Op::Client { update, cred, .. } = op else { return self.judge_trash(0, None) };
        if let Update::Space(SpaceUpdate::SetLimit { account, limit, .. }) = update {
            self.limits.insert(*account, (limit.bytes, limit.inodes));
            self.limits.retain(|_, limit| *limit != (None, None));
        }
        self.count("refusal", reply == Err(FsError::Quota));
        if reply == Err(FsError::Quota) {
            self.judge_refusal(op, &before);
            let stays = matches!(update, Update::Rename(rename) if rename.from_parent == rename.to_parent);
            assert!(
                (update.grows() || matches!(update, Update::Rename(_))) && !(stays && self.is_new),
                "{op:?}"
            );
        }
        if self.is_new && was_settled && !outlook(&self.bench.view).unwrap().is_recounting {
            for (account, old) in walked {
                let (Some((bytes, inodes)), now) = (self.limits.get(&account), walk(&self.bench, account))
                else {
                    continue;
                };
                let fits = |old, now, max: &Option<u64>| now <= max.unwrap_or(u64::MAX).max(old);
                assert!(
                    fits(old.0, now.0, bytes) && fits(old.1, now.1, inodes),
                    "{op:?} overfills {account:?}"
                );
            }
        }
        if let (Update::Space(SpaceUpdate::Restore { item, inode, parent, .. }), Ok(_)) = (update, &reply) {
            let (remover, _, was) = self.removed[&item.number].clone();
            let is_way = self.bench.attr(*inode).kind == FileKind::Dir && *parent == item.dir;
            assert!(
                [0, remover, was.rights.0].contains(&cred.uid) || is_way,
                "{op:?} takes what is another's"
            );
            assert_eq!(node(&self.bench, *inode), was, "{op:?}");
            self.count("restore", true);
        }
        if let (Update::Space(SpaceUpdate::RestoreMarker { dir, .. }), Ok(_)) = (update, &reply) {
            let inode = lookup::named(&self.bench.view, *dir).unwrap();
            assert_eq!(object_notes::get(&self.bench.view, *dir, &inode, Note::Head).unwrap(), "h", "{op:?}");
            self.count("marker", true);
        }
        self.judge_trash(cred.uid, update.subject());
    }

    /// `uid` has just called, and may have changed `subject`.
    fn judge_trash(&mut self, uid: u32, subject: Option<InodeId>) {
        for (item, origin) in removals(&self.bench, 0).items {
            assert!(!self.is_new || !item.path.contains(&b'#'), "{item:?} has lost its path");
            let mut now = node(&self.bench, item.inode);
            let (remover, inode, was) =
                self.removed.entry(item.id.number).or_insert((uid, item.inode, now.clone()));
            if subject == Some(*inode) {
                std::mem::swap(was, &mut now);
            } else {
                assert_eq!((item.by, item.inode, now), (*remover, *inode, was.clone()), "{origin:?}");
            }
        }
        for uid in [1, 2] {
            for item in self.items(uid) {
                let (remover, _, was) = &self.removed[&item.id.number];
                assert!([*remover, was.rights.0].contains(&uid), "{uid} sees {item:?}");
            }
        }
    }

    /// Lets the leader finish its work, and compares each quota with a walk. Older links and attributes may
    /// be left out.
    fn judge_quotas(&mut self) {
        while outlook(&self.bench.view).unwrap().is_recounting {
            self.count("recount", true);
            self.run(Op::Space(SpaceStep::Recount)).unwrap();
        }
        self.run(Op::FreeOrphans(nameless(&self.bench))).unwrap();
        self.count(
            "link",
            self.bench.view.records.keys().any(|key| key.starts_with(super::records::LINK_CHARGE)),
        );
        for (account, (used, inodes)) in self.usages() {
            let walked = walk(&self.bench, account);
            assert!(inodes <= walked.1, "{account:?}");
            assert!(!self.is_new || (used, inodes) == walked, "{account:?}: {used}, {inodes} for {walked:?}");
        }
    }
}

#[test]
fn trash_and_quotas_keep_their_rules_in_random_histories() {
    let mut seen = BTreeMap::<&str, u32>::new();
    for seed in 0..std::env::var("SEEDS").map_or(8, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let is_new = seed % 2 == 0;
        let limits = BTreeMap::new();
        let removed = BTreeMap::new();
        let begin = || {
            let mut bench = at_level(if is_new { 5 } else { 4 });
            let set = SetAttr { mode: Some(0o777), ..SetAttr::default() };
            bench.update(Update::SetAttrs(SetAttrs { inode: ROOT_INODE, set, by_handle: false })).unwrap();
            let keep_ms = (seed % 4 < 2).then_some(90_000);
            keep(&mut bench, ROOT_INODE, keep_ms);
            bench
        };
        let bench = begin();
        let dice = Dice(seed);
        let mut world =
            World { bench, dice, log: Vec::new(), is_new, limits, removed, seen: BTreeMap::new() };
        for round in 0..40 {
            (0..10).for_each(|_| world.step());
            world.judge_quotas();
            if round == 20 && !is_new {
                let before = world.usages();
                world.run(Op::RaiseLevel(Level::ACCOUNTS)).unwrap();
                assert_eq!(world.usages(), before, "an upgrade overfills no quota");
                world.count("raise", true);
            }
        }
        world.restore_keys();
        world.judge_quotas();
        let mut view = begin().view;
        let mut txn = Txn::new(&view);
        world.log.iter().for_each(|command| drop(apply(&mut txn, command).unwrap()));
        let changes = txn.finish();
        view.store(&changes);
        assert!(view.records == world.bench.view.records, "the state depends on the division into runs");
        view.records.iter().for_each(|(key, value)| drop(crate::namespace::dump_record(key, value).unwrap()));
        world.seen.into_iter().for_each(|(what, count)| *seen.entry(what).or_default() += count);
    }
    for what in ["refusal", "restore", "marker", "recount", "link", "raise"] {
        assert!(seen.contains_key(what), "no {what} among {seen:?}");
    }
}
