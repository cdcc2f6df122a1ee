//! `pohmelfs cluster accept-older-state`: lets the data servers go on with metadata that went back.
//!
//! Holds: each data server decides and remembers by itself, so the command fails unless all have answered.

use std::process::ExitCode;
use std::time::Duration;

use futures::future::join_all;

use super::super::connect::connect;
use super::super::{Failure, Global};
use super::workers::{refuse, tell};
use crate::client::ClientOptions;
use crate::types::NodeState;
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::recovery::Ordered;

/// Longest wait for an answer: the server commits a command, and writes into each of its directories.
const ANSWER_MAX: Duration = Duration::from_secs(30);

pub(super) async fn accept(global: &Global, json: bool) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let map = client.map();
    let servers = Vec::from_iter(map.data.values().filter(|server| server.state != NodeState::Removed));
    let request = DataRequest::AcceptState;
    let answers =
        join_all(servers.iter().map(|server| client.ask_data(server.node, &request, ANSWER_MAX))).await;
    client.close().await;
    let mut count = 0;
    let mut failed = Vec::new();
    for (server, answer) in servers.iter().zip(answers) {
        match answer {
            Ok(DataReply::StateAccepted(was_older)) => count += usize::from(was_older),
            Ok(other) => failed.push(format!("{} (unexpected answer {other:?})", server.name)),
            Err(error) if error.denial().is_some() => return refuse(&error.to_string(), json),
            Err(error) => failed.push(format!("{} ({error})", server.name)),
        }
    }
    if !failed.is_empty() {
        let failed = failed.join(", ");
        return refuse(
            &format!(
                "{count} data servers have accepted the state; repeat the command when these answer: {failed}"
            ),
            json,
        );
    }
    if count == 0 {
        return tell(&Ordered::Already, "no data server has seen a newer state", json);
    }
    let effect = "the blocks of newer files are quarantined for a day, or until their space is needed. Restart all \
                  mounts, and run `pohmelfs check`";
    tell(&Ordered::Done, effect, json)
}
