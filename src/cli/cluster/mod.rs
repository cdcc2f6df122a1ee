//! `pohmelfs cluster`: changes the list of servers while the cluster runs.
//!
//! Each command can be sent to any server, and sent again; the leader decides (`meta/membership/rules.rs`).
//! [`Operator`] carries out the steps of a command, waiting included; this file parses the command line and
//! prints the outcome. Holds: a refusal is one line that says what to do, with exit code 1.
//! `data_servers` has the commands for data servers, `workers` those for the background work on blocks.

mod data_servers;
mod directories;
pub(super) mod hosts;
mod older_state;
mod operator;
mod policy;
pub(super) mod site_view;
pub(super) mod sites;
mod upgrade;
mod when_safe;
mod workers;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::connect::connect;
use super::status::{known, program, table, terminal_width, who};
use super::text::{self, print};
use super::{Failure, Global};
use crate::client::ClientOptions;
use crate::config;
use crate::runtime;
use crate::types::{Drain, Level, NodeAddress, NodeId};
use crate::wire::members::{MembersOutcome, MembersRequest, Refusal};
use crate::wire::recovery::{DirectoryOrder, Order};
use crate::wire::status::ClusterStatus;
use crate::wire::status::states::MemberRole;
use data_servers::{Waiting, node_of, take_out};
pub(super) use directories::await_drained;
use operator::PAUSE;
pub use operator::{Operator, Outcome};
pub(super) use policy::{PolicyArgs, policy};
pub(super) use workers::{WorkersArgs, refuse, tell, workers};

/// After a change, the list of members is read again until it shows the change, at most this many times.
const LOOKS_MAX: usize = 30;
/// How long `replace` waits for a new metadata server to catch up, unless `--timeout` is given.
const CATCH_UP_MAX: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs cluster members
  pohmelfs cluster retire host4                   removes a whole machine
  pohmelfs cluster maintenance host2 --for 2h
  pohmelfs cluster add 4 host4:7000 --promote
  pohmelfs cluster replace 3 4 host4:7000         meta-3 is lost for good
  pohmelfs cluster remove 5
  pohmelfs cluster drain data-2                   moves its blocks away, then removes it
  pohmelfs cluster transfer-leader 2
  pohmelfs cluster upgrade                        when every server runs the new program
  pohmelfs cluster label \"build farm\"

`pohmelfs init --join` adds or replaces a machine. Every command can be repeated: a change is not made twice.")]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// List the metadata servers with their roles, and the data servers with their disk usage
    #[command(after_help = "\
Examples:
  pohmelfs cluster members
  pohmelfs cluster members --json | jq -r '.members[] | select(.role == \"voter\") | .address'")]
    Members,
    /// Add a metadata server as a Raft learner: it receives the log, but does not vote
    #[command(after_help = "\
