//! A lost lock stops exactly its holders, and operators see whom (`docs/reference/locks.md`, "Lost
//! locks").

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::clients::Locks;
use pohmelfs_base::wire::status::states::{ListedLockState, SessionState};
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, seed, until};

use super::lapses::{Shell, cluster, outage, report, until_state};

/// Runs a program that prints the phases of an outage of the mount `a`. True if it succeeds.
async fn passes_outage(mut model: Command, cluster: &mut Cluster, a: &Mount) -> bool {
    let mut model = model.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for phase in BufReader::new(model.stdout.take().unwrap()).lines() {
        match phase.unwrap().as_str() {
            "cut" => cluster.nodes.iter_mut().for_each(|node| node.pause()),
            "lapse" => {
                a.pause();
                cluster.nodes.iter_mut().for_each(|node| node.resume());
                until_state(cluster, a, SessionState::Lapsed).await;
            }
            _ => {
                a.resume();
                until_state(cluster, a, SessionState::Active).await;
            }
        }
        writeln!(model.stdin.as_ref().unwrap()).unwrap();
    }
    model.wait().unwrap().success()
}

#[tokio::test(flavor = "multi_thread")]
async fn random_processes_are_fenced_exactly_if_they_hold_the_lost_lock() {
    if !possible() {
        return;
    }
    let mut cluster = cluster().await;
    let patient = ["--timeout", "300"];
    let a = Mount::start(&cluster, "a", &patient).await;
    let b = Mount::start(&cluster, "b", &patient).await;
    // With this seed, a locker exits before it has changed a file. Long runs draw fresh seeds.
    let first = if crate::short_or_full(true, false) { 14_341_276_791_818_841_471 } else { seed() };
    for round in 0..crate::short_or_full(1, 4) {
        let seed = first.wrapping_add(round).to_string();
        let mut model = crate::python();
        model.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/fences.py"));
        model.args([a.path(&seed), b.path(&seed)]).arg(&seed).arg(crate::short_or_full("16", "48"));
        assert!(passes_outage(model, &mut cluster, &a).await, "seed {seed}");
    }
}

/// The kernel writes a page back through any open file that has mapped it, whoever has changed the page.
#[tokio::test(flavor = "multi_thread")]
async fn mapped_pages_are_fenced_exactly_if_a_holder_may_have_changed_them() {
    if !possible() {
        return;
    }
    let mut cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut stories = crate::python();
    stories.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/mapped_fences.py"));
    stories.args([a.path("d"), b.path("d")]);
    assert!(passes_outage(stories, &mut cluster, &a).await);
}

async fn until_fenced(cluster: &Cluster, wanted: &[(&str, Vec<u32>)]) {
    until("the report of the fences", async || {
        let locks = report::<Locks>(cluster, &["locks"]).locks;
        let fenced = locks.iter().filter(|lock| lock.state == ListedLockState::Fenced);
        let found =
            Vec::from_iter(fenced.map(|lock| (lock.path.as_deref().unwrap(), lock.fenced_pids.clone())));
        if found == wanted { Ok(()) } else { Err(format!("{locks:?}")) }
    })
    .await;
}

/// One shell leaves its lock to a job, one keeps its own, and one has opened both files without a lock.
#[tokio::test(flavor = "multi_thread")]
async fn all_reports_name_the_holders_until_these_end() {
    if !possible() {
        return;
    }
    let cluster = cluster().await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let [mut launcher, mut holder, mut waiter, mut rival] =
        [&a, &a, &a, &b].map(|mount| Shell::in_dir(&mount.dir));
    launcher.run("{ flock 9 && { sleep 300 2>&- & }; } 9>>left && echo $! >job");
    holder.run("exec 9>>kept && flock 9");
    waiter.run("exec 8>>left 9>>kept && ! flock -n 8 && ! flock -n 9");
    let job: u32 = std::fs::read_to_string(b.path("job")).unwrap().trim().parse().unwrap();
    outage(&cluster, &a, || rival.run("flock left flock kept true")).await;
    until_fenced(&cluster, &[("/left", vec![job]), ("/kept", vec![holder.pid()])]).await;
    launcher.run("mkdir launched");
    waiter.run("mkdir waited");
    assert!(!holder.succeeds("mkdir held 9>&-"));
    cluster.finding(HealthCode::ClientFenced).await;
    for words in [&["locks"][..], &["clients"], &["stats", a.dir.to_str().unwrap()]] {
        until("the name of the job", async || {
            let text = String::from_utf8(cluster.command(words).stdout).unwrap();
            if text.contains("fence") && text.contains(&job.to_string()) { Ok(()) } else { Err(text) }
        })
        .await;
    }
    launcher.run("kill $!");
    holder.run("flock -u 9 && mkdir held");
    until_fenced(&cluster, &[]).await;
}
