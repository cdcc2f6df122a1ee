//! `pohmelfs try`: a whole cluster on this machine, until it is stopped.
//!
//! Holds: the addresses are printed only when the cluster can store files. A server that ends is not started
//! again until this process gets SIGUSR1, so that the user can watch the cluster without that server.

use std::fs;
use std::io::IsTerminal;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

use super::files::{cannot, quoted};
use super::gateway;
use super::process::{LOOK_GAP, ServerProcess, stop_all, this_program, why_not_ready};
use super::trial_dir::TrialDir;
use crate::cli::cluster::Operator;
use crate::cli::keys::own::of_server;
use crate::cli::signals::Stop;
use crate::cli::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::config::Part;
use crate::data::REMOVED;
use crate::mount::table;
use crate::runtime;
use crate::types::{Cred, Level, NodeAddress, SetAttr};

/// Longest wait for the cluster to become ready. A new cluster needs a second or two; an existing cluster may
/// have to read a long log first.
const READY_TIMEOUT: Duration = Duration::from_mins(2);

/// The gateway has the last of the cluster's 60 ports.
const S3_PORT: u16 = 59;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs try                       a cluster that is deleted when it stops
  pohmelfs try ~/cluster             a cluster that keeps its files
  pohmelfs try --servers 3           a cluster that survives dead servers

It prints how to use the cluster, and runs until Ctrl-C or SIGTERM.
SIGUSR1 restarts the servers that were killed.")]
pub(in crate::cli) struct TryArgs {
    /// Directory for the cluster's files. The next start finds them there [default: a temporary directory]
    dir: Option<PathBuf>,
    /// Number of data servers. With 3 or more, you get three metadata servers and three replicas [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=9))]
    servers: Option<u8>,
    /// The cluster uses 60 ports, beginning with this one [default: free ports]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..=65_400))]
    port: Option<u16>,
    /// Make a new cluster without keys, open to all users of this machine
    #[arg(long)]
    no_keys: bool,
    /// Also run an S3 gateway
    #[arg(long)]
    s3: bool,
}

pub(in crate::cli) async fn run(global: &Global, args: &TryArgs) -> Result<ExitCode, Failure> {
    let mut stop = Stop::listen()?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut trial = Trial { dir: TrialDir::open(args.dir.as_deref())?, processes: Vec::new() };
    // Cancelling `run` is safe: `trial` keeps every process that `run` has started, and the code below stops
    // these processes.
    let outcome = tokio::select! {
        ended = Box::pin(trial.run(global, args)) => ended,
        () = stop.asked() => Ok(()),
        // SIGHUP means that the terminal was closed: stop the cluster. Under nohup, standard output is not a
        // terminal, so this branch is disabled and the cluster keeps running.
        _ = hang_up.recv(), if std::io::stdout().is_terminal() => Ok(()),
    };
    let kept = format!("`{} try {}` starts it again", program(), quoted(&trial.dir.path));
    let files = if trial.dir.is_temporary { "its files are deleted" } else { &kept };
    let unmounted = unmount(&trial.dir.mount_point());
    let stopped = stop_all(&mut trial.processes, &mut stop).await;
    outcome.and(unmounted).and(stopped).and(trial.dir.close())?;
    text::note(&format!("\nThe cluster has stopped; {files}.\n"));
    Ok(ExitCode::SUCCESS)
}

struct Trial {
    dir: TrialDir,
    processes: Vec<ServerProcess>,
}

impl Trial {
    /// Starts the cluster, and returns when all servers have ended.
    async fn run(&mut self, global: &Global, args: &TryArgs) -> Result<(), Failure> {
        let mut again = signal(SignalKind::user_defined1())?;
        for server in self.dir.servers(args.servers, args.port, !args.no_keys)? {
            let file = self.dir.file(&server.name, "toml");
            self.processes.push(ServerProcess::new(global, server, &file));
        }
        let mount_point = self.dir.mount_point();
        if table::at(&mount_point).is_none() {
            fs::create_dir_all(&mount_point).map_err(cannot("make", &mount_point))?;
        }
        self.start_missing()?;
        self.await_ready().await?;
        self.await_upgrade().await?;
        let replica_count = self.prepare().await?;
        let s3 = if args.s3 { Box::pin(self.start_gateway(global)).await? } else { String::new() };
        text::print(&self.welcome(replica_count, &s3))?;
        while self.processes.iter().any(|process| process.id().is_some()) {
            // No SIGUSR1 is missed: if the signal comes outside this select, `again` keeps it for the next
            // round.
            tokio::select! {
                _ = again.recv() => self.report_ended().and_then(|()| self.start_missing())?,
                () = runtime::sleep(LOOK_GAP) => self.report_ended()?,
            }
        }
        Ok(())
    }

