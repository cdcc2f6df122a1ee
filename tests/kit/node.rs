//! One server process: start, kill, stop, wipe.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use pohmelfs_base::types::NodeAddress;
use pohmelfs_base::wire::status::{ServerRole, ServerStatus};
use rustix::process::{Pid, Signal};

use super::http;

/// Lines at the end of a log that are shown when a test fails.
const TAIL_LINES: usize = 60;
/// Lines shown of each panic: its message and the top of its backtrace.
const PANIC_LINES: usize = 12;

/// The program under test.
pub fn program() -> Command {
    program_at(&Place::default())
}

/// A command that runs the program under test with the launcher and the variables of `place`.
pub fn program_at(place: &Place) -> Command {
    run_at(place, &program_path())
}

/// The path of the program under test. `POHMELFS_BIN` can name another build, such as an optimised one for
/// measuring.
pub fn program_path() -> PathBuf {
    if let Some(named) = ["POHMELFS_BIN", "CARGO_BIN_EXE_pohmelfs"].into_iter().find_map(std::env::var_os) {
        return named.into();
    }
    // Cargo puts programs into the folder of their profile, and tests into `build/PACKAGE/HASH/out` below it.
    let this = std::env::current_exe().unwrap();
    let built = this.ancestors().skip(1).take(5).map(|folder| folder.join("pohmelfs")).find(|p| p.is_file());
    built.unwrap_or_else(|| panic!("no pohmelfs near {}: build it, or set POHMELFS_BIN", this.display()))
}

/// Where and how a server runs.
#[derive(Clone, Debug)]
pub struct Place {
    /// The address that it listens on.
    pub ip: String,
    /// The directory that contains the server's own directory. None: the directory of the cluster.
    pub parent: Option<PathBuf>,
    /// A wrapper program that starts the server, with the wrapper's arguments. The command line of the server
    /// is appended to them, and the wrapper must `exec` it. If empty, the server is started directly.
    pub launcher: Vec<OsString>,
    /// Environment variables for the server.
    pub variables: Vec<(OsString, OsString)>,
}

impl Default for Place {
    fn default() -> Self {
        Self { ip: "127.0.0.1".into(), parent: None, launcher: Vec::new(), variables: Vec::new() }
    }
}

/// A command that runs `program` with the launcher and the variables of `place`.
fn run_at(place: &Place, program: &Path) -> Command {
    let words: Vec<OsString> = place.launcher.iter().cloned().chain([program.into()]).collect();
    let mut command = Command::new(&words[0]);
    // Tests get deep stacks, but the program must do with the usual ones.
    command.env_remove("RUST_MIN_STACK");
    command.args(&words[1..]);
    // Variables of the person or script that runs the tests must not configure the servers.
    for (name, _) in std::env::vars_os() {
        let known = name.to_string_lossy();
        if known.starts_with("POHMELFS_") && known != "POHMELFS_LOG" {
            command.env_remove(&name);
        }
    }
    command.envs(place.variables.iter().cloned());
    command.stdin(Stdio::null());
    command
}

/// A server with its files and its process.
pub struct Node {
    /// Its name, such as `meta-1` or `data-3`.
    pub name: String,
    /// Its role.
    pub role: ServerRole,
    /// Its id.
    pub id: u64,
    /// Its address for clients and servers.
    pub address: String,
    /// Its address for HTTP.
    pub http: String,
    /// Its configuration file.
    pub config: PathBuf,
    /// Its data directory.
    pub dir: PathBuf,
    /// Its standard output and error, over all its restarts.
    pub log: PathBuf,
    /// Where and how it runs.
    pub place: Place,
    /// The program version that it pretends to be (`POHMELFS_PRETEND`). None: its real one.
    pub pretend: Option<String>,
    /// Another program to run instead of the one under test.
    pub program: Option<PathBuf>,
    child: Option<Child>,
    paused: bool,
}

