//! `pohmelfs mount`, `umount` and `stats`, and the helpers that mount(8), fstab and umount(8) use.
//!
//! Holds: `mount` reports success only when the directory answers, in the background and in the foreground.
//! After a failure nothing is mounted, and one line says what to do.

mod daemon;
mod detach;
mod helper;
mod options;
mod remount;
mod replace;
mod role;
mod stats;
mod supervisor;
mod umount;
mod warm;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::helper::args_of_helper;
pub(super) use self::stats::{StatsArgs, run as stats};
pub(super) use self::umount::{UmountArgs, run as umount};

use self::replace::{Old, Requests};
use self::role::{Launch, MountRole};
use self::supervisor::Supervisor;
pub(super) use self::warm::{WarmArgs, run as warm};
use super::snapshot_path::SnapshotPath;
use super::{Failure, Global, logging, run_to_end, runtime};
use crate::mount::caches::Caches;
use crate::mount::fuse::Transport;
use crate::mount::service::{MountOptions, Predecessor, Service};
use crate::mount::table;

/// Mount the filesystem on a directory.
#[derive(Clone, Debug, Args)]
#[command(after_help = options::HELP)]
pub(crate) struct MountArgs {
    /// The mount point
    #[arg(value_name = "DIR", required_unless_present = "replace")]
    dir: Option<PathBuf>,
    /// Take over the running mount on DIR, or all mounts. Open files, locks and options stay
    #[arg(long, conflicts_with_all = ["foreground", "options", "transport", "memory", "timeout", "log_file", "snapshot", "notify"])]
    replace: bool,
    /// Stay in the foreground and log to standard error
    #[arg(long, short = 'f')]
    foreground: bool,
    /// Mount options, separated by commas; `--help` lists them
    #[arg(long = "options", short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Mount a snapshot: read-only, as its own device, with the original inode numbers. Also -o snapshot=
    #[arg(long, value_name = "DIR@NAME", value_parser = SnapshotPath::parser())]
    snapshot: Option<SnapshotPath>,
    /// Let inotify report the changes of other machines too: in the whole mount, or below DIR, a path from
    /// the root of the mount. May be repeated; needs root. Also -o notify
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, default_missing_value = "/", value_parser = options::inner_dir)]
    notify: Vec<PathBuf>,
    /// FUSE transport: auto, uring, dev
    #[arg(long, value_name = "TRANSPORT")]
    transport: Option<Transport>,
    /// Memory limit for file data buffers, such as 512M. Cached names, the write-back log and io_uring take
    /// more memory [default: 256M, more on large machines, and a cache of up to a quarter of the memory]
    #[arg(long, value_name = "SIZE", value_parser = options::size)]
    memory: Option<usize>,
    /// Fail a call after this many seconds without progress. A slow transfer may take longer [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = options::seconds)]
    timeout: Option<Duration>,
    /// This flag has no effect: names and attributes are kept for as long as nobody else changes them
    #[arg(long, hide_short_help = true, value_name = "MS")]
    list_attr_ttl: Option<String>,
    /// The log file [default: standard error in the foreground, otherwise a file under /var/log/pohmelfs]
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// The PATH in a source of the form `SERVERS:/PATH`, as given to mount(8); `-o subdir=` overrides it
    #[arg(long, hide = true, value_name = "PATH")]
    subdir: Option<PathBuf>,
    /// `mount -s`: ignore unknown options
    #[arg(long, hide = true)]
    sloppy: bool,
    /// `mount -f`: check the arguments, but mount nothing
    #[arg(long, hide = true)]
    fake: bool,
    /// The source as given to mount(8): `mount -a` compares it with /etc/fstab
    #[arg(long, hide = true)]
    source: Option<String>,
    /// `mount -N`: the mount namespace of the directory
    #[arg(long, hide = true, value_name = "FILE")]
    namespace: Option<PathBuf>,
    /// Used by the background mode: report the outcome on standard output
    #[arg(long, hide = true)]
    tell: bool,
}

