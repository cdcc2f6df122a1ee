//! The S3 gateway as a child process of `serve` or `try`.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Parser;

use super::process::ServerProcess;
use crate::cli::keys::s3::exports;
use crate::cli::s3::S3Args;
use crate::cli::{Failure, Global};
use crate::client::{Client, ClientOptions};
use crate::config::{Part, Server, Source, load_s3};
use crate::s3::new_access_key;
use crate::types::NodeAddress;
use crate::types::objects::AccessKeyUpdate;

/// The keys and values of `[s3]`.
pub(super) type GatewaySettings = BTreeMap<String, String>;

/// Reads and checks `[s3]`, if the configuration has it.
pub(super) fn settings(file: &Path, set: &[(String, String)]) -> Result<Option<GatewaySettings>, Failure> {
    // A pipe has been read to its end already.
    let source = Source {
        flags: set.to_vec(),
        file: file.is_file().then(|| file.to_owned()),
        ..Source::file_and_env(file)
    };
    let wrong = |why: &str| Failure::usage(format!("{} has a mistake in [s3]: {why}", file.display()));
    let Some(settings) = load_s3(&source).map_err(|error| wrong(&error.to_string()))? else {
        return Ok(None);
    };
    match S3Args::try_parse_from(words(&settings)) {
        Ok(_) => Ok(Some(settings)),
        Err(error) => Err(wrong(
            error.to_string().trim_start_matches("error: ").split("\n\n").next().unwrap_or_default(),
        )),
    }
}

/// Fails if the gateway would refuse to start. `serve` does not ask, because the servers must start anyway.
pub(super) fn check(settings: &GatewaySettings) -> Result<(), Failure> {
    S3Args::try_parse_from(words(settings)).map_err(Failure::usage)?.require_tls()
}

fn words(settings: &GatewaySettings) -> impl Iterator<Item = String> {
    let flags = settings.iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-")));
    std::iter::once("s3".to_owned()).chain(flags)
}

/// A gateway with the key of the server `beside`.
pub(super) fn process(
    global: &Global,
    settings: &GatewaySettings,
    beside: Server,
    cluster: &[String],
) -> ServerProcess {
    let key_file = beside.key_file.clone();
    let listen = settings.get("listen").cloned().unwrap_or_default();
    // Like a data server, it stops before the metadata servers.
    let server = Server {
        part: Part::Data,
        name: "s3".to_owned(),
        address: NodeAddress(listen.clone()),
        http_listen: listen,
        directories: Vec::new(),
        ..beside
    };
    let mut process = ServerProcess::without_arguments(global, server);
    process
        .command
        .args(words(settings))
        .env("POHMELFS_CLUSTER", cluster.join(","))
        .env("POHMELFS_KEY", key_file);
    process
}

/// How to use the gateway of `try`. Makes an access key for the calling user, unless the cluster has it.
pub(super) async fn welcome(client: &Client, listen: &str) -> Result<String, Failure> {
    const NAME: &str = "try";
    let key = match client.access_keys().await?.into_iter().find(|key| key.name == NAME) {
        Some(key) => key,
        None => {
            let user = ClientOptions::of_process().cred;
            let key = new_access_key(NAME.to_owned(), user.uid, user.gid);
            client.change_access_keys(AccessKeyUpdate::Add(Box::new(key.clone()))).await?;
            key
        }
    };
    Ok(format!(
        "Use it over S3:\n  export AWS_ENDPOINT_URL=http://{listen} AWS_REGION=us-east-1\n  {}\n  aws s3 mb s3://photos\n\n",
        exports(&key)
    ))
}
