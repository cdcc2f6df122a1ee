//! Two test clusters with a line between them, and stories of their mirror.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use xxhash_rust::xxh3::xxh3_64;

use super::{Mirror, MirrorAnswer, MirrorPeer, MirrorRequest, RoundReport};
use crate::backup::tests::cluster;
use crate::backup::{Progress, Sending};
use crate::testing::{Fake, Fault};
use crate::types::mirrors::{MirrorEnd, MirrorRole};
use crate::types::space::{Account, Limit};
use crate::types::{FileKind, InodeId, RenameMode, SetAttr};
use crate::{Client, ClientError, OpenOptions};

const HOME: &str = "/home";

/// For each path its mode, the number of a file's names in the tree, and a hash of its bytes.
pub(super) type Tree = BTreeMap<PathBuf, (u32, usize, u64)>;

/// Where the line fails during a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cut {
    Request,
    /// After so many bytes of the stream.
    Stream(usize),
    Answer,
}

/// One cluster, which is also the line that leads to it.
pub(super) struct Side {
    pub(super) fake: Fake,
    pub(super) client: Client,
    /// The line fails after so many more requests.
    pub(super) cut: Cell<Option<(u32, Cut)>>,
    /// All requests so far with their streams, also those that have not arrived.
    pub(super) asked: RefCell<Vec<(MirrorRequest, Vec<u8>)>>,
}

impl MirrorPeer for Side {
    fn ask<'a>(
        &'a self,
        request: MirrorRequest,
        stream: Option<(Sending, &'a Progress)>,
    ) -> LocalBoxFuture<'a, Result<MirrorAnswer, ClientError>> {
        let asking = async move {
            let mut bytes = Vec::new();
            if let Some((sending, progress)) = stream {
                sending.write(&mut bytes, progress).await?;
            }
            self.asked.borrow_mut().push((request.clone(), bytes.clone()));
            let cut = self.cut.take();
            self.cut.set(cut.and_then(|(count, how)| Some((count.checked_sub(1)?, how))));
            let lost = || Err(io::Error::other("the line is cut").into());
            match cut {
                Some((0, Cut::Request)) => lost(),
                Some((0, Cut::Stream(len))) => {
                    self.answer(request, &bytes[..len.min(bytes.len())]).await.and(lost())
                }
                Some((0, Cut::Answer)) => self.answer(request, &bytes).await.and(lost()),
                _ => self.answer(request, &bytes).await,
            }
        };
        asking.boxed_local()
    }
}

impl Side {
    async fn start() -> Self {
        let (fake, client) = cluster().await;
        Self { fake, client, cut: Cell::default(), asked: RefCell::default() }
    }

    pub(super) async fn answer(
        &self,
        request: MirrorRequest,
        mut bytes: &[u8],
    ) -> Result<MirrorAnswer, ClientError> {
        self.client.answer_mirror(Path::new(HOME), request, &mut bytes).await
    }

    pub(super) async fn dir(&self) -> InodeId {
        self.client.stat(HOME).await.unwrap().inode
    }

    pub(super) async fn end(&self) -> MirrorEnd {
        self.client.mirror_end(self.dir().await).await.unwrap().unwrap()
    }

    pub(super) async fn mirror<'a>(&'a self, other: &'a Self) -> Mirror<'a> {
        Mirror::new(&self.client, self.dir().await, other)
    }

    pub(super) async fn round(&self, other: &Self) -> Result<RoundReport, ClientError> {
        self.mirror(other).await.round(Duration::from_secs(5), &Progress::default()).boxed_local().await
    }

    pub(super) async fn switch(&self, other: &Self) -> Result<MirrorEnd, ClientError> {
        self.mirror(other).await.switch(&Progress::default()).boxed_local().await
    }

    pub(super) async fn promote(&self) -> Result<MirrorEnd, ClientError> {
        self.client.promote_mirror(self.dir().await, Path::new(HOME)).await
    }

