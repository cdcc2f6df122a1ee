//! Majority reads are quorum reads: they give linearizable answers in one round trip. One server answers,
//! while other servers (witnesses) say how far their logs go.
//!
//! `connection` first tries a majority read for every query; if that gives no answer, it asks one server for
//! an exact answer (`retry`). In a majority read, the client does the work of `meta::quorum` itself. An
//! update that was acknowledged before the query is in the log of at least one server of any majority. So the
//! answer shows that update if the answering server has applied the log at least as far as the log of each
//! witness reaches. The answering server checks that it and the witnesses form a majority of its voters.
//! (Decision 0013.)
//!
//! A query that follows an exact answer needs no witness: any state that reaches as far as the earlier answer
//! is new enough ([`Question::since`], decision 0013).
//!
//! Holds: the witnesses are asked after the query began, and each must be the node that the query names.
//! While updates are on their way, majority reads mostly fail. So after a failure, the next few queries skip
//! the majority read.
//! Not here: resends, deadlines of calls (`retry`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::{join, try_join_all};

use crate::runtime::Instant;
use crate::types::{Claim, Cred, Epoch, FsResult, LogIndex, NodeId, Query, QueryReply, codec};
use crate::wire::RpcError;
use crate::wire::delegations::DelegationReply;
use crate::wire::message::{MetaReply, MetaRequest, Reading};

use super::liveness::unless_silent;
use super::retry::{ATTEMPT_TIMEOUT, blames_server};
use super::servers::{LogEnd, Majority, MetaServer, MetaServers};

/// After a failed majority read, the next `PAUSE` queries skip the majority read. Each further failure
/// doubles that number, up to `PAUSE_MAX`.
const PAUSE: u32 = 4;
const PAUSE_MAX: u32 = 64;

/// A query, before the client has decided how to send it.
pub(crate) struct Question<'c> {
    pub(crate) cred: &'c Cred,
    pub(crate) query: Query,
    /// The epoch of the caller's cluster map.
    pub(crate) epoch: Epoch,
    /// The answer is new enough if it shows every update up to this index. None: the answer must show all
    /// updates that were acknowledged before the question.
    pub(crate) since: Option<LogIndex>,
}

impl Question<'_> {
    /// The question as a request.
    pub(crate) fn request(&self, reading: Reading) -> MetaRequest {
        MetaRequest::Query { cred: self.cred.clone(), query: self.query.clone(), epoch: self.epoch, reading }
    }
}

/// An answer that is as new as the question demands.
pub(crate) struct FreshAnswer {
    pub(crate) result: FsResult<QueryReply>,
    /// The epoch of the server's cluster map.
    pub(crate) epoch: Epoch,
    /// The answer shows every update up to this index. None if the server did not say.
    pub(crate) as_of: Option<LogIndex>,
    /// The claims on the files in the answer, and the delegations on inodes that the query has read.
    pub(crate) claims: Vec<Claim>,
}

impl FreshAnswer {
    /// The answer in the reply to a query. Any other reply is given back.
    pub(crate) fn of(reply: MetaReply) -> Result<Self, Box<MetaReply>> {
        match reply {
            MetaReply::Answered { result, epoch, as_of, .. } => {
                Ok(Self { result, epoch, as_of, claims: Vec::new() })
            }
            MetaReply::Claimed { reply, claims, epoch, as_of } => {
                Ok(Self { result: Ok(reply), epoch, as_of, claims })
            }
            MetaReply::Delegation(DelegationReply::Met { result, claims, epoch, as_of }) => {
                Ok(Self { result, epoch, as_of, claims })
            }
            other => Err(Box::new(other)),
        }
    }
}

/// The result of a majority read.
#[derive(Default)]
pub(crate) struct Tried {
    /// The answer. `None`: the caller must ask one server for an exact answer instead.
    pub(crate) answer: Option<FreshAnswer>,
    /// True if a server became suspect during the read.
    pub(crate) suspects: bool,
}

