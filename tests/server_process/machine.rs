//! What a new user runs first: the commands `try`, `init`, `config` and `serve`, and the package's
//! installation.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use pohmelfs_base::types::NodeAddress;
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_kit::cluster::SPARE_PORTS;
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{PATIENCE, output, pohmelfs, signal, stderr};

pub(super) const ADMIN: &str = "pohmelfs-keys/admin.key";

/// The directory in which commands run. It is their temporary directory too.
pub(super) struct Folder(pub(super) tempfile::TempDir);

impl Folder {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = pohmelfs();
        command.args(line.split(' ')).current_dir(&self.0).env("TMPDIR", self.0.path());
        command
    }

    pub(super) fn done(&self, line: &str) -> String {
        let out = self.command(line).output().unwrap();
        assert!(out.status.success(), "{line}: {}", stderr(&out));
        String::from_utf8(out.stdout).unwrap()
    }

    pub(super) fn refused(&self, line: &str, code: i32, wanted: &str) -> String {
        let out = self.command(line).output().unwrap();
        assert!(out.status.code() == Some(code) && stderr(&out).contains(wanted), "{line}: {out:?}");
        stderr(&out)
    }

    pub(super) fn understood(&self, args: &str) -> Value {
        serde_json::from_str(&self.done(&format!("config check --json {args}"))).unwrap()
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Starts a command that prints to the file `out`.
    pub(super) fn start(&self, line: &str) -> Running {
        let out = fs::File::create(self.0.path().join("out")).unwrap();
        Running(self.command(line).stdout(out.try_clone().unwrap()).stderr(out).spawn().unwrap())
    }

    pub(super) fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        let until = Instant::now() + PATIENCE;
        while !condition() {
            assert!(Instant::now() < until, "waited in vain:\n{}", self.read("out"));
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits for `words` in the output, and returns the rest of their line.
    fn printed(&self, words: &str) -> String {
        self.wait_until(|| self.read("out").contains(words));
        self.read("out").split_once(words).unwrap().1.lines().next().unwrap_or_default().to_owned()
    }

    /// Writes `one.toml` for a cluster of one machine. Returns the first of the ports that the machine uses.
    fn init_one(&self) -> u16 {
        let port = free_port();
        let dir = self.0.path().display();
        self.done(&format!("init --hosts {} --meta-dir {dir}/new --data-dirs {dir}/new", at(port)));
        self.write("one.toml", &self.read(&format!("127.0.0.1-{port}.toml")));
        port
    }
}

/// A command that is killed when it is dropped.
pub(super) struct Running(Child);

impl Running {
    pub(super) fn stop(mut self, with: Signal) {
        signal(&self.0, with);
        assert_eq!(self.0.wait().unwrap().code(), Some(0));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// The first of the ports of a new machine.
pub(super) fn free_port() -> u16 {
    let is_free =
        |port: &u16| [0, 10, 20, 30, 50, 60].iter().all(|n| pohmelfs_transport::net::is_free(&at(port + n)));
    std::iter::repeat_with(|| rand::rng().random_range(SPARE_PORTS)).find(is_free).unwrap()
}

pub(super) fn at(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

pub(super) fn is_ready(port: u16) -> bool {
    output(&["health", &at(port)]).status.success()
}

#[test]
fn try_with_three_servers_survives_two_kills_and_keeps_its_files() {
    let folder = Folder::new();
    let trial = folder.start("try it's --servers 3");
    let cluster = folder.printed("export POHMELFS_CLUSTER=");
    assert!(folder.printed(" mount --cluster ").ends_with(r"/it'\''s/mnt'"));
    folder.refused("try it's", 1, "runs already");
    folder.write("file", &"large".repeat(100_000));
    folder.done(&format!("--cluster {cluster} --key it's/{ADMIN} fs put file /file"));
    for name in ["meta-1", "data-2"] {
        let id = folder.read(&format!("it's/{name}.pid")).trim().parse().unwrap();
        kill_process(Pid::from_raw(id).unwrap(), Signal::KILL).unwrap();
        folder.printed(&format!("{name} has ended"));
    }
    let is_kept = || {
        folder.done(&format!("--cluster {cluster} --key it's/{ADMIN} fs cat /file")) == folder.read("file")
    };
    assert!(is_kept());
    signal(&trial.0, Signal::USR1);
    let page = folder.printed("http://127.0.0.1:").trim_end_matches('/').parse().unwrap();
    folder.wait_until(|| is_ready(page));
    trial.stop(Signal::INT);
    assert!(!is_ready(page));

    folder.refused("try it's --servers 1", 2, "was made with --servers 3");
    let trial = folder.start("try it's");
    assert_eq!(folder.printed("export POHMELFS_CLUSTER="), cluster);
    assert!(is_kept());
    trial.stop(Signal::TERM);
    fs::rename(folder.0.path().join("it's"), folder.0.path().join("moved")).unwrap();
    folder.refused("try moved", 2, "was moved or copied");
}

#[test]
fn try_starts_again_after_a_drain_with_or_without_the_removed_server() {
    let folder = Folder::new();
    let trial = folder.start("try dir --servers 4");
    let cluster = folder.printed("export POHMELFS_CLUSTER=");
    folder.done(&format!("--cluster {cluster} --key dir/{ADMIN} cluster drain data-2"));
    trial.stop(Signal::TERM);
    let starts = || {
        let trial = folder.start("try dir");
        folder.printed("  data-4  ");
        trial.stop(Signal::TERM);
    };
    starts();
    fs::remove_file(folder.0.path().join("dir/data-2.toml")).unwrap();
    starts();
}

#[test]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
fn a_gateway_beside_the_metadata_server_does_not_prevent_a_restore() {
    let folder = Folder::new();
    let port = folder.init_one();
    folder.write("one.toml", &format!("{}[s3]\nlisten = \"{}\"\n", folder.read("one.toml"), at(port + 30)));
    let admin = |line: &str| folder.done(&format!("--cluster {} --key {ADMIN} {line}", at(port)));
    let service = folder.start("serve --config one.toml");
    folder.wait_until(|| is_ready(port + 30) && is_ready(port + 50));
    admin("dump last.dump");
    service.stop(Signal::TERM);
    fs::remove_dir_all(folder.0.path().join("new/meta-1")).unwrap();

    let service = folder.start("serve --config one.toml");
    folder.wait_until(|| is_ready(port + 30) || folder.read("out").contains("has no data server yet"));
    admin("restore last.dump");
    folder.wait_until(|| is_ready(port + 30));
    service.stop(Signal::TERM);
}

#[test]
fn try_without_a_directory_leaves_nothing_behind() {
    let folder = Folder::new();
    let trial = folder.start("try");
    let dir = folder.printed("one replica of each block runs in ");
    assert!(Path::new(&dir).is_dir());
    trial.stop(Signal::INT);
    assert!(!Path::new(&dir).exists());
}

#[test]
fn each_server_of_a_machine_fails_alone_and_none_outlives_serve() {
    let folder = Folder::new();
    let port = folder.init_one();
    let [of_meta, of_data] =
        [port + 10, port + 50].map(|port| std::net::TcpListener::bind(at(port)).unwrap());
    folder.refused("serve --config one.toml", 1, "no server of this machine can start");
    drop(of_meta);
    let service = folder.start("serve --config one.toml");
    assert!(folder.printed("server has ended").contains("name=data-1"));
    folder.wait_until(|| is_ready(port + 10));
    drop(of_data);
    folder.wait_until(|| is_ready(port + 50));
    assert_eq!(folder.read("out").matches("server starts role=meta").count(), 1);
    drop(service);
    folder.wait_until(|| folder.read("out").matches("server stopped role=").count() == 2);
}

/// Clients that connect during the first start of a cluster are served. For a moment, the server already
/// answers although the cluster is not founded yet. The test starts many clients, so that some hit that
/// moment.
#[tokio::test]
async fn clients_that_wait_for_the_first_start_are_served() {
    let folder = Folder::new();
    let cluster = [NodeAddress(at(folder.init_one()))];
    let service = folder.start("serve --config one.toml");
    let options = ClientOptions { connect_timeout: PATIENCE, ..ClientOptions::default() };
    let key = pohmelfs::Key::load(folder.0.path().join(ADMIN)).unwrap();
    let clients = (0..64).map(|_| Client::connect_with_key(&cluster, options.clone(), Some(key.clone())));
    for connected in futures::future::join_all(clients).await {
        assert_eq!(connected.unwrap().map().layout.replica_count, 1);
    }
    service.stop(Signal::TERM);
}

#[test]
fn a_mount_names_the_data_server_that_it_cannot_reach() {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("it needs root and /dev/fuse");
    }
    let folder = Folder::new();
    let port = folder.init_one();
    let silent = std::net::TcpListener::bind(at(0)).unwrap();
    let wrong = silent.local_addr().unwrap();
    let service = folder
        .start(&format!("serve --config one.toml --set data.advertise={wrong} --set timers.suspect_ms=9s"));
    folder.wait_until(|| is_ready(port + 50));
    fs::create_dir(folder.0.path().join("mnt")).unwrap();
    let said = stderr(
        &folder
            .command(&format!("mount --cluster {} -o key={ADMIN} --log-file log mnt", at(port)))
            .output()
            .unwrap(),
    );
    folder.done("umount mnt");
    assert!(said.contains("cannot reach 1 of 1 data servers") && said.contains(&wrong.to_string()), "{said}");
    service.stop(Signal::TERM);
}

#[test]
fn key_files_have_the_requested_rights_and_only_their_owner_can_read_them() {
    use std::os::unix::fs::PermissionsExt;
    let folder = Folder::new();
    folder.refused("keys client a", 2, "`pohmelfs keys init`");
    folder.done("keys init --hosts Host1,10.0.0.2");
    let first = folder.read(ADMIN);
    folder.done("keys init --hosts host1");
    assert!(folder.read(ADMIN) == first, "a second run replaces nothing");
    folder.done("keys client Frame --path //photos/./2024/ --read-only --uid 1000 --days 3");
    let info = || pohmelfs::Key::load(folder.0.path().join("pohmelfs-keys/frame.key")).unwrap().info();
    let before = info();
    assert!(before.path.as_deref() == Some("/photos/2024") && before.read_only);
    assert!(
        before.begins.plus_millis(86_400_000) < pohmelfs_transport::runtime::wall_clock(),
        "a clock may be a day late"
    );
    // Save the files as an editor on Windows does: with CRLF and a byte order mark.
    for name in ["authority.secret", "keys.json"] {
        let file = folder.0.path().join("pohmelfs-keys").join(name);
        let text = fs::read_to_string(&file).unwrap().replace('\n', "\r\n");
        fs::write(file, format!("\u{feff}{text}")).unwrap();
    }
    folder.done("keys renew FRAME --days 4");
    assert!(info().serial == before.serial && info().path == before.path && info().expires > before.expires);
    for (line, why) in [
        ("keys client frame", "already"),
        ("keys client ../x", "the name of a key"),
        ("keys client x --path photos", "begins with /"),
        ("keys client x --path /a/../b", "without `..`"),
        ("keys client x --admin --read-only", "cannot be used with"),
        ("keys client x --days 0", "--days"),
        ("keys renew x", "there is no key x"),
        ("keys renew --drop-old-authority", "no old authority"),
        ("keys revoke admin", "uses that key itself"),
        ("keys login --key pohmelfs-keys/frame.key", "cannot log in"),
        ("serve --key pohmelfs-keys/host1.key", "key_file"),
    ] {
        folder.refused(line, 2, why);
    }
    let list: Vec<Value> = serde_json::from_str(&folder.done("keys list --json")).unwrap();
    assert!(list.len() == 4 && list[3]["users"] == "1000:1000" && list[3]["state"] == "expiring", "{list:?}");
    for file in fs::read_dir(folder.0.path().join("pohmelfs-keys")).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o077, 0);
    }
}

#[test]
fn init_writes_files_that_agree_and_replaces_none() {
    let folder = Folder::new();
    folder.done("init --hosts A,10.0.0.2,fd00::3,d:9000");
    let [a, b, c, d] =
        ["a", "10.0.0.2", "fd00--3", "d-9000"].map(|host| folder.understood(&format!("{host}.toml")));
    assert!(a["meta"]["peers"] == b["meta"]["peers"] && a["meta"]["peers"] == c["meta"]["peers"]);
    assert_eq!(
        [&a, &b, &c].map(|m| &m["meta"]["listen"]),
        ["0.0.0.0:7000", "10.0.0.2:7000", "[fd00::3]:7000"]
    );
    assert!(d["meta"].is_null() && d["data"]["advertise"] == "d:9020");
    assert_eq!(d["data"]["meta_servers"], serde_json::json!(["a:7000", "10.0.0.2:7000", "[fd00::3]:7000"]));
    folder.done("init --hosts a, 10.0.0.2 [fd00::3],");
    folder.refused("init --hosts x,y,a", 1, "a.toml exists with other contents");
    assert!(!folder.0.path().join("x.toml").exists());
    for (hosts, why) in [
        ("x,y,X", "listed only once"),
        ("x,localhost,y", "the other machines reach it"),
        ("../x", "the name or the IP address"),
        ("10.0.0.256", "the name or the IP address"),
        ("x:65535", "with a port from 1"),
        (",", "at least one"),
        ("x --data-dirs disk", "begins with /"),
    ] {
        folder.refused(&format!("init --hosts {hosts}"), 2, why);
    }
}

#[test]
fn the_example_config_means_the_same_with_defaults_uncommented_and_as_printed_by_check() {
    let folder = Folder::new();
    let example = folder.done("config example");
    folder.write("example", &example);
    folder.write("checked", &folder.done("config check example"));
    assert!(folder.read("checked").contains("log_bytes = \"4GiB\""));
    let is_key = |rest: &&str| rest.starts_with(char::is_alphabetic);
    let lines: Vec<&str> =
        example.lines().map(|line| line.strip_prefix('#').filter(is_key).unwrap_or(line)).collect();
    folder.write("defaults", &lines.join("\r\n"));
    let plain = folder.understood("example");
    assert!(plain == folder.understood("checked") && plain == folder.understood("defaults"));

    let mut command =
        folder.command("config check example --json --set reserve_bytes=1.5K --set limits.in_flight=9");
    let out = command.env("POHMELFS_META__TIMERS__REQUEST_MS", "1min").output().unwrap();
    let mut wanted = plain;
    wanted["data"]["reserve_bytes"] = 1536.into();
    wanted["data"]["limits"]["in_flight"] = 9.into();
    wanted["meta"]["limits"]["in_flight"] = 9.into();
    wanted["meta"]["timers"]["request_ms"] = 60_000.into();
    assert_eq!(serde_json::from_slice::<Value>(&out.stdout).unwrap(), wanted);

    folder.write("single", include_str!("../../cluster-configs/local/data-2.toml"));
    assert_eq!(folder.understood("single")["data"]["node"], 102);
}

#[test]
fn config_check_reports_all_mistakes_at_once_but_not_their_consequences() {
    let folder = Folder::new();
    folder.done("init --hosts a,b,c");
    let text = folder
        .read("b.toml")
        .replace("\nnode = 2", "\nnod = 2\nreplicas = 0")
        .replace("name = \"data-2\"", "");
    folder.write("bad", &format!("{text}reserve_bytes = \"lots\"\nlimits.threads = 70000\n[timers]\n"));
    let said = folder.refused("config check bad", 2, "bad has 6 mistakes");
    for wanted in [
        "[meta] unknown key `nod`: did you mean `node`?",
        "[meta] replicas = 0: must be 1 to 5",
        "[data] missing: `name`",
        "[data] reserve_bytes = lots",
        "[data] limits.threads = 70000",
        "write [meta.timers] or [data.timers]",
    ] {
        assert!(said.contains(wanted), "{wanted}: {said}");
    }
    folder.refused("serve --config bad", 2, &said);
    folder.refused("config check b.toml --set data.node=1 --set data.listen=10.0.0.2:7010", 2, "2 mistakes");
    folder.write("empty", "");
    folder.refused("config check empty", 2, "neither [meta] nor [data]");
    folder.refused("serve --config none", 2, "`pohmelfs init`");
}

#[test]
fn the_package_is_installed_upgraded_removed_and_purged_and_the_files_stay() {
    const SKIPPED: i32 = 77;
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/package/run.sh"));
    let status = script.env("POHMELFS_BIN", pohmelfs_kit::node::program_path()).status().unwrap();
    if status.code() == Some(SKIPPED) {
        return pohmelfs_kit::skip("the machines of the test cannot be made here");
    }
    assert!(status.success(), "{status}");
}

#[test]
fn disks_are_added_replaced_and_removed_by_the_wording_of_the_advice() {
    run_apart("disks.sh");
}

/// Runs a script of this folder with mounts and a network of its own.
pub(super) fn run_apart(script: &str) {
    let apart = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", program]);
        command
    };
    if !apart("ip").arg("link").output().is_ok_and(|out| out.status.success()) {
        return pohmelfs_kit::skip("disks need root, unshare and ip");
    }
    let folder = Folder::new();
    let program = fs::canonicalize(pohmelfs_kit::node::program_path()).unwrap();
    let mut script = apart(&format!("{}/tests/server_process/{script}", env!("CARGO_MANIFEST_DIR")));
    super::forget_settings(&mut script);
    assert!(script.arg(program).arg(folder.0.path()).status().unwrap().success());
}

