//! `pohmelfs cluster` for data servers: lists them, takes them out, and calls a drain off.
//!
//! Holds: the cluster does the work, so the work goes on if the command is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use comfy_table::Cell;

use super::super::status::{known, program, table};
use super::super::{Failure, text};
use super::operator::Operator;
use super::workers::{progress, tell};
use crate::runtime::{self, Instant};
use crate::types::{Drain, Job, NodeId, NodeState};
use crate::wire::recovery::{Order, Ordered};
use crate::wire::status::states::WorkState;
use crate::wire::status::{ClusterStatus, DataNodeStatus};

/// Pause between two checks of a drain's progress.
pub(super) const LOOK: Duration = Duration::from_millis(300);
/// Shortest time between two lines about the progress of a drain.
pub(super) const TELL: Duration = Duration::from_secs(2);
/// A drain counts as called off if the leader's status has not listed the drain for this long.
const UNORDERED_MAX: Duration = Duration::from_secs(3);
/// The command stops waiting if no metadata server has answered for this long.
pub(super) const SILENCE_MAX: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Waiting {
    /// For a data server: return at once; the blocks move in the background
    #[arg(long, conflicts_with = "timeout")]
    pub(super) no_wait: bool,
    /// Timeout in seconds [default: no limit for a data server, 600 for a new metadata server]
    #[arg(long, value_name = "SECONDS", value_parser = text::seconds)]
    pub(super) timeout: Option<Duration>,
}

/// The server that an operator means by an id or a name. An id is accepted even if `status` lists no server
/// with that id.
pub(super) fn node_of(status: &ClusterStatus, word: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = word.parse() {
        return Ok(NodeId(id));
    }
    // After a restore, a server of the dump and the server that took over its name are both members.
    let namesakes = status.data.iter().filter(|d| d.name == word && !d.is_removed());
    let namesakes: Vec<String> = namesakes.map(|d| format!("{} ({})", d.node, d.state.word())).collect();
    if namesakes.len() > 1 {
        let ids = namesakes.join(" or ");
        return Err(Failure::usage(format!("several data servers are called {word:?}: give the id, {ids}")));
    }
    // A new server may have the same name as a removed server. Prefer the server that is not removed.
    let data = status.data.iter().filter(|d| d.name == word).min_by_key(|d| d.is_removed());
    let meta = status.meta.iter().find(|m| m.name == word);
    meta.map(|m| m.node).or(data.map(|d| d.node)).ok_or_else(|| {
        Failure::usage(format!(
            "no server is called {word:?}: `pohmelfs cluster members` lists names and ids, and `pohmelfs cluster retire` takes a host"
        ))
    })
}

/// The data server with this id.
pub(super) fn find(status: &ClusterStatus, node: NodeId) -> Option<&DataNodeStatus> {
    status.data.iter().find(|server| server.node == node)
}

/// Orders a drain, and waits until the server is removed.
pub(super) async fn take_out(
    operator: &mut Operator,
    node: NodeId,
    drain: Drain,
    waiting: Waiting,
    json: bool,
) -> Result<ExitCode, Failure> {
    let ordered = operator.order(Order::Drain(node, drain)).await?;
    if waiting.no_wait || matches!(ordered, Ordered::Refused(_)) {
        return tell(
            &ordered,
            "wipe the machine only when `pohmelfs cluster members` shows it as removed",
            json,
        );
    }
    let deadline = waiting.timeout.and_then(|timeout| runtime::now().checked_add(timeout));
    let name = await_removal(operator, node, deadline).await?;
    let effect = format!(
        "data server {name} is removed, and its directories can be wiped. Stop it first; for the server of `[fast]`, \
         run `pohmelfs init --join HOST --start` on its machine"
    );
    tell(&ordered, &effect, json)
}

/// Waits until a drained server is removed, and returns its name.
pub(super) async fn await_removal(
    operator: &mut Operator,
    node: NodeId,
    deadline: Option<Instant>,
) -> Result<String, Failure> {
    note_background();
    let began = runtime::now();
    let mut answered: Instant = began;
    let mut told: (Instant, String) = (began, String::new());
    let mut unordered_count = 0;
    loop {
        match operator.look().await {
            Ok(status) => {
                answered = runtime::now();
                if let Some(server) = find(&status, node).filter(|server| server.is_removed()) {
                    return Ok(server.name.clone());
                }
                // The leader's list of drains may be newer than the list of servers. Then a finished drain is
                // no longer listed, while its server is not yet shown as removed. A drain that was called off
                // looks the same. So report the drain as called off only after it has been unlisted for
                // `UNORDERED_MAX`.
                let is_unordered =
                    status.recovery.as_ref().is_some_and(|recovery| !recovery.draining.contains(&node.0));
                unordered_count = if is_unordered { unordered_count + 1 } else { 0 };
                if LOOK * unordered_count > UNORDERED_MAX {
                    return Err(Failure::new("the drain was called off: the server stays in the cluster"));
                }
                if let Some(line) =
                    describe(&status, node).filter(|line| *line != told.1 && told.0.elapsed() >= TELL)
                {
                    text::note(&format!("{}\n", text::shown(line.as_bytes())));
                    told = (answered, line);
                }
            }
            Err(failure) if answered.elapsed() > SILENCE_MAX => return Err(failure),
            Err(_) => {}
        }
        if deadline.is_some_and(|deadline| runtime::now() >= deadline) {
            return Err(Failure::new(format!(
                "the drain has not ended yet, and goes on: see `pohmelfs workers`, or call it off with `pohmelfs cluster drain {node} --cancel`"
            )));
        }
        runtime::sleep(LOOK).await;
    }
}

/// Tells the user at a terminal that the drain goes on after Ctrl-C.
pub(super) fn note_background() {
    if super::super::progress::is_watched() {
        text::note("waiting for the drain; Ctrl-C ends the wait, but not the drain\n");
    }
}

/// One line about the progress of a drain.
fn describe(status: &ClusterStatus, node: NodeId) -> Option<String> {
    let server = find(status, node)?;
    let recovery = status.recovery.as_ref()?;
    // If the server is down, the leader reports the moves of its groups as repair, not as drain.
    let repair = recovery
        .of(Job::Repair.name())
        .filter(|work| server.state == NodeState::Down && work.state != WorkState::Idle);
    let work = repair.or(recovery.of(Job::Drain.name()))?;
    Some(format!("{}: {} blocks, {}", server.name, server.block_count, progress(work)))
}

/// The table of the data servers; empty if there are none.
pub(super) fn render(status: &ClusterStatus, width: Option<u16>) -> String {
    if status.data.is_empty() {
        return String::new();
    }
    let header = ["data", "node", "state", "address", "domain", "program", "blocks", "full"];
    let rows = status.data.iter().map(|d| {
        let is_member = !d.is_removed();
        let full = if is_member {
            d.total.saturating_sub(d.free).saturating_mul(100).checked_div(d.total)
        } else {
            None
        };
        let words = [d.name.as_str(), &d.node.to_string(), d.state.word(), &d.address, &d.domain];
        let mut row = Vec::from(words.map(|word| Cell::new(text::shown(word.as_bytes()))));
        let blocks = known((is_member && d.compared.is_some()).then_some(d.block_count));
        row.extend([program(&d.version), blocks, known(full.map(|percent| format!("{percent} %")))]);
        row
    });
    table(&header, rows, &["program", "blocks", "domain"], width) + "\n"
}
