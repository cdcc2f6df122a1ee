//! Stories about holders, the clients in write-back mode. A story is a scripted sequence of events that
//! random calls seldom produce. Each tests one rule of decision 0031 (`docs/decisions`). The stories run
//! while the faults of the run strike.
//!
//! A story holds (passes) if its last call sees the expected result. The story proves nothing if a call gets
//! no answer, or if a holder's session ends: others then miss its changes until it sends them again
//! (`delegation_outage`). No change of a holder conflicts as long as its session stays alive.

use std::time::Duration;

use futures::future::try_join_all;
use pohmelfs_base::types::{
    Cookie, FileKind, FsError, InodeId, MakeNode, Name, ROOT_INODE, Rename, RenameMode, SessionId, SetAttr,
};
use pohmelfs_client::{Client, ClientError, OpenOptions, Reader};
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::meta_addresses;
use super::workload;

/// File contents that are too long to be stored inline, so the holder packs them into the block of a batch.
pub const PACKED: &[u8] = &[7; 5000];

#[derive(Clone, Copy, Debug)]
enum Story {
    CreateBehindTake,
    LeaseThroughHardLink,
    CrossedMoves,
    ChangeAfterRelease,
    KilledSync,
    TruncateWithinBatch,
    IdOnlyInLog,
    WalkBesideChanges,
}

/// The clients of the stories. `holder` and `rival` are in write-back mode; `plain` is not.
struct Cast {
    holder: Client,
    rival: Client,
    plain: Client,
}

/// The result of a story: `Ok(true)` if the story passed, `Ok(false)` if it saw a wrong result, and an error
/// if one of its calls failed.
pub type Held = Result<bool, ClientError>;

/// Runs all stories, spread over about `time`. Returns the rules that were broken.
pub async fn run(number: u32, seed: u64, time: Duration) -> Vec<String> {
    use Story::*;
    let mut dice = StdRng::seed_from_u64(!seed ^ u64::from(number));
    let mut stories = [
        CreateBehindTake,
        LeaseThroughHardLink,
        CrossedMoves,
        ChangeAfterRelease,
        KilledSync,
        TruncateWithinBatch,
        IdOnlyInLog,
        WalkBesideChanges,
    ];
    stories.shuffle(&mut dice);
    let connect = async |part| workload::connect(&format!("{part}-{number}"), &meta_addresses()).await;
    let cast = Cast {
        holder: connect("holder").await,
        rival: connect("rival").await,
        plain: connect("plain").await,
    };
    cast.holder.set_cache_max(1 << 20);
    cast.holder.start_write_back();
    cast.rival.start_write_back();
    let mut broken = Vec::new();
    for story in stories {
        runtime::sleep(dice.random_range(Duration::ZERO..time / 6)).await;
        let (sessions, lost) = cast.settled().await;
        let held =
            cast.play(story, number, dice.random_range(Duration::ZERO..Duration::from_millis(10))).await;
        let (sessions_now, lost_now) = cast.settled().await;
        let have_lived = sessions_now == sessions && sessions.iter().all(Option::is_some);
        if have_lived && matches!(held, Ok(false)) {
            broken.push(format!("the story {story:?} does not hold"));
        } else if lost_now > lost && have_lived {
            broken.push(format!("the story {story:?} has lost changes although the sessions live"));
        }
    }
    for client in [cast.holder, cast.rival, cast.plain] {
        client.close().await;
    }
    broken
}

pub fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// True if the call succeeded, and false if it failed with `refusal`. Other errors are passed on.
pub fn succeeds<T>(result: Result<T, ClientError>, refusal: FsError) -> Held {
    match result {
        Err(error) if error.fs() == Some(refusal) => Ok(false),
        other => other.map(|_| true),
    }
}

pub async fn mkdir(client: &Client, parent: InodeId, text: &str) -> Result<InodeId, ClientError> {
    Ok(client.mkdir_at(parent, name(text), 0o755).await?.inode)
}

async fn create(client: &Client, parent: InodeId, text: &str) -> Result<InodeId, ClientError> {
    Ok(client.create_at(parent, name(text), 0o644, true).await?.0.inode)
}

/// Changes `dir` often enough that the client takes a delegation on `dir` with its next change.
async fn get_busy(client: &Client, dir: InodeId) -> Result<(), ClientError> {
    for text in ["1", "2", "3"] {
        create(client, dir, text).await?;
    }
    Ok(())
}

impl Cast {
    /// Waits until `holder` and `rival` have sent all their logged changes. Returns their sessions, and how
    /// many changes they have lost.
    async fn settled(&self) -> ([Option<SessionId>; 2], u64) {
        let holders = [&self.holder, &self.rival];
        for client in holders {
            while client.sync_changes(ROOT_INODE, &client.sync_mark()).await.is_err() {}
        }
        (holders.map(Client::session_id), holders.iter().map(|client| client.write_back_use().lost).sum())
    }