#[test]
fn config_check_loads_the_key_file() {
    let folder = Folder::new();
    folder.done("init --hosts a,b,c");
    folder.done("config check a.toml");
    folder.write("a.key", &folder.read(ADMIN));
    folder.refused("config check a.toml", 2, "not a server's key");
    fs::remove_file(folder.0.path().join("a.key")).unwrap();
    folder.refused("config check a.toml", 2, "key file");
}

#[test]
fn keys_are_made_by_the_authority_beside_the_key_of_the_caller() {
    let folder = Folder::new();
    folder.done("keys init --dir trial");
    folder.refused("keys client tv", 2, "--dir");
    assert!(folder.done("keys client tv --key trial/admin.key").contains("trial/tv.key"));
}

#[test]
fn beyond_loopback_nothing_is_served_without_tls_unless_that_was_asked_for() {
    let folder = Folder::new();
    let dir = folder.0.path().display();
    folder.done(&format!("init --hosts a --no-keys --meta-dir {dir} --data-dirs {dir}"));
    folder.done("meta --check --config a.toml");
    for command in ["meta --check --config a.toml", "config check a.toml"] {
        folder.refused(&format!("{command} --set meta.allow_keyless=false"), 2, "set `key_file`");
    }
    let check = "config check a.toml --set s3.listen=0.0.0.0:9000";
    folder.refused(check, 2, "without TLS");
    folder.done(&format!("{check} --set s3.allow_http=true"));
    assert!(folder.command(check).env("POHMELFS_ALLOW_HTTP", "1").output().unwrap().status.success());
}
