//! `pohmelfs csi`: the three programs that the Helm chart runs for the volumes of Kubernetes.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use pohmelfs_csi::{Controller, NodeService, Plugin, prepare_mount_point};

use super::connect::connect;
use super::signals::Stop;
use super::{Failure, Global, logging, run_to_end, runtime};
use crate::client::ClientOptions;
use crate::types::Cred;

/// How long the driver waits for a cluster that starts later. A pod that ended instead would be restarted
/// with pauses of up to five minutes.
const CLUSTER_WAIT: Duration = Duration::from_hours(24);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs csi controller --socket /run/csi/csi.sock

The Helm chart in packaging/helm runs these commands.")]
pub(super) struct CsiArgs {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Create, expand, clone and delete volumes and their snapshots; needs an admin's key
    #[command(after_help = "Examples:\n  pohmelfs csi controller --socket /run/csi/csi.sock --root /volumes")]
    Controller(Driver),
    /// Bind volumes from this node's mount into pods
    #[command(
        after_help = "Examples:\n  pohmelfs csi node --socket /run/csi/csi.sock --name node1 --mount /mnt/csi"
    )]
    Node {
        #[command(flatten)]
        driver: Driver,
        /// The name of this node in Kubernetes
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        name: String,
        /// A mount of the whole cluster
        #[arg(long, value_name = "DIR")]
        mount: PathBuf,
    },
    /// Run this node's mount in the foreground, replacing a dead one if necessary
    #[command(after_help = "Examples:\n  pohmelfs csi mount /mnt/csi -o memory=1G")]
    Mount {
        /// The mount point; created if missing
        dir: PathBuf,
        /// As for `pohmelfs mount`
        #[arg(long, short)]
        options: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct Driver {
    /// The Unix socket to listen on
    #[arg(long, value_name = "FILE")]
    socket: String,
    /// The cluster directory that contains the volumes
    #[arg(long, value_name = "PATH", default_value = "/volumes")]
    root: PathBuf,
    /// The provisioner name for storage classes
    #[arg(long, value_name = "NAME", default_value = "csi.pohmelfs", value_parser = NonEmptyStringValueParser::new())]
    driver_name: String,
}

pub(super) fn run(global: &Global, args: CsiArgs) -> Result<ExitCode, Failure> {
    let (node, driver) = match args.part {
        Part::Controller(driver) => (None, driver),
        Part::Node { driver, name, mount } => (Some(NodeService::new(name, mount, &driver.root)), driver),
        Part::Mount { dir, options } => return Err(mount(global, &dir, &options)),
    };
    logging::start(global, "info").map_err(Failure::usage)?;
    run_to_end(runtime(global)?, Box::pin(serve(global, driver, node)))
}

/// Serves the node service, or else the controller.
async fn serve(global: &Global, driver: Driver, node: Option<NodeService>) -> Result<ExitCode, Failure> {
    let mut stop = Stop::listen()?;
    let options = ClientOptions { connect_timeout: CLUSTER_WAIT, ..ClientOptions::default() };
    let client = match node {
        Some(_) => None,
        None => tokio::select! {
            () = stop.asked() => return Ok(ExitCode::SUCCESS),
            client = Box::pin(connect(global, options)) => Some(client?),
        },
    };
    let controller =
        client.as_ref().map(|client| Controller::new(client.with_cred(Cred::root()), &driver.root));
    let socket = driver.socket.trim_start_matches("unix://");
    // Kubernetes repeats the calls that a stop cuts off.
    let ended = tokio::select! {
        () = stop.asked() => Ok(ExitCode::SUCCESS),
        served = Plugin::new(driver.driver_name, controller, node).serve(Path::new(socket)) => {
            let Err(error) = served;
            Err(Failure::new(format!("cannot listen on {socket}: {error}")))
        }
    };
    if let Some(client) = client {
        client.close().await;
    }
    ended
}

/// Becomes `pohmelfs mount`. The image has no shell that could prepare the directory.
fn mount(global: &Global, dir: &Path, options: &[String]) -> Failure {
    let error = prepare_mount_point(dir).and_then(|()| std::env::current_exe()).map_or_else(
        |error| error,
        |program| {
            let mut command = Command::new(program);
            let own = format!("separate,connect_timeout={}", CLUSTER_WAIT.as_secs());
            command.args(["mount", "--foreground", "-o", &own, "-o", &options.join(",")]);
            command.arg(format!("--log-format={:?}", global.log_format)).arg("--").arg(dir);
            command.envs(global.cluster.iter().map(|servers| ("POHMELFS_CLUSTER", servers)));
            command.envs(global.key_file.iter().map(|file| ("POHMELFS_KEY", file)));
            command.envs(global.threads.map(|count| ("POHMELFS_THREADS", count.to_string())));
            command.envs(global.log.iter().map(|filter| ("POHMELFS_LOG", filter))).exec()
        },
    );
    Failure::new(format!("cannot mount on {}: {error}", dir.display()))
}
