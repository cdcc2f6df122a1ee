//! The background work of a client: keep-alives, fetching the newest map, settling dropped updates, probing
//! servers, reporting closes, returning waivers.
//!
//! `Client::connect` starts the workers; `close` or the last drop of the client ends them.
//! Holds: no call waits for a worker's loop. Each loop ends at the stop signal; a comment at each select says
//! what is lost when a branch is dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use crate::runtime::{self, Backoff, Failures, StopSignal};
use crate::types::feed::FeedUpdate;
use crate::types::sessions::{Resume, SessionUpdate};
use crate::types::sites::{SiteState, Waiver};
use crate::types::{Cred, InodeId, Query, SessionId, Update, codec};
use crate::wire::message::{BLOCKS_MAX, MetaReply, MetaRequest, Reading};
use crate::wire::renewal::Renewed;
use crate::wire::sites::SitesRequest;

use super::ClientError;
use super::blocks::{abandoned, own_site};
use super::calls::rights;
use super::coherence::delegations::sender;
use super::coherence::leases;
use super::coherence::updates::pending::PendingUpdate;
use super::connection::metadata::session::Session;
use super::connection::{Connection, unexpected};
use super::core::{Core, recalls};
use super::orphans::{self, Reporter};

/// Number of keep-alives per ttl of a session. One is not enough: an election may take a second or two, and
/// several keep-alives may be lost.
const KEEP_ALIVES: u32 = 4;
/// Longest time between two keep-alives. They also carry the answers without which no removed file is freed.
const KEEP_ALIVE_MAX: Duration = Duration::from_millis(3750);
/// Shortest time between two keep-alives.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A client introduces itself after this time, so that short commands need no update for it.
const INTRODUCTION_DELAY: Duration = Duration::from_millis(2500);
/// Pause between two requests for the map while the client has no session.
const MAP_PERIOD: Duration = Duration::from_secs(30);
/// Pause between two probes of servers that failed.
const PROBE_PERIOD: Duration = Duration::from_millis(250);
/// Pause between two checks of which server is the leader. After an election, the client's updates go through
/// a follower until the next check. The first pauses are short, because many programs run for under a second.
const LEADER_PAUSE: Backoff = Backoff::new(Duration::from_millis(8), Duration::from_secs(1));
/// Longest wait without progress for the answer to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for the cluster to confirm that the session is closed. If the request does not get through,
/// the session expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a worker's own exchange failed, before the next try.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two reports of closes, so that a busy writer needs few log entries for them.
const CLOSES_PAUSE: Duration = Duration::from_millis(20);

/// Starts the workers.
pub(super) fn start(core: &Arc<Core>, settling: mpsc::UnboundedReceiver<PendingUpdate>) {
    let connection = &core.connection;
    let tasks = &core.connection.tasks;
    tasks.spawn("client-keep-alive", keep_alive(core.clone(), tasks.stopping()));
    tasks.spawn_until_stop("client-introduction", introduce(core.clone()));
    if connection.tokens.is_confined() {
        tasks.spawn("client-tokens", rights::renew(connection.clone(), tasks.stopping()));
    }
    if connection.servers.key.is_some() {
        tasks.spawn_until_stop("client-limits", connection.allowances.refill(connection.clone()));
    }
    tasks.spawn_until_stop("client-abandoned", abandoned::report(core.transfers.clone()));
    tasks.spawn("client-map", follow_map(connection.clone(), tasks.stopping()));
    tasks.spawn("client-settle", settle(core.clone(), settling, tasks.stopping()));
    tasks.spawn("client-recalls", leases::watch(connection.clone(), core.records.clone(), tasks.stopping()));
    tasks.spawn_until_stop("client-claims", recalls::serve(core.clone()));
    tasks.spawn("client-write-back", sender::serve(core.sender(), tasks.stopping()));
    tasks.spawn_until_stop("client-reservations", super::core::quotas::release(core.clone()));
    tasks.spawn("client-probe", probe(connection.clone(), tasks.stopping()));
    tasks.spawn_until_stop("client-leader", follow_leader(connection.clone()));
    tasks.spawn_until_stop("client-closes", report_closes(core.clone()));
    tasks.spawn_until_stop("client-site", own_site::follow(core.transfers.clone()));
    tasks.spawn_until_stop("client-waivers", return_waivers(core.clone()));
}

fn keep_alive_period(session: &Session) -> Duration {
    KEEP_ALIVE_MAX.min(session.ttl() / KEEP_ALIVES)
}