/// Whether the next query should try a majority read.
#[derive(Debug, Default)]
pub(crate) struct MajorityReads {
    /// How many of the next queries will skip the majority read.
    skipped: AtomicU32,
    /// The full length of the latest pause, in queries. `skipped` counts down from this number after a
    /// failure. A success sets this field to 0.
    pause: AtomicU32,
}

impl MajorityReads {
    /// Tries a majority read. Does nothing if the client knows no majority, or if majority reads are paused
    /// after a recent failure. A question with `since` goes to one server, without witnesses.
    pub(crate) async fn ask(
        &self,
        servers: &MetaServers,
        deadline: Instant,
        question: &Question<'_>,
    ) -> Tried {
        let start = servers.start_about(question.query.subject());
        let (majority, reading) = if question.since.is_some() {
            (Majority { asked: servers.pick(start, 0), witnesses: Vec::new() }, Reading::Stale)
        } else {
            if self.is_pausing() {
                return Tried::default();
            }
            let Some(majority) = servers.majority(start) else { return Tried::default() };
            let names = majority.witnesses.iter().map(|(node, _)| *node).collect();
            (majority, Reading::Beside(names))
        };
        // If the request is too long to encode, give up here. The caller then sends the query to one server,
        // and that attempt reports the error.
        let Ok(meta) = codec::encode(&question.request(reading)) else {
            return Tried::default();
        };
        let call = majority.asked.call(meta, ATTEMPT_TIMEOUT, deadline);
        let found_silent = AtomicBool::new(false);
        let suspected = || found_silent.store(true, Ordering::Relaxed);
        let asked = unless_silent(servers, &majority.asked, Duration::ZERO, suspected, call);
        let witnesses = try_join_all(majority.witnesses.iter().map(|(node, server)| witness(*node, server)));
        let (reply, ends) = join(asked, witnesses).await;
        let mut tried = Tried { suspects: found_silent.into_inner(), ..Tried::default() };
        let mut failed = |server: &MetaServer, error: &RpcError| {
            logs::debug!(server = %server.address(), %error, "no answer to a majority read");
            tried.suspects |= blames_server(error) && server.failed(error);
        };
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                failed(&majority.asked, &error);
                if blames_server(&error) {
                    servers.leave(start);
                }
                return tried;
            }
        };
        let ends = ends.unwrap_or_else(|(server, error)| {
            failed(server, &error);
            vec![None]
        });
        if let Some(leader) = ends.iter().flatten().find_map(|end| end.leader) {
            servers.note_leader(Some(leader));
        }
        if let Ok(Ok(answer @ FreshAnswer { as_of, .. })) = codec::decode(&reply.meta).map(FreshAnswer::of) {
            majority.asked.answered();
            let is_new_enough = if let Some(since) = question.since {
                as_of.is_some_and(|as_of| as_of >= since)
            } else {
                let helped = as_of
                    .is_some_and(|as_of| ends.iter().all(|end| end.is_some_and(|end| end.index <= as_of)));
                self.note(helped);
                helped || as_of.is_none()
            };
            if is_new_enough {
                tried.answer = Some(answer);
            }
        }
        tried
    }

    fn is_pausing(&self) -> bool {
        if self.skipped.load(Ordering::Relaxed) == 0 {
            return false;
        }
        // If two queries race to lower the count from 1 to 0, only the winner skips the majority read.
        self.skipped.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    fn note(&self, helped: bool) {
        if helped {
            if self.pause.load(Ordering::Relaxed) != 0 {
                self.pause.store(0, Ordering::Relaxed);
            }
            return;
        }
        let pause = (self.pause.load(Ordering::Relaxed) * 2).clamp(PAUSE, PAUSE_MAX);
        self.pause.store(pause, Ordering::Relaxed);
        self.skipped.store(pause, Ordering::Relaxed);
    }
}

/// The end of the log of `server`. None if the server is not `node`.
async fn witness(node: NodeId, server: &Arc<MetaServer>) -> Result<Option<LogEnd>, (&MetaServer, RpcError)> {
    match server.accepted().await {
        // A different node may answer at this address now. Its answer does not count for this query; the next
        // query names the new node as its witness.
        Ok(end) => Ok((end.node == node).then_some(end)),
        Err(error) => Err((server, error)),
    }
}
