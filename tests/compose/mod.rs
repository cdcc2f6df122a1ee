//! Runs the cluster of `docker-compose.yml` under load, while containers are killed, paused and disconnected.
//!
//! Needs Docker with Compose; without it, the test says why it is skipped. Holds: each file whose `put` was
//! acknowledged can be read at the end, byte for byte. The test has its own project name and ports, and
//! removes everything afterwards, volumes included.
//!
//! `POHMELFS_TEST_IMAGE` may name the image to test; `scripts/before-release` passes the image of a release.
//! Otherwise `scripts/image` makes an image for this run. That image holds the program that all other tests
//! use, with its shared libraries. A static program would need a second build of everything.

use std::collections::BTreeMap;
use std::io::{Read, Seek, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex};
use std::time::{Duration, Instant};

use pohmelfs_kit::cluster::{Turn, free_ports};
use serde_json::Value;

/// Longest wait for any step: several times as long as a slow machine needs.
const PATIENCE: Duration = Duration::from_secs(180);
/// Longest wait for a command that shows the state or tidies up.
const GLANCE: Duration = Duration::from_secs(30);
/// No command of the story runs after this time, so the test fails by itself before nextest kills it.
const STORY_MAX: Duration = Duration::from_secs(1000);
static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
const NODES: [&str; 6] = ["meta-1", "meta-2", "meta-3", "data-1", "data-2", "data-3"];

/// Prints progress directly to stderr: output that the test harness captures is lost if a hanging run is
/// killed.
fn tell(what: &str) {
    let _ = writeln!(std::io::stderr(), "{:7.1} s  {what}", BEGAN.elapsed().as_secs_f64());
}