/// Tells the cluster who this client is, and which lapsed sessions it no longer needs.
async fn introduce(core: Arc<Core>) {
    let connection = &core.connection;
    loop {
        // The result does not matter: both a wake-up and a timeout lead to a new look.
        let _ = runtime::timeout(INTRODUCTION_DELAY, connection.has_resumed.notified()).await;
        let Some(session) = connection.live_session() else { continue };
        let resumed = resumed_sessions(connection);
        let told = if resumed.is_empty() {
            Box::pin(introduce_in(&core, &session)).await
        } else if !has_stored_all(&core).await {
            // Only the lapsed sessions tell a mirror's switch that this client may have unstored changes.
            continue;
        } else {
            Box::pin(forget_resumed(&core, &session, &resumed)).await
        };
        if let Err(error) = told {
            logs::debug!(%error, "the cluster has not heard of this client's sessions");
        }
    }
}

/// Call this only when all changes are stored that the client has had in the `resumed` sessions.
pub(super) async fn forget_resumed(
    core: &Core,
    session: &Arc<Session>,
    resumed: &[SessionId],
) -> Result<(), ClientError> {
    core.updates.send_for_sure(session, &Cred::root(), forget(resumed)).await?;
    core.connection.resumed.lock().retain(|id| !resumed.contains(id));
    Ok(())
}

pub(super) fn resumed_sessions(connection: &Connection) -> Vec<SessionId> {
    connection.resumed.lock().iter().copied().take(Resume::EARLIER_MAX).collect()
}

fn forget(sessions: &[SessionId]) -> Update {
    Update::Session(Box::new(SessionUpdate::Forget(sessions.to_vec())))
}

/// Stores all buffered changes, or reports them as lost. False if some still wait.
pub(super) async fn has_stored_all(core: &Core) -> bool {
    // The files come first, because a file of a holder publishes into the log.
    core.claims.store_all().await && core.delegations.flush_log(Some(core.deadline())).await.is_ok()
}

