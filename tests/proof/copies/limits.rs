//! `--limit` bounds the bytes of a whole command. A busy machine can only make a command slower, so these
//! tests have lower bounds on time.

use std::time::{Duration, Instant};

use super::Sides;

/// Each part takes two seconds at 100 KiB/s: ten files in blocks, and fifty that are stored inline.
const TREE: &str = "mkdir tree
for n in $(seq 10); do head -c 20K /dev/urandom >tree/block$n; done
for n in $(seq 50); do head -c 4K /dev/urandom >tree/inline$n; done";

#[tokio::test]
async fn all_files_of_a_command_share_its_limit() {
    let sides = Sides::start().await;
    sides.run(TREE);
    let is_slowed = |script: &str| {
        let began = Instant::now();
        sides.run(script);
        assert!(began.elapsed() >= Duration::from_millis(3800), "{script}: {:?}", began.elapsed());
    };
    is_slowed("fs put -r --limit 100K tree /");
    is_slowed("fs get -r --limit '100 kB/s' /tree copy");
    sides.run(r#""$PROGRAM" snapshot create /tree@one"#);
    is_slowed(r#""$PROGRAM" send /tree@one --limit 100KiB/s >one.stream"#);
    is_slowed(r#""$PROGRAM" backup /tree --to ./backups --limit 819kbit"#);
    sides.run(
        r#"diff -r tree copy
        "$PROGRAM" receive --unpack sent one.stream
        diff -r tree sent
        "$PROGRAM" receive --unpack saved backups/*.stream
        diff -r tree saved"#,
    );
}

#[test]
fn a_limit_that_is_no_rate_is_a_wrong_argument() {
    for command in ["fs put a /a", "fs get /a a", "send /a@one", "backup /a --to ./a"] {
        for rate in ["0", "-5M", "fast", "100Mbps", "10Mb/s"] {
            let mut program = pohmelfs_kit::node::program();
            let output = program.args(command.split(' ')).args(["--limit", rate]).output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(2), "{command} {rate}: {said}");
            assert!(said.contains(&format!("'{rate}' for '--limit <RATE>'")), "{command} {rate}: {said}");
        }
    }
}
