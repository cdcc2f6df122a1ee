//! An unmount succeeds only when everything is durable. Otherwise it names what is not stored, and the mount
//! goes on.

use std::fs;
use std::process::{Command, Output};

use pohmelfs_base::types::KeyRole;
use pohmelfs_kit::Cluster;
use pohmelfs_kit::keyed::{Keyed, key};
use pohmelfs_kit::mounts::{blocking, possible};
use pohmelfs_kit::node::program;

/// Gives a container its own `/sbin`, which has no helpers until `helpers` is called. `save DIR PID` stops
/// the process PID, and then closes the file `DIR/result`, which stays in the write-back log. With a
/// third argument, the process continues after so many seconds.
const PRELUDE: &str = r#"
    mount -t tmpfs tmpfs /sbin
    helpers() { ln -s "$P" /sbin/mount.pohmelfs; ln -s "$P" /sbin/umount.fuse.pohmelfs; }
    fails() { if "$@" 2>said; then exit 1; fi; cat said >&2; }
    is_mounted() { grep -q " $PWD/$1 " /proc/${2:-self}/mountinfo; }
    await() { for _ in $(seq 300); do "$@" && return; sleep 0.3; done; exit 1; }
    program_of() { "$P" stats --json "$1" | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p'; }
    save() {
        mkdir "$1"; for n in 1 2 3 4 5 6; do printf %9000s . >"$1/$n"; done; sync "$1"
        kill -STOP "$2"
        if [ -n "$3" ]; then (sleep "$3"; kill -CONT "$2") & fi
        dd if=/dev/zero of="$1/result" bs=100000 count=1
    }
    mkdir m n
    trap 'kill -CONT $META $DATA; umount -i -l m n 2>/dev/null || true' EXIT
"#;

/// Runs a script in a mount namespace of its own, in the directory of the cluster.
pub(super) async fn script(cluster: &Cluster, text: &str) {
    let mut command = Command::new("unshare");
    command.args(["--mount", "bash", "-exc", &format!("{PRELUDE}{text}")]).current_dir(cluster.root());
    command.env("P", program().get_program()).env("POHMELFS_CLUSTER", &cluster.meta()[0].address);
    command.env("META", cluster.meta()[0].process_id().to_string()).env_remove("POHMELFS_KEY");
    command.env("SOURCES", env!("CARGO_MANIFEST_DIR")).env("PYTHONPATH", crate::PYTHON_PATH);
    command.env("DATA", cluster.data()[0].process_id().to_string());
    let output = blocking(move || command.output().unwrap()).await;
    let log = fs::read_to_string(cluster.root().join("log")).unwrap_or_default();
    assert!(output.status.success(), "{}\n{log}", said(&output));
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(super) async fn small_cluster() -> Option<Cluster> {
    if !possible() {
        return None;
    }
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    Some(cluster)
}

/// The end of a container kills the program of its mount, right after the unmount has returned.
#[tokio::test(flavor = "multi_thread")]
async fn every_unmount_waits_for_a_slow_cluster_and_shows_progress() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        helpers
        own() { "$P" umount "$1"; }
        lazy() { umount -l "$1"; }
        shared() { umount "$1"; umount -i n; }
        read_only() { "$P" mount -o remount,ro "$1"; umount -i "$1"; }
        for way in umount own lazy shared read_only; do
            "$P" mount -o writeback,log=log m; pid=$(program_of m)
            [ $way != shared ] || "$P" mount -o log=log n
            save m/$way $DATA 3
            $way "$PWD/m" 2>>progress
            kill -KILL $pid || true
            wait; fails is_mounted m
            test "$("$P" fs cat /$way/result | wc -c)" = 100000
        done
        grep 'waiting for the cluster to store' progress"#;
    script(&cluster, text).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_unmount_names_the_files_and_loses_nothing() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        helpers; "$P" mount -o writeback,timeout=3,log=log m; pid=$(program_of m)
        save m/job $META
        fails "$P" umount m; grep job/result said
        fails umount -c "$PWD/m"; grep job/result said
        kill -TERM $pid; await grep -q 'a second signal' log
        is_mounted m
        kill -CONT $META; await "$P" umount m
        test "$("$P" fs cat /job/result | wc -c)" = 100000"#;
    script(&cluster, text).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_end_fails_and_names_what_it_loses() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        "$P" mount -o writeback,timeout=3,log=log m
        save m/forced $META
        fails "$P" umount --force m; grep forced/result said
        fails is_mounted m; kill -CONT $META
        "$P" mount --foreground -o writeback,timeout=3 n 2>foreground &
        await is_mounted n
        save n/signalled $META
        kill -TERM $!; fails wait $!; grep signalled/result foreground"#;
    script(&cluster, text).await;
}

/// With nothing to store, an unmount needs neither the servers nor the program.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_helper_is_named_and_the_helper_unmounts_idle_and_dead_mounts() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        "$P" mount -o writeback,log=log m 2>said; grep umount.fuse.pohmelfs said
        helpers; kill -KILL $(program_of m); await umount -l "$PWD/m"
        "$P" mount -o writeback,log=log m 2>said; test ! -s said
        mkdir m/dir; exec 3>m/dir/open; fails umount m; grep busy said
        "$P" mount -o log=log n 3>&-; exec 4>n/other; umount -f "$PWD/n"; fails is_mounted n
        echo "a forced unmount ends no other mount" >&3; exec 3>&- 4>&-
        sync m; kill -STOP $META; umount -c "$PWD/m"; fails is_mounted m"#;
    script(&cluster, text).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_missing_helper_is_named_and_the_helper_unmounts_idle_and_dead_mounts"]
async fn the_helpers_work_in_the_namespace_that_is_named() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        helpers; unshare --mount sh -c 'touch begun; exec sleep 90' >/dev/null 2>&1 &
        await test -e begun
        mount -N $! -t pohmelfs -o log="$PWD/log" $POHMELFS_CLUSTER:/ "$PWD/m"
        is_mounted m $!; fails is_mounted m
        echo text >"/proc/$!/root$PWD/m/file"
        umount -N $! "$PWD/m"; fails is_mounted m $!
        kill $!; test "$("$P" fs cat /file)" = text"#;
    script(&cluster, text).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_key_ends_its_own_mount_and_no_other() {
    if !possible() {
        return;
    }
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let keys = [KeyRole::Client, KeyRole::Client, KeyRole::Admin].map(key);
    let [first, second, admin] = keys.each_ref().map(|key| keyed.place(key).variables.pop().unwrap().1);
    let text = format!(
        r#"
        "$P" mount --key {first:?} -o writeback,log=log m
        fails "$P" mount --key {second:?} -o log=log n; cp said warning
        "$P" mount --key {second:?} -o separate,log=log n
        mkdir m/job; touch m/job/file0; last=0
        "$P" keys revoke {} --key {admin:?}
        while [ $last -lt 999 ] && touch m/job/file$((last + 1)); do last=$((last + 1)); sleep 0.02; done
        is_named_or_stored() {{ grep job/file$last log || test -e n/job/file$last; }}
        await is_named_or_stored
        is_refused() {{ ! touch m/file; }}; await is_refused
        await mkdir n/works; grep 'same key' warning"#,
        keys[0].serial
    );
    script(&keyed.cluster, &text).await;
}

/// The wait for servers that are not up yet cannot bring a key.
#[tokio::test(flavor = "multi_thread")]
async fn a_mount_without_a_key_does_not_wait_for_other_servers() {
    if !possible() {
        return;
    }
    let (mut keyed, _admin) = Keyed::start(3, 1).await;
    keyed.cluster.nodes[2].kill();
    let servers: Vec<&str> = keyed.cluster.meta().iter().map(|m| m.address.as_str()).collect();
    let text = format!(
        r#"fails timeout 60 "$P" mount -f --cluster {} -o connect_timeout=300 m; tail -n 1 said | grep 'needs a key'"#,
        servers.join(",")
    );
    script(&keyed.cluster, &text).await;
}

/// The kernel drops signals to the first process of a container, unless it has a handler.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_process_of_a_container_obeys_signals() {
    let Some(cluster) = small_cluster().await else { return };
    let text = r#"
        first() { exec unshare --pid --fork --kill-child "$P" "$@"; }
        echo old | "$P" fs put - /backup; mkfifo input
        first fs put - /backup <input &
        exec 3>input; head -c 200000 /dev/zero >&3
        kill -TERM $(cat /proc/$!/task/$!/children); exec 3>&-
        fails wait $!; test "$("$P" fs cat /backup)" = old
        # A command that listens for the signal still ends in its own way.
        first mount --foreground -o separate m &
        await is_mounted m; kill -TERM $(cat /proc/$!/task/$!/children); wait $!; fails is_mounted m"#;
    script(&cluster, text).await;
}
