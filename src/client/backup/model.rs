//! Random calls of several users, with trash, snapshots, quotas, links, objects and copies. `SEEDS` sets the
//! number of histories.
//!
//! The judges use only what users see:
//! - What comes back from the trash, a rollback or a stream is what was there, also if the quotas have not
//!   one byte or inode to spare.
//! - No copy or replacement has more readers than its source, and no quota vanishes by the way.
//! - Each quota counts what a walk finds, and nothing grows beyond it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use xxhash_rust::xxh3::xxh3_64;

use super::Progress;
use super::tests::{cluster, night, receive, set};
use crate::namespace::{self, MemoryView, Op};
use crate::testing::Fake;
use crate::types::objects::{Answer, Expect, Note, ObjectQuery, ObjectUpdate, Put, Source, Trail};
use crate::types::snapshots::Snapshot;
use crate::types::space::{Account, Limit};
use crate::types::*;
use crate::{Client, ClientError, RestoreOptions};

/// The user who receives the streams.
const KEEPER: u32 = 9;

/// The users 1 and 2 share the group 50.
fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, groups: Vec::from_iter([1, 2].contains(&uid).then_some(50)) }
}

#[derive(Clone, Debug)]
struct Node {
    attr: Attr,
    /// A hash of bytes, attributes of users, and notes.
    contents: u64,
    /// The bytes that quotas count.
    charge: u64,
    readers: BTreeSet<u32>,
}

/// By the path below the top.
type Tree = BTreeMap<PathBuf, Node>;

fn ask(view: &MemoryView, uid: u32, query: &Query) -> FsResult<QueryReply> {
    namespace::query(view, &user(uid), query).unwrap()
}

fn node(fake: &Fake, view: &MemoryView, attr: Attr) -> Node {
    let inode = attr.inode;
    let mut all = Vec::new();
    let mut xattrs_len = 0;
    let value = |query| match ask(view, 0, &query) {
        Ok(QueryReply::Xattr(value)) => value,
        other => panic!("{other:?}"),
    };
    if let Ok(QueryReply::Extents { extents, .. }) =
        ask(view, 0, &Query::Extents { inode, offset: 0, len: 1 << 30, limit: 99 })
    {
        let blocks = fake.data.values().next().unwrap().blocks.lock();
        for extent in extents {
            all.extend_from_slice(match &extent.source {
                ExtentSource::Block { block, block_offset } => {
                    &blocks[&block.id][*block_offset as usize..][..usize::try_from(extent.len).unwrap()]
                }
                ExtentSource::Inline(bytes) => &bytes[..],
                ExtentSource::Zero => unreachable!("no call reserves a range"),
            });
        }
    }
    let Ok(QueryReply::Xattrs(names)) = ask(view, 0, &Query::ListXattr { inode }) else { panic!("{inode}") };
    for name in names {
        let both = [name.clone(), value(Query::GetXattr { inode, name })].concat();
        xattrs_len += both.len() as u64;
        all.extend(both);
    }
    let reads = |uid: &u32| ask(view, *uid, &Query::Access { inode, access: Access::READ }).is_ok();
    let charge = attr.used + xattrs_len.saturating_sub(4096);
    let readers = (1..5).filter(reads).collect();
    Node { attr, contents: xxh3_64(&all), charge, readers }
}

fn names(path: &Path) -> Vec<Name> {
    path.iter().skip(1).map(|name| Name::new(name.as_bytes()).unwrap()).collect()
}

fn tree(fake: &Fake, top: &str) -> Tree {
    let view = fake.world.view();
    let mut all = Tree::new();
    let mut left = vec![PathBuf::new()];
    while let Some(path) = left.pop() {
        let find = ObjectQuery::Find {
            path: names(&Path::new(top).join(&path)),
            notes: vec![Note::Head],
            extents: false,
        };
        let Ok(QueryReply::Xattr(found)) = ask(&view, 0, &Query::Object(ROOT_INODE, Box::new(find))) else {
            panic!("{path:?}")
        };
        let (mut trail, _): Answer<Trail> = codec::decode(&found).unwrap();
        let mut node = node(fake, &view, trail.steps.pop().unwrap());
        node.contents ^= xxh3_64(&codec::encode(&trail.notes).unwrap());
        let list = Query::ReadDir { inode: node.attr.inode, after: Cookie(0), limit: 99, with_attrs: false };
        if let Ok(QueryReply::Page { entries, .. }) = ask(&view, 0, &list) {
            left.extend(entries.iter().map(|entry| path.join(entry.name.to_string())));
        }
        all.insert(path, node);
    }
    all
}

