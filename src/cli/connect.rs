//! Connects a command to the servers of `--cluster`, with the rights of the calling process.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;

use super::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::config::units;
use crate::runtime;

/// After this long without an answer, the command tells a person at a terminal what it waits for. Elections
/// take less time.
const QUIET: Duration = Duration::from_secs(2);

// A doc comment here would become the help text of the commands that have this flag.
#[derive(Clone, Copy, Debug, Args)]
pub struct RateLimit {
    /// Copy at most this much per second, such as 10M or 100Mbit. All files share the limit
    #[arg(long, value_name = "RATE", value_parser = units::rate, allow_hyphen_values = true)]
    limit: Option<u64>,
}

impl RateLimit {
    pub(super) const NONE: Self = Self { limit: None };

    /// For a command that reads more than it sends.
    pub(super) fn apply_to_sending(self, client: &Client) {
        if let Some(rate) = self.limit {
            client.limit_sending_rate(rate);
        }
    }

    pub(super) fn apply(self, client: &Client) {
        if let Some(rate) = self.limit {
            client.limit_rate(rate);
        }
    }
}

/// Connects with `options`, but uses the label and the rights of this process instead of those in `options`.
pub(super) async fn connect(global: &Global, options: ClientOptions) -> Result<Client, Failure> {
    let ClientOptions { label, cred, .. } = ClientOptions::of_process();
    open(global, ClientOptions { label, cred, ..options }).await
}

/// As [`connect`], for a command that keeps running. `pohmelfs clients` shows its `role`.
pub(super) async fn connect_as(
    global: &Global,
    role: &str,
    options: ClientOptions,
) -> Result<Client, Failure> {
    let options = ClientOptions { cred: ClientOptions::of_process().cred, ..options };
    open(global, options.of_program(&format!("pohmelfs {role}"))).await
}

async fn open(global: &Global, options: ClientOptions) -> Result<Client, Failure> {
    let servers = global.servers()?;
    let mut connecting = std::pin::pin!(Client::connect_with_key(&servers, options, global.key()?));
    // Nothing is lost when the sleep ends first: `connecting` is awaited again below.
    tokio::select! {
        connected = &mut connecting => return in_site(global, connected?).await,
        () = runtime::sleep(QUIET) => {}
    }
    if std::io::stderr().is_terminal() {
        let list: Vec<&str> = servers.iter().map(|server| server.0.as_str()).collect();
        text::note(&format!("pohmelfs: waiting for an answer from {}\n", list.join(", ")));
    }
    in_site(global, connecting.await?).await
}

/// Tells a new client the site of `--site`.
pub(super) async fn in_site(global: &Global, client: Client) -> Result<Client, Failure> {
    if let Some(site) = &global.own_site
        && let Err(error) = client.set_site(site)
    {
        client.close().await;
        return Err(error.into());
    }
    Ok(client)
}