Examples:
  pohmelfs cluster add 4 host4:7000
  pohmelfs cluster add 4 host4:7000 --promote    also makes it a voter")]
    Add {
        /// Node id of the new server, never used before
        #[arg(value_name = "NODE")]
        node: u64,
        /// HOST:PORT where the other servers reach the new one
        #[arg(value_name = "ADDRESS")]
        address: String,
        /// Wait until the server has caught up, then make it a voter
        #[arg(long)]
        promote: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Make a learner a voter, once it has caught up
    #[command(after_help = "\
Examples:
  pohmelfs cluster promote 4
  pohmelfs cluster promote 4 --wait")]
    Promote {
        /// Node id or name of the learner
        #[arg(value_name = "NODE")]
        node: String,
        /// Wait until the learner has caught up
        #[arg(long = "wait")]
        waits: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move all blocks away from a data server, and remove it once it is empty
    #[command(after_help = "\
Examples:
  pohmelfs cluster drain data-2
  pohmelfs cluster drain 102 --no-wait
  pohmelfs cluster drain data-2 --cancel
  pohmelfs cluster drain data-2 --dir /mnt/disk3

The drain goes on if this command is interrupted.")]
    Drain {
        /// Node id or name of the data server
        #[arg(value_name = "NODE")]
        node: String,
        /// Only this directory of the data server: its blocks move to the server's other directories
        #[arg(long, value_name = "PATH")]
        dir: Option<String>,
        /// Cancel the drain: the server stays, and accepts blocks again
        #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
        cancel: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Remove a running or dead server permanently. A data server is drained first
    #[command(after_help = "\
Examples:
  pohmelfs cluster remove 5
  pohmelfs cluster remove data-2

The node id of a removed server is never used again.")]
    Remove {
        /// Node id or name of the server to remove
        #[arg(value_name = "NODE")]
        node: String,
        /// Only this directory of the data server: its blocks move to the server's other directories
        #[arg(long, value_name = "PATH")]
        dir: Option<String>,

        #[command(flatten)]
        waiting: Waiting,
    },
    /// Replace a running or dead server with a new one
    #[command(after_help = "\
Examples:
  pohmelfs cluster replace 3 4 host4:7000
  pohmelfs cluster replace data-2 data-5      data-5 runs already, and gets the blocks of data-2
  pohmelfs cluster replace data-2 /mnt/new --dir /mnt/old      `directories` must list both paths")]
    Replace {
        /// Node id or name of the server to remove
        #[arg(value_name = "OLD")]
        old: String,
        /// A node id that was never used (metadata server), a name (data server), or a path (with --dir)
        #[arg(value_name = "NEW")]
        new: String,
        /// HOST:PORT where the other servers reach the new one; not needed for a data server
        #[arg(value_name = "ADDRESS")]
        address: Option<String>,
        /// Only this directory of the data server OLD: its blocks move to the directory NEW
        #[arg(long, value_name = "PATH", conflicts_with = "address")]
        dir: Option<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Remove all servers of a running or dead machine, and wait until its blocks have moved away
    #[command(after_help = "\
Examples:
  pohmelfs cluster retire host4
  pohmelfs cluster retire host2 --successor host5 --no-wait

The blocks keep moving if this command is interrupted.")]
    Retire(hosts::RetireArgs),
    /// Put a machine into maintenance, so that its downtime starts no repair
    #[command(after_help = "\
Examples:
  pohmelfs cluster maintenance host2 --for 2h
  pohmelfs cluster maintenance host2 --cancel")]
    Maintenance(hosts::MaintenanceArgs),
    /// Run a command that restarts this machine's servers, as soon as their stop breaks nothing
    #[command(after_help = "\
Examples:
  pohmelfs cluster when-safe -- systemctl restart pohmelfs

Machines that do this at the same time take turns. A risk that the cluster cannot avoid, as with a single server, \
holds nothing up. The exit code is that of the command, or 1 if it was not run.")]
    WhenSafe(when_safe::WhenSafeArgs),
    /// Show or direct two sites, of which either may be lost
    Sites(sites::SitesArgs),
    /// Make another voter the leader
    #[command(after_help = "\
Examples:
  pohmelfs cluster transfer-leader      to the voter with the longest log
  pohmelfs cluster transfer-leader meta-2")]
    TransferLeader {
        /// Node id or name of the new leader
        #[arg(value_name = "NODE")]
        node: Option<String>,
    },
    /// Switch to the newest format level, once all metadata servers run the new program. This cannot be
    /// undone
    #[command(after_help = "\
Examples:
  pohmelfs cluster members            shows the program and levels of each server
  pohmelfs cluster upgrade

Before the switch, servers can go back to the older program. After it, a server whose program does not know the level \
neither starts nor joins.

A cluster below format level 8 serves no client until this command has run. A majority of the metadata servers is \
enough for that level.")]
    Upgrade,
    /// Accept metadata that went back to an older state, and lose the newer files
    #[command(after_help = "\
Examples:
  pohmelfs cluster accept-older-state

If the metadata servers run on older copies of their directories, the data servers only serve reads, and `pohmelfs \
status` says so. To keep the newer files, start the metadata servers with their newest directories instead.")]
    AcceptOlderState,
    /// Show or set the cluster's label, a name of your choice
    #[command(after_help = "\
Examples:
  pohmelfs cluster label
  pohmelfs cluster label \"build farm\"
  pohmelfs cluster label \"\"            removes it")]
    Label {
        /// The new label, at most 64 bytes
        #[arg(value_name = "LABEL")]
        label: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, Args)]
struct Wait {
    /// Timeout for a new server to catch up
    #[arg(long, default_value = "600", value_name = "SECONDS", value_parser = text::seconds)]
    timeout: Duration,
}

pub(super) async fn run(global: &Global, args: &ClusterArgs) -> Result<ExitCode, Failure> {
    let mut printer = Printer { operator: Operator::of(global)?, json: args.json };
    let operator = &mut printer.operator;
    let (outcome, wanted) = match &args.command {
        Command::Members => return operator.look().await.and_then(|status| printer.show_members(&status)),
        Command::Add { node, address, promote, wait } => {
            let node = NodeId(*node);
            let address = checked(address)?;
            let outcome = operator.add(node, address.clone(), promote.then(|| wait.timeout)).await?;
            let learner = MembersRequest::Add { node, address };
            (outcome, if *promote { MembersRequest::Promote { node } } else { learner })
        }
        Command::Promote { node, waits, wait } => {
            let node = node_of(&operator.look().await?, node)?;
            let outcome = operator.promote(node, waits.then(|| wait.timeout)).await?;
            (outcome, MembersRequest::Promote { node })
        }
        Command::Drain { node, dir: Some(path), waiting, .. }
        | Command::Remove { node, dir: Some(path), waiting }
        | Command::Replace { old: node, dir: Some(path), waiting, .. } => {
            let order = match &args.command {
                Command::Drain { cancel: true, .. } => DirectoryOrder::Keep,
                Command::Replace { new, .. } => DirectoryOrder::Replace(new.clone()),
                _ => DirectoryOrder::Drain,
            };
            let drain = directories::Drain { node, path, order, waiting: *waiting, json: args.json };
            return drain.run(global, operator).await;
        }
        Command::Drain { node, dir: None, cancel, waiting } => {
            let node = node_of(&operator.look().await?, node)?;
            return if *cancel {
                workers::tell(&operator.order(Order::Keep(node)).await?, "the server stays in use", args.json)
            } else {
                take_out(operator, node, Drain::default(), *waiting, args.json).await
            };
        }
        Command::Remove { node, dir: None, waiting } => return remove(printer, node, *waiting).await,
        Command::Replace { old, new, address, dir: None, waiting } => {
            let address = address.as_deref().map(checked).transpose()?;
            return replace(printer, old, new, address, *waiting).await;
        }
        Command::TransferLeader { node } => {
            let status = operator.look().await?;
            let node = node.as_ref().map(|node| node_of(&status, node)).transpose()?;
            let (request, outcome) = operator.transfer_leader(node).await?;
            (outcome, request)
        }
        Command::Retire(retire) => return retire.run(operator, args.json).await,
        Command::Maintenance(maintenance) => return maintenance.run(operator, args.json).await,
        Command::WhenSafe(restart) => return Box::pin(restart.run(global, operator)).await,
        Command::Sites(sites) => return Box::pin(sites.run(global, operator, args.json)).await,
        Command::AcceptOlderState => return older_state::accept(global, args.json).await,
        Command::Upgrade => return upgrade::run(printer).await,
        Command::Label { label: None } => {
            let label = operator.look().await?.label;
            print(&if printer.json { json!({ "label": label }).to_string() + "\n" } else { label + "\n" })?;
            return Ok(ExitCode::SUCCESS);
        }
        Command::Label { label: Some(label) } => return set_label(global, label).await,
    };
    printer.show_outcome(&outcome, &wanted).await
}

async fn set_label(global: &Global, label: &str) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let set = client.set_label(label).await;
    client.close().await;
    Ok(set.map(|_| ExitCode::SUCCESS)?)
}

