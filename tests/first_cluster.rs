//! A cluster of real processes stores files and loses its leader: the one such test that `scripts/test` runs
//! without `--all`. It is a program of its own, so that this run need not build `processes`.

use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::process::Command;

use pohmelfs_kit::{Cluster, Load};

#[tokio::test(flavor = "multi_thread")]
async fn files_are_stored_while_the_leader_dies_and_comes_back() {
    let mut cluster = Cluster::start(3, 3).await;
    let load = Load::writers(&cluster, "/files", 2, 100_000).await;
    load.progress(5).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    load.progress(5).await;
    cluster.nodes[leader].start();
    cluster.ready().await;
    load.finish(&cluster).await.assert_clean("files around the death of a leader");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, [""; 0]);
}

/// The allocator turns huge pages off for its process, which costs long transfers a fifth of their rate. The
/// program undoes that, but not the ban of an operator.
#[test]
#[allow(unsafe_code, reason = "only the child may get the ban")]
fn the_program_keeps_the_setting_for_huge_pages_that_it_inherits() {
    let setting = |process: &str| {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
        status.lines().find(|line| line.starts_with("THP_enabled:")).unwrap().to_owned()
    };
    for (is_banned, wanted) in [(false, setting("self")), (true, "THP_enabled:\t0".to_owned())] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = Command::new(pohmelfs_kit::node::program_path());
        command.args(["health", "--timeout-ms=10min", &silent.local_addr().unwrap().to_string()]);
        if is_banned {
            // SAFETY: the closure only makes a system call.
            unsafe { command.pre_exec(|| Ok(rustix::thread::disable_transparent_huge_pages(true)?)) };
        }
        let mut child = command.spawn().unwrap();
        let _connection = silent.accept().unwrap();
        let found = setting(&child.id().to_string());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, wanted);
    }
}
