//! A cluster from `init --site` goes on without either site, and a site that returns gets what it has missed.

use super::machine::{ADMIN, Folder, Running, free_port};

/// A site counts as lost after half of `down_ms`.
const META: &str = "meta --set meta.timers.down_ms=4s";

/// The servers run without `serve`, so that a drop kills the servers themselves.
fn start(folder: &Folder, host: &str, roles: &[&str]) -> Vec<Running> {
    let label = host.replace(':', "-");
    roles.iter().map(|role| folder.start(&format!("{role} --threads 1 --config {label}.toml"))).collect()
}

#[test]
fn each_site_in_turn_is_lost_and_no_file_is() {
    let folder = Folder::new();
    let port = free_port();
    let [a, b, far] = [1, 2, 3].map(|number| format!("127.0.0.{number}:{port}"));
    let dir = folder.0.path().display();
    folder.done(&format!(
        "init --site a={a} --site b={b} --tie-breaker {far} --meta-dir {dir} --data-dirs {dir}"
    ));
    let start_site = |host: &str| start(&folder, host, &[META, "data"]);
    let mut site_a = start_site(&a);
    let site_b = start_site(&b);
    let _tie_breaker = start(&folder, &far, &[META]);
    let client = format!("--cluster {a},{b},{far} --key {ADMIN}");
    let done = |line: &str| folder.done(&format!("{client} {line}"));
    let put = |name: &str| {
        folder.write(name, &name.repeat(50_000));
        done(&format!("fs put {name} /{name}"));
    };
    done("cluster sites wait --timeout 60");
    put("before");

    drop(site_b);
    put("without-b");
    folder.wait_until(|| {
        let told = done("cluster sites --json");
        told.contains(r#""state":"only""#) && told.contains(r#""ahead":"a""#)
    });
    // Without the data server of site a, site b cannot catch up.
    drop(site_a.pop());
    let _site_b = start_site(&b);
    let affected = "cluster sites affected b";
    folder.wait_until(|| folder.command(&format!("{client} {affected}")).output().unwrap().status.success());
    let listed = done(affected);
    assert_eq!(Vec::from_iter(listed.lines().filter(|line| line.starts_with('/'))), ["/without-b"]);
    site_a.extend(start(&folder, &a, &["data"]));
    done("cluster sites wait --timeout 60");

    drop(site_a);
    put("without-a");
    for name in ["before", "without-b", "without-a"] {
        let is_intact = done(&format!("fs cat /{name}")) == folder.read(name);
        assert!(is_intact, "{name} has other contents");
    }
}
