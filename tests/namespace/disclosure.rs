//! All the records that a key for some users can get tell it no more than plain queries would.
//!
//! The trees have random owners, modes and extended attributes. The key reads its records as root.

use std::collections::BTreeSet;

use pohmelfs_base::namespace::*;
use pohmelfs_base::types::*;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::world::{World, name, open_session};

const IDS: [u32; 3] = [0, 1, 2];
const NAMES: [&str; 3] = ["a", "b", "c"];
const XATTRS: [&str; 2] = ["user.a", "trusted.a"];
/// Each directory has this name, and the key never guesses it.
const UNKNOWN: &str = "unknown";

fn plant(dice: &mut StdRng) -> (World, Vec<InodeId>) {
    // With few bits, a lookup reads the slots of other names.
    let mut world = World::new(*[2, 63].choose(dice).unwrap());
    (2..=Level::NEWEST.0).for_each(|level| drop(world.command(Op::RaiseLevel(Level(level))).unwrap()));
    let mut dirs = vec![ROOT_INODE];
    let mut all = vec![ROOT_INODE];
    let mut run = |update| world.update(&Cred::root(), update).unwrap();
    while let Some(parent) = dirs.pop() {
        for text in [UNKNOWN].into_iter().chain(NAMES) {
            let (kind, content) =
                if all.len() < 9 && dice.random() { (FileKind::Dir, "") } else { (FileKind::File, "text") };
            let name = name(text);
            let content = content.into();
            let make = MakeNode { parent, name, kind, mode: 0, umask: 0, rdev: 0, content, exclusive: true };
            let UpdateReply::Made { attr: Attr { inode, .. }, .. } = run(Update::Make(make)) else {
                panic!()
            };
            let [uid, gid] = [(); 2].map(|()| IDS.choose(dice).copied());
            let set = SetAttr { uid, gid, mode: Some(dice.random_range(0..0o1000)), ..SetAttr::default() };
            run(Update::SetAttrs(SetAttrs { inode, set, by_handle: false }));
            for name in XATTRS.into_iter().filter(|_| dice.random()) {
                run(Update::SetXattr(SetXattr {
                    inode,
                    name: name.into(),
                    value: "v".into(),
                    mode: XattrMode::Any,
                }));
            }
            dirs.extend((kind == FileKind::Dir).then_some(inode));
            all.push(inode);
        }
    }
    (world, all)
}

fn list(inode: InodeId) -> Query {
    Query::List { inode, after: Cookie(0), limit: 9 }
}

/// Queries that tell something about one inode.
fn probes(inode: InodeId) -> Vec<Query> {
    let extents = Query::Extents { inode, offset: 0, len: 9, limit: 9 };
    let plain =
        [Query::Here { start: inode, names: Vec::new() }, list(inode), extents, Query::ListXattr { inode }];
    plain.into_iter().chain(XATTRS.map(|name| Query::GetXattr { inode, name: name.into() })).collect()
}

fn lookups(start: InodeId) -> impl Iterator<Item = Query> {
    let paths = NAMES.into_iter().flat_map(|first| [vec![name(first)], vec![name(first), name("a")]]);
    paths.map(move |names| Query::Here { start, names })
}

struct Asker {
    world: World,
    key: KeyInfo,
    reached: BTreeSet<InodeId>,
    users: Vec<Cred>,
}

impl Asker {
    /// What the key's users learn by sending the query itself.
    fn answers(&self, asked: &Query) -> Vec<QueryReply> {
        let verdict = judge(&self.world.view, &self.key, &[asked.uses().unwrap()], &self.reached).unwrap();
        let users = if verdict == Verdict::Allowed { self.users.iter() } else { Default::default() };
        users.filter_map(|cred| self.world.ask(cred, asked).ok()).collect()
    }