async fn remove(mut printer: Printer, node: &str, waiting: Waiting) -> Result<ExitCode, Failure> {
    let operator = &mut printer.operator;
    let status = operator.look().await?;
    let node = node_of(&status, node)?;
    if data_servers::find(&status, node).is_some() {
        return take_out(operator, node, Drain { successor: None, gives_up: true }, waiting, printer.json)
            .await;
    }
    let outcome = operator.remove(node).await?;
    printer.show_outcome(&outcome, &MembersRequest::Remove { node }).await
}

async fn replace(
    mut printer: Printer,
    old: &str,
    new: &str,
    address: Option<NodeAddress>,
    waiting: Waiting,
) -> Result<ExitCode, Failure> {
    let operator = &mut printer.operator;
    let status = operator.look().await?;
    let old = node_of(&status, old)?;
    let new = node_of(&status, new)?;
    if data_servers::find(&status, old).is_some() {
        if let Some((server, address)) = data_servers::find(&status, new).zip(address)
            && server.address != address.0
        {
            let reason = format!("data server {} is at {}, not at {address}", server.name, server.address);
            return workers::refuse(&reason, printer.json);
        }
        return take_out(
            operator,
            old,
            Drain { successor: Some(new), gives_up: true },
            waiting,
            printer.json,
        )
        .await;
    }
    let address = address.ok_or_else(|| {
        Failure::usage(format!(
            "node {old} is not a data server, and a new metadata server needs its ADDRESS"
        ))
    })?;
    let outcome =
        operator.replace(old, new, address.clone(), waiting.timeout.unwrap_or(CATCH_UP_MAX)).await?;
    if outcome == Err(Refusal::Removed { node: old }) {
        return Err(Failure::new(format!(
            "metadata server {old} was already removed, so there is nothing to replace: add the new server with `pohmelfs cluster add {new} {address} --promote`"
        )));
    }
    printer.show_outcome(&outcome, &MembersRequest::Replace { old, new }).await
}