/// Runs `command` with `input`. After `limit`, kills it, and fails with its output so far. `on_hang` runs
/// before the kill.
fn within(limit: Duration, command: &mut Command, input: &[u8], on_hang: fn()) -> Result<Output, String> {
    // Files, not pipes: any process that outlives the command could keep a pipe open.
    let mut stdin = tempfile::tempfile().unwrap();
    stdin.write_all(input).unwrap();
    stdin.rewind().unwrap();
    let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    let said = || files.each_ref().map(|file| std::fs::read(file.path()).unwrap());
    command
        .process_group(0)
        .stdin(stdin)
        .stdout(files[0].reopen().unwrap())
        .stderr(files[1].reopen().unwrap());
    let mut child = command.spawn().map_err(|e| format!("{command:?}: {e}"))?;
    let until = Instant::now() + limit;
    while Instant::now() < until {
        if let Some(status) = child.try_wait().unwrap() {
            let [stdout, stderr] = said();
            return Ok(Output { status, stdout, stderr });
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    on_hang();
    let group = rustix::process::Pid::from_child(&child);
    let killed = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
    // A process that waits for a mount may not die.
    std::thread::spawn(move || child.wait());
    let said = String::from_utf8_lossy(&said().concat()).into_owned();
    Err(format!("{command:?} did not end in {limit:?} (kill: {killed:?}); it said:\n{said}"))
}

/// Runs a command of the story. If it hangs, shows what each process waits for, and panics.
fn bounded(command: &mut Command, input: &[u8]) -> Output {
    let limit = (2 * PATIENCE).min(STORY_MAX.saturating_sub(BEGAN.elapsed()));
    let processes = || tell(&glance(Command::new("ps").args(["-eHo", "pid,stat,etime,wchan:24,comm"])));
    within(limit, command, input, processes).unwrap_or_else(|story| {
        tell(&story);
        panic!("{story}")
    })
}

/// All that a command says. A failure is only told, because a second panic would abort the test.
fn glance(command: &mut Command) -> String {
    match within(GLANCE, command, b"", || ()) {
        Ok(out) => String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned(),
        Err(story) => {
            tell(&story);
            String::new()
        }
    }
}

fn run(program: &str, args: &[&str]) -> Output {
    bounded(Command::new(program).args(args), b"")
}

fn done(program: &str, args: &[&str]) -> String {
    let out = run(program, args);
    assert!(out.status.success(), "{program} {args:?} failed: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

/// Why this machine cannot run a compose file, if it cannot.
fn obstacle() -> Option<&'static str> {
    // Through `env`, a missing program is an exit code.
    let answers = |args: &[&str]| run("env", args).status.success();
    if !answers(&["docker", "version"]) {
        return Some("no Docker engine answers");
    }
    if !answers(&["docker", "compose", "version"]) {
        return Some("Docker lacks its Compose plugin; see `scripts/helpers/setup --help`");
    }
    None
}

/// A running compose project. Dropping it removes all that belongs to it.
struct Project {
    name: String,
    image: String,
    own_image: bool,
    /// The ports that each container publishes on the host: `ports` for HTTP, `client_ports` for clients.
    ports: BTreeMap<&'static str, u16>,
    client_ports: BTreeMap<&'static str, u16>,
}

impl Project {
    fn up() -> Self {
        let name = format!("pohmelfstest{}", std::process::id());
        let given = std::env::var("POHMELFS_TEST_IMAGE").ok();
        let own_image = given.is_none();
        let image = given.unwrap_or_else(|| format!("pohmelfs:{name}"));
        if own_image {
            let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/image");
            let program = env!("CARGO_BIN_EXE_pohmelfs");
            // The script calls cargo, which may wait for the lock of another cargo, or for the network.
            tell("making the image");
            done(script.to_str().unwrap(), &["--program", program, &image]);
        }
        let [ports, client_ports] =
            [(); 2].map(|()| NODES.into_iter().zip(free_ports(NODES.len())).collect());
        let project = Self { name, image, own_image, ports, client_ports };
        tell("bringing it up");
        project.compose(&["up", "-d"]);
        project
    }

    fn compose(&self, args: &[&str]) {
        let out = bounded(&mut self.command(args), b"");
        assert!(out.status.success(), "compose {args:?} failed: {}", String::from_utf8_lossy(&out.stderr));
    }

    fn command(&self, args: &[&str]) -> Command {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("docker-compose.yml");
        let mut command = Command::new("docker");
        command.args(["compose", "-p", &self.name, "-f"]).arg(file).args(args);
        command.env("POHMELFS_IMAGE", &self.image);
        for node in NODES {
            let prefix = format!("POHMELFS_{}", node.to_uppercase().replace('-', "_"));
            command.env(format!("{prefix}_HTTP"), self.ports[node].to_string());
            command.env(format!("{prefix}_PORT"), self.client_ports[node].to_string());
        }
        command
    }

    fn container(&self, node: &str) -> String {
        let project = format!("label=com.docker.compose.project={}", self.name);
        let service = format!("label=com.docker.compose.service={node}");
        done("docker", &["ps", "-aq", "--filter", &project, "--filter", &service])
    }

    fn network(&self) -> String {
        format!("{}_default", self.name)
    }

    /// Status code and body of a page that a node serves.
    fn http(&self, node: &str, target: &str) -> Option<(u16, String)> {
        let address = SocketAddr::from(([127, 0, 0, 1], self.ports[node]));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(5)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(15))).unwrap();
        write!(stream, "GET {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    fn cluster(&self, node: &str) -> Option<Value> {
        let (status, body) = self.http(node, "/cluster")?;
        (status == 200).then(|| serde_json::from_str(&body).unwrap())
    }

    /// Waits until `good` is true for the cluster status of a metadata server.
    fn await_cluster(&self, what: &str, good: impl Fn(&Value) -> bool) -> Value {
        let until = Instant::now() + PATIENCE;
        let mut last = None;
        while Instant::now() < until {
            for node in &NODES[..3] {
                if let Some(status) = self.cluster(node) {
                    if good(&status) {
                        return status;
                    }
                    last = Some(status);
                }
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        panic!("waited for: {what}\nlast: {last:#?}");
    }

    fn await_all_well(&self) {
        self.await_cluster("every server up", |s| {
            let meta = s["meta"].as_array().unwrap();
            let data = s["data"].as_array().unwrap();
            meta.len() == 3
                && meta.iter().all(|m| m["reachable"] == true)
                && data.len() == 3
                && data.iter().all(|d| d["state"] == "up")
                && s["leader"].is_u64()
        });
    }

    fn leader(&self) -> String {
        let status = self.await_cluster("a leader", |s| s["leader"].is_u64());
        format!("meta-{}", status["leader"])
    }

    /// Runs `pohmelfs` in a container of its own, which the faults of this test do not touch.
    fn tool(&self, args: &[&str], input: &[u8]) -> Output {
        let network = self.network();
        let keys = format!("{}_keys:/keys:ro", self.name);
        let mut all =
            vec!["run", "--rm", "-i", "--label", &self.name, "--network", &network, "-v", &keys, &self.image];
        all.extend(["--key", "/keys/admin.key"]);
        all.extend(args);
        bounded(Command::new("docker").args(all), input)
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let docker = |args: &[&str]| glance(Command::new("docker").args(args));
        if std::thread::panicking() {
            tell(&docker(&["ps", "-a", "--no-trunc", "--filter", &format!("ancestor={}", self.image)]));
            tell(&glance(&mut self.command(&["logs", "--no-color", "--tail=30"])));
            tell(&format!("{:#}", NODES[..3].iter().find_map(|node| self.cluster(node)).unwrap_or_default()));
        }
        tell("taking it down");
        // By force, because a container may be paused, or have outlived its `docker run`.
        for key in ["", "com.docker.compose.project="] {
            let listed = docker(&["ps", "-aq", "--filter", &format!("label={key}{}", self.name)]);
            let ids = listed.lines().filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
            glance(Command::new("docker").args(["rm", "-fv"]).args(ids));
        }
        glance(&mut self.command(&["down", "-v", "--remove-orphans", "-t", "5"]));
        if self.own_image {
            docker(&["rmi", "-f", &self.image]);
        }
    }
}

#[test]
fn commands_are_bounded_even_if_their_children_live_on() {
    let sh = |limit, script: &str| within(limit, Command::new("sh").args(["-c", script]), b"text", || ());
    assert!(sh(Duration::ZERO, "sleep 999").unwrap_err().contains("did not end"));
    let outlived = sh(PATIENCE, "cat; tail -f /dev/null --pid=$PPID &");
    assert_eq!(outlived.unwrap().stdout, b"text");
}

/// Contents of file `index`. The sizes vary, so that a file is stored inline, in one block, or in several.
fn contents(index: u64) -> Vec<u8> {
    const SIZES: [u64; 5] = [1, 4096, 70_000, 1 << 20, (4 << 20) + 1];
    let size = SIZES[usize::try_from(index % 5).unwrap()];
    let mut x = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..size)
        .map(|_| {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            x.to_le_bytes()[0]
        })
        .collect()
}

/// What the load has done so far.
#[derive(Default)]
struct Progress {
    acknowledged: Vec<u64>,
    failures: Vec<String>,
}

#[tokio::test]
async fn compose_cluster_survives_kill_pause_and_disconnect_under_load() {
    let _turn = Turn::take().await;
    if let Some(why) = obstacle() {
        return pohmelfs_kit::skip(why);
    }
    let project = Project::up();
    project.await_all_well();
    for node in NODES {
        // A data server appears in the cluster status as soon as it has registered. But it is ready only
        // after it has recorded the registration on its own disk.
        let until = Instant::now() + PATIENCE;
        while project.http(node, "/readyz").is_none_or(|answer| answer.0 != 200) {
            assert!(Instant::now() < until, "{node} is not ready");
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(project.http(node, "/healthz").unwrap().0, 200);
    }
    assert!(project.tool(&["fs", "mkdir", "/load"], b"").status.success());
    use_from_the_host(&project);

    let progress = Arc::new((Mutex::new(Progress::default()), Condvar::new()));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            for index in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let path = format!("/load/{index}");
                let put = project.tool(&["fs", "put", "-", &path], &contents(index));
                let (state, changed) = &*progress;
                let mut state = state.lock().unwrap();
                if put.status.success() {
                    state.acknowledged.push(index);
                } else {
                    state.failures.push(format!("{path}: {}", String::from_utf8_lossy(&put.stderr)));
                }
                changed.notify_all();
            }
        });
        // The load must end even if a check below fails, or the scope would wait for ever.
        let story = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| faults(&project, &progress)));
        stop.store(true, Ordering::Relaxed);
        load.join().unwrap();
        if let Err(panic) = story {
            std::panic::resume_unwind(panic);
        }
    });

    let state = progress.0.lock().unwrap();
    assert!(
        state.failures.is_empty(),
        "a single failure at a time is survived, yet:\n{}",
        state.failures.join("\n")
    );
    assert!(
        state.acknowledged.len() >= crate::short_or_full(15, 20),
        "only {} files",
        state.acknowledged.len()
    );
    for &index in &state.acknowledged {
        let read = project.tool(&["fs", "cat", &format!("/load/{index}")], b"");
        assert!(read.status.success(), "/load/{index}: {}", String::from_utf8_lossy(&read.stderr));
        assert!(read.stdout == contents(index), "/load/{index} reads back as something else");
    }
    std::assert_matches!(project.http("meta-1", "/lookup?path=/load/4"), Some((401 | 403, _)));
    let found: Value =
        serde_json::from_slice(&project.tool(&["locate", "--json", "/load/4"], b"").stdout).unwrap();
    assert_eq!(found["size"], (4 << 20) + 1);
    assert!(found["extents"][0]["replicas"].as_array().unwrap().len() >= 2, "{found:#}");
}

