//! Stories about leases. A story is a scripted sequence of events that random calls seldom produce. Each
//! tests one rule of decision 0026 or 0028 (`docs/decisions`). The stories run while the faults of the run
//! strike.
//!
//! A story holds (passes) if its last call sees the expected result. If a call gets no answer, the story
//! proves nothing.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{maybe_done, try_join_all};
use pohmelfs_base::types::{
    Cred, FsError, InodeId, NodeId, OpenSession, ROOT_INODE, RequestId, SessionId, SetAttr, Update,
    UpdateReply,
};
use pohmelfs_base::wire::members::MembersRequest;
use pohmelfs_base::wire::message::{KeepAlive, MetaReply, MetaRequest, UpdateRequest};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::meta_addresses;
use super::delegation_stories::{Held, mkdir, name, succeeds};
use super::distant::DistantReader;
use super::workload;

/// A story that takes longer than this is abandoned.
const STORY_MAX: Duration = Duration::from_secs(8);
/// Enough time for a request and its commit, unless there are faults.
const MOMENT: Duration = Duration::from_millis(20);
/// How long the distant reader receives no messages: longer than a lease lasts.
const DEAF_FOR: Duration = Duration::from_millis(500);
/// The mode that the writer gives to inodes.
const CHANGED: u32 = 0o600;
/// The ttl of the sessions that a story lets expire. It is longer than the time for which a replaced leader
/// may still believe that it leads.
const TTL: Duration = Duration::from_secs(2);
/// Time between two late keep-alives: shorter than a commit.
const LATE_GAP: Duration = Duration::from_millis(2);
/// Number of late keep-alives. Sending them all takes longer than the interval at which the leader looks for
/// expired sessions.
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

/// The clients of the stories. The reader holds leases, and the writer's updates must end these leases.
struct Cast {
    reader: Client,
    writer: Client,
    distant: DistantReader,
}

/// Runs all stories, spread over about `time`. Returns the rules that were broken.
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
    let mut broken = Vec::new();
    let mut ended = 0;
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

/// Begins `call`, and resumes it only after `meanwhile` has finished, as if the thread of `call` were not
/// scheduled. Returns the result of `meanwhile`.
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

/// If the cluster answers that a session is alive, that session must not be gone a moment later. The story
/// opens many sessions, and waits until their ttl ends. Then it sends a keep-alive for one session after the
/// other, so that some keep-alives arrive while the leader commits the end of their session.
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
        // The stories use directories, not files. To answer a query about a file, a client also needs the
        // records of groups; without them it asks the server even if it has a lease.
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
                // A new lease on another inode must not make the reader's old leases valid again.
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

    /// The distant reader has a lease, and does not receive the recall. The writer's change must wait until
    /// the lease has expired.
    async fn deaf_reader(&self, inode: InodeId) -> bool {
        // Ask twice, because a client caches nothing from the first answer that it gets from a leader.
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

    /// The reader asks for each inode while the writer's change of that inode is in flight. The delay between
    /// change and query grows from one inode to the next.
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

    /// A client confirms a recall with its next `Watch` request. Here the recalls follow each other so
    /// closely that this request reaches the leader only after the leader has issued the next recall.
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