impl Node {
    /// A server that is not running yet. Its configuration has to be written to `config`.
    pub fn new(
        root: &Path,
        role: ServerRole,
        id: u64,
        name: String,
        ports: (u16, u16),
        place: Place,
    ) -> Self {
        Self {
            role,
            id,
            address: format!("{}:{}", place.ip, ports.0),
            http: format!("{}:{}", place.ip, ports.1),
            config: root.join(format!("{name}.toml")),
            dir: place.parent.as_deref().unwrap_or(root).join(&name),
            log: root.join(format!("{name}.log")),
            name,
            place,
            pretend: None,
            program: None,
            child: None,
            paused: false,
        }
    }

    /// Its address for clients.
    pub fn node_address(&self) -> NodeAddress {
        NodeAddress(self.address.clone())
    }

    /// Starts the server; its output is appended to its log.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        let pretend = self.pretend.as_ref().map(|program| ("POHMELFS_PRETEND", program));
        let program = self.program.clone().unwrap_or_else(program_path);
        let tcp_alone = self.program.is_none() && !self.id.is_multiple_of(2);
        let child = run_at(&self.place, &program)
            .envs(pretend)
            .arg(self.role.to_string())
            .arg("--config")
            .arg(&self.config)
            // Servers with odd ids use only TCP, so that a cluster tests both TCP and Unix sockets.
            .args(tcp_alone.then_some("--set=unix_socket=false"))
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    fn pid(&self) -> Pid {
        let child = self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name));
        Pid::from_child(child)
    }

    /// Its process id.
    pub fn process_id(&self) -> u32 {
        self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name)).id()
    }

    /// True from `start` until the process was reaped.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// True while it is stopped by [`Node::pause`].
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Kills the server with SIGKILL, and waits until it has ended.
    pub fn kill(&mut self) {
        self.kill_without_waiting();
        self.reap();
    }

    /// Only sends SIGKILL, so that several servers die at the same moment; call [`Node::reap`] next.
    pub fn kill_without_waiting(&mut self) {
        rustix::process::kill_process(self.pid(), Signal::KILL).unwrap();
    }

    /// Waits for the end of a killed process.
    pub fn reap(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.wait().unwrap();
        }
        self.paused = false;
    }

    /// Stops the process with SIGSTOP: it does not answer, but its connections stay.
    pub fn pause(&mut self) {
        crate::wait::pause(self.pid());
        self.paused = true;
    }

    /// Lets the process go on, with SIGCONT.
    pub fn resume(&mut self) {
        rustix::process::kill_process(self.pid(), Signal::CONT).unwrap();
        self.paused = false;
    }

    /// Asks for an orderly shutdown, with SIGTERM; wait for the end with [`Node::ended`].
    pub fn terminate(&mut self) {
        rustix::process::kill_process(self.pid(), Signal::TERM).unwrap();
    }

    /// The exit status, if the process has ended; after that, the server can be started again.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().unwrap()?;
        self.child = None;
        Some(status)
    }

    /// Removes all its data from disk. The server must not be running.
    pub fn wipe(&self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        std::fs::remove_dir_all(&self.dir).unwrap();
    }

    /// Its own status.
    pub async fn status(&self) -> Result<ServerStatus, String> {
        if self.child.is_none() || self.paused {
            return Err(format!("{} does not run", self.name));
        }
        http::get_json(&self.http, "/status").await
    }

    /// Its whole log.
    pub fn log_text(&self) -> String {
        let mut text = Vec::new();
        if let Ok(mut file) = File::open(&self.log) {
            file.read_to_end(&mut text).unwrap();
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    /// An excerpt of its log, for the report of a failure: up to three earlier panics, then the last lines.
    pub fn tail(&self) -> String {
        let text = self.log_text();
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(TAIL_LINES);
        let panics = (0..from).filter(|&line| lines[line].contains("panicked at"));
        let panics = panics.take(3).flat_map(|line| &lines[line..from.min(line + PANIC_LINES)]);
        panics.chain(&lines[from..]).copied().collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // SIGKILL ends a stopped process too. An error means that the process has ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
