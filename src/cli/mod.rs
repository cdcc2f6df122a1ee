//! The command line: servers, status, health, and the commands for files.
//!
//! `main.rs` calls [`main`]. This is the only folder that uses the code of the client and of both kinds of
//! server. Holds:
//!
//! - An error is one line on standard error that says what happened and what to do.
//! - The exit code is 0 for success, 1 for a failure, 2 for an invalid command line or configuration, and 3
//!   for a backup that lacks files.
//! - After a signal the exit code is 128 plus the signal's number, as a shell reports it.
//! - A command whose output is closed early (`pohmelfs status | head -1`) ends at once, silently and with
//!   exit code 0, so that scripts with `pipefail` go on.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "they panic when standard output is closed: see `text`"
)]

mod backup;
mod bench;
mod bucket_rights;
mod check;
mod clients;
mod cluster;
mod command_groups;
mod connect;
mod control;
mod csi;
mod disk;
pub(crate) mod dump;
mod fs;
mod health;
mod help;
mod interrupt;
mod keys;
mod local_paths;
mod locate;
mod log_queue;
mod logging;
mod long_request;
mod machine;
mod manual;
mod margin;
mod mount;
mod progress;
mod quota;
mod restore;
mod roles;
mod s3;
mod sender;
mod serve;
mod signals;
mod snapshot;
mod snapshot_path;
mod status;
mod text;
mod threads;
mod top;
mod trash;
mod versioning;
mod voter_file;
pub(crate) mod watch;
mod watchdog;
mod wrap;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use futures::future::LocalBoxFuture;
use tokio::signal::unix::SignalKind;

use self::threads::runtime;
use crate::config;
use crate::runtime;
use crate::types::NodeAddress;
pub use cluster::{Operator, Outcome};

const EXAMPLES: &str = "\
Examples:
  pohmelfs try                                      a cluster on this machine
  pohmelfs init --hosts host1,host2,host3           writes a file for each host
  pohmelfs serve --config host1.toml                runs the servers of a host
  export POHMELFS_CLUSTER=host1:7000,host2:7000     the commands below need this
  pohmelfs status
  pohmelfs fs put -r photos /";

/// POHMELFS: a distributed, parallel, highly available POSIX filesystem.
#[derive(Debug, Parser)]
#[command(name = "pohmelfs", version, propagate_version = true, max_term_width = 110, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Heading under which `--help` lists the flags that all commands share.
const COMMON: &str = "Options of every command";

/// The flags that all commands share.
#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// Metadata servers, HOST:PORT, separated by commas
    #[arg(long, global = true, env = "POHMELFS_CLUSTER", hide_env_values = true, value_name = "ADDRESSES", help_heading = COMMON)]
    pub(crate) cluster: Option<String>,
    /// The key to use, from `pohmelfs keys`. Default: POHMELFS_KEY, or the key of this machine's servers
    #[arg(long = "key", global = true, value_name = "FILE", help_heading = COMMON)]
    pub(crate) key_file: Option<PathBuf>,
    /// The site in which this client stands; give it before the command. Default: POHMELFS_SITE, or the
    /// nearer site
    #[arg(long = "site", value_name = "NAME")]
    pub(crate) own_site: Option<String>,
    /// What to log: a level, or directives such as `info,pohmelfs::net=debug`
    #[arg(long, global = true, env = "POHMELFS_LOG", value_name = "FILTER", help_heading = COMMON)]
    pub(crate) log: Option<String>,
    /// Format of log lines
    #[arg(
        long,
        global = true,
        env = "POHMELFS_LOG_FORMAT",
        default_value = "text",
        ignore_case = true,
        value_name = "FORMAT",
        help_heading = COMMON
    )]
    pub(crate) log_format: logging::Format,
    /// Number of worker threads, not counting those for disk I/O. Default: one per CPU. Use fewer
    /// where several servers share a machine
    #[arg(long, global = true, env = "POHMELFS_THREADS", value_name = "COUNT", hide_short_help = true,
        value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// The command's paths are local ones, and their mount does the work.
    #[arg(skip)]
    pub(crate) via_mount: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster on this machine, to try it out
    Try(machine::trial::TryArgs),
    /// Configure a new cluster, or add this machine to one
    Init(machine::init::InitArgs),
    /// Create, list, renew and revoke keys for mutual TLS and S3
    Keys(keys::commands::KeysArgs),
    /// Run the servers of this machine
    Serve(machine::service::ServiceArgs),
    /// Print an example configuration, or check one
    Config(machine::configure::ConfigArgs),
    /// Run a metadata server
    #[command(after_help = "\
