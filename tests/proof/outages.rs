//! The log of a client that writes back outlives its session. What conflicts is saved and reported.
//!
//! The holder has a runtime of one thread, and stands still whenever the test does not drive that runtime.

use pohmelfs::{Client, OpenOptions};
use pohmelfs_base::types::space::{Account, Limit};
use pohmelfs_base::types::{FsError, InodeId, Name, ROOT_INODE, Rename, RenameMode, SetAttr, Update};
use pohmelfs_kit::raw::{self, Raw};
use pohmelfs_kit::{Cluster, until};
use tokio::runtime::{Builder, Runtime};

const PACKED: &[u8] = &[7; 20_000];
/// Too long for the log, so the file has a block of its own.
static LARGE: [u8; 600_000] = [8; 600_000];

struct Scene {
    holder: Client,
    other: Client,
    /// The directory `/d`. The holder has it and its durable files `a`, `b`, `c` and `e`.
    dir: InodeId,
    cluster: Cluster,
    of_holder: Runtime,
    of_others: Runtime,
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

impl Scene {
    fn new() -> Self {
        let of_holder = Builder::new_current_thread().enable_all().build().unwrap();
        let of_others = Runtime::new().unwrap();
        let cluster = of_others.block_on(Cluster::keyless(1, 1));
        of_others.block_on(cluster.at_newest_level());
        let holder = of_holder.block_on(cluster.client());
        let other = of_others.block_on(cluster.client());
        holder.start_write_back();
        let dir = of_holder.block_on(holder.mkdir("/d", 0o755)).unwrap().inode;
        let scene = Self { holder, other, dir, cluster, of_holder, of_others };
        scene.of_holder.block_on(until("a delegated directory", async || {
            scene.write(dir, "first", PACKED).await;
            scene.holder.unlink_at(dir, name("first")).await.unwrap();
            scene.holder.is_delegated(dir).then_some(()).ok_or_else(String::new)
        }));
        scene.of_holder.block_on(async {
            for text in ["a", "b", "c", "e"] {
                scene.write(dir, text, b"old").await;
            }
            scene.holder.store_changes().await;
        });
        scene
    }

    async fn write(&self, dir: InodeId, text: &str, bytes: &'static [u8]) -> InodeId {
        let file = self.holder.create_open_at(dir, name(text), OpenOptions::writing()).await.unwrap().file;
        file.write_at(0, bytes.into()).await.unwrap();
        file.flush().await.unwrap();
        file.inode()
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), pohmelfs::ClientError> {
        let from_parent = self.dir;
        let to_parent = self.dir;
        let mode = RenameMode::Replace;
        let rename = Rename { from_parent, from_name: name(from), to_parent, to_name: name(to), mode };
        self.holder.rename_at(rename).await.map(drop)
    }

    /// The holder does `before`, and loses its session. Then `meanwhile` runs, and the holder comes back.
    fn outage<T>(&self, before: impl Future<Output = T>, meanwhile: impl Future<Output = ()>) -> T {
        let made = self.of_holder.block_on(tokio::task::unconstrained(before));
        assert!(self.holder.unstored().changes > 0);
        self.of_others.block_on(async {
            let end = raw::request(self.holder.session_id().unwrap(), 0, 0, Update::CloseSession);
            Raw::connect(&self.cluster.nodes[0].address).await.unwrap().update(end).await.unwrap().unwrap();
            meanwhile.await;
        });
        self.of_holder.block_on(self.holder.store_changes());
        assert_eq!(self.of_others.block_on(self.cluster.check()), Vec::<String>::new());
        made
    }

    fn read(&self, path: &str) -> Vec<u8> {
        self.of_others.block_on(self.other.read(path)).unwrap()
    }

    /// The contents of the only conflict copy of a file.
    fn copy_of(&self, dir: &str, text: &str) -> Vec<u8> {
        let listing = String::from_utf8(self.cluster.command(&["fs", "ls", dir]).stdout).unwrap();
        let prefix = format!("{text}.conflict-");
        let copies: Vec<_> = listing.split_whitespace().filter(|word| word.starts_with(&prefix)).collect();
        assert_eq!(copies.len(), 1, "{text} in {listing}");
        assert_eq!(copies[0].ends_with(".partial"), ["a", "e"].contains(&text), "written in place");
        self.read(&format!("{dir}/{}", copies[0]))
    }

