//! What the file commands print, into a pipe and on a terminal of 80 columns.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use pohmelfs_base::types::{SetAttr, SetTime, Timestamp};
use pohmelfs_kit::Cluster;
use serde_json::{Value, json};

/// A command that runs `line` in a shell. In that shell, `fs` stands for `pohmelfs fs`, and the time zone is
/// UTC+9.
fn shell(cluster: &Cluster, on_terminal: bool, line: &str) -> Command {
    let line = format!("fs() {{ \"$PROGRAM\" fs \"$@\"; }}; {line}");
    let mut command = Command::new(if on_terminal { "script" } else { "sh" });
    if on_terminal {
        command.args(["-qec", &format!("stty cols 80 rows 24; {line}"), "/dev/null"]);
    } else {
        command.args(["-c", &line]);
    }
    command.env("PROGRAM", pohmelfs_kit::node::program_path()).envs(cluster.variables());
    command.envs([("TZ", "JST-9"), ("TERM", "xterm"), ("SHELL", "/bin/sh")]);
    command
}

/// The lines of the output, with one space between words.
fn lines(cluster: &Cluster, on_terminal: bool, line: &str) -> Vec<String> {
    let output = shell(cluster, on_terminal, line).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ls_du_and_df_describe_a_tree() {
    let cluster = Cluster::start(1, 3).await;
    let client = cluster.client().await;
    client.mkdir_all("/t/sub", 0o755).await.unwrap();
    client.write("/t/.dot", "x").await.unwrap();
    client.write("/t/big", vec![1; 10_240]).await.unwrap();
    client.link("/t/big", "/t/sub/link").await.unwrap();
    client.copy("/t/big", "/t/sub/clone").await.unwrap();
    for (path, secs, uid) in [("/t/.dot", 1, 0), ("/t/big", 3, 0), ("/t/sub", 2, 0), ("/t/sub/clone", 0, 7)] {
        let mtime = Some(SetTime::At(Timestamp::from_parts(secs, 0)));
        client.setattr(path, SetAttr { mtime, uid: Some(uid), ..SetAttr::default() }, true).await.unwrap();
    }
    let piped = |line| lines(&cluster, false, line);
    assert_eq!(piped("fs ls /t"), [".dot", "big", "sub"]);
    assert_eq!(piped("fs ls -aR /t/sub"), ["/t/sub:", ".", "..", "clone", "link", ""]);
    assert_eq!(piped("fs ls -SF /t"), ["big", ".dot", "sub/"]);
    let by_time = [
        "-rw-r--r-- 1 0 0 1 B 1970-01-01 09:00:01 .dot",
        "drwxr-xr-x 2 0 0 2 items 1970-01-01 09:00:02 sub",
        "-rw-r--r-- 2 0 0 10.00 KiB 1970-01-01 09:00:03 big",
    ];
    assert_eq!(piped("fs ls -lhtr /t"), by_time);
    assert_eq!(piped("fs stat /t/big | grep modify"), ["modify: 1970-01-01 09:00:03.000000000 +0900"]);
    for zone in ["CET-1CEST", "AEST-10AEDT,M10.1.0,M4.1.0/3", "posix/Asia/Tokyo", ":America/Lima", ""] {
        let times =
            format!("export TZ={zone}; fs stat /t/big | grep modify; date -d @3 '+modify: %F %T.%N %z'");
        let times = lines(&cluster, false, &times);
        assert_eq!(times[0], times[1], "{zone}");
    }
    assert_eq!(piped("fs ls -d /none /t 2>/dev/null; echo $?"), ["/t", "1"]);
    assert_eq!(lines(&cluster, true, "fs ls -a /t 2>/dev/null"), [". .. .dot big sub"]);
    assert!(lines(&cluster, true, "fs ls -l /t 2>/dev/null")[0].contains(" root root "));

    let fields = |line, names: &[&str]| -> Value {
        let objects = piped(line).into_iter().map(|line| line.parse::<Value>().unwrap());
        objects.map(|object| names.iter().map(|name| object[name].clone()).collect::<Value>()).collect()
    };
    assert_eq!(piped("fs du -s --bytes /t"), ["20481 used 20481 size 3 files 2 dirs /t"]);
    assert_eq!(
        fields("fs du -d 1 --stored --json /t", &["path", "used", "stored", "replicas"]),
        json!([["/t", 20_481, 30_720, [3]], ["/t/sub", 10_240, 0, []]])
    );
    assert_eq!(fields("fs du --by-owner --json /t", &["uid", "used"]), json!([[0, 10_241], [7, 10_240]]));
    assert_eq!(fields("fs df --json", &["used", "replicas", "inodes"]), json!([[20_481, 3, 6]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_copy_shows_rate_and_time_left_in_one_line() {
    let cluster = Cluster::start(1, 1).await;
    cluster.client().await.create("/f").await.unwrap().file().truncate(1 << 30).await.unwrap();
    let slowly = "fs get /f - | for i in $(seq 600); do head -c 65536 >/dev/null; sleep 0.1; done";
    let mut copy =
        shell(&cluster, true, slowly).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let screen = BufReader::new(copy.stdout.as_mut().unwrap()).split(b'\r');
    let mut drawn = screen.map(|line| String::from_utf8(line.unwrap()).unwrap());
    let line = drawn.find(|line| line.contains(" left")).expect("no line has the time left");
    copy.stdin.as_ref().unwrap().write_all(b"\x03").unwrap();
    copy.wait_with_output().unwrap();
    assert!(line.contains("of 1.00 GiB") && line.contains("B/s"), "{line}");
    assert!(console::measure_text_width(&line) <= 80, "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_needs_no_node_ids_and_only_80_columns() {
    let cluster = Cluster::start(3, 3).await;
    cluster.client().await.write("/f", vec![1; 100_000]).await.unwrap();
    let page = format!("http://{}/", cluster.meta()[0].http);
    for (command, wanted) in [("status", &page), ("locate /f", &cluster.data()[2].address)] {
        let output = shell(&cluster, true, &format!("\"$PROGRAM\" {command}")).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(wanted), "{text}");
        assert!(!text.contains("is back"), "no server of a new cluster was away: {text}");
        assert!(text.lines().all(|line| console::measure_text_width(line) <= 80), "{text}");
    }
    let name = &cluster.nodes[cluster.follower().await].name;
    let output = cluster.command(&["cluster", "transfer-leader", name]);
    assert!(output.status.success(), "{output:?}");
}