/// The bytes and the inodes of a tree that belong to an account.
fn usage(tree: &Tree, account: Account) -> (u64, u64) {
    let counts = |(path, node): &(&PathBuf, &Node)| match account {
        Account::Dir(dir) => path.ancestors().skip(1).any(|above| tree[above].attr.inode == dir),
        _ => [Account::User(node.attr.uid), Account::Group(node.attr.gid)].contains(&account),
    };
    let inodes =
        BTreeMap::from_iter(tree.iter().filter(counts).map(|(_, node)| (node.attr.inode, node.charge)));
    (inodes.values().sum(), inodes.len() as u64)
}

fn assert_no_more_readers(copy: &Node, source: &Node) {
    // An owner could always have given herself the right.
    let mut new = copy.readers.difference(&source.readers);
    assert!(new.all(|uid| [copy.attr.uid, source.attr.uid].contains(uid)), "{copy:?} opens {source:?}");
}

fn assert_copy(copy: &Tree, source: &Tree, keeps_rights: bool) {
    assert_eq!(Vec::from_iter(copy.keys()), Vec::from_iter(source.keys()));
    for path in source.keys() {
        let [found, wanted] = [copy, source].map(|tree| {
            let Node { attr, contents, .. } = &tree[path];
            let first_name = tree.keys().find(|other| tree[*other].attr.inode == attr.inode);
            (
                attr.kind,
                attr.size,
                contents,
                first_name,
                keeps_rights.then_some((attr.mode, attr.uid, attr.gid)),
            )
        });
        assert_eq!(found, wanted, "{path:?}");
        assert_no_more_readers(&copy[path], &source[path]);
    }
}

struct World {
    fake: Fake,
    root: Client,
    dice: StdRng,
    /// The tree of `/home`, after each call.
    now: Tree,
    limits: BTreeMap<Account, (u64, u64)>,
    nights: Vec<(Snapshot, Tree)>,
    streams: Vec<Vec<u8>>,
    seen: BTreeSet<&'static str>,
}