/// The host reaches every server and every page, although it does not know the names of the containers.
fn use_from_the_host(project: &Project) {
    project.await_cluster("links to the published pages", |status| {
        let mut servers = ["meta", "data"].into_iter().flat_map(|role| status[role].as_array().unwrap());
        servers.all(|s| s["http"] == format!("127.0.0.1:{}", project.ports[s["name"].as_str().unwrap()]))
    });
    let cluster: Vec<_> =
        NODES[..3].iter().map(|node| format!("127.0.0.1:{}", project.client_ports[node])).collect();
    let keys = tempfile::tempdir().unwrap();
    let key = keys.path().join("admin.key");
    done(
        "docker",
        &["cp", &format!("{}:/keys/admin.key", project.container("meta-1")), key.to_str().unwrap()],
    );
    let on_host = |args: &[&str], input: &[u8]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pohmelfs"));
        command.env("POHMELFS_KEY", &key);
        let out = bounded(command.env("POHMELFS_CLUSTER", cluster.join(",")).args(args), input);
        assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
    };
    let in_container =
        |path| run("docker", &["exec", &project.container("meta-1"), "pohmelfs", "fs", "cat", path]).stdout;
    on_host(&["fs", "put", "-", "/from-host"], &contents(4));
    assert!(in_container("/from-host") == contents(4));
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        return tell("no mount on the host: it needs root and /dev/fuse");
    }
    let folder = tempfile::tempdir().unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let dir = folder.path().to_str().unwrap();
    tell("mounting on the host");
    let used = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        on_host(&["mount", dir, "--log-file", log.path().to_str().unwrap()], b"");
        // In another process, because a call on a mount has no time limit.
        done("dd", &[&format!("if={dir}/from-host"), &format!("of={dir}/copy"), "bs=1M"]);
        on_host(&["umount", dir], b"");
    }));
    if let Err(panic) = used {
        tell(&glance(Command::new("tail").arg("-n50").arg(log.path())));
        tell(&glance(Command::new("umount").args(["-cifl", dir])));
        // Removing the folder would enter the mount, if that is still there.
        std::mem::forget(folder);
        std::panic::resume_unwind(panic);
    }
    assert!(in_container("/copy") == contents(4));
}