    pub(super) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), ClientError> {
        self.client.write(Path::new(HOME).join(name), bytes).boxed().await
    }

    pub(super) async fn tree(&self) -> Tree {
        self.tree_at(HOME).await
    }

    pub(super) async fn tree_at(&self, top: &str) -> Tree {
        let mut found = Vec::new();
        let mut dirs = vec![PathBuf::from(top)];
        while let Some(dir) = dirs.pop() {
            let mut entries = self.client.readdir(&dir, true).await.unwrap();
            while let Some((name, attr)) = entries.next_with_attr().await.unwrap() {
                let path = dir.join(name.to_string());
                let mut hash = 0;
                if attr.kind == FileKind::Dir {
                    dirs.push(path.clone());
                } else {
                    hash = xxh3_64(&self.client.read(&path).boxed().await.unwrap());
                }
                found.push((path, attr, hash));
            }
        }
        let names = |inode| found.iter().filter(|(_, other, _)| other.inode == inode).count();
        found.iter().map(|(path, attr, hash)| (path.clone(), (attr.mode, names(attr.inode), *hash))).collect()
    }

    pub(super) async fn snapshot_names(&self) -> Vec<String> {
        self.client.snapshots(HOME).await.unwrap().into_iter().map(|one| one.name).collect()
    }

    fn last_stream_len(&self) -> usize {
        self.asked.borrow().iter().rev().map(|(_, bytes)| bytes.len()).find(|len| *len > 0).unwrap()
    }
}

/// A source and its target, before the first round.
pub(super) async fn pair() -> [Side; 2] {
    let sides = [Side::start().await, Side::start().await];
    sides[0].mirror(&sides[1]).await.set_up("far", "far:/home").boxed_local().await.unwrap();
    sides
}

fn noise(len: usize, seed: u64) -> Vec<u8> {
    (0..len as u64).map(|at| xxh3_64(&(at + (seed << 32)).to_le_bytes()).to_le_bytes()[0]).collect()
}

#[tokio::test]
async fn an_idle_round_takes_no_snapshot_but_ends_the_lag_at_both_ends() {
    let [near, far] = pair().await;
    near.write("a", noise(9000, 1)).await.unwrap();
    let name = near.round(&far).await.unwrap().sent.unwrap();
    let before = far.end().await.as_of;
    assert_eq!(near.round(&far).await.unwrap().sent, None);
    for side in [&near, &far] {
        assert_eq!(side.snapshot_names().await, std::slice::from_ref(&name));
        assert!(side.end().await.as_of > before);
    }
}

#[tokio::test]
async fn bytes_that_have_only_moved_do_not_travel() {
    let [near, far] = pair().await;
    let mut bytes = noise(600_000, 1);
    near.write("a", bytes.clone()).await.unwrap();
    near.round(&far).await.unwrap();
    bytes[300_000] ^= 1;
    let file = near.client.open("/home/a", OpenOptions::writing()).await.unwrap();
    file.write_at(0, bytes.into()).await.and(file.close().await).unwrap();
    near.round(&far).await.unwrap();
    assert_eq!(far.tree().await, near.tree().await);
    assert!((4096..5000).contains(&far.last_stream_len()), "{}", far.last_stream_len());
}

#[tokio::test]
async fn moved_bytes_between_earlier_overwrites_do_not_travel() {
    let [near, far] = pair().await;
    let bytes = noise(600_000, 1);
    near.write("a", bytes.clone()).await.unwrap();
    near.round(&far).await.unwrap();
    let file = near.client.open("/home/a", OpenOptions::writing()).await.unwrap();
    for at in (0..580_000).step_by(16_384) {
        file.write_at(at as u64, bytes[at..at + 12_288].to_vec().into()).await.unwrap();
    }
    file.write_at(577_536, vec![!bytes[577_536]].into()).await.and(file.close().await).unwrap();
    near.round(&far).await.unwrap();
    assert_eq!(far.tree().await, near.tree().await);
    assert!((4096..5000).contains(&far.last_stream_len()), "{}", far.last_stream_len());
}

