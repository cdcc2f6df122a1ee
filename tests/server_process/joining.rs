//! Machines join, get fast disks, go into maintenance and retire, by the commands that the program prints.

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::ClusterStatus;
use rustix::process::Signal;
use serde_json::json;

use super::machine::{ADMIN, Folder, at, free_port, is_ready, run_apart};

#[test]
fn a_reinstalled_or_replaced_machine_keeps_its_disks_and_roles() {
    run_apart("roles.sh");
}

#[test]
fn a_machine_with_fast_disks_is_replaced_by_one_that_joins() {
    let folder = Folder::new();
    let old = free_port();
    let dir = folder.0.path().display();
    let disks = format!("--meta-dir {dir} --data-dirs {dir}");
    std::fs::create_dir(folder.0.path().join("ssd")).unwrap();
    folder.done(&format!("init --hosts {} {disks} --fast-dirs {dir}/ssd", at(old)));
    let first =
        folder.start(&format!("serve --config 127.0.0.1-{old}.toml --set meta.timers.repair_ms=7min"));
    folder.wait_until(|| is_ready(old + 50) && is_ready(old + 60));
    let new = free_port();
    let admin = |line: &str| format!("--cluster {},{} --key {ADMIN} {line}", at(old), at(new));
    folder.write("file", &"large".repeat(100_000));
    folder.done(&admin("fs put file /file"));

    let maintenance = admin(&format!("cluster maintenance {}", at(old)));
    folder.refused(&format!("{maintenance} --for 31d"), 1, "30 days at most");
    let breaks = folder.done(&format!("{maintenance} --for 2h --json"));
    assert!(["unreadable", "stop writes", "majority"].iter().all(|harm| breaks.contains(harm)), "{breaks}");
    let report: ClusterStatus = serde_json::from_str(&folder.done(&admin("status --json"))).unwrap();
    let planned = report.finding(HealthCode::Maintenance).unwrap();
    assert_eq!(planned.nodes.len(), 3);
    folder.done(&admin(&format!("cluster maintenance {} --cancel", planned.subject)));
    assert!(!folder.done(&admin("status")).contains("maintenance"));
    let retire = admin(&format!("cluster retire {}", at(old)));
    folder.refused(&retire, 1, "no metadata server would be left");
    folder.refused(&admin("cluster retire data-1"), 2, "give its host, 127.0.0.1");

    folder.done("keys server new");
    let join = format!("init --join {} --key pohmelfs-keys/new.key {disks}", at(old));
    folder.refused(&format!("{join} --this {} --out other", at(old)), 1, "data-1 runs at");
    let join = format!("{join} --this {} --replace {}", at(new), at(old));
    let said = folder.done(&join);
    let file = format!("127.0.0.1-{new}.toml");
    let written = folder.read(&file);
    let config = folder.understood(&file);
    assert_eq!([&config["meta"]["node"], &config["data"]["node"]], [2, 102]);
    assert!(config["meta"]["write_back"] == true && config["meta"]["timers"]["repair_ms"] == 420_000);
    std::fs::remove_file(folder.0.path().join(&file)).unwrap();
    for _ in 0..2 {
        folder.done(&join);
        assert_eq!(folder.read(&file), written);
    }
    let steps = Vec::from_iter(said.lines().filter_map(|line| line.strip_prefix("  pohmelfs ")));
    // With rare heartbeats, the data server learns of the new voter only after the retirement is ordered.
    let second = folder.start(&format!("{} --set data.timers.heartbeat_ms=1000", steps[0]));
    folder.wait_until(|| is_ready(new + 50));
    // The data server can be ready before the new metadata server listens.
    folder.wait_until(|| std::net::TcpStream::connect(at(new)).is_ok());
    for step in &steps[1..] {
        folder.done(&admin(&format!("{step} --timeout 120")));
    }
    first.stop(Signal::TERM);
    assert!(folder.done(&retire).starts_with("already so"));
    assert!(folder.done(&admin("fs cat /file")) == folder.read("file"));

    let again = |port| format!("init --join {} --this {}", at(new), at(port));
    folder.refused(&again(old), 1, "which was removed");
    folder.write(&file, &format!("{written}# a comment"));
    folder.done(&format!("{} --fast-dirs {dir}/ssd", again(new)));
    let config = folder.understood(&file);
    assert!(
        config["fast"]["meta_servers"] == json!([at(new)]) && folder.read(&file).contains("# a comment\n")
    );
    second.stop(Signal::TERM);
}

#[test]
#[ignore = "variant of a_machine_with_fast_disks_is_replaced_by_one_that_joins"]
fn a_refused_retirement_drains_neither_server_of_a_machine() {
    let folder = Folder::new();
    let old = free_port();
    let dir = folder.0.path().display();
    let disks = format!("--no-keys --meta-dir {dir} --data-dirs {dir}");
    std::fs::create_dir(folder.0.path().join("ssd")).unwrap();
    folder.done(&format!("init --hosts {} {disks}", at(old)));
    let first = folder.start(&format!("serve --config 127.0.0.1-{old}.toml --set replicas=2"));
    folder.wait_until(|| is_ready(old + 50));
    let new = free_port();
    folder.done(&format!("init --join {} --this {} {disks} --fast-dirs {dir}/ssd", at(old), at(new)));
    let second = folder.start(&format!("serve --config 127.0.0.1-{new}.toml"));
    folder.wait_until(|| is_ready(new + 50) && is_ready(new + 60));
    folder.write("file", &"large".repeat(100_000));
    folder.done(&format!("--cluster {} fs put file /file", at(old)));
    folder.refused(&format!("--cluster {} cluster retire {}", at(old), at(new)), 1, "2 replicas need 2");
    let members = folder.done(&format!("--cluster {} cluster members", at(old)));
    assert!(!members.contains("draining") && !members.contains("removed"), "{members}");
    second.stop(Signal::TERM);
    first.stop(Signal::TERM);
}

#[test]
fn the_fast_part_follows_the_data_part_and_shares_only_its_domain() {
    let folder = Folder::new();
    folder.done("init --hosts a --no-keys --fast-dirs /ssd");
    let fast = &folder
        .understood("a.toml --set data.domain=rack --set limits.threads=3 --set fast.limits.in_flight=9")["fast"];
    assert_eq!([&fast["name"], &fast["advertise"], &fast["domain"]], ["data-1-fast", "a:7030", "rack"]);
    assert_eq!(fast["tier"], "fast");
    assert_eq!([&fast["node"], &fast["limits"]["threads"], &fast["limits"]["in_flight"]], [10_101, 3, 9]);
    assert_eq!(folder.understood("a.toml")["fast"]["domain"], "data-1");
    assert!(folder.done("config directories --config a.toml").contains("data /ssd/data-1-fast\n"));
    folder.write("checked", &folder.done("config check a.toml"));
    assert_eq!(folder.understood("checked"), folder.understood("a.toml"));
    for (set, why) in [
        ("domain=b", "cannot set `domain`"),
        ("node=101", "another id"),
        ("listen=0.0.0.0:7020", "a port that [data] does not use"),
        ("directories=/var/lib/pohmelfs/data-1/x", "apart from the directory of [data]"),
        ("directorie=/x", "[fast] unknown key"),
    ] {
        folder.refused(&format!("config check a.toml --set fast.{set}"), 2, why);
    }
    folder.refused("init --hosts a --no-keys --fast-dirs /other", 2, "other fast disks");
    folder.refused("init --hosts b --no-keys --fast-dirs ssd", 2, "begins with /");
    assert!(!folder.0.path().join("b.toml").exists());
}
