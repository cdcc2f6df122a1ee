//! Talks to the leader about claims: recalls the claims of other clients, and gives back this client's own
//! claims.
//!
//! Holds: any request here may fail without harm. A client that needs a file repeats its recall until the
//! claim has ended.

use std::time::Duration;

use crate::ClientError;
use crate::connection::{Connection, put_off, unexpected};
use crate::runtime::{self, Instant};
use crate::types::{Claim, InodeId};
use crate::wire::Applied;
use crate::wire::claims::{ClaimsRequest, Peek, Written};
use crate::wire::message::{MetaReply, MetaRequest};

/// Pause before the client asks the leader for recalls again, if the last request failed or the client has no
/// session.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Longest wait for one answer, before another server is asked.
const PATIENCE: Duration = ClaimsRequest::WAIT_MAX.saturating_mul(3);

/// Returns when these claims of other sessions have ended, so that their writes are published.
///
/// # Errors
/// When a claim still stands at the deadline.
pub(crate) async fn recall(
    connection: &Connection,
    mut claims: Vec<Claim>,
    deadline: Instant,
) -> Result<(), ClientError> {
    let began = runtime::now();
    while let Some(claim @ Claim { session, inode, .. }) = claims.first() {
        if runtime::now() >= deadline {
            let reason = if claim.is_joint() {
                format!("several sessions are still storing their writes to inode {inode}")
            } else {
                format!("session {session} is still storing its writes to inode {inode}")
            };
            return Err(put_off(reason, began, Applied::No));
        }
        let last = deadline + ClaimsRequest::WAIT_MAX + connection.servers.lag();
        claims = ask(connection, ClaimsRequest::Recall(claims), last).await?;
    }
    Ok(())
}

/// The deadline of a request that waits for a moment at the leader.
fn soon(connection: &Connection) -> Instant {
    runtime::now() + PATIENCE + 2 * connection.servers.lag()
}

async fn ask(
    connection: &Connection,
    request: ClaimsRequest,
    deadline: Instant,
) -> Result<Vec<Claim>, ClientError> {
    match connection.request(&MetaRequest::Claims(request), deadline).await? {
        MetaReply::Claims(claims) => Ok(claims),
        other => Err(unexpected(&other)),
    }
}

/// Tells the leader that these claims of this client have ended.
pub(crate) async fn end(connection: &Connection, claims: Vec<Claim>) {
    if let Err(error) = ask(connection, ClaimsRequest::End(claims), connection.deadline()).await {
        logs::debug!(%error, "cannot end claims: they stay until another client recalls them");
    }
}

/// Asks the leader which claims of this client are recalled. If no claim is recalled yet, the leader
/// waits a moment before it answers.
pub(crate) async fn recalled(connection: &Connection) -> Vec<Claim> {
    if let Some(session) = connection.live_session() {
        match ask(connection, ClaimsRequest::Watch(session.id()), soon(connection)).await {
            Ok(claims) => return claims,
            Err(error) => logs::debug!(%error, "cannot ask the leader for recalled claims"),
        }
    }
    runtime::sleep(RETRY_PAUSE).await;
    Vec::new()
}

/// Recalls the claims on a file that other clients have yielded, and returns them without waiting.
pub(crate) async fn yielded(connection: &Connection, inode: InodeId) -> Result<Vec<Claim>, ClientError> {
    match connection.request(&MetaRequest::Peek(Peek::Yielded(inode)), connection.deadline()).await? {
        MetaReply::Claims(mut claims) => {
            claims.retain(|claim| !connection.is_own(claim.session));
            Ok(claims)
        }
        other => Err(unexpected(&other)),
    }
}

/// Asks a writer about its unpublished writes, or answers such a question.
pub(crate) async fn peek(connection: &Connection, peek: Peek) -> Result<Option<Written>, ClientError> {
    match connection.request(&MetaRequest::Peek(peek), soon(connection)).await? {
        MetaReply::Peeked(written) => Ok(written),
        other => Err(unexpected(&other)),
    }
}
