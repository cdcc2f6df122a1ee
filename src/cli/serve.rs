//! Runs one server until a signal or a failure ends it.
//!
//! Holds: HTTP answers from the start, and `/readyz` says what the server still waits for. SIGTERM and SIGINT
//! stop the server gracefully within a bounded time; a second signal ends it at once. A server that cannot go
//! on ends the process with exit code 1.

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::keys::own::of_server;
use super::roles::{self, RunningServer};
use super::signals::Stop;
use super::{Failure, Global, ServeArgs, logging, text, threads};
use crate::config::{self, Source};
use crate::http::{HttpOptions, HttpServer};
use crate::meta::keyless;
use crate::runtime::disk::RealDisk;
#[cfg(any(debug_assertions, feature = "simulation"))]
use crate::types::Level;
use crate::types::{LevelRange, NodeId};
use crate::wire::message::Topic;
use crate::wire::status::{ClusterStatus, PathStatus, ServerRole, ServerStatus, StatusError, StatusSource};
#[cfg(any(debug_assertions, feature = "simulation"))]
use crate::wire::{Program, VersionRange};

/// How long threads may take to end after the server has stopped.
const THREADS_END_MAX: Duration = Duration::from_secs(2);
/// Error code of a server that is still starting.
const STARTING: u16 = 3900;

/// Loads the server's key, and calls [`serve`]. This is a macro because the configurations of the two roles
/// are different types, whose fields have the same names.
macro_rules! serve_as {
    ($role:expr, $start:path, $config:ident, $global:ident, $args:ident) => {{
        let identity = ServerStatus {
            role: $role,
            node: $config.node_id(),
            name: $config.name.clone(),
            address: $config.address().0,
            http: $config.http_address().0,
            ..starting()
        };
        let key = of_server(&$config.key_file, $config.allow_keyless)?;
        let listen = $config.http_listen.clone();
        let http = HttpOptions { listen, lists_files: $config.http_files, key: key.clone() };
        serve($global, $args, identity, &http, || $start($config, key))
    }};
}