    fn start_missing(&mut self) -> Result<(), Failure> {
        for process in self.processes.iter_mut().filter(|process| process.id().is_none()) {
            let [log, pid] = ["log", "pid"].map(|ending| self.dir.file(&process.server.name, ending));
            process.command.stderr(runtime::private::append(&log).map_err(cannot("write", &log))?);
            let line = format!("{}\n", process.start()?);
            let file = runtime::private::file().write(true).create(true).truncate(true).open(&pid);
            file.and_then(|mut file| file.write_all(line.as_bytes())).map_err(cannot("write", &pid))?;
        }
        Ok(())
    }

    fn report_ended(&mut self) -> Result<(), Failure> {
        for process in &mut self.processes {
            if let Some(status) = process.ended()? {
                let name = &process.server.name;
                let own = std::process::id();
                text::note(&format!("{name} has ended, {status}; `kill -USR1 {own}` starts it again\n"));
            }
        }
        Ok(())
    }

    async fn await_ready(&mut self) -> Result<(), Failure> {
        let deadline = runtime::now() + READY_TIMEOUT;
        loop {
            let mut waiting = None;
            for process in &mut self.processes {
                let ended = process.ended()?;
                let name = &process.server.name;
                if let Some(status) = ended {
                    let file = self.dir.file(name, "log");
                    let log = fs::read_to_string(&file).map_err(cannot("read", &file))?;
                    let why = log.lines().last().unwrap_or_default().trim_start_matches("pohmelfs: ");
                    return Err(Failure::new(format!("{name} has ended ({status}): {why}")));
                }
                if waiting.is_none() {
                    let why =
                        why_not_ready(&process.server).await.unwrap_or_else(|failure| Some(failure.message));
                    // A data server that was drained never becomes ready, and the cluster does not need it.
                    let why = why.filter(|why| why != REMOVED);
                    waiting = why.map(|why| format!("{name} is not ready after {READY_TIMEOUT:?}: {why}"));
                }
            }
            match waiting {
                None => return Ok(()),
                Some(why) if runtime::now() > deadline => return Err(Failure::new(why)),
                Some(_) => runtime::sleep(LOOK_GAP).await,
            }
        }
    }

    /// Waits while the cluster only migrates. An upgrade cannot be undone, so it is left to the user.
    async fn await_upgrade(&self) -> Result<(), Failure> {
        let first = &self.processes[0].server;
        let key = of_server(&first.key_file, first.allow_keyless)?;
        let admin = key.as_ref().map(|_| format!(" POHMELFS_KEY={}", quoted(&self.dir.admin_key())));
        let mut operator = Operator::new(&self.cluster(), key);
        let mut migrates = async || operator.look().await.map(|status| Level(status.level) < Level::SERVED);
        if !migrates().await? {
            return Ok(());
        }
        text::note(&format!(
            "This cluster has an old format level. It starts once you have run, in another terminal:\n  \
             POHMELFS_CLUSTER={}{} {} cluster upgrade\n",
            self.addresses(),
            admin.unwrap_or_default(),
            program()
        ));
        while migrates().await? {
            runtime::sleep(LOOK_GAP).await;
        }
        Ok(())
    }

    /// The value for `--cluster`.
    fn addresses(&self) -> String {
        Vec::from_iter(self.cluster().into_iter().map(|address| address.0)).join(",")
    }

    fn cluster(&self) -> Vec<NodeAddress> {
        let servers = self.processes.iter().map(|process| &process.server);
        servers.filter(|server| server.part == Part::Meta).map(|server| server.address.clone()).collect()
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let options = ClientOptions {
            label: "pohmelfs try".to_owned(),
            cred: Cred::root(),
            ..ClientOptions::default()
        };
        let first = &self.processes[0].server;
        let key = of_server(&first.key_file, first.allow_keyless)?;
        Ok(Client::connect_with_key(&self.cluster(), options, key).await?)
    }