fn checked(address: &str) -> Result<NodeAddress, Failure> {
    config::check_address("ADDRESS", address, false).map_err(Failure::usage)?;
    Ok(NodeAddress(address.to_owned()))
}

struct Printer {
    operator: Operator,
    json: bool,
}

impl Printer {
    async fn show_outcome(
        &mut self,
        outcome: &Outcome,
        wanted: &MembersRequest,
    ) -> Result<ExitCode, Failure> {
        let word = match outcome {
            Ok(MembersOutcome::Done) => "done",
            Ok(MembersOutcome::Already) => "already so",
            Err(refusal) => {
                let reason = explained(refusal, wanted, self.operator.look().await.ok().as_ref());
                return workers::refuse(&reason, self.json);
            }
        };
        // Read the list of members until it shows the change: the server that sends the list may learn of the
        // change a moment later than the leader. The change has succeeded even if the list cannot be read.
        let mut members = self.operator.look().await;
        for _ in 0..LOOKS_MAX {
            if members.as_ref().is_ok_and(|status| shows(status, wanted)) {
                break;
            }
            runtime::sleep(PAUSE).await;
            members = self.operator.look().await;
        }
        match (self.json, members) {
            (true, Ok(status)) => {
                let mut value = members_json(&status);
                value["outcome"] = json!(word);
                print(&(value.to_string() + "\n"))?;
            }
            (true, Err(_)) => print(&(json!({ "outcome": word }).to_string() + "\n"))?,
            (false, Ok(status))
                if matches!((outcome, wanted), (Ok(MembersOutcome::Already), MembersRequest::RaiseLevel)) =>
            {
                let list = render(&status, terminal_width());
                print(&format!("the cluster stays at format level {}\n\n{list}", status.level))?;
            }
            (false, Ok(status)) => print(&format!("{word}\n\n{}", render(&status, terminal_width())))?,
            (false, Err(_)) => print(&format!("{word}\n"))?,
        }
        Ok(ExitCode::SUCCESS)
    }

