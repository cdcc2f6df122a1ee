//! `pohmelfs health ADDRESS`: asks a server whether it is ready. For container health checks and scripts.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::{Failure, margin, text};
use crate::wire::status::{ClusterStatus, ServerRole, ServerStatus};
use crate::{config, http};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs health host1:7010
  pohmelfs health --alive host1:7010
  pohmelfs health --margin host1:7050
  pohmelfs health --json host1:7010 | jq -r .reason")]
pub(super) struct HealthArgs {
    /// The server's HTTP address, HOST:PORT. After `init`, the port is 7010 for metadata and 7050 for data
    address: String,
    /// Timeout in milliseconds
    #[arg(long, default_value = "3000", value_name = "MS", value_parser = text::milliseconds)]
    timeout_ms: Duration,
    /// Ask only whether the process is alive
    #[arg(long)]
    alive: bool,
    /// Ask also whether the server has caught up, and any one server of its kind may stop now
    #[arg(long, conflicts_with = "alive")]
    margin: bool,
    /// Print JSON: address, ok, and the reason if not ok
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: &HealthArgs) -> Result<ExitCode, Failure> {
    config::check_address("address", &args.address, false).map_err(Failure::usage)?;
    let target = if args.alive { "/healthz" } else { "/readyz" };
    let answered = http::get(&args.address, target, args.timeout_ms).await;
    let reason = match &answered {
        Ok((200, _)) if args.margin => lack_of_margin(args).await.unwrap_or_else(Some),
        Ok((200, _)) => None,
        Ok((status, body)) => Some(reason(*status, body)),
        Err(error) => Some(error.to_string()),
    };
    if args.json {
        let told = json!({ "address": args.address, "ok": reason.is_none(), "reason": reason });
        let code = if reason.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        return text::end(text::print(&format!("{told}\n")), code);
    }
    answered.map_err(Failure::new)?;
    match reason {
        None => {
            text::print(if args.alive { "alive\n" } else { "ready\n" })?;
            Ok(ExitCode::SUCCESS)
        }
        Some(reason) => Err(Failure::new(format!("{} is not ready: {reason}", args.address))),
    }
}

/// An upgrade that stops the next server as soon as this one is ready does not say which server that is.
async fn lack_of_margin(args: &HealthArgs) -> Result<Option<String>, String> {
    let own: ServerStatus = document(args, "/status").await?;
    let cluster: ClusterStatus = document(args, "/cluster").await?;
    let peers = match own.role {
        ServerRole::Meta => Vec::from_iter(cluster.meta.iter().map(|server| (server.node, &server.name))),
        ServerRole::Data => cluster.data.iter().map(|server| (server.node, &server.name)).collect(),
    };
    let needed = peers.into_iter().find_map(|(node, name)| {
        margin::objection_to_stop(&cluster, &[node]).map(|why| format!("{name} must keep running: {why}"))
    });
    Ok(margin::arrears(&cluster, own.node).or(needed))
}

async fn document<T: serde::de::DeserializeOwned>(args: &HealthArgs, target: &str) -> Result<T, String> {
    match http::get(&args.address, target, args.timeout_ms).await.map_err(|error| error.to_string())? {
        (200, body) => serde_json::from_slice(&body).map_err(|error| error.to_string()),
        (status, body) => Err(reason(status, &body)),
    }
}

/// The reason that a server gives for not being ready.
pub(super) fn reason(status: u16, body: &[u8]) -> String {
    serde_json::from_slice::<serde_json::Value>(body)
        .ok()
        .and_then(|v| v.get("reason").or(v.get("error")).and_then(|r| r.as_str().map(str::to_owned)))
        .unwrap_or_else(|| format!("HTTP status {status}"))
}