    /// The records that the key gets for queries, with updates, and as a holder.
    fn records(&mut self, all: &[InodeId], dice: &mut StdRng) -> Vec<Records> {
        let mut tenancy = Tenancy::new(&self.world.view, &self.key, &self.reached).unwrap();
        let mut got = Vec::new();
        for asked in all.iter().flat_map(|id| probes(*id).into_iter().chain(lookups(*id))) {
            let mut follow_ups = vec![asked.clone()];
            tenancy.narrow_follow_ups(&mut follow_ups).unwrap();
            for (cred, queries) in
                [(self.users.choose(dice).unwrap(), vec![asked]), (&Cred::root(), follow_ups)]
            {
                let recorder = Recorder::new(&self.world.view);
                queries.iter().for_each(|asked| drop(query(&recorder, cred, asked).unwrap()));
                let mut records = recorder.finish();
                tenancy.show_leased(&queries, &mut records).unwrap();
                got.push(records);
            }
        }
        let mut inodes = all.to_vec();
        tenancy.narrow_inodes(&mut inodes).unwrap();
        assert!(
            inodes
                .iter()
                .all(|id| self.users.iter().any(|user| user.uid == self.world.attr(*id).unwrap().uid))
        );
        let take = DelegationUpdate::Take { grant: DelegationUpdate::CHECKED_MIN, inodes, id_count: 0 };
        self.world.update(&Cred::root(), Update::Delegation(take)).unwrap();
        let mut held = delegated_records(&self.world.view, self.world.session, all, true).unwrap();
        Tenancy::new(&self.world.view, &self.key, &self.reached).unwrap().show_delegated(&mut held).unwrap();
        got.push(held);
        got
    }
}

#[test]
fn records_tell_users_no_more_than_their_queries() {
    let mut shown = 0;
    let mut withheld = 0;
    for (seed, users) in
        (0..60).zip([KeyUsers::SquashRoot, KeyUsers::Only { uid: 1, gid: 1 }].into_iter().cycle())
    {
        let dice = &mut StdRng::seed_from_u64(seed);
        let (world, all) = plant(dice);
        let key = KeyInfo { users, ..KeyInfo::new(KeySerial(1), String::new(), KeyRole::Client) };
        let mut users =
            IDS.map(|uid| IDS.map(|gid| users.map(&Cred { uid, gid, groups: Vec::new() }))).concat();
        users.dedup();
        let mut asker = Asker { world, key, reached: BTreeSet::new(), users };
        for asked in all.iter().flat_map(|dir| lookups(*dir).chain([list(*dir)])) {
            let answers = asker.answers(&asked);
            asker.reached.extend(answers.iter().flat_map(QueryReply::attrs).map(|attr| attr.inode));
        }
        let mut part = Partial::default();
        for records in asker.records(&all, dice) {
            part.learn(records, LogIndex(1), |_| Cacheable::All);
        }
        for (inode, place) in part.names() {
            assert!(asker.reached.contains(&inode), "seed {seed}: {place:?}");
        }
        for asked in all.iter().flat_map(|inode| probes(*inode)) {
            match part.answer(None, &Cred::root(), &asked) {
                Ok((Ok(reply), _)) => {
                    assert!(asker.answers(&asked).contains(&reply), "seed {seed}: {asked:?} gives {reply:?}");
                    shown += 1;
                }
                other => withheld += usize::from(other.is_err()),
            }
        }
    }
    assert!(shown > 500 && withheld > 500, "{shown} shown, {withheld} withheld");
}

#[test]
fn records_show_users_neither_the_counters_of_the_cluster_nor_earlier_holders() {
    let (mut world, all) = plant(&mut StdRng::seed_from_u64(1));
    let asked = [Query::Here { start: ROOT_INODE, names: vec![name("a")] }];
    let shown = |world: &World| {
        [KeyUsers::SquashRoot, KeyUsers::Any].map(|users| {
            let key = KeyInfo { users, ..KeyInfo::new(KeySerial(1), String::new(), KeyRole::Client) };
            let recorder = Recorder::new(&world.view);
            let reached = BTreeSet::new();
            query(&recorder, &Cred::root(), &asked[0]).unwrap().unwrap();
            let mut tenancy = Tenancy::new(&world.view, &key, &reached).unwrap();
            let mut leased = recorder.finish();
            tenancy.show_leased(&asked, &mut leased).unwrap().unwrap();
            let mut held = delegated_records(&world.view, world.session, &[], true).unwrap();
            tenancy.show_delegated(&mut held).unwrap();
            (leased, held)
        })
    };
    let before = shown(&world);
    let take = DelegationUpdate::Take { grant: 1, inodes: all, id_count: 9 };
    for update in [Update::Delegation(take), Update::CloseSession] {
        world.update(&Cred::root(), update).unwrap();
    }
    world.command(open_session()).unwrap();
    let after = shown(&world);
    assert_eq!(before[0], after[0]);
    assert_ne!(before[1], after[1]);
}