Examples:
  pohmelfs meta --config /etc/pohmelfs/meta-1.toml
  pohmelfs meta --config meta-1.toml --check
  pohmelfs meta --config meta-1.toml --set limits.cache_bytes=1073741824
  POHMELFS_REPLICAS=2 pohmelfs meta --config meta-1.toml")]
    Meta(ServeArgs),
    /// Run a data server
    #[command(after_help = "\
Examples:
  pohmelfs data --config /etc/pohmelfs/data-1.toml
  pohmelfs data --config data-1.toml --check
  pohmelfs data --config data-1.toml --set directories=/disk1/pohmelfs,/disk2/pohmelfs")]
    Data(serve::DataArgs),
    /// Run an S3 gateway
    S3(s3::S3Args),
    /// Show the cluster's health, servers and space
    Status(status::StatusArgs),
    /// Show the live activity of each client and server
    Top(top::TopArgs),
    /// List the clients and their sessions, or evict one
    Clients(clients::ClientsArgs),
    /// Show who holds file locks, and who waits for them
    Locks(clients::LocksArgs),
    /// Add, drain, replace and remove servers; maintenance, upgrades
    Cluster(cluster::ClusterArgs),
    /// Add, replace or remove a disk of this machine
    Disk(disk::DiskArgs),
    /// Show or set how files are stored: replicas, erasure coding, tiers
    Policy(cluster::PolicyArgs),
    /// Show, pause or throttle background jobs, such as repair and scrub
    Workers(cluster::WorkersArgs),
    /// Mount the filesystem with FUSE
    Mount(mount::MountArgs),
    /// Unmount the filesystem
    Umount(mount::UmountArgs),
    /// Run the CSI driver for Kubernetes
    Csi(csi::CsiArgs),
    /// Show a mount's statistics: operations, latencies, caches
    Stats(mount::StatsArgs),
    /// Prefetch files into the caches of their mount
    Warm(mount::WarmArgs),
    /// Work with files without a mount: ls, put, get, rm, du and more
    Fs(fs::FsArgs),
    /// Print all clients' changes below a directory
    Watch(watch::WatchArgs),
    /// Take snapshots of a directory, once or on a schedule
    Snapshot(snapshot::SnapshotArgs),
    /// Keep removed files for a while, and restore them
    Trash(trash::TrashArgs),
    /// Limit the space of directories, users and groups
    Quota(quota::QuotaArgs),
    /// Say where S3 buckets may keep versions, and see their cost
    Versioning(versioning::VersioningArgs),
    /// Show a file's blocks, and the servers that have them
    Locate(locate::LocateArgs),
    /// Check the namespace and all blocks while the cluster runs (fsck)
    Check(check::CheckArgs),
    /// Back up a directory to another cluster or a local disk
    Backup(backup::nightly::BackupArgs),
    /// Keep a directory of a far cluster current, and fail over to it
    Mirror(backup::mirror::MirrorArgs),
    /// Answer a backup or a mirror from another machine, which starts this command over ssh
    #[command(hide = true)]
    BackupTarget(backup::nightly::serve::TargetArgs),
    /// Write a snapshot as a full or incremental stream
    Send(backup::send::SendArgs),
    /// Restore files from a backup or a stream; also verify or unpack it
    Receive(backup::receive::ReceiveArgs),
    /// Write all metadata to a file while the cluster runs
    Dump(dump::DumpArgs),
    /// Rebuild lost metadata from a dump; for files, see `receive`
    Restore(restore::RestoreArgs),
    /// Probe a server over HTTP; exit code 0 if it is ready
    Health(health::HealthArgs),
    /// Measure a cluster's disks, links and speed
    Bench(bench::BenchArgs),
    /// Watch over a directory of a data server. The data server starts this command itself
    #[command(hide = true)]
    Watchdog(watchdog::WatchdogArgs),
    /// Print shell completions
    Completions(manual::CompletionsArgs),
    /// Write the man pages of all commands
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Print the version
    #[command(after_help = "\
Examples:
  pohmelfs version")]
    Version,
}