pub(super) async fn introduce_in(core: &Core, session: &Arc<Session>) -> Result<(), ClientError> {
    if !session.is_introduced.load(Ordering::Relaxed) {
        let introduction = core.connection.introduction(Vec::new(), Vec::new(), Vec::new());
        core.updates.send(session, &Cred::root(), introduction, core.deadline()).await?;
        session.is_introduced.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Keeps the current session alive. If the client lacks a session, opens one. Closes the session at the stop
/// signal.
async fn keep_alive(core: Arc<Core>, stop: StopSignal) {
    let mut heard = true;
    let mut reporter = Reporter::default();
    let opening = Failures::default();
    let keeping = Failures::default();
    loop {
        if core.connection.lacks_session() {
            tokio::select! {
                () = stop.stopped() => break,
                // The stop signal may cancel this call after the cluster has opened the session. That session
                // then expires by itself.
                opened = core.connection.session(core.deadline()) => if let Err(error) = opened
                    && let Some(failures) = opening.failed(&error)
                {
                    logs::warn!(%error, failures, "no session can be opened");
                }
            }
        }
        let session = core.connection.live_session();
        // Without a session, pause only briefly: the next call opens a session, and its first keep-alive must
        // be sent in time.
        let pause = match session.as_ref() {
            None => Duration::from_secs(1),
            Some(session) if heard => keep_alive_period(session),
            Some(_) => RETRY_PAUSE,
        };
        let pausing = async {
            runtime::sleep(PAUSE_MIN).await;
            runtime::timeout(pause.saturating_sub(PAUSE_MIN), core.connection.keep_alive_wanted.notified())
                .await
        };
        let Some(_) = stop.until(pausing).await else { break };
        let Some(session) = core.connection.live_session() else { continue };
        tokio::select! {
            () = stop.stopped() => break,
            // The stop signal may cancel this keep-alive. That does no harm, because the session is closed
            // right afterwards.
            answered = keep_once(&core, &session, &mut reporter, &keeping) => heard = answered,
        }
    }
    if let Some(session) = core.connection.live_session() {
        Box::pin(close(&core, &session)).await;
    }
}

/// Ends the last session of the client, which will not come back for its lapsed ones either.
async fn close(core: &Core, session: &Arc<Session>) {
    let resumed = resumed_sessions(&core.connection);
    let deadline = runtime::now() + CLOSE_TIMEOUT;
    for update in (!resumed.is_empty()).then(|| forget(&resumed)).into_iter().chain([Update::CloseSession]) {
        let mut pending = PendingUpdate::take(session, &Cred::root(), update, &core.updates.settle).await;
        if let Err(error) = core.updates.run(&mut pending, deadline).await {
            logs::debug!(session = session.id().0, %error, "cannot close the session: it will expire");
        }
    }
    // Give the session up even if the cluster did not answer. The client then makes no attempt to settle
    // the requests.
    session.set_gone();
}

/// Sends a keep-alive and answers the cluster's questions. False if no server answered.
async fn keep_once(core: &Core, session: &Session, reporter: &mut Reporter, failures: &Failures) -> bool {
    let mut handles = orphans::named(core, session);
    loop {
        let sent = runtime::now();
        let deadline = sent + keep_alive_period(session) + 2 * core.connection.servers.lag();
        match reporter.send(core, session, &handles, deadline).await {
            Ok(MetaReply::Renewed(Renewed { ask, epoch, .. })) => {
                session.confirm(sent);
                if let Some((failures, lasted)) = failures.ended() {
                    logs::info!(
                        session = session.id().0,
                        failures,
                        ?lasted,
                        "keep-alives are answered again"
                    );
                }
                if epoch > core.connection.epoch() {
                    core.connection.map_wanted.notify_one();
                }
                // Repeat which orphans are held, so that the leader goes on to ask about the others.
                handles.retain(|(_, is_held)| *is_held);
                if ask.is_empty() {
                    return true;
                }
                if handles.len() + ask.len() > BLOCKS_MAX {
                    reporter.overflowed(core, handles);
                    return true;
                }
                let holds = |inode| {
                    (!session.holds(inode) && core.records.kernel_holds(inode)) || session.may_hold(inode)
                };
                handles.extend(ask.into_iter().map(|inode| (inode, holds(inode))));
            }
            Ok(MetaReply::SessionGone) => {
                logs::warn!(session = session.id().0, "session has expired, or was evicted");
                // An evicted session stays open until its client closes it, or its time is over.
                let may_be_open = session.is_confirmed();
                session.set_gone();
                if may_be_open {
                    Box::pin(core.connection.close(session)).await;
                }
                return true;
            }
            // The servers refuse the key, and the session may have expired. Give the session up. Otherwise
            // later updates would wait for earlier updates that can never be settled.
            Err(error) if error.is_about_key() && !session.surely_lives() => {
                logs::warn!(session = session.id().0, %error, "session has ended: the key is refused");
                session.set_gone();
                return true;
            }
            Ok(other) => {
                logs::warn!(answer = ?other, "unexpected answer to a keep-alive");
                return true;
            }
            // The client was closed a moment before this task got the stop signal.
            Err(ClientError::Closed) => return false,
            Err(error) => {
                if let Some(failures) = failures.failed(&error) {
                    logs::warn!(session = session.id().0, %error, failures, "keep-alive failed");
                }
                return false;
            }
        }
    }
}

/// Fetches the map whenever an answer showed a newer epoch. An idle client without a session gets no answers,
/// so it asks now and then, or else it would miss the replacement of the metadata servers.
async fn follow_map(connection: Arc<Connection>, stop: StopSignal) {
    let failures = Failures::default();
    while let Some(wanted) = stop.until(runtime::timeout(MAP_PERIOD, connection.map_wanted.notified())).await
    {
        if wanted.is_err() && connection.live_session().is_some() {
            continue;
        }
        // It is safe to cancel the fetch: it changes nothing on the server.
        let Some(fetched) = stop.until(connection.refresh_map(connection.deadline())).await else { return };
        if let Err(error) = fetched {
            // The client was closed a moment before this task got the stop signal.
            if matches!(error, ClientError::Closed) {
                return;
            }
            if let Some(failures) = failures.failed(&error) {
                logs::warn!(%error, failures, "cannot refresh the cluster map");
            }
            if wanted.is_ok() {
                runtime::sleep(RETRY_PAUSE).await;
                connection.map_wanted.notify_one();
            }
        }
    }
}

/// Returns the session's waiver whenever the sites catch up. The client cannot know whether it has one: a
/// conversion gives one to every session, and the reply to a request may have been lost.
async fn return_waivers(core: Arc<Core>) {
    let connection = &core.connection;
    let failures = Failures::default();
    let mut changes = connection.sites.subscribe();
    let mut returned = None;
    loop {
        let (_, sites) = connection.map_and_sites();
        let Some(sites) = sites.filter(|sites| matches!(sites.state, SiteState::CatchingUp { .. })) else {
            let Ok(()) = changes.changed().await else { return };
            continue;
        };
        if let Some(session) = connection.live_session() {
            let waiver = Waiver { session: session.id(), entered: sites.entered };
            if returned != Some(waiver) {
                match Box::pin(return_waiver(&core, &session, waiver)).await {
                    Ok(()) => returned = Some(waiver),
                    Err(ClientError::Closed) => return,
                    Err(error) => {
                        if let Some(failures) = failures.failed(&error) {
                            logs::warn!(%error, failures, "cannot report that writes go to both sites again");
                        }
                    }
                }
            }
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

/// Waits for the publishes that rely on the waiver: those of calls, the holder's log, and dropped calls.
async fn return_waiver(core: &Core, session: &Session, waiver: Waiver) -> Result<(), ClientError> {
    while Arc::strong_count(&session.permits) > 1 && !session.is_gone() {
        runtime::sleep(PAUSE_MIN).await;
    }
    core.delegations.follow_log().await?;
    let last = session.unanswered_requests(usize::MAX).pop();
    while !session.is_gone() && session.unanswered_requests(1).pop().is_some_and(|first| Some(first) <= last)
    {
        runtime::sleep(PAUSE_MIN).await;
    }
    if session.is_gone() {
        // Its updates may commit until the cluster ends it, which ends the waiver too.
        return Ok(());
    }
    match core.connection.request(&MetaRequest::Sites(SitesRequest::Return(waiver)), core.deadline()).await? {
        MetaReply::Done | MetaReply::SessionGone => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// Settles calls that were dropped while their outcome was unknown. For each call, sends a request under the
/// call's request id until a server answers. That request is usually not the original update, but an update
/// that changes nothing (see `pending`).
async fn settle(core: Arc<Core>, mut dropped: mpsc::UnboundedReceiver<PendingUpdate>, stop: StopSignal) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            // At the stop signal, the keep-alive worker closes the session. That ends all unsettled updates,
            // so this worker can drop them.
            () = stop.stopped() => return,
            Some(pending) = dropped.recv() => running.push(settle_one(&core, pending)),
            Some(()) = running.next() => {}
        }
    }
}

async fn settle_one(core: &Core, mut pending: PendingUpdate) {
    while !pending.session().is_gone() {
        match core.updates.run(&mut pending, core.deadline()).await {
            Err(super::ClientError::Rpc { last, .. }) => {
                logs::debug!(error = %last, "a dropped call is not settled yet");
                runtime::sleep(RETRY_PAUSE).await;
            }
            // Any answer settles the call.
            _ => break,
        }
    }
    pending.answered();
}

/// Tells the cluster which watched files this client has closed. Nothing is lost at the stop signal: the end
/// of a session closes all its files.
async fn report_closes(core: Arc<Core>) {
    loop {
        if let Some(files) = core.connection.closes.next_due().await
            && let Err(error) = Box::pin(report_closed(&core, files)).await
        {
            logs::debug!(%error, "closes are reported after the next keep-alive");
        }
        runtime::sleep(CLOSES_PAUSE).await;
    }
}

async fn report_closed(core: &Core, files: Vec<InodeId>) -> Result<(), ClientError> {
    // The last bytes of the files may still be in the holder's log.
    core.delegations.follow_log().await?;
    core.connection.closes.settle(&files);
    let Some(session) = core.connection.live_session() else { return Ok(()) };
    core.updates
        .send_for_sure(&session, &Cred::root(), Update::Feed(FeedUpdate::Closed(files)))
        .await
        .map(drop)
}

/// Keeps the client's updates going straight to the leader. It is safe to cancel this task: a check of the
/// leader changes nothing on the servers.
async fn follow_leader(connection: Arc<Connection>) {
    let mut pause = LEADER_PAUSE.min;
    loop {
        runtime::sleep(pause).await;
        pause = LEADER_PAUSE.after(pause);
        connection.servers.check_leader().await;
    }
}

/// Probes failed servers until they answer, so that no call has to test them. At the start, this worker also
/// contacts the servers that no call has gone to yet, because a majority read needs their node ids
/// (`servers::majority`).
async fn probe(connection: Arc<Connection>, stop: StopSignal) {
    let mut pause = Duration::ZERO;
    while stop.until(runtime::sleep(pause)).await.is_some() {
        pause = PROBE_PERIOD;
        let silent: Vec<_> =
            connection.servers.list().iter().filter(|s| s.is_to_be_probed()).cloned().collect();
        if silent.is_empty() {
            stop.until(connection.probe_wanted.notified()).await;
            continue;
        }
        let query = Query::Map { newer_than: connection.epoch() };
        // Probe with a linearizable query, so that a server that is cut off from the majority fails the
        // probe.
        let request = MetaRequest::Query {
            cred: Cred::root(),
            query,
            epoch: connection.epoch(),
            reading: Reading::Exact,
        };
        let Ok(meta) = codec::encode(&request) else { return };
        let deadline = runtime::now() + connection.options.call_timeout;
        let ask = silent.iter().map(|server| {
            let meta = meta.clone();
            async move {
                match server.call(meta, PROBE_TIMEOUT, deadline).await {
                    Ok(_) => server.answered(),
                    Err(error) => {
                        server.failed(&error);
                    }
                }
            }
        });
        let Some(_) = stop.until(futures::future::join_all(ask)).await else { return };
        // The probes may have revealed the node ids of servers, so update the list of servers. `learn` may
        // open connections. These must belong to the runtime in which the client was made, so enter that
        // runtime first.
        {
            let _home = connection.home.enter();
            connection.servers.learn(&connection.map());
        }
    }
}