#[tokio::test]
async fn a_cut_round_is_resumed() {
    let [near, far] = pair().await;
    for number in 0..6 {
        near.write(&number.to_string(), noise(500_000, number)).await.unwrap();
    }
    far.cut.set(Some((1, Cut::Stream(2_200_000))));
    near.round(&far).await.unwrap_err();
    assert!(far.promote().await.unwrap_err().to_string().contains("no complete round"));
    near.round(&far).await.unwrap();
    assert!(far.last_stream_len() < 1_100_000, "{}", far.last_stream_len());
    assert_eq!(far.tree().await, near.tree().await);
}

#[tokio::test]
async fn a_round_that_lacks_a_file_stops_the_clock_and_a_switch_and_is_never_promoted() {
    let [near, far] = pair().await;
    near.write("old", noise(9, 1)).await.unwrap();
    near.round(&far).await.unwrap();
    let whole = (far.tree().await, far.end().await.as_of);
    near.write("lost", noise(90_000, 2)).await.unwrap();
    near.write("small", noise(9, 3)).await.unwrap();
    near.fake.data.values().for_each(|server| server.blocks.lock().clear());
    assert!(near.round(&far).await.unwrap().lack.unwrap().contains("\"lost\""));
    far.client.stat("/home/small").await.unwrap();
    assert!(far.end().await.trouble.unwrap().contains("\"lost\""));
    assert!(near.switch(&far).await.unwrap_err().to_string().contains("\"lost\""));
    assert_eq!(near.end().await.role, MirrorRole::Source);
    let as_of = far.promote().await.unwrap().as_of;
    assert_eq!((far.tree().await, as_of), whole);
}

#[tokio::test]
async fn a_full_target_raises_an_alarm_keeps_nothing_of_the_round_and_recovers() {
    for is_quota in [true, false] {
        let [near, far] = pair().await;
        near.write("old", noise(9000, 1)).await.unwrap();
        near.round(&far).await.unwrap();
        let before = far.tree().await;
        let make_room = async |has_room: bool| {
            let limit = Limit::new((is_quota && !has_room).then_some(50_000), None);
            far.client.set_quota(Account::Dir(far.dir().await), limit, true).await.unwrap();
            let fault = if is_quota || has_room { Fault::None } else { Fault::Full };
            far.fake.data.values().for_each(|server| server.set(fault));
        };
        make_room(false).await;
        near.write("large", noise(1_500_000, 2)).await.unwrap();
        for _ in 0..4 {
            near.round(&far).await.unwrap_err();
        }
        for side in [&near, &far] {
            assert!(side.end().await.trouble.is_some());
            assert!(side.snapshot_names().await.len() <= 3);
        }
        assert_eq!(far.tree().await, before);
        assert_eq!(far.client.readdir("/", false).await.unwrap().all().await.unwrap().len(), 1);
        make_room(true).await;
        near.round(&far).await.unwrap();
        assert_eq!((far.tree().await, far.end().await.trouble), (near.tree().await, None));
    }
}

#[tokio::test]
async fn renames_travel_into_an_overfull_directory_but_new_bytes_do_not() {
    for limit in [Limit::new(Some(1000), None), Limit::new(None, Some(1))] {
        let [near, far] = pair().await;
        for dir in ["/home/team", "/home/team/dir"] {
            near.client.mkdir(dir, 0o755).await.unwrap();
        }
        for file in ["team/file", "team/dir/inner"] {
            near.write(file, noise(9000, 1)).await.unwrap();
        }
        near.round(&far).await.unwrap();
        let team = far.client.stat("/home/team").await.unwrap().inode;
        far.client.set_quota(Account::Dir(team), limit, true).await.unwrap();
        for name in ["file", "dir"] {
            let from = format!("/home/team/{name}");
            near.client.rename(&from, format!("{from}-2"), RenameMode::Replace).await.unwrap();
        }
        near.round(&far).await.unwrap();
        let renamed = near.tree().await;
        assert_eq!(far.tree().await, renamed);
        near.client.rename("/home/team/file-2", "/home/team/file-3", RenameMode::Replace).await.unwrap();
        near.write("team/new", noise(9000, 2)).await.unwrap();
        let refusal = near.round(&far).await.unwrap_err().to_string();
        assert!(refusal.contains("/home/team: quota"), "{refusal}");
        far.promote().await.unwrap();
        assert_eq!(far.tree().await, renamed);
    }
}