    fn show_members(&self, status: &ClusterStatus) -> Result<ExitCode, Failure> {
        let text = if self.json {
            serde_json::to_string_pretty(&members_json(status)).map_err(Failure::new)? + "\n"
        } else {
            render(status, terminal_width())
        };
        print(&text)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// The text of a refusal. If the refusal names an unknown node, adds advice that fits the node and the
/// command.
fn explained(refusal: &Refusal, wanted: &MembersRequest, status: Option<&ClusterStatus>) -> String {
    let Refusal::Unknown { node } = refusal else { return refusal.to_string() };
    if let Some(server) = status.and_then(|status| status.data.iter().find(|d| d.node == *node)) {
        return format!(
            "node {node} is data server {}, and this command is for metadata servers. A data server joins when it is \
             started, and leaves with `pohmelfs cluster drain`",
            server.name
        );
    }
    match wanted {
        MembersRequest::Promote { .. } => {
            format!("{refusal}; `pohmelfs cluster add {node} HOST:PORT` adds it")
        }
        _ => refusal.to_string(),
    }
}

/// Whether the list of members shows the change.
fn shows(status: &ClusterStatus, wanted: &MembersRequest) -> bool {
    let role = |node: NodeId| {
        let member = status.meta.iter().find(|m| m.node == node);
        member.map(|member| member.role).unwrap_or_default()
    };
    match *wanted {
        MembersRequest::Add { node, .. } => role(node) != MemberRole::Unknown,
        MembersRequest::Promote { node } => !status.is_changing && role(node) == MemberRole::Voter,
        MembersRequest::Remove { node } => status.removed.contains(&node),
        MembersRequest::Replace { old, new } => {
            status.removed.contains(&old) && role(new) == MemberRole::Voter
        }
        MembersRequest::RaiseLevel => status.level >= status.level_possible.unwrap_or(Level::SERVED.0),
        MembersRequest::TransferLeader { from, to } => {
            status.leader.is_some_and(|leader| to.map_or(leader != from, |to| leader == to))
        }
    }
}

fn members_json(status: &ClusterStatus) -> serde_json::Value {
    json!({
        "cluster": status.cluster,
        "leader": status.leader,
        "term": status.term,
        "is_changing": status.is_changing,
        "members": status.meta,
        "data": status.data,
        "removed": status.removed,
        "warning": status.warning,
        "level": status.level,
        "level_possible": status.level_possible,
        "level_note": status.level_note,
    })
}

fn render(status: &ClusterStatus, width: Option<u16>) -> String {
    let header = ["meta", "node", "role", "state", "address", "program", "levels", "log", "lag"];
    let rows = status.meta.iter().map(|m| {
        let mut row = who(m, width.is_some());
        let levels = m.levels.map(|levels| format!("{} to {}", levels.first, levels.last));
        row.extend([program(&m.version), known(levels), known(m.last_log), known(m.lag)]);
        row
    });
    let table = table(&header, rows, &["log", "levels", "program", "lag"], width);
    let mut text = format!("{table}\n{}format level {}\n", data_servers::render(status, width), status.level);
    if let Some(note) = &status.level_note {
        text += &format!("\n{note}\n");
    }
    if status.is_changing {
        text += "\na change of the voters is in progress\n";
    }
    if !status.removed.is_empty() {
        let ids: Vec<String> = status.removed.iter().map(ToString::to_string).collect();
        text += &format!("\nids of removed servers, never used again: {}\n", ids.join(", "));
    }
    if let Some(warning) = &status.warning {
        text += &format!("\nwarning: {warning}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::states::RaftState;
    use crate::wire::status::{DataNodeStatus, MetaNodeStatus};

    #[test]
    fn members_are_listed_with_role_lag_and_warnings() {
        let line = |i: u64, role| MetaNodeStatus {
            node: NodeId(i),
            name: format!("meta-{i}"),
            role,
            reachable: i != 2,
            raft_state: RaftState::Follower,
            lag: (i == 4).then_some(123),
            ..MetaNodeStatus::default()
        };
        let status = ClusterStatus {
            meta: vec![line(1, MemberRole::Voter), line(2, MemberRole::Voter), line(4, MemberRole::Learner)],
            removed: vec![NodeId(3)],
            is_changing: true,
            warning: Some("2 voters survive 0 failures".into()),
            ..ClusterStatus::default()
        };
        let page = render(&status, None);
        for word in
            ["learner", "unreachable", "123", "never used again: 3", "in progress", "warning: 2 voters"]
        {
            assert!(page.contains(word), "{word} is missing in:\n{page}");
        }
        let shown = |wanted| shows(&status, &wanted);
        assert!(shown(MembersRequest::Remove { node: NodeId(3) }));
        assert!(!shown(MembersRequest::Promote { node: NodeId(4) }), "the change is still in progress");
        assert!(!shown(MembersRequest::Add { node: NodeId(5), address: NodeAddress::default() }));
        let value = members_json(&status);
        assert_eq!((&value["members"][2]["role"], &value["removed"][0]), (&json!("learner"), &json!(3)));
    }

    /// The advice in a refusal fits the command and the role of the server. For a data server, the advice
    /// never suggests `pohmelfs cluster add`.
    #[test]
    fn advice_fits_the_command_and_the_server() {
        let data = DataNodeStatus { node: NodeId(101), name: "data-1".into(), ..DataNodeStatus::default() };
        let status = ClusterStatus { data: vec![data], ..ClusterStatus::default() };
        let told = |node, wanted| explained(&Refusal::Unknown { node }, &wanted, Some(&status));
        let told_of_data = told(NodeId(101), MembersRequest::Promote { node: NodeId(101) });
        assert!(told_of_data.contains("data-1") && !told_of_data.contains("cluster add"), "{told_of_data}");
        assert!(!told(NodeId(7), MembersRequest::Remove { node: NodeId(7) }).contains("cluster add"));
        assert!(told(NodeId(7), MembersRequest::Promote { node: NodeId(7) }).contains("cluster add 7"));
    }
}
