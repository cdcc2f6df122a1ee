//! All servers are stopped: calls end with an error within the configured time, can be interrupted earlier,
//! and the mount works again afterwards.

use std::fs;
use std::process::{Command, Stdio};

use pohmelfs_kit::mounts::{Mount, blocking, is_mounted, possible};
use pohmelfs_kit::{Cluster, Shape, until};

const EIO: i32 = 5;
const ETIMEDOUT: i32 = 110;

#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_by_their_deadline_in_an_outage_and_work_again_after_it() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::writing_through(3, 3).await;
    let mount = Mount::start(&cluster, "m", &["--timeout", "4"]).await;
    let other = Mount::start(&cluster, "patient", &[]).await;
    fs::write(mount.path("f"), vec![5; 200_000]).unwrap();
    let written = fs::File::create(mount.path("g")).unwrap();
    std::io::Write::write_all(&mut &written, b"not synced").unwrap();
    for node in &mut cluster.nodes {
        node.pause();
    }
    let patient = std::thread::spawn({
        let dir = other.dir.clone();
        move || fs::create_dir(dir.join("late"))
    });
    // A reader can be killed while it waits, long before its call would time out.
    let mut reader = Command::new("cat").arg(other.path("f")).stdout(Stdio::null()).spawn().unwrap();
    until("it to wait for the mount", async || {
        let place = fs::read_to_string(format!("/proc/{}/wchan", reader.id())).map_err(|e| e.to_string())?;
        if place.contains("request_wait") { Ok(()) } else { Err(place) }
    })
    .await;
    reader.kill().unwrap();
    blocking(move || reader.wait().unwrap()).await;
    assert!(!patient.is_finished(), "the other call still waits");
    // The write comes first, so that the mount's leases end while the write waits. As long as the mount has
    // leases, it could answer a listing or a read without any server.
    for call in ["write", "list", "read", "sync"] {
        let dir = mount.dir.clone();
        let written = written.try_clone().unwrap();
        let outcome = blocking(move || match call {
            "list" => fs::read_dir(&dir).map(drop),
            "read" => fs::read(dir.join("f")).map(drop),
            "write" => fs::write(dir.join("h"), b"x"),
            _ => written.sync_all(),
        })
        .await;
        let error = outcome.expect_err(call);
        std::assert_matches!(error.raw_os_error(), Some(EIO | ETIMEDOUT), "{call}: {error}");
        if call == "write" {
            assert!(!patient.is_finished(), "a mount without `--timeout` waits longer");
        }
    }
    for node in &mut cluster.nodes {
        node.resume();
    }
    cluster.ready().await;
    let path = mount.path("f");
    until("the mount to work on", async || {
        fs::read(&path).map(|b| assert!(b == vec![5; 200_000])).map_err(|e| e.to_string())
    })
    .await;
    // Bytes that could not be stored during the outage are stored now.
    until("the sync", async || written.sync_all().map_err(|e| e.to_string())).await;
    assert_eq!(fs::read(mount.path("g")).unwrap(), b"not synced");
    drop(written);
    // The call may fail or succeed, depending on how long the outage was.
    blocking(move || drop(patient.join().unwrap())).await;
    let path = mount.path("h");
    until("a new file", async || fs::write(&path, b"y").map_err(|e| e.to_string())).await;
    assert_eq!(fs::read(&path).unwrap(), b"y");
}

/// `umount --force` unmounts the directory although no server answers, and although a file is open.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_forced_end_fails_and_names_what_it_loses"]
async fn a_mount_can_be_removed_by_force_while_no_server_answers() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::writing_through(3, 3).await;
    let mount = Mount::start(&cluster, "m", &["--timeout", "4"]).await;
    let open = fs::File::create(mount.path("f")).unwrap();
    for node in &mut cluster.nodes {
        node.pause();
    }
    let dir = mount.dir.to_str().unwrap().to_owned();
    let umount = |flags: &[&str]| cluster.command(&[&["umount"], flags, &[dir.as_str()]].concat());
    let told = umount(&[]);
    assert!(!told.status.success() && is_mounted(&mount.dir));
    assert!(String::from_utf8_lossy(&told.stderr).contains("--force"), "it says what to do");
    let done = umount(&["--force"]);
    assert!(done.status.success() && !is_mounted(&mount.dir), "{}", String::from_utf8_lossy(&done.stderr));
    drop(open);
    for node in &mut cluster.nodes {
        node.resume();
    }
}

/// If a mount is stopped for longer than its session lives, open files go on in a new session.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_silent_mount_keeps_all_that_nobody_asks_for"]
async fn open_files_outlive_the_session() {
    if !possible() {
        return;
    }
    let cluster = Cluster::of(Shape::writing_through().with_short_sessions()).await;
    let mount = Mount::start(&cluster, "m", &[]).await;
    let file = fs::File::create(mount.path("f")).unwrap();
    std::io::Write::write_all(&mut &file, b"before ").unwrap();
    file.sync_all().unwrap();
    // The mount is stopped while the cluster goes on.
    let status = cluster.command(&["stats", "--json", mount.dir.to_str().unwrap()]);
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    let pid =
        rustix::process::Pid::from_raw(i32::try_from(status["pid"].as_i64().unwrap()).unwrap()).unwrap();
    let leader = cluster.leader().await;
    let sessions = async || cluster.meta_status(leader).await.map(|(_, meta)| meta.session_count);
    let before = sessions().await.unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    until("the session to expire", async || {
        let now = sessions().await?;
        if now < before { Ok(()) } else { Err(format!("{now} of {before} live")) }
    })
    .await;
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    let path = mount.path("f");
    blocking(move || {
        std::io::Write::write_all(&mut &file, b"after").unwrap();
        // A sync reports an error only if bytes were lost. None were.
        file.sync_all().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"before after");
    })
    .await;
}