/// Causes one fault after the other while the load runs. Each fault is healed before the next begins.
fn faults(project: &Project, progress: &(Mutex<Progress>, Condvar)) {
    let go_on = |what: &str| {
        tell(what);
        let (state, changed) = progress;
        let state = state.lock().unwrap();
        let goal = state.acknowledged.len() + 3;
        let (state, waited) =
            changed.wait_timeout_while(state, PATIENCE, |s| s.acknowledged.len() < goal).unwrap();
        let failure = state.failures.last().cloned();
        // A panic under the lock would make the load panic too.
        drop(state);
        assert!(!waited.timed_out(), "the load does not go on: {what}; its last failure: {failure:?}");
    };
    let strikes_data_servers = crate::short_or_full(false, true);
    go_on("all well");

    let leader = project.leader();
    done("docker", &["kill", &project.container(&leader)]);
    go_on("leader killed");
    done("docker", &["start", &project.container(&leader)]);
    project.await_all_well();

    if strikes_data_servers {
        done("docker", &["kill", &project.container("data-1")]);
        go_on("data-1 killed");
        done("docker", &["start", &project.container("data-1")]);
        project.await_all_well();

        done("docker", &["pause", &project.container("data-2")]);
        go_on("data-2 paused");
        done("docker", &["unpause", &project.container("data-2")]);
        project.await_all_well();
    }

    let leader = project.leader();
    done("docker", &["pause", &project.container(&leader)]);
    go_on("leader paused");
    done("docker", &["unpause", &project.container(&leader)]);
    project.await_all_well();

    for node in std::iter::once(project.leader()).chain(strikes_data_servers.then(|| "data-3".to_owned())) {
        let network = project.network();
        let container = project.container(&node);
        done("docker", &["network", "disconnect", &network, &container]);
        go_on(&format!("{node} disconnected"));
        // The container may come back with another address; the other servers know it by its name.
        done("docker", &["network", "connect", "--alias", &node, &network, &container]);
        project.await_all_well();
    }
    go_on("all healed");
}
