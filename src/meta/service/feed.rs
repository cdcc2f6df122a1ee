//! Serves the feed of changes by long polling with a cursor.
//!
//! A reader sends its cursor, and waits up to a second for later events. Every server derives the same events
//! from the log, so any server can answer. Servers do not see the close of a file, so the leader's replies
//! tell a writer which closes it must report.

use std::time::Duration;

use super::{Service, encode};
use crate::namespace::feed::{self, Visibility};
use crate::net::{PeerInfo, Proof};
use crate::runtime::{self, Instant};
use crate::types::feed::{AuditPage, FeedAnswer, FeedQuery};
use crate::types::{InodeId, SessionId, Update, UpdateReply, codec};
use crate::wire::RpcError;
use crate::wire::message::{ChangeRequest, MetaReply, MetaRequest};

/// How long a reader waits for a change. Only its next question shows whether this server is cut off.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The least time between two looks of a waiting reader, however busy other watched trees are.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

/// For whom a reader asks.
#[derive(Clone, Copy)]
pub(super) enum Audience {
    User,
    AllUsers,
    Auditor,
}

/// The unclosed files that the reply to a request names.
#[derive(Clone, Copy)]
pub(super) enum Reminder {
    /// The file that the update changes, or else the file that it makes.
    One(SessionId, Option<InodeId>),
    All(SessionId),
}

impl Reminder {
    pub(super) fn of(request: &MetaRequest) -> Option<Self> {
        match request {
            MetaRequest::KeepAlive(alive) => Some(Self::All(alive.session)),
            MetaRequest::Renew(renewal) => Some(Self::All(renewal.keep_alive.session)),
            MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. }) => {
                Some(match &sent.update {
                    Update::Delegation(_)
                    | Update::MakeDelegated { .. }
                    | Update::CloneDelegated { .. }
                    | Update::Resend(_) => Self::All(sent.session),
                    update => Self::One(sent.session, update.subject()),
                })
            }
            _ => None,
        }
    }
}

/// Takes a reply out of its [`MetaReply::Unclosed`], if it is in one.
pub(super) fn unwrapped(reply: MetaReply) -> Result<(MetaReply, Option<Vec<InodeId>>), RpcError> {
    let MetaReply::Unclosed { files, reply } = reply else { return Ok((reply, None)) };
    Ok((codec::decode(&reply).map_err(|e| RpcError::Internal { reason: e.to_string() })?, Some(files)))
}

impl Service {
    pub(super) fn remind(&self, reminder: Option<Reminder>, reply: MetaReply) -> Result<MetaReply, RpcError> {
        let done = match &reply {
            MetaReply::Updated { result: Ok(done), .. } | MetaReply::Changed { result: Ok(done), .. } => {
                Some(done)
            }
            MetaReply::KeptAlive { .. } | MetaReply::Renewed(_) => None,
            _ => return Ok(reply),
        };
        let (session, only) = match (reminder, done) {
            (Some(Reminder::All(session)), _) => (session, None),
            (Some(Reminder::One(session, file @ Some(_))), _) => (session, file),
            (Some(Reminder::One(session, _)), Some(UpdateReply::Made { attr, .. })) => {
                (session, Some(attr.inode))
            }
            _ => return Ok(reply),
        };
        // The update is done, so a failed read is no error here. The next keep-alive names the files.
        match self.state.read(|view| feed::unclosed(view, session, only)) {
            Ok(Some(files)) => Ok(MetaReply::Unclosed { files, reply: encode(&reply)?.into() }),
            Ok(None) | Err(_) => Ok(reply),
        }
    }

    pub(super) async fn feed(
        &self,
        caller: &PeerInfo,
        mut query: FeedQuery,
        audience: Audience,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let until = runtime::now() + WAIT_MAX.min(deadline.saturating_duration_since(runtime::now()) / 2);
        let key = if let Proof::Key(key) = &caller.proof { Some(&**key) } else { None };
        self.linearize(deadline).await?;
        let mut backlog = self.state.backlog();
        loop {
            let looked = runtime::now();
            let visibility = self.reader.read_at(|at, view, _| match audience {
                Audience::User => Visibility::of(view, at, key, &query),
                Audience::AllUsers => {
                    Ok(Visibility::of(view, at, key, &query)?.map(Visibility::for_all_users))
                }
                Audience::Auditor => Visibility::of_audit(view, at, &query),
            })?;
            let answer = visibility.and_then(|visibility| match audience {
                Audience::Auditor => visibility.audit_page(query.since, || backlog.borrow()),
                Audience::User | Audience::AllUsers => {
                    visibility.answer(|from, to| backlog.borrow().read(from, to))
                }
            });
            let waits = query.waits && looked < until;
            query.since = Some(match answer {
                Ok(FeedAnswer::Page { changes, next, has_more: false }) if changes.is_empty() && waits => {
                    next
                }
                Ok(FeedAnswer::AuditPage(AuditPage {
                    gap: None, entries, next, has_more: false, ..
                })) if entries.is_empty() && waits => next,
                answer => return Ok(MetaReply::Feed(answer)),
            });
            // After a timeout, the last look moves the cursor past entries without events.
            drop(runtime::timeout_at(until, backlog.changed()).await);
            runtime::sleep_until(looked + LOOK_PAUSE).await;
        }
    }
}