#[tokio::test]
async fn a_round_leaves_the_links_outside_its_target_as_they_are() {
    let [near, far] = pair().await;
    near.client.mkdir("/out", 0o755).await.unwrap();
    for name in ["written", "moved", "removed", "kept"] {
        near.write(name, noise(90_000, 1)).await.unwrap();
        near.client.link(format!("/home/{name}"), format!("/out/{name}")).await.unwrap();
    }
    near.client.link("/home/written", "/home/twin").await.unwrap();
    let outside = near.tree_at("/out").await;
    near.switch(&far).await.unwrap();
    let file = far.client.open("/home/written", OpenOptions::writing()).await.unwrap();
    file.write_at(9, noise(9, 2).into()).await.and(file.close().await).unwrap();
    far.client.rename("/home/moved", "/home/there", RenameMode::Replace).await.unwrap();
    far.client.unlink("/home/removed").await.unwrap();
    far.round(&near).await.unwrap();
    assert_eq!((near.tree().await, near.tree_at("/out").await), (far.tree().await, outside));
    let file = near.client.open("/out/written", OpenOptions::writing()).await.unwrap();
    file.write_at(0, noise(9, 3).into()).await.and(file.close().await).unwrap();
    near.client.unlink("/out/kept").await.unwrap();
    far.switch(&near).await.unwrap();
    assert_eq!(near.tree().await, far.tree().await);
}

#[tokio::test]
async fn an_outer_link_at_a_full_quota_stops_the_round_but_no_promotion() {
    let [near, far] = pair().await;
    near.write("f", noise(90_000, 1)).await.unwrap();
    let file = near.client.link("/home/f", "/outside").await.unwrap().inode;
    near.client.setattr_at(file, SetAttr { uid: Some(7), ..SetAttr::default() }, false).await.unwrap();
    near.client.set_quota(Account::User(7), Limit::new(Some(120_000), None), true).await.unwrap();
    near.switch(&far).await.unwrap();
    let before = near.tree().await;
    let file = far.client.open("/home/f", OpenOptions::writing()).await.unwrap();
    file.write_at(0, noise(9, 2).into()).await.and(file.close().await).unwrap();
    assert!(far.round(&near).await.unwrap_err().to_string().contains("raise the quotas of their owners"));
    assert_eq!(near.tree().await, before);
    near.promote().await.unwrap();
    assert_eq!(near.tree().await, before);
}

#[tokio::test]
async fn an_idle_source_takes_back_the_changes_of_a_drill() {
    let [near, far] = pair().await;
    near.write("old", noise(9, 1)).await.unwrap();
    near.round(&far).await.unwrap();
    far.promote().await.unwrap();
    far.write("drill", noise(9, 2)).await.unwrap();
    far.client.demote_mirror(far.dir().await).await.unwrap();
    near.round(&far).await.unwrap();
    assert_eq!(far.tree().await, near.tree().await);
    assert_eq!(near.round(&far).await.unwrap().sent, None);
}

#[tokio::test]
async fn the_way_back_sends_only_changes_and_keeps_what_was_never_sent() {
    let [near, far] = pair().await;
    near.write("large", noise(400_000, 1)).await.unwrap();
    // The source never hears that this round has arrived.
    far.cut.set(Some((1, Cut::Answer)));
    near.round(&far).await.unwrap_err();
    near.write("unsent", noise(9, 2)).await.unwrap();
    far.promote().await.unwrap();
    far.write("new", noise(9, 3)).await.unwrap();
    assert!(far.round(&near).await.unwrap_err().to_string().contains("mirror demote` there"));
    assert!(near.round(&far).await.unwrap_err().to_string().contains("mirror demote` here"));
    let unsent = near.client.demote_mirror(near.dir().await).await.unwrap().0.unwrap();
    assert_eq!(Vec::from_iter(unsent.differences.iter().map(|one| &one.path)), [Path::new("unsent")]);
    far.round(&near).await.unwrap();
    assert!(near.last_stream_len() < 2000, "{}", near.last_stream_len());
    assert_eq!(near.tree().await, far.tree().await);
    assert!(near.snapshot_names().await.contains(&unsent.kept.name));
}