/// Flags of a server.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServeArgs {
    /// Configuration file, TOML
    #[arg(long, env = "POHMELFS_CONFIG", value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Set a key of the configuration; overrides environment and file. Lists are separated by commas
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    pub(crate) set: Vec<(String, String)>,
    /// Check the configuration and exit
    #[arg(long)]
    pub(crate) check: bool,
    /// The process id of the parent, set by `serve` and `try`. The server stops when the parent ends
    #[arg(long, env = "POHMELFS_PARENT", hide = true, value_name = "PID")]
    pub(crate) parent: Option<i32>,
}

fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => Ok((key.trim().to_owned(), value.trim().to_owned())),
        _ => Err("give KEY=VALUE, for instance timers.heartbeat_ms=50".to_owned()),
    }
}

/// Why a command failed: the message for standard error, and the exit code.
#[derive(Debug)]
pub struct Failure {
    /// One line: what happened, and what to do.
    pub(crate) message: String,
    /// The exit code: 1 for a failure; 2 for an invalid command line or configuration; 128 plus the signal's
    /// number after a signal; 0 when standard output was closed early.
    pub(crate) code: u8,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl Failure {
    /// An ordinary failure, exit code 1.
    pub(crate) fn new(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: 1 }
    }

    /// Standard output was closed early: the command ends silently, with exit code 0.
    pub(crate) fn unread() -> Self {
        Self { message: String::new(), code: 0 }
    }

    /// The failure of a command that a signal has ended.
    pub(crate) fn by_signal(kind: SignalKind) -> Self {
        let code = 128 + u8::try_from(kind.as_raw_value()).unwrap_or_default();
        Self { message: String::new(), code }
    }

    /// A failure with exit code 2: the command line or the configuration is invalid.
    pub(crate) fn usage(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: 2 }
    }
}

impl Global {
    /// The metadata servers that `--cluster` or `POHMELFS_CLUSTER` names. If neither is given, returns the
    /// servers in the configuration of this machine.
    ///
    /// # Errors
    /// If the list of servers is missing or empty, or an address is invalid.
    pub(crate) fn servers(&self) -> Result<Vec<NodeAddress>, Failure> {
        if self.cluster.is_none()
            && let Some(servers) = machine::own_cluster()?
        {
            return Ok(servers);
        }
        let list = self.cluster.as_deref().unwrap_or_default();
        let given = || list.split(',').map(str::trim).filter(|s| !s.is_empty());
        given().try_for_each(|s| config::check_address("--cluster", s, false)).map_err(Failure::usage)?;
        let servers: Vec<NodeAddress> = given().map(|s| NodeAddress(s.to_owned())).collect();
        if servers.is_empty() {
            return Err(Failure::usage(
                "no metadata servers: give --cluster HOST:PORT,... or set POHMELFS_CLUSTER (`pohmelfs try` starts \
                 a cluster on this machine)",
            ));
        }
        Ok(servers)
    }
}

/// Runs the command line of this process and gives its exit code.
pub fn main() -> ExitCode {
    interrupt::obey_as_first_process();
    // mount(8) may start this program as its helper, under a name such as `mount.pohmelfs`. The arguments
    // then come in the order of mount(8), and must be translated.
    let mut cli = match mount::args_of_helper() {
        Some(args) => Cli::parse_from(std::iter::once("pohmelfs".into()).chain(args)),
        None => help::parse(&Vec::from_iter(std::env::args_os())).unwrap_or_else(|error| error.exit()),
    };
    let matches = || Cli::command().try_get_matches().ok();
    let ended = local_paths::check(&mut cli.global, matches).and_then(|()| run(cli));
    // A server or a mount must end even if nobody reads its log.
    let is_read = logging::flush(std::time::Duration::from_secs(2));
    match ended {
        Ok(code) => code,
        Err(failure) => {
            if is_read && !failure.message.is_empty() {
                text::complain(&failure.message);
            }
            ExitCode::from(failure.code)
        }
    }
}

