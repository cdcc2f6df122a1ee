//! A cluster that has outgrown the configuration of its founder is as safe as one that was founded whole: the
//! wiped founder makes no second cluster, and a dump can still be restored into it.

use std::path::PathBuf;

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_kit::node::Node;
use pohmelfs_kit::{Cluster, until};

use super::{done, stranger};

const FOUNDER: usize = 0;
const DATA: usize = 3;

fn voter_file(node: &Node) -> PathBuf {
    node.config.with_extension(format!("{}.voters", node.id))
}

/// Runs a command, and returns its output, or its complaint if it fails.
fn run(cluster: &Cluster, line: &str) -> Result<String, String> {
    let output = cluster.command(&Vec::from_iter(line.split(' ')));
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// Three voters with the directory `/kept`. The files of the founder and the data servers name one voter.
async fn grown(data_count: usize) -> Cluster {
    let mut cluster = Cluster::start(1, data_count).await;
    cluster.at_newest_level().await;
    run(&cluster, "fs mkdir /kept").unwrap();
    for id in [2, 3] {
        let (_, address) = stranger(&mut cluster, id).await;
        done(&cluster, &["add", &id.to_string(), &address, "--promote"]);
    }
    for node in cluster.data().iter().chain([&cluster.nodes[FOUNDER]]) {
        until("the last voter to be remembered", async || {
            let text = std::fs::read_to_string(voter_file(node)).map_err(|error| error.to_string())?;
            if text.contains(&cluster.nodes[2].address) { Ok(()) } else { Err(text) }
        })
        .await;
    }
    cluster
}

fn assert_founder_has_the_files(cluster: &Cluster) {
    let listed = run(cluster, &format!("fs ls / --cluster {}", cluster.nodes[FOUNDER].address)).unwrap();
    assert!(listed.contains("kept"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_has_lost_everything_hears_the_others_and_joins() {
    let mut cluster = grown(1).await;
    let note = cluster.finding(HealthCode::FoundsAlone).await;
    assert_eq!(Vec::from_iter(note.nodes.iter().map(|node| node.0)), [1]);
    cluster.nodes[FOUNDER].kill();
    // The data server finds the cluster without the only server of its configuration.
    cluster.nodes[DATA].kill();
    cluster.nodes[DATA].start();
    cluster.ready().await;

    cluster.nodes[FOUNDER].wipe();
    std::fs::remove_file(voter_file(&cluster.nodes[FOUNDER])).unwrap();
    cluster.nodes[FOUNDER].start();
    cluster.ready().await;
    assert_founder_has_the_files(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_founder_waits_for_the_voters_that_it_remembers_until_a_dump_is_restored() {
    let mut cluster = grown(1).await;
    let dump = cluster.root().join("last.dump");
    run(&cluster, &format!("dump {}", dump.display())).unwrap();
    cluster.kill_all();
    cluster.nodes[FOUNDER].wipe();
    // One of the others is back with an empty disk. That neither releases the founder, nor holds the data
    // server in the lost cluster.
    cluster.nodes[1].wipe();
    for index in [FOUNDER, 1, DATA] {
        cluster.nodes[index].start();
    }
    let waiting = until("the founder to have listened for twice the usual time", async || {
        let (status, meta) = cluster.meta_status(FOUNDER).await?;
        if status.uptime_ms > 4000 { Ok(meta) } else { Err(status.reason) }
    })
    .await;
    assert_eq!(waiting.raft_state, RaftState::Blank);

    run(&cluster, &format!("restore {} --cluster {}", dump.display(), cluster.nodes[FOUNDER].address))
        .unwrap();
    cluster.ready_data(DATA).await;
    assert_founder_has_the_files(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_and_commands_refuse_addresses_that_lead_to_two_clusters() {
    let mut cluster = grown(0).await;
    cluster.kill_all();
    cluster.nodes[FOUNDER].wipe();
    std::fs::remove_file(voter_file(&cluster.nodes[FOUNDER])).unwrap();
    cluster.nodes[FOUNDER].start();
    cluster.ready().await;
    // The second voter starts although all its `peers` now belong to another cluster.
    cluster.start_all();
    cluster.ready().await;
    let dump = format!("dump {}", cluster.root().join("either.dump").display());
    for line in ["fs ls /", "status", "cluster members", "clients", "locks /", &dump] {
        // A caller that has reached the grown cluster does not wait for a busy founder.
        until(line, async || match run(&cluster, line) {
            Err(complaint) if complaint.contains("two clusters") => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refusal_of_one_server_is_not_hidden_by_the_silence_of_another() {
    let cluster = Cluster::keyless(1, 1).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},{}", cluster.meta()[0].address, silent.local_addr().unwrap());
    let complaint = run(&cluster, &format!("locks /missing --cluster {servers}")).unwrap_err();
    assert!(complaint.contains("no such file"), "{complaint}");
}

const SET_SITES: &str =
    "cluster sites set --site a=meta-1,data-1 --site b=meta-2,data-2 --tie-breaker meta-3";

/// A cluster with sites, restored into its wiped voters, and the remarks of `restore`. No data server runs.
async fn restored_with_sites() -> (Cluster, String) {
    let mut cluster = Cluster::start(3, 2).await;
    cluster.at_newest_level().await;
    run(&cluster, SET_SITES).unwrap();
    run(&cluster, "fs mkdir /kept").unwrap();
    let dump = cluster.root().join("last.dump");
    run(&cluster, &format!("dump {}", dump.display())).unwrap();
    cluster.kill_all();
    for index in cluster.meta_indexes() {
        cluster.nodes[index].wipe();
        cluster.nodes[index].start();
    }
    cluster.ready().await;
    let output = cluster.command(&["restore", dump.to_str().unwrap()]);
    let remarks = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{remarks}");
    (cluster, remarks)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_into_voters_at_the_old_places_keeps_the_sites() {
    let (mut cluster, _) = restored_with_sites().await;
    cluster.start_all();
    run(&cluster, "cluster sites wait --timeout 90").unwrap();
    assert!(run(&cluster, SET_SITES).unwrap().starts_with("already so"));
    assert_founder_has_the_files(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_names_the_way_on_without_the_data_servers_of_one_site() {
    let (mut cluster, remarks) = restored_with_sites().await;
    assert!(remarks.contains("pohmelfs cluster sites take-over"), "{remarks}");
    cluster.nodes[DATA + 1].start();
    until("site b to take over", async || run(&cluster, "cluster sites take-over b --yes")).await;
    run(&cluster, "fs mkdir /kept/after").unwrap();
}
