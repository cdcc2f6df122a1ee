//! A mount that is impossible ends with an error that says what to do, and leaves nothing mounted.

use std::net::TcpListener;

use pohmelfs_kit::Cluster;
use pohmelfs_kit::mounts::{Mount, is_mounted, possible};
use pohmelfs_kit::node::program;

struct Outcome {
    code: Option<i32>,
    text: String,
}

async fn mount(arguments: &[&str]) -> Outcome {
    let mut command = program();
    command.args(["mount", "--timeout", "2", "-o", "connect_timeout=2"]).args(arguments);
    let out = pohmelfs_kit::mounts::blocking(move || command.output().unwrap()).await;
    Outcome { code: out.status.code(), text: String::from_utf8_lossy(&out.stderr).into_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_impossible_mount_is_refused_with_advice() {
    if !possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 0).await;
    let servers = cluster.meta()[0].address.clone();
    let dir = cluster.root().join("dir");
    std::fs::create_dir(&dir).unwrap();
    let log = cluster.root().join("mount.log");
    let dir_text = dir.to_str().unwrap();
    let log_text = log.to_str().unwrap();
    let missing = cluster.root().join("missing");
    let file = cluster.root().join("file");
    std::fs::write(&file, b"").unwrap();
    // A server that accepts connections and never answers.
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let stranger = stranger.local_addr().unwrap().to_string();
    let http = cluster.meta()[0].http.clone();
    let here = ["--cluster", &servers, "--log-file", log_text];
    let cases: &[(&[&str], &str)] = &[
        (&["--cluster", "127.0.0.1:1", "--log-file", log_text, dir_text], "127.0.0.1:1"),
        (&["--cluster", &stranger, "--log-file", log_text, dir_text], &stranger),
        (&["--cluster", &http, "--log-file", log_text, dir_text], &http),
        (&[here[0], here[1], here[2], here[3], missing.to_str().unwrap()], "mkdir"),
        (&[here[0], here[1], here[2], here[3], file.to_str().unwrap()], "not a directory"),
        (&[here[0], here[1], here[2], here[3], "-o", "subdir=/none", dir_text], "none"),
        (&[here[0], here[1], here[2], here[3], "-o", "frobnicate", dir_text], "frobnicate"),
        (&[here[0], here[1], here[2], here[3], "-o", "timeout=never", dir_text], "timeout"),
        (&[here[0], here[1], here[2], here[3], "--memory", "1K", dir_text], "32M"),
        (&["--log-file", log_text, dir_text], "--cluster"),
        (&[here[0], here[1], "--log-file", "/proc/none/log", dir_text], "--log-file"),
    ];
    for (arguments, wanted) in cases {
        let outcome = mount(arguments).await;
        std::assert_matches!(outcome.code, Some(1 | 2), "{arguments:?}: {:?}", outcome.code);
        assert!(outcome.text.contains(wanted), "{arguments:?}: {}", outcome.text);
        assert!(!is_mounted(&dir), "{arguments:?}");
    }

    let mut first = Mount::start(&cluster, "dir", &[]).await;
    let again = mount(&[here[0], here[1], here[2], here[3], dir_text]).await;
    assert!(again.code == Some(1) && again.text.contains("already mounted"), "{}", again.text);
    let not_ours = program().args(["stats", "/proc"]).output().unwrap();
    assert!(String::from_utf8_lossy(&not_ours.stderr).contains("not in a mount"));

    // The next mount takes the place of this dead one.
    first.kill_program();

    // Without `--foreground`, `pohmelfs mount` returns once the directory is mounted. `pohmelfs umount`
    // returns once the mount's background process has ended.
    let outcome = mount(&[here[0], here[1], here[2], here[3], dir_text]).await;
    assert_eq!(outcome.code, Some(0), "{}", outcome.text);
    std::fs::write(dir.join("f"), b"x").unwrap();
    // Commands accept any path to the directory.
    let link = dir.with_file_name("link");
    std::os::unix::fs::symlink("dir", &link).unwrap();
    for command in ["stats", "umount"] {
        let out = program().arg(command).arg(&link).output().unwrap();
        assert!(out.status.success(), "{command}: {}", String::from_utf8_lossy(&out.stderr));
    }
    assert!(!is_mounted(&dir) && !dir.join("f").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_names_a_missing_majority_and_a_missing_device() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::keyless(3, 0).await;
    let dir = cluster.root().join("dir");
    std::fs::create_dir(&dir).unwrap();
    let log = cluster.root().join("mount.log");
    let servers: Vec<_> = cluster.meta().iter().map(|meta| meta.address.clone()).collect();
    let servers = servers.join(",");
    let arguments = ["--cluster", &servers, "--log-file", log.to_str().unwrap(), dir.to_str().unwrap()];

    // Hide `/dev/fuse`: the program runs in a mount namespace in which a tmpfs covers `/dev`.
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount -t tmpfs none /dev && touch /dev/null && exec \"$@\"", "sh"]);
    command.arg(pohmelfs_kit::node::program_path()).arg("mount").args(arguments);
    let out = pohmelfs_kit::mounts::blocking(move || command.output().unwrap()).await;
    let text = String::from_utf8_lossy(&out.stderr);
    assert!(!out.status.success() && text.contains("modprobe fuse"), "{text}");

    for node in &mut cluster.nodes[..2] {
        node.pause();
    }
    let outcome = mount(&arguments).await;
    assert!(outcome.code == Some(1) && outcome.text.contains("pohmelfs status"), "{}", outcome.text);
    assert!(!is_mounted(&dir));
}