/// Runs `pohmelfs mount`.
pub(super) fn run(global: &Global, args: &MountArgs) -> Result<ExitCode, Failure> {
    let dir = if args.replace { None } else { args.dir.as_deref() };
    let Some(dir) = dir else {
        return super::tool(global, replace::run(args.dir.as_deref()));
    };
    let launch = Launch::of_this_process().map_err(Failure::usage)?;
    let small = Global { threads: Some(1), ..global.clone() };
    match &launch.role {
        Some(MountRole::StandIn(group)) => super::tool(&small, replace::stand_in(*group)),
        Some(MountRole::Supervisor(served)) => super::tool(&small, supervisor::run(&launch, served)),
        Some(MountRole::Successor) => mount(global, args, dir, &launch).inspect_err(|failure| {
            if let (Ok(link), Ok(runtime)) = (role::parent(), runtime(&small)) {
                run_to_end(runtime, link.fail(failure.message.clone()));
            }
        }),
        Some(MountRole::Reviver(_)) | None => mount(global, args, dir, &launch),
    }
}

fn mount(global: &Global, args: &MountArgs, dir: &Path, launch: &Launch) -> Result<ExitCode, Failure> {
    launch.enter_home();
    let given = options::parse(&args.options.join(","), args.sloppy).map_err(Failure::usage)?;
    if given.remount {
        return if args.fake { Ok(ExitCode::SUCCESS) } else { remount::run(global, args, dir, &given) };
    }
    let atime = given.atime();
    let caches = given.caches(dir, args.memory).map_err(Failure::usage)?;
    let (subdir, snapshot) = what_to_show(args, &given)?;
    let notify = dirs_to_notify(args, &given, snapshot.is_some())?;
    let log_file = args.log_file.clone().or_else(|| given.log_file.clone());
    let cluster = launch.servers(global.servers())?;
    if args.fake {
        return Ok(ExitCode::SUCCESS);
    }
    let asked = asked_options(args, &given);
    let key = Global { key_file: global.key_file.clone().or(given.key), ..global.clone() }.key()?;
    if !args.foreground {
        return if is_mounted_so(args, dir) { Ok(ExitCode::SUCCESS) } else { daemon::start(dir, log_file) };
    }
    let mut fuse = given.fuse.clone();
    fuse.transport = args.transport.or(given.transport).unwrap_or_default();
    let servers = || cluster.iter().map(|a| a.0.as_str()).collect::<Vec<_>>().join(",");
    fuse.source = given.fsname.or_else(|| args.source.clone()).unwrap_or_else(servers);
    let timeout = args.timeout.or(given.timeout);
    let memory = args.memory.or(given.memory);
    let options = MountOptions {
        cluster,
        key,
        subdir,
        timeout: timeout.unwrap_or(options::TIMEOUT),
        connect_timeout: given.connect_timeout.unwrap_or(options::CONNECT_TIMEOUT),
        memory_max: memory.unwrap_or_else(options::memory),
        long_cookies: given.long_cookies,
        atime,
        write_back: if fuse.sync { Some(false) } else { given.write_back },
        separate: given.separate,
        asked,
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        snapshot,
        read_from: given.read_from,
        site: given.site.or_else(|| global.own_site.clone()),
        notify,
        session_ttl: given.session_ttl,
        fuse,
    };
    // Made absolute now, because the working directory changes later.
    let dir = std::path::absolute(dir)
        .map_err(|e| Failure::usage(format!("{}: {e}: name the directory to mount on", dir.display())))?;
    logging::start_to(global, "info", if args.tell { None } else { log_file.as_deref() })
        .map_err(Failure::usage)?;
    logging::raise_file_limit();
    let manner = Manner { launch, tell: args.tell, is_supervised: args.tell && !given.no_supervisor };
    let predecessor = manner.predecessor()?;
    // A program that another one has started is in the namespace already.
    let namespace = if launch.role.is_none() { args.namespace.as_deref() } else { None };
    let ended = helper::enter(namespace).and_then(|()| {
        run_to_end(runtime(global)?, Box::pin(serve(&dir, manner, options, predecessor, caches)))
    });
    if args.tell
        && let Err(failure) = &ended
    {
        daemon::tell(&daemon::MountOutcome { failure: Some(failure.message.clone()), ..Default::default() });
    }
    ended
}