    /// Returns how to use the gateway.
    async fn start_gateway(&mut self, global: &Global) -> Result<String, Failure> {
        let beside = self.processes[0].server.clone();
        let mut listen: std::net::SocketAddr = beside.listen.parse().map_err(Failure::new)?;
        listen.set_port(listen.port().saturating_add(S3_PORT));
        let cluster = Vec::from_iter(self.cluster().into_iter().map(|address| address.0));
        self.processes.push(gateway::process(
            global,
            &[("listen".to_owned(), listen.to_string())].into(),
            beside,
            &cluster,
        ));
        self.start_missing()?;
        self.await_ready().await?;
        let client = self.connect().await?;
        let welcome = gateway::welcome(&client, &listen.to_string()).await;
        client.close().await;
        welcome
    }

    /// If the cluster is new, gives its root directory to the user who runs the command; that user need not
    /// be root. Then waits until blocks can be stored. Returns the number of replicas.
    async fn prepare(&self) -> Result<u8, Failure> {
        let client = self.connect().await?;
        let user = rustix::process::geteuid();
        let group = rustix::process::getegid();
        let mark = self.dir.new_mark();
        if mark.exists() {
            if !user.is_root() {
                let owner =
                    SetAttr { uid: Some(user.as_raw()), gid: Some(group.as_raw()), ..SetAttr::default() };
                client.setattr("/", owner, false).await?;
            }
            fs::remove_file(&mark).map_err(cannot("delete", &mark))?;
        }
        let deadline = runtime::now() + READY_TIMEOUT;
        while client.refresh_map().await?.groups.is_empty() {
            if runtime::now() > deadline {
                return Err(Failure::new(format!(
                    "the data servers take no blocks: is the disk of {} full?",
                    self.dir.path.display()
                )));
            }
            runtime::sleep(LOOK_GAP).await;
        }
        let replica_count = client.map().layout.replica_count;
        client.close().await;
        Ok(replica_count)
    }

    fn welcome(&self, replica_count: u8, s3: &str) -> String {
        let cluster = self.addresses();
        let replicas = match replica_count {
            1 => "one replica of each block".to_owned(),
            count => format!("{count} replicas of each block"),
        };
        let fate = if self.dir.is_temporary {
            "Stopping deletes the cluster's files; `pohmelfs try DIR` makes a cluster that keeps them."
        } else {
            "The cluster's files are kept."
        };
        let has_keys = !self.processes[0].server.key_file.as_os_str().is_empty();
        let key = quoted(&self.dir.admin_key());
        let [export, flag] = [format!("  export POHMELFS_KEY={key}\n"), format!(" --key {key}")]
            .map(|text| if has_keys { text } else { String::new() });
        let line = |process: &ServerProcess| {
            let server = &process.server;
            let id = process.id().unwrap_or_default();
            format!("  {}  {}  process {id}\n", server.name, server.address)
        };
        format!(
            "A cluster with {replicas} runs in {dir}\n{servers}\n\
             Use it, in another terminal:\n  export POHMELFS_CLUSTER={cluster}\n{export}  {program} status\n\n\
             Its page:\n  http://{page}/\n\n\
             Mount it:\n  {program} mount --cluster {cluster}{flag} {mount_point}\n\n\
             {s3}Stop it with Ctrl-C or `kill {own}`.\n{fate}\n",
            dir = quoted(&self.dir.path),
            servers = self.processes.iter().map(line).collect::<String>(),
            program = program(),
            page = self.processes[0].server.http,
            mount_point = quoted(&self.dir.mount_point()),
            own = std::process::id(),
        )
    }
}

/// The word that a user must type in a shell to run this program. The word works from any directory.
fn program() -> String {
    let called = PathBuf::from(std::env::args_os().next().unwrap_or_else(|| "pohmelfs".into()));
    let is_on_path = called.components().count() == 1;
    let absolute = if is_on_path { None } else { std::path::absolute(&called).ok() };
    quoted(&absolute.unwrap_or(called))
}

/// Unmounts `dir` while the servers still run, by force if it is in use.
fn unmount(dir: &Path) -> Result<(), Failure> {
    let attempt = |flags: &[&str]| this_program().arg("umount").args(flags).arg(dir).output();
    if table::at(dir).is_none() || attempt(&[])?.status.success() {
        return Ok(());
    }
    let forced = attempt(&["--force"])?;
    text::note(&String::from_utf8_lossy(&forced.stderr));
    if forced.status.success() {
        return Ok(());
    }
    if table::at(dir).is_none() {
        return Err(Failure::new("the cluster has stopped without the last changes of its mount"));
    }
    Err(Failure::new(format!(
        "the cluster has stopped, but its mount and its files are left: run `sudo umount -l {}`",
        quoted(dir)
    )))
}