    fn syncs(&self, inode: InodeId) -> bool {
        self.of_holder.block_on(self.holder.sync_changes(inode, &self.holder.sync_mark())).is_ok()
    }
}

/// Another client's new file in the same directory is no conflict.
#[test]
fn changes_that_nobody_has_touched_arrive_after_the_end_of_their_session() {
    let scene = &Scene::new();
    let Scene { holder, other, dir, .. } = scene;
    let before = async {
        scene.write(*dir, "large", &LARGE).await;
        let below = holder.mkdir_at(*dir, name("below"), 0o755).await.unwrap().inode;
        let inode = scene.write(below, "packed", PACKED).await;
        holder.link_at(inode, *dir, name("link")).await.unwrap();
        scene.write(*dir, "next", b"new").await;
        scene.rename("next", "a").await.unwrap();
        holder.unlink_at(*dir, name("b")).await.unwrap();
        let paths = holder.unstored_paths(usize::MAX);
        assert!(paths.iter().any(|path| path.ends_with("/below/packed")), "{paths:?}");
        holder.getattr(inode).await.unwrap()
    };
    let attr = scene.outage(before, async { other.write("/d/theirs", "theirs").await.unwrap() });
    assert!(scene.read("/d/large") == LARGE && scene.read("/d/below/packed") == PACKED);
    assert_eq!(scene.read("/d/a"), b"new");
    assert!(scene.of_others.block_on(other.stat("/d/b")).unwrap_err().is_not_found());
    assert!(scene.syncs(ROOT_INODE) && holder.write_back_use().lost == 0);
    assert_eq!(scene.of_others.block_on(other.stat("/d/link")).unwrap(), attr, "the same id and times");
}

#[test]
fn a_conflict_keeps_both_sides_and_fails_only_calls_on_its_files() {
    let scene = &Scene::new();
    let Scene { holder, other, dir, of_holder, .. } = scene;
    let open = of_holder.block_on(holder.open("/d/a", OpenOptions::writing())).unwrap();
    let durable = open.version().unwrap();
    let before = async {
        open.write_at(0, PACKED.into()).await.unwrap();
        open.flush().await.unwrap();
        scene.rename("a", "e").await.unwrap();
        scene.write(*dir, "new", b"my new").await;
        scene.write(*dir, "next", b"my b").await;
        scene.rename("next", "b").await.unwrap();
        holder.unlink_at(*dir, name("c")).await.unwrap();
        scene.write(*dir, "calm", PACKED).await
    };
    let contested = ["/d/a", "/d/new", "/d/b", "/d/c"];
    let calm = scene.outage(before, async {
        for path in contested {
            let file = other.open(path, OpenOptions::writing()).await.unwrap();
            file.write_at(0, "theirs".into()).await.unwrap();
            file.close().await.unwrap();
        }
    });
    assert_eq!(contested.map(|path| scene.read(path)), [b"theirs"; 4]);
    assert!(["e", "new", "b"].map(|text| scene.copy_of("/d", text)) == [PACKED, b"my new", b"my b"]);
    assert!(scene.read("/d/calm") == PACKED);
    assert_eq!(scene.read("/d/e"), b"old", "a partial copy replaces no file");
    assert_eq!(holder.write_back_use().lost, 5);

    of_holder.block_on(holder.mkdir("/unrelated", 0o755)).unwrap();
    assert!(scene.syncs(calm));
    // A file that lacks what was written to it must not replace a good file.
    assert_eq!(of_holder.block_on(scene.rename("a", "e")).unwrap_err().errno(), libc::EIO);
    for inode in [open.inode(), *dir, ROOT_INODE] {
        assert_eq!([scene.syncs(inode), scene.syncs(inode)], [false, true]);
    }
    // The other write has got the version number of the holder's. A mount must not keep its pages.
    assert!(!open.has_changed_alone(durable, of_holder.block_on(holder.stat("/d/a")).unwrap().version));
}

/// The first change of each file overlaps nothing, but the second does.
#[test]
#[ignore = "variant of a_conflict_keeps_both_sides_and_fails_only_calls_on_its_files"]
fn a_change_without_a_conflict_lets_no_later_one_undo_the_work_of_others() {
    let scene = &Scene::new();
    let Scene { holder, other, dir, of_holder, of_others, .. } = scene;
    let [written, removed, closed] =
        ["/d/a", "/d/b", "/d/c"].map(|path| of_holder.block_on(holder.stat(path)).unwrap().inode);
    let mode = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
    let before = async {
        scene.write(*dir, "c", b"mine").await;
        for inode in [written, removed, closed] {
            holder.setattr_at(inode, mode(0o666), false).await.unwrap();
        }
        scene.write(*dir, "a", b"mine").await;
        holder.unlink_at(*dir, name("b")).await.unwrap();
    };
    scene.outage(before, async {
        for path in ["/d/a", "/d/b"] {
            let file = other.open(path, OpenOptions::writing()).await.unwrap();
            file.write_at(0, "theirs".into()).await.unwrap();
            file.close().await.unwrap();
        }
        other.setattr_at(closed, mode(0o600), false).await.unwrap();
    });
    assert_eq!(["/d/a", "/d/b"].map(|path| scene.read(path)), [b"theirs"; 2]);
    assert_eq!([scene.copy_of("/d", "a"), scene.read("/d/c")], [b"mine"; 2]);
    let mode_of = |inode| of_others.block_on(other.getattr(inode)).unwrap().mode & 0o777;
    assert_eq!([written, removed, closed].map(mode_of), [0o666, 0o666, 0o600]);
}

#[test]
#[ignore = "variant of a_conflict_keeps_both_sides_and_fails_only_calls_on_its_files"]
fn files_of_a_removed_directory_go_to_lost_and_found() {
    let scene = &Scene::new();
    let before = async {
        scene.write(scene.dir, "new", PACKED).await;
        scene.write(scene.dir, "a", b"mine").await;
    };
    scene.outage(before, async { scene.other.remove_tree("/d").await.map(drop).unwrap() });
    let found = format!("/lost+found/{}", scene.holder.cred().uid);
    assert!(["new", "a"].map(|text| scene.copy_of(&found, text)) == [PACKED, b"mine"]);
}

/// The client no longer has the bytes of such a file, and an unpublished block ends with its session.
#[test]
fn a_file_with_a_block_of_its_own_never_waits_in_the_log() {
    let scene = Scene::new();
    let inode = scene.of_holder.block_on(scene.write(scene.dir, "large", &LARGE));
    assert_eq!((scene.holder.is_delegated(inode), scene.holder.unstored().changes), (false, 0));
    // The holder stands still for good, so this read waits for the end of its session.
    assert!(scene.read("/d/large") == LARGE);
}

#[test]
#[ignore = "variant of a_conflict_keeps_both_sides_and_fails_only_calls_on_its_files"]
fn a_conflict_copy_waits_for_room_in_a_full_quota() {
    let scene = &Scene::new();
    let Scene { other, dir, .. } = scene;
    scene.outage(scene.write(*dir, "a", PACKED), async {
        other.write("/d/a", "theirs").await.unwrap();
        let admin = other.clone();
        let all = Account::Dir(ROOT_INODE);
        admin.set_quota(all, Limit::new(None, Some(1)), true).await.unwrap();
        assert_eq!(admin.mkdir("/more", 0o755).await.unwrap_err().fs(), Some(FsError::Quota));
        tokio::spawn(async move {
            // The holder shows no sign of the refusal, so it gets time to meet it.
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
            admin.set_quota(all, Limit::default(), true).await.unwrap();
        });
    });
    assert_eq!(scene.read("/d/a"), b"theirs");
    let has_lost_and_found = scene.of_others.block_on(other.stat("/lost+found")).is_ok();
    assert!(scene.copy_of(if has_lost_and_found { "/lost+found/0" } else { "/d" }, "a") == PACKED);
}