#[test]
fn users_turn_no_ctime_back() {
    const GRANT: u64 = DelegationUpdate::CHECKED_MIN;
    let users = KeyUsers::Only { uid: 1, gid: 1 };
    let key = KeyInfo { users, ..KeyInfo::new(KeySerial(1), String::new(), KeyRole::Client) };
    for (is_resent, renames) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = World::new(63);
        let root = Cred::root();
        let cred = users.map(&Cred::root());
        (2..=Level::NEWEST.0).for_each(|level| drop(world.command(Op::RaiseLevel(Level(level))).unwrap()));
        let chown = |inode| {
            Update::SetAttrs(SetAttrs {
                inode,
                set: SetAttr { uid: Some(1), ..SetAttr::default() },
                by_handle: false,
            })
        };
        let mut parent = ROOT_INODE;
        let before = [FileKind::Dir, FileKind::File].map(|kind| {
            let name = name("a");
            let content = "".into();
            let make =
                MakeNode { parent, name, kind, mode: 0o700, umask: 0, rdev: 0, content, exclusive: true };
            let Ok(UpdateReply::Made { attr, .. }) = world.update(&root, Update::Make(make)) else {
                panic!()
            };
            parent = attr.inode;
            world.update(&root, chown(attr.inode)).unwrap();
            world.attr(attr.inode).unwrap()
        });
        let dir = before[0].inode;
        let file = before[1].inode;
        let version = before[1].version;
        let take = DelegationUpdate::Take { grant: GRANT, inodes: vec![dir, file], id_count: 0 };
        world.update(&cred, Update::Delegation(take)).unwrap();
        let rename = |from, to| {
            let from_name = name(from);
            let to_name = name(to);
            let mode = RenameMode::Replace;
            Update::Rename(Rename { from_parent: dir, from_name, to_parent: dir, to_name, mode })
        };
        let steps = if renames { [rename("a", "b"), rename("b", "c")] } else { [chown(file), chown(file)] };
        let steps = steps.map(|step| bytes::Bytes::from(codec::encode(&step).unwrap()));
        let at = Timestamp(1);
        let mut update = if is_resent {
            world.update(&cred, Update::CloseSession).unwrap();
            world.command(open_session()).unwrap();
            let changes = steps.into_iter().zip(version.0..).map(|(update, version)| {
                let seen = Some((file, Version(version)));
                let expected = Expected { subject: seen, targets: vec![seen, None], made: None };
                Resent { at, cred: cred.clone(), update, expected }
            });
            let session = std::mem::replace(&mut world.session, SessionId(2));
            Update::Resend(Resend { session, delegation: GRANT, changes: changes.collect() })
        } else {
            let steps = steps.map(|update| Logged::Change { at, cred: cred.clone(), update }).into();
            Update::Delegation(DelegationUpdate::Batch { grant: GRANT, block: None, steps })
        };
        assert!(
            Tenancy::new(&world.view, &key, &[file].into())
                .unwrap()
                .narrow_update(world.session, &mut update)
                .unwrap()
        );
        world.update(&cred, update).unwrap();
        assert_eq!(world.attr(file).unwrap().version.0, version.0 + 2);
        for attr in before {
            assert!(world.attr(attr.inode).unwrap().ctime >= attr.ctime, "{:?}", world.log.last());
        }
    }
}
