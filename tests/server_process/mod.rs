//! What an operator sees of a server process: exit codes, messages, signals, health.

mod bench;
mod joining;
mod machine;
mod sites;

use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use pohmelfs_kit::cluster::SPARE_PORTS;
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};

/// The limit for each wait: several times as long as a slow machine needs.
const PATIENCE: Duration = Duration::from_secs(60);

fn pohmelfs() -> Command {
    let mut command = Command::new(pohmelfs_kit::node::program_path());
    forget_settings(&mut command);
    command.stdin(Stdio::null());
    command
}

/// Servers warn of variables that they do not know, such as those that steer the tests.
fn forget_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"POHMELFS_") {
            command.env_remove(name);
        }
    }
}

fn output(args: &[&str]) -> Output {
    pohmelfs().args(args).output().unwrap()
}

fn stderr(out: &Output) -> String {
    String::from_utf8_lossy(&out.stderr).into_owned()
}

/// A single metadata server, with free ports.
struct Server {
    folder: tempfile::TempDir,
    address: String,
    http: String,
}

impl Server {
    fn new() -> Self {
        // Choose ports below the range that the system uses for outgoing connections. Otherwise such a
        // connection could take a port before the server binds it.
        let bind = || TcpListener::bind(("127.0.0.1", rand::rng().random_range(SPARE_PORTS)));
        let held: Vec<TcpListener> = std::iter::repeat_with(bind).flatten().take(2).collect();
        let at = |i: usize| held[i].local_addr().unwrap().to_string();
        let folder = tempfile::tempdir().unwrap();
        let text = format!(
            "node = 1\nname = \"meta-1\"\nlisten = \"{}\"\nhttp_listen = \"{}\"\ndirectory = \"{}\"\n\
             replicas = 1\ndurable_min = 1\n[[peers]]\nnode = 1\nname = \"meta-1\"\naddress = \"{}\"\n",
            at(0),
            at(1),
            folder.path().join("meta-1").display(),
            at(0)
        );
        std::fs::write(folder.path().join("meta.toml"), text).unwrap();
        Self { address: at(0), http: at(1), folder }
    }

    fn config(&self) -> String {
        self.folder.path().join("meta.toml").display().to_string()
    }

