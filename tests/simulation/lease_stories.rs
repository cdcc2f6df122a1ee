//! Stories: sequences of events that random calls seldom produce. Each tests one rule of decision 0026 or
//! 0028. The stories run while the faults of their seed strike.
//!
//! A story holds if its last call sees the right thing. It proves nothing if a call gets no answer.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{maybe_done, try_join_all};
use pohmelfs::client::{Client, ClientError};
use pohmelfs::runtime;
use pohmelfs::types::{
    Cred, FsError, InodeId, NodeId, OpenSession, ROOT_INODE, RequestId, SessionId, SetAttr, Update,
    UpdateReply,
};
use pohmelfs::wire::members::MembersRequest;
use pohmelfs::wire::message::{KeepAlive, MetaReply, MetaRequest, UpdateRequest};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::{OLDER, meta_addresses, node_of};
use super::distant::DistantReader;
use super::owner_stories::{Held, mkdir, name, succeeds};
use super::workload;

/// A story is given up after this time.
const STORY_MAX: Duration = Duration::from_secs(8);
/// Longer than a request and its commit take, unless there are faults.
const MOMENT: Duration = Duration::from_millis(20);
/// How long a reader hears nothing: longer than a lease lasts.
const DEAF_FOR: Duration = Duration::from_millis(500);
/// The mode that the writer gives to inodes.
const CHANGED: u32 = 0o600;
/// The ttl of the sessions that a story lets expire: longer than a replaced leader believes that it leads.
const TTL: Duration = Duration::from_secs(2);
/// Time between two late keep-alives: shorter than a commit.
const LATE_GAP: Duration = Duration::from_millis(2);
/// Number of late keep-alives. Together they last longer than a tick of the leader.
const LATE_COUNT: usize = 80;

#[derive(Clone, Copy, Debug)]
enum Story {
    DeafReader,
    LeaseBeforeApply,
    RecallBeforeGrant,
    WatchBehindRecall,
    NewLeader,
    SameLeaderAgain,
    LateReplyToUnlink,
    LateKeepAlive,
}

/// The clients of the stories. The reader has the leases that the writer's updates must end.
struct Cast {
    reader: Client,
    writer: Client,
    distant: DistantReader,
}

/// Goes through all stories, within about `time`. Returns the rules that were broken.
pub async fn run(seed: u64, time: Duration, distant: DistantReader) -> Vec<String> {
    use Story::*;
    let mut dice = StdRng::seed_from_u64(seed.rotate_left(32));
    let mut stories = [
        DeafReader,
        LeaseBeforeApply,
        RecallBeforeGrant,
        WatchBehindRecall,
        NewLeader,
        SameLeaderAgain,
        LateReplyToUnlink,
        LateKeepAlive,
    ];
    stories.shuffle(&mut dice);
    let reader = workload::connect("reader", &meta_addresses()).await;
    let cast = Cast { reader, writer: workload::connect("writer", &meta_addresses()).await, distant };
    let (mut broken, mut ended) = (Vec::new(), 0);
    for story in stories {
        runtime::sleep(dice.random_range(Duration::ZERO..time / 8)).await;
        if let Ok(Ok(holds)) = runtime::timeout(STORY_MAX, Box::pin(cast.play(story))).await {
            ended += 1;
            broken.extend((!holds).then(|| format!("the story {story:?} does not hold")));
        }
    }
    println!("LEASES {ended} of {} stories came to their end", stories.len());
    cast.reader.close().await;
    cast.writer.close().await;
    broken
}

/// In a cluster with an older server, that server and a new one lead in turns. Neither may give a lease: the
/// older program could not recall it. The simulated older server only reports older format levels and
/// otherwise runs the new code, so the judge counts the leases.
pub async fn beside_older_server() -> Vec<String> {
    let client = workload::connect("reader", &meta_addresses()).await;
    let mut had_lease = false;
    for leader in [node_of(0), OLDER] {
        drop(hand_over(&client, Some(leader)).await);
        // Ask more than once, because nobody gets a lease on the root while other clients change it.
        for _ in 0..10 {
            had_lease |= client.getattr(ROOT_INODE).await.is_ok() && client.lease_count() > 0;
            runtime::sleep(MOMENT * 10).await;
        }
    }
    client.close().await;
    Vec::from_iter(had_lease.then(|| "a client has a lease although a member runs an older program".into()))
}