fn run(cli: Cli) -> Result<ExitCode, Failure> {
    let Cli { global, command } = cli;
    match command {
        // Refuse `--key`: a server that silently ignored the flag would run without a key.
        Command::Serve(_) | Command::Meta(_) | Command::Data(_) if global.key_file.is_some() => {
            Err(Failure::usage("a server takes its key from its configuration: give --set key_file=FILE"))
        }
        Command::Try(args) => tool(&global, machine::trial::run(&global, &args)),
        Command::Init(args) => tool(&global, machine::init::run(&global, &args)),
        Command::Keys(args) => tool(&global, keys::commands::run(&global, &args)),
        Command::Serve(args) => machine::service::run(&global, &args),
        Command::Config(args) => machine::configure::run(&global, &args),
        Command::Completions(args) => manual::completions(&args),
        Command::Manual(args) => manual::pages(&args),
        Command::Meta(args) => serve::meta(&global, &args),
        Command::Data(args) => serve::data(&global, &args),
        Command::S3(args) => {
            args.parent.map_or(Ok(()), machine::end_with).and_then(|()| s3::run(&global, &args))
        }
        Command::Status(args) => tool(&global, status::run(&global, &args)),
        Command::Top(args) => tool(&global, top::run(&global, &args)),
        Command::Clients(args) => tool(&global, clients::run(&global, &args)),
        Command::Locks(args) => tool(&global, clients::locks(&global, &args)),
        Command::Cluster(args) => tool(&global, cluster::run(&global, &args)),
        Command::Disk(args) => tool(&global, disk::run(&args)),
        Command::Policy(args) => tool(&global, cluster::policy(&global, &args)),
        Command::Workers(args) => tool(&global, cluster::workers(&global, &args)),
        Command::Mount(args) => mount::run(&global, &args),
        Command::Umount(args) => mount::umount(&global, &args),
        Command::Csi(args) => csi::run(&global, args),
        Command::Stats(args) => tool(&global, mount::stats(&args)),
        Command::Warm(args) => tool(&global, mount::warm(&args)),
        Command::Fs(args) => tool(&global, fs::run(&global, &args)),
        Command::Watch(args) => tool(&global, watch::run(&global, &args)),
        Command::Snapshot(args) => tool(&global, snapshot::run(&global, &args)),
        Command::Trash(args) => tool(&global, trash::run(&global, &args)),
        Command::Versioning(args) => tool(&global, versioning::run(&global, &args)),
        Command::Quota(args) => tool(&global, quota::run(&global, &args)),
        Command::Locate(args) => tool(&global, locate::run(&global, &args)),
        Command::Check(args) => tool(&global, check::run(&global, &args)),
        Command::Backup(args) => tool(&global, backup::nightly::run(&global, &args)),
        Command::Mirror(args) => tool(&global, backup::mirror::run(&global, &args)),
        Command::BackupTarget(args) => tool(&global, backup::nightly::serve::run(&global, &args)),
        Command::Send(args) => tool(&global, backup::send::run(&global, &args)),
        Command::Receive(args) => tool(&global, backup::receive::run(&global, &args)),
        Command::Dump(args) => tool(&global, dump::run(&global, &args)),
        Command::Restore(args) => tool(&global, restore::run(&global, &args)),
        Command::Health(args) => tool(&global, health::run(&args)),
        Command::Watchdog(args) => watchdog::run(&args),
        Command::Bench(args) => tool(&global, bench::run(&global, &args)),
        Command::Version => {
            text::print(&format!("pohmelfs {}\n", env!("CARGO_PKG_VERSION")))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Runs a command that talks to servers. Logs only warnings and errors, to standard error.
fn tool(
    global: &Global,
    command: impl Future<Output = Result<ExitCode, Failure>>,
) -> Result<ExitCode, Failure> {
    boxed_tool(global, Box::pin(command))
}

/// Not generic, so that tokio's `block_on` is compiled once for all commands.
fn boxed_tool(
    global: &Global,
    command: LocalBoxFuture<'_, Result<ExitCode, Failure>>,
) -> Result<ExitCode, Failure> {
    logging::start(global, "warn").map_err(Failure::usage)?;
    logging::raise_file_limit();
    let ended = run_to_end(runtime(global)?, progress::showing(command));
    // The reader of a command's messages may be a pager.
    logging::flush(std::time::Duration::MAX);
    ended
}

/// Runs a command and returns without waiting for background work that the command did not await.
fn run_to_end<T>(runtime: tokio::runtime::Runtime, command: impl Future<Output = T>) -> T {
    let result = runtime.block_on(command);
    // A thread may still read standard input and wait for somebody to type. That thread must not keep a
    // failed command from ending.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_accepts_the_definition_of_the_command_line() {
        Cli::command().debug_assert();
    }

    /// A command ends when its work has ended, even if a thread still waits for standard input.
    #[test]
    fn a_finished_command_does_not_wait_for_standard_input() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (input, output) = std::sync::mpsc::channel::<()>();
        let (begun, reading) = tokio::sync::oneshot::channel();
        let failed = run_to_end(runtime, async {
            drop(tokio::task::spawn_blocking(move || {
                let _ = begun.send(());
                output.recv()
            }));
            reading.await
        });
        assert_eq!(failed, Ok(()));
        drop(input);
    }

    #[test]
    fn every_command_has_help_with_examples() {
        fn walk(command: &clap::Command, path: &str) {
            let help = command.clone().render_long_help().to_string();
            let (_, examples) =
                help.split_once("Examples:").unwrap_or_else(|| panic!("{path} has no examples"));
            // A group of commands may show examples of its subcommands.
            assert!(
                examples.contains(&format!("{path} ")) || examples.contains(&format!("{path}\n")),
                "{path}: {examples}"
            );
            for below in command.get_subcommands().filter(|c| c.get_name() != "help") {
                walk(below, &format!("{path} {}", below.get_name()));
            }
        }
        walk(&Cli::command(), "pohmelfs");
    }

    /// Every command in the documentation must parse, because people rely on these commands when a cluster is
    /// down.
    #[test]
    fn commands_in_the_documents_parse() {
        let mut count = 0;
        for (name, text) in [
            ("README.md", include_str!("../../README.md")),
            ("docs/reference/installation.md", include_str!("../../docs/reference/installation.md")),
            ("docs/reference/security.md", include_str!("../../docs/reference/security.md")),
            ("docs/reference/configuration.md", include_str!("../../docs/reference/configuration.md")),
            ("docs/reference/s3.md", include_str!("../../docs/reference/s3.md")),
            ("docs/reference/members.md", include_str!("../../docs/reference/members.md")),
            ("docs/reference/sites.md", include_str!("../../docs/reference/sites.md")),
            ("docs/reference/backup.md", include_str!("../../docs/reference/backup.md")),
            ("docs/reference/mirror.md", include_str!("../../docs/reference/mirror.md")),
            ("docs/reference/upgrade.md", include_str!("../../docs/reference/upgrade.md")),
            ("docs/reference/streams.md", include_str!("../../docs/reference/streams.md")),
            ("docs/reference/mount.md", include_str!("../../docs/reference/mount.md")),
        ] {
            let blocks = text.split("\n```").filter_map(|block| block.strip_prefix("sh\n"));
            for line in blocks.flat_map(str::lines) {
                let command =
                    line.split(" #").next().unwrap_or_default().split('|').next().unwrap_or_default();
                let command = command.replace("$(date +%F-%H)", "today");
                let Some(arguments) = command.trim().strip_prefix("pohmelfs ") else { continue };
                count += 1;
                let words = arguments.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
                if let Err(error) = Cli::try_parse_from(std::iter::once("pohmelfs").chain(words)) {
                    panic!("{name}: {line}\n{error}");
                }
            }
        }
        assert!(count > 15, "{count} were found");
    }

    /// `config` must know the environment variable of every flag. Otherwise a server would warn that the
    /// variable is an unknown configuration key.
    #[test]
    fn variables_of_flags_are_known_to_the_configuration() {
        fn walk(command: &clap::Command) -> usize {
            let names =
                || command.get_arguments().filter_map(clap::Arg::get_env).filter_map(|name| name.to_str());
            for name in names() {
                assert!(config::is_reserved(name), "{name}");
            }
            names().count() + command.get_subcommands().map(walk).sum::<usize>()
        }
        assert!(walk(&Cli::command()) >= 5);
    }

    #[test]
    fn servers_are_separated_by_commas() {
        let of = |list: &str| {
            let cli = Cli::try_parse_from(["pohmelfs", "version", "--cluster", list]).unwrap();
            cli.global.servers().map(|s| s.into_iter().map(|a| a.0).collect::<Vec<_>>())
        };
        assert_eq!(of("a:1, b:2,").unwrap(), ["a:1", "b:2"]);
        assert_eq!(of(" ,").unwrap_err().code, 2);
        for wrong in ["meta-1", "a:1,http://b:2/", "a:99999", "a:0"] {
            let failure = of(wrong).unwrap_err();
            assert!(failure.code == 2 && failure.message.starts_with("--cluster = "), "{}", failure.message);
        }
    }

    #[test]
    fn a_set_flag_has_a_key_and_a_value() {
        assert_eq!(key_value("a.b = c=d"), Ok(("a.b".into(), "c=d".into())));
        assert!(key_value("a").is_err());
        assert!(key_value("=a").is_err());
    }
}