    fn start(&self, extra: &[&str]) -> Child {
        let log = std::fs::File::create(self.folder.path().join("log")).unwrap();
        pohmelfs().args(["meta", "--config", &self.config()]).args(extra).stderr(log).spawn().unwrap()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    fn await_ready(&self, child: &mut Child) {
        let until = Instant::now() + PATIENCE;
        while !output(&["health", &self.http]).status.success() {
            assert!(child.try_wait().unwrap().is_none(), "the server has ended:\n{}", self.log());
            assert!(Instant::now() < until, "not ready:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

#[test]
fn an_invalid_configuration_is_exit_code_2_and_says_why() {
    let server = Server::new();
    let out = output(&["meta", "--config", "/no/such/file"]);
    assert_eq!(out.status.code(), Some(2));
    assert!(stderr(&out).contains("/no/such/file"), "{}", stderr(&out));
    let out = output(&["meta", "--config", &server.config(), "--set", "timers.hartbeat_ms=5"]);
    assert_eq!(out.status.code(), Some(2));
    assert!(stderr(&out).contains("did you mean `timers.heartbeat_ms`"), "{}", stderr(&out));
    let out = output(&["meta", "--config", &server.config(), "--set", "node=7"]);
    assert!(stderr(&out).contains("node = 7: must be one of the ids in peers (1)"), "{}", stderr(&out));
    let out = output(&["meta", "--config", &server.config(), "--check"]);
    assert_eq!(out.status.code(), Some(0), "{}", stderr(&out));
}

#[test]
fn a_server_becomes_ready_and_stops_at_a_signal() {
    let server = Server::new();
    for signal_sent in [Signal::TERM, Signal::INT] {
        let mut child = server.start(&["--log-format", "json"]);
        server.await_ready(&mut child);
        signal(&child, signal_sent);
        assert_eq!(child.wait().unwrap().code(), Some(0), "{}", server.log());
        for line in server.log().lines() {
            serde_json::from_str::<serde_json::Value>(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        }
    }
    let out = output(&["health", &server.http]);
    assert_eq!(out.status.code(), Some(1));
    assert!(stderr(&out).contains("cannot connect"), "{}", stderr(&out));
    let out = output(&["health", "--json", &server.http]);
    assert_eq!(out.status.code(), Some(1));
    let answer: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(answer["ok"], false);
    assert!(answer["reason"].as_str().unwrap().contains("cannot connect"), "{answer}");
}

#[test]
fn a_port_in_use_gives_exit_code_1_and_is_named_in_the_error() {
    let server = Server::new();
    let taken = TcpListener::bind(&server.http).unwrap();
    let out = output(&["meta", "--config", &server.config()]);
    drop(taken);
    assert_eq!(out.status.code(), Some(1));
    assert!(stderr(&out).contains(&server.http), "{}", stderr(&out));
}

/// The exit code of a command that ends by itself.
fn code_of(mut child: Child) -> Option<i32> {
    let until = Instant::now() + PATIENCE;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        assert!(Instant::now() < until, "it does not end");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A command whose output is no longer read ends silently with exit code 0, as scripts with `pipefail` need.
/// Example: `pohmelfs status --watch | head -1`.
#[test]
fn a_command_ends_silently_when_its_output_is_no_longer_read() {
    let server = Server::new();
    let mut child = server.start(&[]);
    server.await_ready(&mut child);
    let config = server.config();
    for args in [
        &["status", "--cluster", &server.address, "--watch", "--every", "3600"][..],
        &["status", "--cluster", &server.address],
        &["cluster", "members", "--cluster", &server.address],
        &["health", &server.http],
        &["meta", "--config", &config, "--check"],
        &["version"],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        // `--watch` loses its reader after the first line; the other commands never have one.
        let reader = args.contains(&"--watch").then(|| BufReader::new(reader));
        // `writer` is moved into the command, which then has the only write end of the pipe.
        let mut child = pohmelfs().args(args).stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
        if let Some(mut reader) = reader {
            reader.read_line(&mut String::new()).unwrap();
        }
        let mut complaints = child.stderr.take().unwrap();
        let code = code_of(child);
        let mut told = String::new();
        complaints.read_to_string(&mut told).unwrap();
        assert_eq!((code, told.as_str()), (Some(0), ""), "{args:?}");
    }
    signal(&child, Signal::TERM);
    child.wait().unwrap();
}

/// An interrupted benchmark removes its directory, with thousands of files, from the cluster.
#[test]
fn an_interrupted_bench_leaves_nothing_behind() {
    let server = Server::new();
    let mut child = server.start(&[]);
    server.await_ready(&mut child);
    let names = || output(&["fs", "--cluster", &server.address, "ls", "/"]).stdout;
    let args = ["bench", "--cluster", &server.address, "meta", "--callers", "2", "--seconds", "600"];
    let bench = pohmelfs().args(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let until = Instant::now() + PATIENCE;
    while names().is_empty() {
        assert!(Instant::now() < until, "it does not begin");
    }
    signal(&bench, Signal::INT);
    assert_eq!(code_of(bench), Some(128 + 2));
    assert_eq!(String::from_utf8(names()).unwrap(), "");
    signal(&child, Signal::TERM);
    child.wait().unwrap();
}

/// A command that is given a server's HTTP port by mistake reports this at once, without retries.
#[test]
fn a_wrong_port_is_named_at_once() {
    let server = Server::new();
    let mut child = server.start(&[]);
    server.await_ready(&mut child);
    let out = output(&["fs", "--cluster", &server.http, "ls", "/"]);
    assert_eq!(out.status.code(), Some(1));
    let told = stderr(&out);
    assert!(told.contains("an HTTP server answers at") && told.contains("tried 1 times"), "{told}");
    let out = output(&["health", &server.address]);
    assert!(stderr(&out).contains("`http_listen`"), "{}", stderr(&out));
    signal(&child, Signal::TERM);
    child.wait().unwrap();
}

#[test]
fn status_asks_the_cluster_and_reports_when_no_server_answers() {
    let out = output(&["status"]);
    assert_eq!(out.status.code(), Some(2));
    assert!(stderr(&out).contains("POHMELFS_CLUSTER"), "{}", stderr(&out));
    let server = Server::new();
    let mut child = server.start(&[]);
    server.await_ready(&mut child);
    let address = server.address.clone();
    let out = output(&["status", "--json", "--cluster", &address]);
    let status: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(status["leader"], 1, "{status:#}");
    child.kill().unwrap();
    child.wait().unwrap();
    let mut nobody =
        pohmelfs().args(["status", "--cluster", &address]).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = String::new();
    nobody.stderr.take().unwrap().read_to_string(&mut told).unwrap();
    assert_eq!(nobody.wait().unwrap().code(), Some(1));
    assert!(told.contains("no metadata server answers"), "{told}");
}

/// RLIMIT_NPROC of a user without other processes stands for the limit of a container.
#[test]
fn a_server_fits_its_limit_of_tasks_or_ends_with_the_reason() {
    if !rustix::process::geteuid().is_root() {
        return pohmelfs_kit::skip("another user runs the server, which needs root");
    }
    let server = Server::new();
    let user = 3_000_000 + std::process::id();
    std::os::unix::fs::chown(server.folder.path(), Some(user), None).unwrap();
    let start = |tasks: u32| {
        // The user may not reach the program's path.
        let program = std::fs::File::open(pohmelfs_kit::node::program_path()).unwrap();
        let mut command = Command::new("prlimit");
        command.arg(format!("--nproc={tasks}")).args([
            "setpriv",
            "--reuid",
            &user.to_string(),
            "/proc/self/fd/0",
        ]);
        command.args(["meta", "--threads", "32", "--config", &server.config()]).stdin(program);
        command.stderr(std::fs::File::create(server.folder.path().join("log")).unwrap()).spawn().unwrap()
    };
    assert_eq!(start(6).wait().unwrap().code(), Some(1));
    assert!(server.log().contains("raise the limit of tasks"), "{}", server.log());
    let mut child = start(32);
    server.await_ready(&mut child);
    signal(&child, Signal::TERM);
    assert!(child.wait().unwrap().success());
}

/// systemd names the unit of a mount after its resolved path.
#[test]
fn the_generator_orders_a_mount_behind_a_symlink() {
    if Command::new("systemd-escape").arg("x").output().is_err()
        || !std::path::Path::new("/etc/fstab").exists()
    {
        return pohmelfs_kit::skip("needs systemd-escape and an /etc/fstab");
    }
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    std::os::unix::fs::symlink("real", root.join("link")).unwrap();
    std::fs::write(root.join("fstab"), format!("a:/ {}/link/m pohmelfs _netdev 0 0\n", root.display()))
        .unwrap();
    let mut generator =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/pohmelfs-mounts-generator"));
    assert!(
        generator
            .arg(root.join("units"))
            .env("LIBMOUNT_FSTAB", root.join("fstab"))
            .status()
            .unwrap()
            .success()
    );
    let unit = std::fs::read_dir(root.join("units")).unwrap().next().unwrap().unwrap().file_name();
    assert!(unit.to_str().unwrap().ends_with("-real-m.mount.d"), "{unit:?}");
}