/// The options that the user has set, and that a shared filesystem must therefore have.
fn asked_options(args: &MountArgs, given: &options::Given) -> Vec<&'static str> {
    let asked = [
        (args.timeout.or(given.timeout).is_some(), "timeout"),
        (args.memory.or(given.memory).is_some(), "memory"),
        (args.transport.or(given.transport).unwrap_or_default() != Transport::Auto, "transport"),
        // A mount can share the filesystem of an existing mount. If the new mount asks for `sync`, that
        // filesystem must have `sync` too. Otherwise either kind of filesystem will do, because more syncing
        // does no harm.
        (given.fuse.sync, "sync"),
        (given.fuse.direct_io.is_some(), "direct_io"),
        (given.session_ttl.is_some(), "session_ttl"),
        (given.fence.is_some(), "fence"),
        (given.fence.is_some(), given.fence.unwrap_or_default().option()),
        (given.long_cookies, "long_cookies"),
        (given.write_back.is_some(), "writeback"),
    ];
    asked.iter().filter(|(is_asked, _)| *is_asked).map(|(_, name)| *name).collect()
}

/// The directory of the cluster to mount, and the name of its snapshot.
fn what_to_show(args: &MountArgs, given: &options::Given) -> Result<(PathBuf, Option<String>), Failure> {
    let subdir = given.subdir.clone().or_else(|| args.subdir.clone()).unwrap_or_else(|| PathBuf::from("/"));
    match args.snapshot.clone().or_else(|| given.snapshot.clone()) {
        None => Ok((subdir, None)),
        Some(SnapshotPath { dir, name }) if subdir == dir || subdir == Path::new("/") => {
            Ok((dir, Some(name)))
        }
        Some(_) => {
            Err(Failure::usage("leave out the subdirectory, and name it with the snapshot: DIR/SUBDIR@NAME"))
        }
    }
}

fn dirs_to_notify(
    args: &MountArgs,
    given: &options::Given,
    is_snapshot: bool,
) -> Result<Vec<PathBuf>, Failure> {
    match [&args.notify[..], &given.notify[..]].concat() {
        dirs if dirs.is_empty() => Ok(dirs),
        _ if is_snapshot => Err(Failure::usage("a snapshot never changes: leave out notify")),
        _ if !rustix::process::geteuid().is_root() => {
            Err(Failure::usage("notify needs root: mount as root, or follow changes with `pohmelfs watch`"))
        }
        dirs => Ok(dirs),
    }
}

/// True if the requested subdirectory of the cluster is already mounted on `dir`. This check is for
/// `mount -a`. That command skips what is already mounted, but it recognizes only mounts of a whole
/// filesystem. So it tries to mount a subdirectory again on every run.
fn is_mounted_so(args: &MountArgs, dir: &Path) -> bool {
    let source = if args.namespace.is_none() { args.source.as_ref() } else { None };
    let there = source.and_then(|source| {
        let entry = table::at(dir)?;
        (entry.source == *source && entry.root != Path::new("/")).then_some(entry)
    });
    // If the program of a mount is gone, the mount is still in the table, but does not answer.
    there.is_some_and(|entry| std::fs::metadata(entry.dir).is_ok())
}

/// How the program of a mount runs.
#[derive(Clone, Copy)]
struct Manner<'a> {
    launch: &'a Launch,
    /// True in the background.
    tell: bool,
    is_supervised: bool,
}

impl Manner<'_> {
    fn predecessor(self) -> Result<Predecessor, Failure> {
        Ok(match &self.launch.role {
            Some(MountRole::Successor) => Predecessor::Running(role::parent().map_err(Failure::new)?),
            Some(MountRole::Reviver(served)) => {
                Predecessor::Dead(served.clone(), role::parent().map_err(Failure::new)?)
            }
            _ => Predecessor::None,
        })
    }

    /// Tells whoever has started this program that the directory answers.
    async fn announce(self, service: &Service) -> Supervisor {
        if self.tell {
            // Detach from the parent process only now. Until the directory is mounted, an automounter lets
            // only its own processes access the directory, and a detached process is not one of them.
            daemon::detach();
        }
        let supervisor =
            if self.is_supervised { Supervisor::start(service, self.launch) } else { Supervisor::default() };
        if matches!(self.launch.role, Some(MountRole::Successor)) {
            // The working directory may lie on the mount by now.
            let _ = rustix::process::chdir("/");
            if let Err(error) = async { role::parent()?.send(&()).await }.await {
                logs::warn!(%error, "the old program has not waited for the end of its replacement");
            }
        } else if self.tell {
            let shares_with = service.shares_with().map(|dir| dir.display().to_string());
            daemon::tell(&daemon::MountOutcome {
                failure: None,
                shares_with,
                warnings: service.warnings().to_vec(),
            });
        }
        supervisor
    }
}