    async fn play(&self, story: Story, number: u32, delay: Duration) -> Held {
        let Self { holder, plain, .. } = self;
        let top = format!("{story:?}-{number}");
        let dir = mkdir(plain, ROOT_INODE, &top).await?;
        match story {
            Story::LeaseThroughHardLink => return self.lease_through_hard_link(dir).await,
            Story::CrossedMoves => return self.crossed_moves(dir).await,
            Story::WalkBesideChanges => return Box::pin(self.walk_beside_changes(dir, delay)).await,
            _ => get_busy(holder, dir).await?,
        }
        if matches!(story, Story::CreateBehindTake) {
            let late = async {
                runtime::sleep(delay).await;
                create(plain, dir, "a").await
            };
            let (first, second) = futures::join!(create(holder, dir, "a"), late);
            return Ok(succeeds(first, FsError::Exists)? != succeeds(second, FsError::Exists)?);
        }
        let file = create(holder, dir, "a").await?;
        match story {
            Story::ChangeAfterRelease => {
                create(plain, dir, "b").await?;
                succeeds(holder.lookup(dir, &name("b")).await, FsError::NotFound)
            }
            Story::KilledSync => {
                let mark = holder.sync_mark();
                drop(futures::FutureExt::now_or_never(holder.sync_changes(dir, &mark)));
                succeeds(plain.lookup(dir, &name("a")).await, FsError::NotFound)
            }
            Story::TruncateWithinBatch => self.truncate_within_batch(&top).await,
            _ => succeeds(plain.getattr(file).await, FsError::Stale),
        }
    }

    /// A file has two hard links, and the client `plain` has a lease on the file. When the holder removes one
    /// link, `plain` must see the new link count.
    async fn lease_through_hard_link(&self, dir: InodeId) -> Held {
        let Self { holder, plain, .. } = self;
        let below = mkdir(plain, dir, "below").await?;
        let file = create(plain, below, "a").await?;
        plain.link_at(file, dir, name("link")).await?;
        get_busy(holder, below).await?;
        plain.getattr(file).await?;
        holder.unlink_at(below, name("a")).await?;
        Ok(plain.getattr(file).await?.nlink == 1)
    }

    /// One holder moves `p/x` below `q/y`, and the other moves `q/y` below `p/x`. The second move must fail,
    /// because it would create a cycle.
    async fn crossed_moves(&self, dir: InodeId) -> Held {
        let Self { holder, rival, plain } = self;
        let p = mkdir(plain, dir, "p").await?;
        let q = mkdir(plain, dir, "q").await?;
        let in_x = mkdir(plain, mkdir(plain, p, "x").await?, "in").await?;
        let in_y = mkdir(plain, mkdir(plain, q, "y").await?, "in").await?;
        let moving = |from_parent, text, to_parent| Rename {
            from_parent,
            from_name: name(text),
            to_parent,
            to_name: name(text),
            mode: RenameMode::Replace,
        };
        get_busy(rival, q).await?;
        get_busy(holder, p).await?;
        holder.rename_at(moving(p, "x", in_y)).await?;
        Ok(!succeeds(rival.rename_at(moving(q, "y", in_x)).await, FsError::Invalid)?)
    }

    /// The holder reads and changes the files of a directory in turn. From the fourth on, it fetches and
    /// takes the others ahead (decision 0046), while `plain` truncates the last one. Each sees the other's
    /// changes.
    async fn walk_beside_changes(&self, dir: InodeId, delay: Duration) -> Held {
        let Self { holder, plain, .. } = self;
        let file = |text| MakeNode {
            parent: dir,
            name: name(text),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: "old".into(),
            exclusive: true,
        };
        let made = try_join_all(["a", "b", "c", "d", "e", "f"].map(|text| plain.make(file(text)))).await?;
        let files = Vec::from_iter(made.iter().map(|(attr, _)| attr.inode));
        holder.page_with_attrs(dir, Cookie(0), 10).await?;
        let read =
            async |file| Reader::new(holder.share(file).await?).read(0, 9).await.map(|all| all.concat());
        let chmod =
            |file| holder.setattr_at(file, SetAttr { mode: Some(0o600), ..SetAttr::default() }, false);
        let mut holds = true;
        for file in &files[..3] {
            holds &= read(*file).await? == b"old";
            chmod(*file).await?;
        }
        let ahead = async {
            read(files[3]).await?;
            chmod(files[3]).await
        };
        let beside = async {
            runtime::sleep(delay * 2).await;
            plain.setattr_at(files[5], SetAttr { size: Some(1), ..SetAttr::default() }, false).await
        };
        futures::try_join!(ahead, beside)?;
        println!("WALK took ahead: {}", holder.is_delegated(files[4]));
        chmod(files[4]).await?;
        Ok(holds && read(files[5]).await? == b"o" && plain.getattr(files[4]).await?.mode == 0o600)
    }

    /// Two files share the block of one batch. The first file is truncated to zero before the second one is
    /// written, and the second must still be readable.
    async fn truncate_within_batch(&self, top: &str) -> Held {
        for (text, size) in [("a", 0), ("b", PACKED.len() as u64)] {
            let file = self.holder.open(format!("/{top}/{text}"), OpenOptions::writing()).await?;
            file.write_at(0, PACKED.into()).await?;
            file.truncate(size).await?;
            // If the data servers have no room, the truncate still succeeds and the bytes stay dirty. The
            // flush stores them or fails.
            file.flush().await?;
        }
        Ok(self.plain.read(format!("/{top}/b")).await? == PACKED)
    }
}
