//! `pohmelfs backup` can be killed at any moment, and so can both leaders: every night that is kept restores
//! equal to its snapshot. `nights.sh` has unreadable files and bad targets.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use pohmelfs_base::types::Timestamp;
use pohmelfs_base::types::backup_targets::last_backups;
use pohmelfs_base::types::snapshots::Snapshot;
use pohmelfs_client::Client;
use pohmelfs_client::backup::{IfChanged, Position, Progress, Unpacker};
use pohmelfs_kit::{Cluster, Shape, mounts, node, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncWriteExt;

use super::rounds::{Listing, assert_equal, assert_unpacked, changes, kill_leader, listing, two_clusters};

/// The arguments for a cluster that is reached directly, for the same over "ssh", and for a local directory.
fn ways(target: &Cluster, disk: &Path) -> [Vec<String>; 3] {
    let values =
        Vec::from_iter(target.variables().into_iter().map(|(_, value)| value.into_string().unwrap()));
    let servers = &values[0];
    let key = &values[1];
    let ssh = target.root().join("ssh");
    std::fs::write(&ssh, "eval \"$2\"").unwrap();
    let program = format!("{:?} --cluster {servers} --key {key:?}", node::program_path());
    [
        vec![format!("--to=pohmelfs://{servers}/copy"), format!("--to-key={key}")],
        vec!["--to=far:/copy".into(), format!("--ssh=sh {ssh:?}"), format!("--remote-program={program}")],
        vec![format!("--to={}", disk.display()), "--full-every=5".into()],
    ]
}

fn backup(source: &Cluster, way: &[String]) -> Command {
    let mut command = source.program();
    command.args(["backup", "/w/src", "--keep-last=4"]).args(way).stdout(Stdio::null());
    command
}

async fn succeeds(mut command: Command) -> Result<(), String> {
    let output = mounts::blocking(move || command.stdout(Stdio::piped()).output().unwrap()).await;
    if output.status.success() {
        return Ok(());
    }
    println!("{output:?}");
    Err(format!("{output:?}"))
}

/// `states` has each state of the source by the time at which it was reached.
async fn assert_all_restore(far: &Client, disk: &Path, states: &BTreeMap<Timestamp, Listing>) {
    let progress = Progress::default();
    let state = |at: Timestamp| states.range(..=at).next_back().unwrap().1;
    let nights =
        Vec::from_iter(far.snapshots("/copy").await.unwrap().into_iter().filter(|one| one.is_backup));
    assert!((1..=4).contains(&nights.len()));
    for night in nights {
        far.clone_snapshot(&night, "/restored", &progress).await.unwrap();
        assert_equal(far, "/restored", state(night.taken), &night.name).await;
        far.remove_tree("/restored").await.unwrap();
    }
    let mut names =
        Vec::from_iter(disk.read_dir().unwrap().map(|one| one.unwrap().file_name().into_string().unwrap()));
    names.sort();
    assert_eq!(names.pop().unwrap(), "target-id");
    assert!((1..=8).contains(&names.len()), "{names:?}");
    for last in &names {
        let dir = tempfile::tempdir().unwrap();
        let mut unpacker = Unpacker::new(dir.path(), &progress).unwrap();
        for name in names.iter().filter(|name| name[..4] == last[..4] && *name <= last) {
            unpacker = unpacker.unpack(&mut &std::fs::read(disk.join(name)).unwrap()[..]).await.unwrap();
        }
        assert_unpacked(dir.path(), state(unpacker.finish().await.unwrap().at));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of unreadable_files_and_bad_targets_are_named_and_stop_no_later_night"]
async fn nights_reach_two_targets_while_the_command_and_both_leaders_are_killed() {
    let mut rng = StdRng::seed_from_u64(pohmelfs_kit::seed());
    let mut clusters = two_clusters(Shape::default().with_short_sessions()).await;
    let near = clusters[0].client().await;
    let far = clusters[1].client().await;
    let disk = clusters[0].root().join("disk");
    let ways = ways(&clusters[1], &disk);
    let mut states = BTreeMap::new();
    let count = pohmelfs_kit::rounds(3);
    // The kills spread over about the time that an undisturbed run takes.
    let mut spans = [Duration::from_millis(300); 3];
    let mut kill_count = 0;
    near.mkdir_all("/w/src/a/b", 0o755).await.unwrap();
    for night in 1..=count {
        changes(&near, 4, &mut rng).await;
        let now = near.mkdir(format!("/clock-{night}"), 0o755).await.unwrap().mtime;
        states.insert(now, listing(&near, "/w/src").await);
        for way in [rng.random_range(0..2), 2] {
            let mut command = backup(&clusters[0], &ways[way]).spawn().unwrap();
            let began = Instant::now();
            if let Some(cluster) = clusters.get_mut(rng.random_range(0..6usize)) {
                kill_leader(cluster, &mut rng).await;
            }
            let end = began + spans[way].mul_f64(rng.random());
            tokio::time::sleep_until(end.into()).await;
            command.kill().unwrap();
            let is_killed = command.wait().unwrap().code().is_none();
            spans[way] = spans[way].mul_f64(if is_killed { 1.1 } else { 0.8 }).min(Duration::from_secs(2));
            kill_count += usize::from(is_killed);
            // Otherwise the next night meets what the killed command has left.
            if night % 3 == 0 || night == count || (is_killed && rng.random()) {
                until("a backup", async || succeeds(backup(&clusters[0], &ways[way])).await).await;
            }
        }
        if night % 3 == 0 || night == count {
            println!("night {night}: {} names, {kill_count} killed commands", states[&now].len());
            assert_equal(&far, "/copy", &states[&now], "the target").await;
            Box::pin(assert_all_restore(&far, &disk, &states)).await;
            assert_eq!(near.snapshots("/w/src").await.unwrap().len(), 2);
            for way in &ways[1..] {
                succeeds(backup(&clusters[0], &[&way[..], &["--compare".into()]].concat())).await.unwrap();
            }
        }
    }
    assert_eq!([clusters[0].check().await, clusters[1].check().await].concat(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_files_and_bad_targets_are_named_and_stop_no_later_night() {
    if !mounts::possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    // Two nights a day from Friday, 30 January 1970, to Tuesday, 3 February.
    let client = cluster.client().await;
    for (dir, first) in [("/aged", 67), ("/aged-copy", 58)] {
        let dir = client.mkdir(dir, 0o755).await.unwrap().inode;
        for half in first..68u32 {
            let name = format!("backup-1970-01-01-000000-{half:08}");
            let origin = (half.into(), Timestamp::from_parts(i64::from(half) * 43_200, 0));
            client.create_snapshot_of(dir, &name, Some(origin)).await.unwrap();
        }
    }
    // An incomplete night does not silence the alert.
    let dir = client.mkdir("/watched", 0o755).await.unwrap().inode;
    for (at, lower, last) in
        [(1_u8, Snapshot::incomplete_id(0), 0), (2, 0, 2), (3, Snapshot::incomplete_id(0), 2)]
    {
        let origin = ((u128::from(at) << 64) | lower, Timestamp(at.into()));
        client.create_snapshot_of(dir, &at.to_string(), Some(origin)).await.unwrap();
        let all = Vec::from_iter(client.snapshots("/watched").await.unwrap().into_iter().rev());
        assert_eq!(last_backups(&all, &[].into())[&(dir, None)], Timestamp(last));
    }
    std::fs::set_permissions(cluster.root(), PermissionsExt::from_mode(0o755)).unwrap();
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/nights.sh")).arg(node::program_path());
    script.arg(&cluster.data()[0].dir).envs(cluster.variables()).current_dir(cluster.root());
    assert!(mounts::blocking(move || script.status().unwrap()).await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn unattended_backups_keep_owners_miss_their_disk_and_log_in_once() {
    if !mounts::possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    std::fs::set_permissions(cluster.root(), PermissionsExt::from_mode(0o755)).unwrap();
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/unattended.sh")).arg(node::program_path());
    script.envs(cluster.variables()).current_dir(cluster.root());
    assert!(mounts::blocking(move || script.status().unwrap()).await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_whose_sender_is_silent_gives_way() {
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let progress = Progress::default();
    let mut stream = Vec::new();
    client.mkdir("/home", 0o755).await.unwrap();
    let snapshot = client.create_snapshot("/home", "one").await.unwrap();
    let sending = client.send_snapshot(&snapshot, None, Position::default()).await.unwrap();
    Box::pin(sending.write(&mut stream, &progress)).await.unwrap();
    // This write ends when the receiver reads steps, and so has its lock.
    let (mut line, mut silent) = tokio::io::duplex(1);
    let second = async {
        line.write_all(&stream[..stream.len() - 1]).await.unwrap();
        client.receive_snapshot(&mut &stream[..], "/copy", IfChanged::Refuse, &progress).await
    };
    let first = client.receive_snapshot(&mut silent, "/copy", IfChanged::Refuse, &progress);
    let (first, second) = tokio::join!(Box::pin(first), Box::pin(second));
    assert!(first.unwrap_err().to_string().contains("silent"));
    assert_eq!(second.unwrap().id, snapshot.id);
}