impl World {
    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.dice.random_range(0..of.len())].clone()
    }

    /// A path below the top, or else the top.
    fn path(&mut self, kinds: &[FileKind]) -> PathBuf {
        let fitting = self.now.iter().skip(1).filter(|(_, node)| kinds.contains(&node.attr.kind));
        let paths = Vec::from_iter(fitting.map(|(path, _)| path.clone()));
        if paths.is_empty() { PathBuf::new() } else { self.pick(&paths) }
    }

    async fn limit(&mut self, account: Account, (bytes, inodes): (u64, u64)) {
        self.root.set_quota_at_once(account, Limit::new(Some(bytes), Some(inodes)), true).await.unwrap();
        self.limits.insert(account, (bytes, inodes));
    }

    /// Returns the name of the call, and for a copy or a replacement its source and its result.
    async fn call(&mut self) -> Result<(&'static str, Option<[PathBuf; 2]>), ClientError> {
        let uid = self.pick(&[0, 1, 1, 2, 3]);
        let len = self.pick(&[0, 900, 6000, 9000]);
        let client = self.root.with_cred(user(uid));
        let bytes = vec![self.dice.random::<u8>(); len];
        let any = self.path(&[FileKind::Dir, FileKind::File]);
        let file = self.path(&[FileKind::File]);
        let dirs = [self.path(&[FileKind::Dir]), self.path(&[FileKind::Dir]), PathBuf::new()];
        let dir = self.pick(&dirs);
        let text = self.pick(&["a", "b", "c"]);
        let new = dir.join(text);
        let parent = self.now[&dir].attr.inode;
        let at = |path: &Path| Path::new("/home").join(path);
        match self.dice.random_range(0..if self.now.len() < 3 { 5 } else { 20 }) {
            0 | 1 => client.mkdir(at(&new), 0o777).await.map(drop)?,
            2..=4 => client.write(at(&new), bytes).boxed().await?,
            5 | 6 => client.link(at(&file), at(&new)).await.map(drop)?,
            7..=9 => client.rename(at(&any), at(&new), RenameMode::Replace).await.map(drop)?,
            10 | 11 => client.setxattr(at(&any), format!("user.{text}"), vec![7; len / 3]).await?,
            12 | 13 => {
                let mode = self.pick(&[0o777, 0o770, 0o750, 0o705]);
                let gid = self.pick(&[1, 3, 50]);
                let set = SetAttr { mode: Some(mode), uid: Some(uid), gid: Some(gid), ..SetAttr::default() };
                self.root.setattr(at(&any), set, false).await?;
            }
            14..=16 if !self.now.contains_key(&new) => {
                client.copy(at(&file), at(&new)).boxed().await?;
                return Ok(("copy", Some([file, new])));
            }
            14..=18 => {
                let mut draft = client.draft_from(&bytes[..], parent).boxed().await?;
                let name = Name::new(text)?;
                let body = draft.body();
                let notes = vec![(Note::Head, text.into())];
                let below = Vec::new();
                let mut put = Put { parent, name, below, expect: Expect::Any, body, umask: 0o22, notes };
                if self.now.contains_key(&new) {
                    return draft.put(put).await.map(|_| ("replacement", Some([new.clone(), new])));
                }
                let Attr { mode, uid, gid, .. } = self.now[&file].attr;
                put.below.push(put.name.clone());
                draft
                    .send(&client, ObjectUpdate::Copy(put, vec![Source { mode, uid, gid, list: None }]))
                    .await?;
                return Ok(("object", Some([file, new.join(text)])));
            }
            _ => {
                let unlink = |path: &Path| {
                    let parent = self.now[path.parent()?].attr.inode;
                    Some(Unlink { parent, name: names(&at(path)).pop()?, dir: path != file })
                };
                let names = file.ancestors().filter_map(unlink).collect();
                client
                    .change_object(ObjectUpdate::Remove { names, expect: Expect::Any, unless_last: false })
                    .await?;
                return Ok(("delete", None));
            }
        }
        Ok(("other", None))
    }

    async fn judged_call(&mut self) {
        let called = self.call().boxed().await;
        let before = std::mem::replace(&mut self.now, tree(&self.fake, "/home"));
        match called {
            Ok((what, copied)) => {
                self.seen.insert(what);
                if let Some([source, copy]) = copied {
                    assert_no_more_readers(&self.now[&copy], &before[&source]);
                }
                assert!(what != "delete" || self.limited(&before) == self.limited(&self.now));
            }
            Err(error) => {
                self.seen.extend((error.fs().unwrap() == FsError::Quota).then_some("refusal"));
                assert_copy(&self.now, &before, true);
            }
        }
        for (account, max) in &self.limits {
            let old = usage(&before, *account);
            let new = usage(&self.now, *account);
            assert!(new.0 <= max.0.max(old.0) && new.1 <= max.1.max(old.1), "{account:?} is overfull");
        }
    }

    /// The paths of the directories with a quota.
    fn limited(&self, tree: &Tree) -> Vec<PathBuf> {
        let has_limit = |path: &&PathBuf| self.limits.contains_key(&Account::Dir(tree[*path].attr.inode));
        tree.keys().filter(has_limit).cloned().collect()
    }

    /// Gives all quotas just the room for `tree`, and so much more.
    async fn fit_quotas(&mut self, tree: &Tree, more: (u64, u64)) {
        let orphans = namespace::orphans(&self.fake.world.view(), None, 999).unwrap();
        self.fake.world.apply(Op::FreeOrphans(orphans.iter().map(|one| one.inode).collect())).unwrap();
        let dirs = self.limited(&self.now).into_iter().map(|path| Account::Dir(self.now[&path].attr.inode));
        for account in Vec::from_iter(dirs.chain([Account::User(1), Account::Group(50)])) {
            let (bytes, inodes) = usage(tree, account);
            self.limit(account, (bytes + more.0, inodes + more.1)).await;
            let counted = self.root.quota(account).await.unwrap().usage.unwrap();
            assert_eq!((counted.used, counted.inodes()), usage(&self.now, account), "{account:?}");
        }
    }

    async fn remove_and_restore(&mut self) {
        let path = Path::new("/home").join(self.path(&[FileKind::Dir]));
        let before = self.now.clone();
        self.fit_quotas(&before, (0, 0)).await;
        self.root.empty_trash(&self.root.trash("/").await.unwrap()).await.unwrap();
        self.root.remove_tree(&path).await.unwrap();
        self.root.restore_trash(&path, &RestoreOptions::default()).await.unwrap();
        assert_copy(&tree(&self.fake, "/home"), &before, true);
    }

    async fn send(&mut self) {
        let name = format!("night-{}", self.nights.len());
        let base = self.nights.last().map(|(base, _)| base);
        let (snapshot, stream) = night(&self.root, &name, base).await;
        let (bytes, inodes) = usage(&self.now, Account::Dir(snapshot.dir));
        self.limit(Account::User(KEEPER), (bytes, inodes + 1)).await;
        receive(&self.root.with_cred(user(KEEPER)), "/tmp/far", &stream).await.unwrap();
        assert_copy(&tree(&self.fake, "/tmp/far"), &self.now, false);
        self.streams.push(stream);
        let mut streams = Vec::from_iter(self.streams.iter().cloned().map(std::io::Cursor::new));
        let theirs = Box::pin(super::inventory_of_streams(&mut streams)).await.unwrap();
        let ours = Box::pin(self.root.inventory(&snapshot, &super::Lacks::default(), || {})).await.unwrap();
        assert_eq!(ours.differences(theirs).await.unwrap().next().transpose().unwrap(), None);
        self.nights.push((snapshot, self.now.clone()));
    }

    async fn roll_back(&mut self) {
        let (snapshot, wanted) = self.pick(&self.nights.clone());
        self.fit_quotas(&wanted, (0, 0)).await;
        self.root.roll_back(&snapshot, &Progress::default()).await.unwrap();
        self.now = tree(&self.fake, "/home");
        assert_copy(&self.now, &wanted, true);
        let limited = self.limited(&wanted);
        for (path, node) in self.now.iter().filter(|(_, node)| node.attr.kind == FileKind::Dir) {
            let account = Account::Dir(node.attr.inode);
            let limit = self.root.quota(account).await.unwrap().limit;
            assert!(limit != Limit::default() || !limited.contains(path), "{path:?} has lost its quota");
            self.limits.extend(limit.bytes.zip(limit.inodes).map(|limit| (account, limit)));
        }
    }

    async fn day(&mut self) {
        for dir in [PathBuf::new(), self.path(&[FileKind::Dir])] {
            self.limit(Account::Dir(self.now[&dir].attr.inode), (0, 0)).await;
        }
        let more = self.pick(&[(9000, 3), (60_000, 12)]);
        self.fit_quotas(&self.now.clone(), more).await;
        for _ in 0..25 {
            self.judged_call().await;
        }
        self.remove_and_restore().boxed().await;
        self.send().boxed_local().await;
        self.roll_back().boxed().await;
        assert_eq!(self.fake.violations(), [""; 0]);
    }
}

#[tokio::test]
async fn the_ways_back_keep_their_rules_in_random_histories() {
    let mut seen = BTreeSet::new();
    for seed in 0..std::env::var("SEEDS").map_or(4, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let (fake, root) = cluster().await;
        set(&root, "/home", 0o777, 0, 0).await;
        root.mkdir("/tmp", 0o777).await.unwrap();
        root.set_trash("/", Some(Duration::from_secs(9999))).await.unwrap();
        let now = tree(&fake, "/home");
        let dice = StdRng::seed_from_u64(seed);
        let mut world = World {
            fake,
            root,
            dice,
            now,
            limits: BTreeMap::new(),
            nights: Vec::new(),
            streams: Vec::new(),
            seen,
        };
        for _ in 0..6 {
            world.day().boxed_local().await;
        }
        seen = world.seen;
    }
    assert_eq!(Vec::from_iter(seen), ["copy", "delete", "object", "other", "refusal", "replacement"]);
}