pub(super) fn meta(global: &Global, args: &ServeArgs) -> Result<ExitCode, Failure> {
    start_log(global)?;
    let config = config::load_meta(&source(args)).map_err(Failure::usage)?;
    #[cfg(any(debug_assertions, feature = "simulation"))]
    let config = pretend(config)?;
    let founding = config::Founding::load(&source(args)).map_err(Failure::usage)?;
    keyless::admit(&RealDisk, &config).map_err(Failure::usage)?;
    let start = move |config, key| roles::start_meta(config, args.config.clone(), founding, key);
    serve_as!(ServerRole::Meta, start, config, global, args)
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct DataArgs {
    #[command(flatten)]
    args: ServeArgs,
    /// Run the data server of the machine's fast disks
    #[arg(long)]
    fast: bool,
}

pub(super) fn data(global: &Global, DataArgs { args, fast }: &DataArgs) -> Result<ExitCode, Failure> {
    start_log(global)?;
    let (first, second) = config::fast::load_both(&source(args)).map_err(Failure::usage)?;
    if second.is_some() {
        config::resources::share_with_data_server(*fast);
    }
    let config = match second {
        _ if !fast => first,
        Some(second) => second.map_err(Failure::usage)?,
        None => return Err(Failure::usage(format!("{} has no part [fast]", args.config.display()))),
    };
    let founding = config::Founding::load(&source(args)).map_err(Failure::usage)?;
    let start = move |config, key| roles::start_data(config, args.config.clone(), founding, key);
    serve_as!(ServerRole::Data, start, config, global, args)
}

/// For tests of mixed clusters: with `POHMELFS_PRETEND=VERSION,LEVEL-LEVEL,PROTOCOL-PROTOCOL` a metadata
/// server claims to be another program, and does only what that program could do. Release builds ignore the
/// variable.
#[cfg(any(debug_assertions, feature = "simulation"))]
fn pretend(mut config: config::MetaConfig) -> Result<config::MetaConfig, Failure> {
    let Ok(text) = std::env::var("POHMELFS_PRETEND") else { return Ok(config) };
    let wrong = || Failure::usage(format!("POHMELFS_PRETEND={text}: give VERSION,FIRST-LAST,FIRST-LAST"));
    let range = |part: &str| {
        let (first, last) = part.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    let [version, levels, protocol] = *text.split(',').collect::<Vec<_>>() else { return Err(wrong()) };
    let levels = range(levels).ok_or_else(wrong)?;
    let (first, last) = range(protocol).ok_or_else(wrong)?;
    let levels = LevelRange { first: Level(levels.0), last: Level(levels.1) };
    config.program = Program { version: version.to_owned(), levels };
    config.versions = VersionRange { first, last };
    logs::warn!(program = %config.program, protocol = %config.versions, "this server pretends to be another program");
    Ok(config)
}

/// Starts the log. Call this before the configuration is read. The code that reads the configuration needs
/// the log: it warns of each environment variable that matches no configuration key.
fn start_log(global: &Global) -> Result<(), Failure> {
    logging::start(global, "info").map_err(Failure::usage)
}

fn source(args: &ServeArgs) -> Source {
    Source { flags: args.set.clone(), ..Source::file_and_env(&args.config) }
}

fn starting() -> ServerStatus {
    ServerStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        levels: LevelRange::OURS.into(),
        node: NodeId(0),
        reason: "starting: the server opens its directories".to_owned(),
        ..ServerStatus::default()
    }
}

type Started = BoxFuture<'static, Result<Box<dyn RunningServer>, String>>;

fn serve(
    global: &Global,
    args: &ServeArgs,
    identity: ServerStatus,
    http: &HttpOptions,
    start: impl FnOnce() -> Started,
) -> Result<ExitCode, Failure> {
    if args.check {
        text::print(&format!("{}: fine\n", args.config.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(parent) = args.parent {
        super::machine::end_with(parent)?;
    }
    logging::raise_file_limit();
    let config: &Path = &args.config;
    let role = identity.role;
    let name = identity.name.clone();
    logs::info!(%role, %name, version = %identity.version, config = %config.display(), "server starts");
    let runtimes = threads::ServerRuntimes::start(global, role)?;
    let ended = runtimes.requests.block_on(run(identity, http, start));
    // A thread may wait for a disk that does not answer. After `THREADS_END_MAX`, stop waiting for it.
    runtimes.end_within(THREADS_END_MAX);
    match &ended {
        Ok(_) => logs::info!(%role, %name, "server stopped"),
        Err(failure) => logs::error!(%role, %name, reason = %failure.message, "server failed"),
    }
    ended
}

async fn run(
    identity: ServerStatus,
    options: &HttpOptions,
    start: impl FnOnce() -> Started,
) -> Result<ExitCode, Failure> {
    let mut stop = Stop::listen()?;
    let switch = Arc::new(Switch { identity, role: OnceLock::new() });
    let http = if options.listen.is_empty() {
        None
    } else {
        Some(HttpServer::start(options, switch.clone()).await.map_err(Failure::new)?)
    };
    // Dropping an unfinished start loses nothing: the server has not acknowledged anything yet.
    let role = tokio::select! {
        started = start() => started.map_err(Failure::new)?,
        () = stop.asked() => return Ok(ExitCode::SUCCESS),
    };
    // `switch.role` is still empty, so `set` cannot fail.
    let _ = switch.role.set(role.source());
    let failed = tokio::select! {
        () = stop.asked() => None,
        reason = role.run() => Some(reason),
    };
    let stopping = async {
        role.stop().await;
        if let Some(http) = http {
            http.stop().await;
        }
    };
    tokio::select! {
        () = stopping => {}
        () = stop.asked() => return Err(Failure::new("stopped at once, because of a second signal")),
    }
    match failed {
        None => Ok(ExitCode::SUCCESS),
        Some(reason) => Err(Failure::new(reason)),
    }
}

/// Reports "starting" until the server has started; after that, what the server itself reports.
struct Switch {
    identity: ServerStatus,
    role: OnceLock<Arc<dyn StatusSource>>,
}

impl Switch {
    fn not_yet<T: Send + 'static>(&self) -> BoxFuture<'_, Result<T, StatusError>> {
        let error = StatusError::unavailable(
            STARTING,
            "the server is starting",
            "try again later, or ask another server",
        );
        futures::future::ready(Err(error)).boxed()
    }
}

impl StatusSource for Switch {
    fn server(&self) -> BoxFuture<'_, ServerStatus> {
        match self.role.get() {
            Some(role) => role.server(),
            None => futures::future::ready(self.identity.clone()).boxed(),
        }
    }

    fn cluster(&self) -> BoxFuture<'_, Result<ClusterStatus, StatusError>> {
        self.role.get().map_or_else(|| self.not_yet(), |role| role.cluster())
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        self.role.get().map_or_else(Vec::new, |role| role.counters())
    }

    fn written(&self) -> Vec<(&'static str, u64)> {
        self.role.get().map_or_else(Vec::new, |role| role.written())
    }

    fn page(&self, topic: crate::wire::PageTopic) -> BoxFuture<'_, Result<String, StatusError>> {
        self.role.get().map_or_else(|| self.not_yet(), |role| role.page(topic))
    }

    fn report(&self, topic: Topic) -> BoxFuture<'_, Result<String, StatusError>> {
        self.role.get().map_or_else(|| self.not_yet(), |role| role.report(topic))
    }

    fn lookup(&self, path: Vec<u8>) -> BoxFuture<'_, Result<PathStatus, StatusError>> {
        self.role.get().map_or_else(|| self.not_yet(), |role| role.lookup(path))
    }
}