async fn serve(
    dir: &Path,
    manner: Manner<'_>,
    options: MountOptions,
    predecessor: Predecessor,
    mut caches: Caches,
) -> Result<ExitCode, Failure> {
    let Manner { launch, tell, .. } = manner;
    // The rings of a successor may hold requests, so a signal must wait until it serves.
    let may_abort = !matches!(launch.role, Some(MountRole::Successor));
    let on = |kind| signal(kind).map_err(|e| Failure::new(format!("cannot listen for signals: {e}")));
    let mut term = on(SignalKind::terminate())?;
    let mut int = on(SignalKind::interrupt())?;
    let mut hang_up = on(SignalKind::hangup())?;
    let mut starting = Box::pin(Service::start(dir, options, predecessor));
    // If a signal comes first, the future `starting` is dropped unfinished, which leaves nothing mounted.
    let mut service = tokio::select! {
        // If the start has finished and a signal has arrived too, prefer the finished start. The code below
        // then sees the signal and unmounts the directory, and the command does not fail.
        biased;
        started = &mut starting => started.map_err(Failure::new)?,
        _ = term.recv(), if may_abort => return Err(Failure::new("a signal stopped the mount: nothing is mounted")),
        _ = int.recv(), if may_abort => return Err(Failure::new("a signal stopped the mount: nothing is mounted")),
    };
    caches.is_inherited = !may_abort;
    service.start_caches(caches).await;
    service.close_spare_client().await;
    let requests = Requests::listen(&service);
    let mut supervisor = manner.announce(&service).await;
    if tell && service.shares_with().is_some() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut has_refused = false;
    let mut has_let_go = false;
    loop {
        let signal = tokio::select! {
            () = service.gone() => {
                if service.is_aborted().await {
                    drop((requests, supervisor));
                    return Err(end_aborted(service, manner).await);
                }
                logs::info!(dir = %dir.display(), "unmounted");
                break;
            }
            _ = term.recv() => "SIGTERM",
            _ = int.recv() => "SIGINT",
            // The mount outlives its terminal.
            _ = hang_up.recv() => continue,
            command = requests.next() => {
                let is_awaited = !tell && launch.role.is_none();
                let old = Old { service: &service, launch, supervisor: &supervisor, is_awaited };
                Box::pin(old.hand_over(&command)).await;
                continue;
            }
            () = runtime::sleep(supervisor::REPORT_PERIOD) => {
                supervisor.report(&service).await;
                continue;
            }
        };
        logs::info!(signal, "asked to stop");
        // In the foreground mode, somebody waits for the end of this process and gets its exit code.
        if !tell {
            break;
        }
        if !has_refused && !service.store().await {
            has_refused = true;
            logs::error!(
                "the mount goes on and keeps these changes; a second signal ends it even without them"
            );
            continue;
        }
        // A service manager sends SIGTERM to stop the mount on one directory, but this process may serve
        // other directories too.
        if signal != "SIGTERM" || std::mem::replace(&mut has_let_go, true) || !service.let_go().await {
            break;
        }
        logs::info!(
            "this program serves the other directories until they are unmounted; a second SIGTERM unmounts them"
        );
    }
    drop(requests);
    supervisor.dismiss().await;
    service.stop().await.map_err(Failure::new)?;
    Ok(ExitCode::SUCCESS)
}

/// Ends a mount whose connection the kernel has aborted. Its supervisor takes that for a crash.
async fn end_aborted(service: Service, manner: Manner<'_>) -> Failure {
    let why =
        "the kernel has ended the mount, because a call took too long: raise fs.fuse.max_request_timeout";
    logs::error!("{why}");
    let ended = if manner.is_supervised { service.abandon().await } else { service.stop().await };
    Failure::new(ended.map_or_else(|error| format!("{why}\n{error}"), |()| why.to_owned()))
}
