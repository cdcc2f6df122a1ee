//! `pohmelfs cluster drain|remove|replace NODE --dir PATH`: empties one directory of a data server.
//!
//! Holds: the data server does the work, so the work goes on if the command is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use indicatif::HumanDuration;

use super::super::connect::connect;
use super::super::{Failure, Global, text};
use super::data_servers::{LOOK, SILENCE_MAX, TELL, Waiting, find, node_of, note_background};
use super::operator::Operator;
use super::workers::{refuse, tell};
use crate::client::{Client, ClientOptions};
use crate::runtime;
use crate::types::{Job, NodeId};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::recovery::{DirectoryDrain, DirectoryOrder, Ordered};
use crate::wire::status::states::WorkState;

/// Longest wait for an answer: the server may have to write into each of its directories.
const ANSWER_MAX: Duration = Duration::from_secs(30);
const EMPTY: &str =
    "the directory is empty: to free its disk, run `pohmelfs disk remove` with its path on the server's host";

/// The operator's order for one directory.
pub(super) struct Drain<'a> {
    pub node: &'a str,
    pub path: &'a str,
    pub order: DirectoryOrder,
    pub waiting: Waiting,
    pub json: bool,
}

impl Drain<'_> {
    pub(super) async fn run(&self, global: &Global, operator: &mut Operator) -> Result<ExitCode, Failure> {
        let status = operator.look().await?;
        let node = node_of(&status, self.node)?;
        if find(&status, node).is_none_or(|server| !server.answers()) {
            let reason =
                format!("{} is not a data server that is up: see `pohmelfs cluster members`", self.node);
            return refuse(&reason, self.json);
        }
        let balancer = status.recovery.as_ref().and_then(|recovery| recovery.of(Job::Shift.name()));
        if balancer.is_some_and(|work| work.state == WorkState::Paused) && self.order != DirectoryOrder::Keep
        {
            text::note("the job shift is paused: run `pohmelfs workers resume shift` to move blocks\n");
        }
        let client = connect(global, ClientOptions::default()).await?;
        let ended = self.order(&client, node).await;
        client.close().await;
        ended
    }

    async fn ask(
        &self,
        client: &Client,
        node: NodeId,
        order: DirectoryOrder,
    ) -> Result<DirectoryDrain, RpcError> {
        match client
            .ask_data(node, &DataRequest::Directory { path: self.path.into(), order }, ANSWER_MAX)
            .await?
        {
            DataReply::Directory(drain) => Ok(drain),
            other => Err(RpcError::Internal { reason: format!("{other:?} in answer to Directory") }),
        }
    }

    async fn order(&self, client: &Client, node: NodeId) -> Result<ExitCode, Failure> {
        let cancels = self.order == DirectoryOrder::Keep;
        let first = match self.ask(client, node, self.order.clone()).await {
            Err(RpcError::Refused { reason }) => return refuse(&reason, self.json),
            first => first.map_err(|error| Failure::new(error.to_string()))?,
        };
        let ordered = if first.was_leaving == cancels { Ordered::Done } else { Ordered::Already };
        if cancels {
            return tell(&ordered, "the directory stays in use", self.json);
        }
        if self.waiting.no_wait {
            return tell(
                &ordered,
                "to wait until the directory is empty, repeat the command without --no-wait",
                self.json,
            );
        }
        note_background();
        await_drained(&first, self.waiting.timeout, async || {
            self.ask(client, node, DirectoryOrder::Look).await
        })
        .await?;
        tell(&ordered, EMPTY, self.json)
    }
}

/// Calls `look` until the directory is empty, and prints the progress since `first`.
pub(in crate::cli) async fn await_drained(
    first: &DirectoryDrain,
    timeout: Option<Duration>,
    look: impl AsyncFn() -> Result<DirectoryDrain, RpcError>,
) -> Result<(), Failure> {
    let began = runtime::now();
    let mut answered = began;
    let mut told = began;
    while timeout.is_none_or(|timeout| began.elapsed() < timeout) {
        match look().await {
            Ok(drain) if drain.is_retired => return Ok(()),
            Ok(drain) if !drain.was_leaving => {
                return Err(Failure::new("the drain was called off: the directory stays"));
            }
            Ok(drain) => {
                answered = runtime::now();
                if told.elapsed() >= TELL {
                    text::note(&format!("{}\n", text::shown(describe(&drain, first).as_bytes())));
                    told = answered;
                }
            }
            Err(error) if answered.elapsed() > SILENCE_MAX => {
                return Err(Failure::new(error.to_string()));
            }
            // The server may be restarting.
            Err(_) => {}
        }
        runtime::sleep(LOOK).await;
    }
    Err(Failure::new(
        "the drain has not ended yet, and goes on: see `pohmelfs workers`, or call it off with `pohmelfs cluster drain` and --cancel",
    ))
}

fn describe(drain: &DirectoryDrain, first: &DirectoryDrain) -> String {
    let DirectoryDrain { left_count, left_len, progress, .. } = drain;
    let mut line = format!("the directory holds {left_count} blocks, {}", text::size(*left_len, false));
    let rate = progress.done_len.saturating_mul(1000) / progress.elapsed_ms.max(1);
    if let Some(seconds) = left_len.checked_div(rate) {
        let time = HumanDuration(Duration::from_secs(seconds.min(u32::MAX.into())));
        line += &format!("; at {}/s, about {time}", text::size(rate, false));
    }
    if progress.error_count > first.progress.error_count {
        line += &format!("; last error: {}", progress.last_error);
    }
    line
}
