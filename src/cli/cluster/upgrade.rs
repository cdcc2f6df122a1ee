//! `pohmelfs cluster upgrade`: names the programs of other releases, raises the format level, and says what
//! is left.
//!
//! Not here: which level the leader chooses (`meta/membership/levels.rs`).

use std::process::ExitCode;

use super::Printer;
use super::operator::Operator;
use crate::cli::{Failure, text};
use crate::types::Level;
use crate::wire::members::{MembersOutcome, MembersRequest};
use crate::wire::message::{MetaRequest, Topic};
use crate::wire::status::{Activity, ClusterStatus, MetaNodeStatus, report_in};

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) async fn run(mut printer: Printer) -> Result<ExitCode, Failure> {
    let before = printer.operator.look().await?;
    name_other_programs(&mut printer.operator, &before).await;
    let mut outcome = printer.operator.change(&MembersRequest::RaiseLevel).await?;
    // If the answer to a raise was lost, the repeated request is about the next level.
    if outcome.is_err() && printer.operator.look().await.is_ok_and(|now| now.level > before.level) {
        outcome = Ok(MembersOutcome::Done);
    }
    let code = printer.show_outcome(&outcome, &MembersRequest::RaiseLevel).await?;
    if outcome.is_ok()
        && let Ok(after) = printer.operator.look().await
        && let Some(left) = what_is_left(&after)
    {
        text::complain(&left);
    }
    Ok(code)
}

/// Prints to standard error. Such programs go on, so nothing here stops the upgrade.
async fn name_other_programs(operator: &mut Operator, status: &ClusterStatus) {
    let mut lines = other_servers(status);
    match other_clients(operator).await {
        Ok(clients) => lines.extend(clients),
        Err(error) => text::complain(&format!("cannot tell which clients run another program: {error}")),
    }
    if lines.is_empty() {
        return;
    }
    let list = String::from_iter(lines.iter().map(|line| format!("  {}\n", text::shown(line.as_bytes()))));
    text::note(&format!(
        "pohmelfs: these run another program than {VERSION}. A metadata server keeps the cluster at a level that \
         it knows. Data servers and clients go on at a higher one, but a mount gets no new delegation until it \
         is upgraded:\n{list}"
    ));
}

/// A server that does not answer has no version.
fn other_servers(status: &ClusterStatus) -> Vec<String> {
    let meta = status.meta.iter().map(|server| ("metadata server", &server.name, &server.version));
    let data = status.data.iter().map(|server| ("data server", &server.name, &server.version));
    let others = meta.chain(data).filter(|(.., version)| !version.is_empty() && *version != VERSION);
    others.map(|(kind, name, version)| format!("{kind} {name}, {version}")).collect()
}

async fn other_clients(operator: &mut Operator) -> Result<Vec<String>, Failure> {
    let reply = operator.send(&MetaRequest::Show(Topic::Activity)).await?;
    let report = report_in(reply).map_err(Failure::new)?;
    let activity: Activity = serde_json::from_str(&report).map_err(Failure::new)?;
    let others =
        activity.clients.iter().filter(|client| client.connection_count > 0 && client.version != VERSION);
    let lines =
        others.map(|client| format!("client {} at {}, {}", client.name, client.address, client.version));
    let more = activity.more.then(|| "perhaps some of the clients that the servers do not list".to_owned());
    Ok(lines.chain(more).collect())
}

/// Names the metadata servers that keep the cluster below the newest level of this program.
fn what_is_left(status: &ClusterStatus) -> Option<String> {
    let newest = Level::NEWEST.0;
    if status.level >= newest {
        return None;
    }
    let obstacle = |server: &MetaNodeStatus| match server.levels {
        None => Some(format!("{} does not answer, or is too old", server.name)),
        Some(known) if known.last < newest => Some(format!("{} runs {}", server.name, server.version)),
        Some(_) => None,
    };
    let obstacles = Vec::from_iter(status.meta.iter().filter_map(obstacle));
    let reached = format!("the cluster works at format level {}", status.level);
    if obstacles.is_empty() {
        return Some(format!("{reached}: repeat this command for level {newest}"));
    }
    Some(format!(
        "{reached}. Level {newest} needs all metadata servers, but {}: start {VERSION} there or remove the server, \
         and repeat this command",
        obstacles.join("; ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::{DataNodeStatus, LevelsStatus};

    fn server(name: &str, program: Option<(&str, u16)>) -> MetaNodeStatus {
        MetaNodeStatus {
            name: name.into(),
            version: program.map(|(version, _)| version.into()).unwrap_or_default(),
            levels: program.map(|(_, last)| LevelsStatus { first: 1, last }),
            ..MetaNodeStatus::default()
        }
    }

    #[test]
    fn servers_of_other_programs_and_silent_ones_are_named() {
        let ours = Some((VERSION, Level::NEWEST.0));
        let status = ClusterStatus {
            level: 8,
            meta: vec![server("meta-1", ours), server("meta-2", Some(("0.7.0", 8))), server("meta-3", None)],
            data: vec![DataNodeStatus {
                name: "data-1".into(),
                version: "0.7.0".into(),
                ..Default::default()
            }],
            ..ClusterStatus::default()
        };
        assert_eq!(other_servers(&status), ["metadata server meta-2, 0.7.0", "data server data-1, 0.7.0"]);
        let left = what_is_left(&status).unwrap();
        assert!(
            left.contains("level 8") && left.contains("meta-2 runs 0.7.0; meta-3 does not answer"),
            "{left}"
        );
        assert!(!left.contains("meta-1"), "{left}");
        assert_eq!(what_is_left(&ClusterStatus { level: Level::NEWEST.0, ..status }), None);
    }
}