/// Asks the leader to let another server lead. Returns the server that led before, if there was one.
async fn hand_over(client: &Client, to: Option<NodeId>) -> Result<Option<NodeId>, ClientError> {
    let MetaReply::Accepted { leader: Some(from), .. } =
        client.request(&MetaRequest::Accepted, STORY_MAX).await?
    else {
        return Ok(None);
    };
    client.request(&MetaRequest::Members(MembersRequest::TransferLeader { from, to }), STORY_MAX).await?;
    // The new leader gives leases only after a majority has acknowledged it.
    runtime::sleep(MOMENT * 5).await;
    Ok(Some(from))
}

async fn finds(client: &Client, dir: InodeId, text: &str) -> Held {
    succeeds(client.lookup(dir, &name(text)).await, FsError::NotFound)
}

/// Begins `call`, and resumes it only after `meanwhile` has finished, like a thread that is not scheduled.
async fn held_up(call: impl Future, meanwhile: impl Future<Output = Held>) -> Held {
    let mut call = Box::pin(maybe_done(call));
    call.as_mut().now_or_never();
    runtime::sleep(MOMENT).await;
    let held = meanwhile.await;
    call.await;
    held
}

/// Opens a session for which no client sends keep-alives.
async fn open_session(client: &Client) -> Result<SessionId, ClientError> {
    let open = OpenSession { ttl_ms: u32::try_from(TTL.as_millis()).unwrap(), label: "late".into() };
    let request = MetaRequest::Update(UpdateRequest {
        session: SessionId(0),
        request: RequestId(0),
        lowest_unanswered: RequestId(0),
        cred: Cred::root(),
        update: Update::OpenSession(open),
    });
    match client.request(&request, STORY_MAX).await? {
        MetaReply::Updated { result: Ok(UpdateReply::Session { session, .. }), .. } => Ok(session),
        other => Err(ClientError::Protocol(format!("{other:?} to OpenSession"))),
    }
}

/// Sends a keep-alive. True if the cluster says that the session lives.
async fn lives(client: &Client, session: SessionId) -> Held {
    let request = MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() });
    Ok(matches!(client.request(&request, STORY_MAX).await?, MetaReply::KeptAlive { .. }))
}

/// Keep-alives arrive one after the other just after the ttl, so that some come while the leader commits the
/// end of their session. If the cluster answers that a session is alive, that session must not be gone a
/// moment later.
async fn late_keep_alive(client: &Client) -> Held {
    let mut sessions = try_join_all((0..LATE_COUNT).map(|_| open_session(client))).await?;
    sessions.sort_unstable();
    let due = runtime::now() + TTL;
    try_join_all(sessions.iter().map(|session| lives(client, *session))).await?;
    let late = sessions.into_iter().zip(0u32..).map(|(session, place)| async move {
        runtime::sleep_until(due + LATE_GAP * place).await;
        let sent = runtime::now();
        if !lives(client, session).await? {
            return Held::Ok(true);
        }
        runtime::sleep(MOMENT).await;
        Ok(lives(client, session).await? || sent.elapsed() > TTL / 4)
    });
    Ok(!try_join_all(late).await?.contains(&false))
}

