//! File locks across all clients: take a lock, wait for it, stop waiting, release it.
//!
//! The namespace keeps all locks, with a queue of waiting requests. A waiting client asks whether its request
//! was granted, and asks one server after the other if need be. Holds: a call that is dropped or interrupted
//! never leaves an unknown lock behind. The call's request is taken out of the queue, and a lock granted
//! meanwhile is released, unless the lock's owner holds it through another call (`metadata/lockers`).
//! Not here: which locks conflict (`namespace`); how locks pass to the next session
//! (`connection/sessions`).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::fencing::FileLocks;
use crate::runtime;
use crate::types::{
    CancelLock, Cred, FsError, HeldLock, InodeId, Lock, LockOwner, LockRange, Query, QueryReply, RequestId,
    RetryClass, Unlock, Update, UpdateReply,
};
use crate::wire::{Applied, RpcError};

use crate::connection::metadata::lockers::Asked;
use crate::connection::metadata::session::Session;
use crate::core::Core;
use crate::{Client, ClientError};

/// A waiting client asks a server whether its lock was granted. This is the shortest time between two such
/// queries. The server delays its answer until the lock is granted, so one query is usually enough.
const ASK_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a query that no server answered.
const FAILED_PAUSE: Duration = Duration::from_millis(500);

/// A request for a lock on behalf of a caller.
struct Request {
    core: Arc<Core>,
    session: Arc<Session>,
    cred: Arc<Cred>,
    lock: Lock,
    asked: Asked,
}

type Answer = Result<(), ClientError>;

/// Sends an update that releases a lock or a place in the queue, and repeats it until a server has answered
/// or the session is gone. The function must not give up during an outage: nobody else would release the lock
/// before the session ends.
async fn in_the_end(
    core: &Core,
    session: &Arc<Session>,
    cred: &Cred,
    update: Update,
) -> Result<UpdateReply, ClientError> {
    loop {
        match core.update_for_sure(session, cred, update.clone()).await {
            Err(ClientError::Rpc { last, .. }) if !session.is_gone() && last.retry() != RetryClass::Never => {
                logs::debug!(error = %last, "cannot give a lock back yet; trying again");
                runtime::sleep(FAILED_PAUSE).await;
            }
            settled => return settled,
        }
    }
}

/// As [`in_the_end`] for an unlock, in whichever session has the locks by then.
async fn unlock_in_the_end(core: &Core, cred: &Cred, unlock: Unlock) -> Result<(), ClientError> {
    loop {
        let unlocked = match core.connection.session(core.deadline()).await {
            Ok(session) => match in_the_end(core, &session, cred, Update::Unlock(unlock)).await {
                Err(_) if session.is_gone() => continue,
                unlocked => unlocked.map(drop),
            },
            Err(error) if error.is_outage() => {
                runtime::sleep(FAILED_PAUSE).await;
                continue;
            }
            // No session follows, so the lock will not come back.
            Err(_) => Ok(()),
        };
        return unlocked;
    }
}

impl Request {
    async fn update(&self, update: Update) -> Result<UpdateReply, ClientError> {
        self.core.update_for_sure(&self.session, &self.cred, update).await
    }