impl Cast {
    async fn play(&self, story: Story) -> Held {
        let Self { reader, writer, .. } = self;
        let dir = mkdir(writer, ROOT_INODE, &format!("{story:?}")).await?;
        // These are directories, not files: a client that lacks the records of groups asks the server about a
        // file even if it has a lease.
        let inodes = try_join_all(["a", "b", "c", "d"].map(|text| mkdir(writer, dir, text))).await?;
        // From here on the reader has leases, and waits for recalls.
        reader.getattr(dir).await?;
        match story {
            Story::DeafReader => Ok(self.deaf_reader(inodes[0]).await),
            Story::LeaseBeforeApply => self.lease_before_apply(&inodes).await,
            Story::RecallBeforeGrant => {
                let change = async { self.change(inodes[0]).await.map(|()| true) };
                held_up(reader.getattr(inodes[0]), change).await?;
                self.sees_changed(&inodes[..1]).await
            }
            Story::WatchBehindRecall => self.watch_behind_recall(&inodes).await,
            Story::NewLeader | Story::SameLeaderAgain => {
                reader.getattr(inodes[0]).await?;
                let first = hand_over(writer, None).await?;
                self.change(inodes[0]).await?;
                if matches!(story, Story::SameLeaderAgain) {
                    hand_over(writer, first).await?;
                }
                // A lease on another inode must not bring the old leases back.
                reader.getattr(inodes[1]).await?;
                self.sees_changed(&inodes[..1]).await
            }
            Story::LateReplyToUnlink => self.late_reply_to_unlink(dir).await,
            Story::LateKeepAlive => late_keep_alive(writer).await,
        }
    }

    async fn change(&self, inode: InodeId) -> Result<(), ClientError> {
        let set = SetAttr { mode: Some(CHANGED), ..SetAttr::default() };
        self.writer.setattr_at(inode, set, false).await.map(drop)
    }

    async fn sees_changed(&self, inodes: &[InodeId]) -> Held {
        let attrs = try_join_all(inodes.iter().map(|inode| self.reader.getattr(*inode))).await?;
        Ok(attrs.iter().all(|attr| attr.mode & 0o7777 == CHANGED))
    }

    /// A reader has a lease, and does not hear of its recall. The change must wait until the lease is over.
    async fn deaf_reader(&self, inode: InodeId) -> bool {
        // Ask twice, because a client caches nothing from the first answer of a leader.
        self.distant.getattr(inode).await;
        self.distant.getattr(inode).await;
        self.distant.set_deaf(true);
        let look = async {
            self.change(inode).await.ok()?;
            self.distant.getattr(inode).await
        };
        let seen = runtime::timeout(DEAF_FOR, look).await;
        self.distant.set_deaf(false);
        seen.ok().flatten().is_none_or(|attr| attr.mode & 0o7777 == CHANGED)
    }

    /// The reader asks for each inode while the change of that inode is on its way, each time a little later.
    async fn lease_before_apply(&self, inodes: &[InodeId]) -> Held {
        for (inode, millis) in inodes.iter().zip(0..) {
            let read = async {
                runtime::sleep(Duration::from_millis(millis)).await;
                self.reader.getattr(*inode).await
            };
            futures::try_join!(self.change(*inode), read)?;
        }
        self.sees_changed(inodes).await
    }

    /// Recalls follow each other so closely that the watch request which confirms one recall arrives after
    /// the next recall.
    async fn watch_behind_recall(&self, inodes: &[InodeId]) -> Held {
        try_join_all(inodes.iter().map(|inode| self.reader.getattr(*inode))).await?;
        let changes = inodes.iter().zip(0..).map(|(inode, millis)| async move {
            runtime::sleep(Duration::from_millis(millis)).await;
            self.change(*inode).await
        });
        try_join_all(changes).await?;
        self.sees_changed(inodes).await
    }

    /// One thread of the reader removes a name, and gets its reply late. Once the writer no longer finds the
    /// name, another thread of the reader must not find it either.
    async fn late_reply_to_unlink(&self, dir: InodeId) -> Held {
        finds(&self.reader, dir, "a").await?;
        let look =
            async { Ok(finds(&self.writer, dir, "a").await? || !finds(&self.reader, dir, "a").await?) };
        held_up(self.reader.rmdir_at(dir, name("a")), look).await
    }
}