    /// Takes a shared lock if no held lock conflicts, even if others are waiting, as `flock(2)` and
    /// `fcntl(2)` do. Otherwise a program with a shared lock could deadlock with its own child: the child
    /// would queue for a shared lock after a writer, and the writer would wait for the parent.
    async fn join(&self) -> Result<bool, ClientError> {
        match self.update(Update::Lock(Lock { wait: false, ..self.lock })).await {
            Ok(UpdateReply::Locked) => Ok(true),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to Lock"))),
            Err(ClientError::Fs(FsError::WouldBlock)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn run(&self, interrupted: oneshot::Receiver<()>) -> Answer {
        if self.lock.wait && !self.lock.write && self.join().await? {
            return Ok(());
        }
        let request = match self.update(Update::Lock(self.lock)).await? {
            UpdateReply::Locked => return Ok(()),
            UpdateReply::LockQueued { request } => {
                self.asked.queued();
                request
            }
            other => return Err(ClientError::Protocol(format!("{other:?} to Lock"))),
        };
        tokio::select! {
            // It is safe to cancel `granted`: its query changes nothing on the servers.
            answer = self.granted(request) => return answer,
            // The caller has sent the interruption, or was dropped.
            _ = interrupted => {}
        }
        let cancel = CancelLock { inode: self.lock.inode, request };
        match in_the_end(&self.core, &self.session, &self.cred, Update::CancelLock(cancel)).await {
            Ok(UpdateReply::Done) => Err(FsError::Interrupted.into()),
            Ok(UpdateReply::Locked) => Ok(()),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to CancelLock"))),
            Err(_) if self.session.is_gone() => Err(self.in_doubt()),
            Err(error) => Err(error),
        }
    }

    /// The error for a lock that may have been granted before its session ended. The next session then has
    /// it.
    fn in_doubt(&self) -> ClientError {
        ClientError::SessionExpired { session: self.session.id(), applied: Applied::Maybe }
    }

    /// Waits until the request is granted.
    async fn granted(&self, request: RequestId) -> Answer {
        let session = self.session.id();
        loop {
            let asked = runtime::now();
            let query = Query::LockWaits { inode: self.lock.inode, session, request };
            match self.core.query(&self.cred, query).await {
                Ok(QueryReply::Waits(true)) => runtime::sleep_until(asked + ASK_PAUSE).await,
                Ok(QueryReply::Waits(false)) => return Ok(()),
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to LockWaits"))),
                Err(ClientError::Fs(FsError::SessionExpired)) => {
                    self.session.set_gone();
                    return Err(self.in_doubt());
                }
                Err(ClientError::Rpc { .. }) if self.session.is_gone() => return Err(self.in_doubt()),
                Err(ClientError::Rpc { last, .. }) => {
                    logs::debug!(error = %last, inode = self.lock.inode.0, "cannot ask whether a lock was granted; trying again");
                    runtime::sleep(FAILED_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Releases a lock that was granted after its caller had gone. Keeps the ranges that the lock owner holds
    /// through other requests. If the lock owner is requesting the lock again, first waits for the end of
    /// that request.
    async fn give_back(&self) {
        let Lock { inode, owner, .. } = self.lock;
        loop {
            let turn = self.asked.turn().await;
            let Some(stray) = self.asked.stray() else {
                drop(turn);
                runtime::sleep(FAILED_PAUSE).await;
                continue;
            };
            for range in stray {
                if let Err(error) =
                    unlock_in_the_end(&self.core, &self.cred, Unlock { inode, owner, range }).await
                {
                    logs::debug!(
                        %error,
                        inode = inode.0,
                        "cannot release an abandoned lock: it is held until its file is closed or the \
                         session ends"
                    );
                    if let (Some(_), Some(session)) = (error.fs(), self.core.connection.live_session()) {
                        // The cluster refused the unlock. Record the lock as held, so that it is released
                        // later, with the other locks of its owner.
                        let _ = self.asked.held(session.id());
                    }
                }
            }
            return;
        }
    }
}

/// The caller's side of a request. If the waiter is dropped before the caller has taken the answer, a granted
/// lock is released.
struct Waiter {
    request: Arc<Request>,
    answer: oneshot::Receiver<Answer>,
    interrupt: Option<oneshot::Sender<()>>,
}

impl Waiter {
    fn start(request: Request) -> Self {
        let request = Arc::new(request);
        let (interrupt, interrupted) = oneshot::channel();
        let (told, answer) = oneshot::channel();
        let running = request.clone();
        // The task ends when the request is answered, when the session is gone, or soon after the waiter is
        // dropped.
        runtime::spawn("client-lock", async move {
            let answer = running.run(interrupted).await;
            // If the request was refused, drop it before the waiter gets the answer, so that the client no
            // longer counts it among the owner's requests.
            let is_in_doubt =
                matches!(answer, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. }));
            let granted = (answer.is_ok() || is_in_doubt).then_some(running);
            if (told.send(answer).is_err() || is_in_doubt)
                && let Some(request) = granted
            {
                request.give_back().await;
            }
        })
        .detach();
        Self { request, answer, interrupt: Some(interrupt) }
    }

    fn interrupt(&mut self) {
        if let Some(interrupt) = self.interrupt.take() {
            // Sending fails only if the request has already ended. Its answer is then available anyway.
            let _ = interrupt.send(());
        }
    }

    #[macros::boxed]
    async fn answer(&mut self) -> Answer {
        // `Err`: the runtime of the task is shutting down.
        (&mut self.answer).await.unwrap_or(Err(ClientError::Closed))?;
        if !self.request.asked.held(self.request.session.id()) {
            self.give_back();
            return Err(self.request.in_doubt());
        }
        // A machine that has slept trusts leases that have ended, and would miss recent writes. A virtual
        // machine that was paused may not know that it has.
        self.request.core.records.forget_after_sleep();
        self.request.core.records.forget(&[self.request.lock.inode]);
        Ok(())
    }

    fn give_back(&self) {
        let request = self.request.clone();
        runtime::spawn("client-lock", async move { request.give_back().await }).detach();
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.request.asked.left();
        self.answer.close();
        if let Ok(Ok(())) = self.answer.try_recv() {
            self.give_back();
        }
    }
}

impl Client {
    /// Takes a lock; with `lock.wait`, waits for it without a time limit. To interrupt the wait, use
    /// [`Client::lock_unless`]. If this call is dropped and the lock is granted later, the lock is released
    /// in the background, except for ranges that its owner has locked through other calls.
    ///
    /// # Errors
    /// Those of `fcntl(2)` and `flock(2)`: EDEADLK, ENOLCK, or EAGAIN if another owner holds a conflicting
    /// lock.
    pub async fn lock(&self, lock: Lock) -> Result<(), ClientError> {
        self.lock_unless(lock, std::future::pending()).await
    }

    /// Like [`Client::lock`], but stops waiting when the future `interrupted` completes. The request then
    /// leaves the queue. If the lock was granted meanwhile, the call succeeds.
    ///
    /// # Errors
    /// Those of [`Client::lock`]; EINTR when the wait was interrupted and the lock is not held.
    pub async fn lock_unless(
        &self,
        lock: Lock,
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), ClientError> {
        let mut interrupted = std::pin::pin!(interrupted);
        loop {
            let session = self.core.connection.session(self.core.deadline()).await?;
            let asked = session.lockers().ask(lock.inode, lock.owner, lock.range);
            tokio::select! {
                // Poll `asked.turn()` before `interrupted`, so that the caller gets a free lock even if a
                // signal has already arrived.
                biased;
                // If this lock owner is giving a lock back, wait until that is done. `turn` returns a guard,
                // which is not needed here.
                turn = asked.turn() => drop(turn),
                () = &mut interrupted => return Err(FsError::Interrupted.into()),
            }
            let (core, cred) = (self.core.clone(), self.cred.clone());
            let request = Request { core, session, cred, lock, asked };
            let mut waiter = Waiter::start(request);
            tokio::select! {
                biased;
                // If `interrupted` completes first, this call of `answer` is dropped. The code below then
                // waits for the same answer again.
                answer = waiter.answer() => match answer {
                    // The place in the queue has ended with the session: request the lock again.
                    Err(ClientError::SessionExpired { .. }) => continue,
                    answer => return answer,
                },
                () = &mut interrupted => {}
            }
            waiter.interrupt();
            return waiter.answer().await;
        }
    }

    /// True if this client holds a lock on the file for this owner, or is requesting one.
    #[must_use]
    pub fn has_locked(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.core.connection.lockers().is_some_and(|lockers| lockers.knows(inode, owner))
    }

    /// This client's locks on a file, if `owner` has one of them.
    #[doc(hidden)]
    #[must_use]
    pub fn file_locks(&self, inode: InodeId, owner: LockOwner) -> Option<FileLocks> {
        self.core.connection.lockers()?.of_owner(inode, owner)
    }

    /// Returns at a moment at which no lock is lost that is not [marked](FileLocks::are_lost) so. Sends
    /// nothing while keep-alives are answered.
    ///
    /// # Errors
    /// If no server answers.
    #[doc(hidden)]
    #[macros::boxed]
    pub async fn confirm_locks(&self) -> Result<(), ClientError> {
        if self.are_locks_confirmed() {
            return Ok(());
        }
        Box::pin(self.core.connection.confirm_session(self.core.deadline())).await
    }

    /// True if [`Client::confirm_locks`] would return at once.
    #[doc(hidden)]
    #[must_use]
    pub fn are_locks_confirmed(&self) -> bool {
        self.core.connection.live_session().is_some_and(|session| session.is_confirmed())
    }

    /// Releases the locks of an owner within a range. Sends no update if this client has locked nothing for
    /// this owner.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn unlock(&self, unlock: Unlock) -> Result<(), ClientError> {
        let Unlock { inode, owner, range } = unlock;
        match self.core.connection.lockers().and_then(|lockers| lockers.give_up(inode, owner, range)) {
            Some(asked) => self.release(asked, unlock).await,
            None => Ok(()),
        }
    }

    /// Releases all locks of an owner on a file. Call this when the owner, a process or an open file
    /// description, has closed the file. Sends no update if the owner never locked the file.
    ///
    /// # Errors
    /// If no server answers. The locks end with the session at the latest.
    pub async fn release_owner(&self, inode: InodeId, owner: LockOwner) -> Result<(), ClientError> {
        self.unlock(Unlock { inode, owner, range: LockRange::WHOLE }).await
    }

    /// Sends an unlock that is completed even if the caller is dropped. The caller may be a process that is
    /// being killed, and a cancelled unlock would leave its lock in place for as long as this client lives.
    async fn release(&self, asked: Asked, unlock: Unlock) -> Result<(), ClientError> {
        let (core, cred) = (self.core.clone(), self.cred.clone());
        let (told, answer) = oneshot::channel();
        {
            let _home = self.core.connection.home.enter();
            // The task ends when a server has answered, or when the client is closed.
            runtime::spawn("client-unlock", async move {
                let turn = asked.turn().await;
                let done = unlock_in_the_end(&core, &cred, unlock).await;
                if done.is_ok() {
                    asked.given_up();
                }
                drop(turn);
                drop(asked);
                // An error means that the caller is gone.
                let _ = told.send(done);
            })
            .detach();
        }
        // A lapsed lock goes to whoever waits for it, so the caller need not wait for the next session.
        if self.core.connection.live_session().is_none() {
            return Ok(());
        }
        let began = runtime::now();
        match runtime::timeout_at(self.core.deadline(), answer).await {
            // `Err`: the runtime of the task is shutting down.
            Ok(answer) => answer.unwrap_or(Err(ClientError::Closed)),
            Err(_) => Err(ClientError::Rpc {
                last: Box::new(RpcError::NoLeader),
                attempts: 0,
                after: began.elapsed(),
                applied: Applied::Maybe,
            }),
        }
    }

    /// The first held lock that conflicts with `lock` (`F_GETLK`); `None` if `lock` could be taken.
    ///
    /// # Errors
    /// ESTALE when the file is gone.
    #[macros::boxed]
    pub async fn test_lock(&self, lock: Lock) -> Result<Option<HeldLock>, ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?.id();
        match self.core.query(&self.cred, Query::TestLock { session, lock }).await? {
            QueryReply::Conflict(held) => Ok(held),
            other => Err(ClientError::Protocol(format!("{other:?} to TestLock"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::PutOptions;
    use crate::testing::{Fake, Fault};
    use crate::types::{LockKind, Name, ROOT_INODE};

    const BOB: LockOwner = LockOwner { kind: LockKind::Posix, id: 7 };

    fn write(inode: InodeId, wait: bool) -> Lock {
        Lock { inode, owner: BOB, pid: 3, range: LockRange { first: 0, last: 9 }, write: true, wait }
    }

    async fn file(client: &Client) -> InodeId {
        client.create_at(ROOT_INODE, Name::new("a").unwrap(), 0o644, true).await.unwrap().0.inode
    }

    /// Polls until `client` sees the file as locked (if `held`) or as unlocked.
    async fn sees(client: &Client, inode: InodeId, held: bool) {
        let stranger = Lock { owner: LockOwner { id: 99, ..BOB }, ..write(inode, false) };
        while client.test_lock(stranger).await.unwrap().is_some() != held {
            runtime::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn a_cursor_writes_nothing_after_its_lock_is_lost() {
        use tokio::io::AsyncWriteExt;

        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let inode = file(&client).await;
        let mut cursor = client.share(inode).await.unwrap().into_cursor();
        client.lock(write(inode, false)).await.unwrap();
        fake.expire_sessions();
        while client.mkdir_all("/in-a-new-session", 0o755).await.is_err() {}
        cursor.write_all(b"late").await.unwrap();
        cursor.flush().await.unwrap_err();
        cursor.close().await.unwrap_err();
        assert_eq!(client.getattr(inode).await.unwrap().size, 0);
    }

    /// If a session ends while it holds a lock, the client drops the unpublished bytes that were written
    /// under that lock. The next holder of the lock may have written to the file since.
    #[tokio::test]
    async fn bytes_written_under_a_lock_are_lost_with_the_lock() {
        let fake = Fake::start(1, 3).await;
        let one = fake.client().await;
        let inode = one.put(&b"old"[..], "/f", PutOptions::default()).await.unwrap().inode;
        let file = one.share(inode).await.unwrap();
        let told = file.told();
        one.lock(write(inode, false)).await.unwrap();
        file.write_at(0, "one".into()).await.unwrap();
        fake.expire_sessions();
        let two = fake.client().await;
        two.lock(write(inode, false)).await.unwrap();
        let other = two.share(inode).await.unwrap();
        other.write_at(0, "two".into()).await.unwrap();
        other.flush().await.unwrap();

        assert!(matches!(file.flush_and_report(&told).await, Err(ClientError::SessionExpired { .. })));
        assert_eq!(file.locks_lost(), 1);
        while file.flush_and_report(&told).await.is_err() {}
        assert_eq!(file.read_at(0, 9).await.unwrap(), "two");
        // If the lock is released before the session ends, no written bytes are lost.
        let free = Unlock { inode, owner: BOB, range: LockRange::WHOLE };
        two.unlock(free).await.unwrap();
        other.write_at(0, "TWO".into()).await.unwrap();
        fake.expire_sessions();
        other.flush().await.unwrap();
        assert_eq!((file.read_at(0, 9).await.unwrap(), other.locks_lost()), ("TWO".into(), 0));
    }

    /// An unlock is completed even if its caller stops waiting for it.
    #[tokio::test]
    async fn an_unlock_is_completed_without_its_caller() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        one.lock(write(inode, false)).await.unwrap();
        fake.meta[0].set(Fault::Silent);
        let patience = Duration::from_millis(100);
        let making = one.mkdir_at(ROOT_INODE, Name::new("dir").unwrap(), 0o755);
        assert!(runtime::timeout(patience, making).await.is_err());
        assert!(runtime::timeout(patience, one.release_owner(inode, BOB)).await.is_err());
        fake.meta[0].set(Fault::None);
        sees(&two, inode, false).await;
    }

    #[tokio::test]
    async fn a_waiting_client_gets_the_lock_when_it_is_released() {
        let fake = Fake::start(3, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        one.lock(write(inode, false)).await.unwrap();
        assert_eq!(two.lock(write(inode, false)).await.unwrap_err().errno(), 11);
        assert_eq!(two.test_lock(write(inode, false)).await.unwrap().map(|held| held.pid), Some(3));
        let waiting = tokio::spawn({
            let two = two.clone();
            async move { two.lock(write(inode, true)).await }
        });
        fake.meta[0].set(Fault::Silent);
        one.release_owner(inode, BOB).await.unwrap();
        waiting.await.unwrap().unwrap();
        // Let the server answer again. `close` waits only one second for an answer.
        fake.meta[0].set(Fault::None);
        let held = one.test_lock(write(inode, false)).await.unwrap().unwrap();
        assert_eq!(Some(held.session), two.session_id());
        let before = fake.world.update_count.load(Ordering::Relaxed);
        one.release_owner(inode, BOB).await.unwrap();
        assert_eq!(fake.world.update_count.load(Ordering::Relaxed), before, "there is nothing to release");
        two.close().await;
        sees(&one, inode, false).await;
        assert_eq!(fake.violations(), Vec::<String>::new());
        one.close().await;
    }

    /// While one shared lock is held, a second shared lock is granted even if a writer is waiting. Otherwise
    /// `flock -s FILE sh -c "flock -s FILE ..."` would wait for itself.
    #[tokio::test]
    async fn a_shared_lock_is_granted_although_a_writer_waits() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        let read = |id| Lock { owner: LockOwner { id, ..BOB }, write: false, ..write(inode, true) };
        one.lock(read(1)).await.unwrap();
        assert_eq!(two.lock(write(inode, false)).await.unwrap_err().errno(), 11);
        let before = fake.world.update_count.load(Ordering::Relaxed);
        let soon = runtime::sleep(Duration::from_millis(200));
        let writer = two.lock_unless(write(inode, true), soon);
        let reader = async {
            while fake.world.update_count.load(Ordering::Relaxed) == before {
                runtime::sleep(Duration::from_millis(5)).await;
            }
            one.lock(read(2)).await
        };
        let (written, joined) = tokio::join!(writer, reader);
        assert_eq!((written.unwrap_err().errno(), joined.unwrap()), (4, ()));
        one.close().await;
        two.close().await;
    }

    #[tokio::test]
    async fn an_interrupted_or_dropped_wait_leaves_nothing_behind() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        one.lock(write(inode, false)).await.unwrap();
        let soon = runtime::sleep(Duration::from_millis(50));
        assert_eq!(two.lock_unless(write(inode, true), soon).await.unwrap_err().errno(), 4);
        let dropped = runtime::timeout(Duration::from_millis(50), two.lock(write(inode, true))).await;
        assert!(dropped.is_err());
        one.release_owner(inode, BOB).await.unwrap();
        sees(&one, inode, false).await;
        assert_eq!(fake.violations(), Vec::<String>::new());
        // Here the interruption is ready at once. The call may still get the free lock, which it then keeps.
        // Otherwise the call must fail with `EINTR`.
        two.lock_unless(write(inode, true), async {}).await.map_or_else(|e| assert_eq!(e.errno(), 4), drop);
        one.close().await;
        two.close().await;
    }

    /// An owner gives up a request for a lock, and then requests the same lock again. The clean-up of the
    /// first request must not release the lock that the second request got.
    #[tokio::test]
    async fn a_lock_that_was_requested_again_is_not_released() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        let (again, apart) = (write(inode, true), LockRange { first: 20, last: 29 });
        fake.meta[0].set(Fault::Refuses);
        for range in [again.range, apart] {
            let dropped =
                runtime::timeout(Duration::from_millis(50), one.lock(Lock { range, ..again })).await;
            assert!(dropped.is_err());
        }
        let (locked, ()) = tokio::join!(one.lock(again), async { fake.meta[0].set(Fault::None) });
        locked.unwrap();
        while !one.core.connection.live_session().unwrap().lockers().have_ended(inode, BOB) {
            runtime::sleep(Duration::from_millis(5)).await;
        }
        let held = async |range| two.test_lock(Lock { range, ..again }).await.unwrap().is_some();
        assert_eq!((held(again.range).await, held(apart).await), (true, false));
        one.close().await;
        two.close().await;
    }

    /// An owner releases all its locks while one of its requests is still waiting. That request is granted
    /// later. The client must still know of the new lock, so that closing the file releases it.
    #[tokio::test]
    async fn a_lock_granted_after_an_unlock_is_released_by_the_close() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        two.lock(write(inode, false)).await.unwrap();
        let others = async {
            while !one.has_locked(inode, BOB) {
                runtime::sleep(Duration::from_millis(5)).await;
            }
            one.release_owner(inode, BOB).await.unwrap();
            two.release_owner(inode, BOB).await.unwrap();
        };
        let (locked, ()) = tokio::join!(one.lock(write(inode, true)), others);
        locked.unwrap();
        sees(&two, inode, true).await;
        one.release_owner(inode, BOB).await.unwrap();
        sees(&two, inode, false).await;
        one.close().await;
        two.close().await;
    }

    /// Unpublished bytes survive the end of the session if the client held no lock on the file at that time.
    /// A lock that was refused, or released earlier, does not count as held.
    #[tokio::test]
    async fn without_a_lock_no_bytes_are_lost_with_the_session() {
        let fake = Fake::start(1, 3).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = one.put(&b"old"[..], "/f", PutOptions::default()).await.unwrap().inode;
        let mine = write(inode, false);
        one.lock(Lock { range: LockRange { first: 20, last: 29 }, ..mine }).await.unwrap();
        assert_eq!(two.lock(Lock { range: LockRange::WHOLE, ..mine }).await.unwrap_err().errno(), 11);
        assert!(!two.has_locked(inode, BOB));
        two.lock(mine).await.unwrap();
        two.unlock(Unlock { inode, owner: BOB, range: mine.range }).await.unwrap();
        assert!(!two.has_locked(inode, BOB));
        let file = two.share(inode).await.unwrap();
        file.write_at(0, "new".into()).await.unwrap();
        fake.expire_sessions();
        file.flush().await.unwrap();
        assert_eq!((file.read_at(0, 9).await.unwrap(), file.locks_lost()), ("new".into(), 0));
    }

    #[tokio::test]
    async fn locks_end_with_the_session() {
        let fake = Fake::start(1, 0).await;
        let (one, two) = (fake.client().await, fake.client().await);
        let inode = file(&one).await;
        one.lock(write(inode, false)).await.unwrap();
        let session = one.session_id().unwrap();
        let waiting = tokio::spawn({
            let two = two.clone();
            async move { two.lock(write(inode, true)).await }
        });
        fake.world.apply(crate::namespace::Op::ExpireSessions(vec![session])).unwrap();
        waiting.await.unwrap().unwrap();
        two.close().await;
        one.close().await;
    }
}
