//! A cluster under load moves over to keys, renews them and changes its authority, and no call fails.
//! The steps are those of `docs/reference/security.md`.

use std::time::Duration;

use pohmelfs::Key;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_kit::{Cluster, Load, Shape, until};

/// Runs a command; `@` stands for the directory of the cluster. Returns its output, or its error.
fn run(cluster: &Cluster, line: &str) -> Result<String, String> {
    let line = line.replace('@', cluster.root().to_str().unwrap());
    let out = cluster.command(&line.split(' ').collect::<Vec<_>>());
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if out.status.success() { Ok(text(out.stdout)) } else { Err(text(out.stderr)) }
}

fn copy_key(cluster: &Cluster, name: &str, to: &str) {
    let root = cluster.root();
    std::fs::copy(root.join(format!("keys/{name}.key")), root.join(format!("{to}.key"))).unwrap();
}

async fn restart_each(cluster: &mut Cluster, load: &Load, allow_keyless: bool) {
    cluster.write_configs();
    for index in 0..cluster.nodes.len() {
        let node = &mut cluster.nodes[index];
        let name = &node.name;
        let rest = std::fs::read_to_string(&node.config).unwrap();
        let config = format!("key_file = '{name}.key'\nallow_keyless = {allow_keyless}\n{rest}");
        std::fs::write(&node.config, config).unwrap();
        node.terminate();
        until("the server ends", async || node.ended().ok_or_else(|| "it runs".to_owned())).await;
        node.start();
        cluster.ready().await;
        load.progress(2).await;
    }
}

/// Copies the new key files to half of the servers first, and then to the rest. So old keys call new ones,
/// and new keys call old ones.
async fn copy_all(cluster: &Cluster, load: &Load, round: usize) {
    for half in [0, 1] {
        let nodes = || cluster.nodes.iter().skip(half).step_by(2);
        nodes().for_each(|node| copy_key(cluster, &node.name, &node.name));
        for node in nodes() {
            let count = || node.log_text().matches("the key file has changed file=").count();
            until("the file is read", async || (count() == round).then_some(()).ok_or_else(|| node.tail()))
                .await;
        }
        load.progress(5).await;
        copy_key(cluster, "load", "load");
    }
}

async fn is_refused(cluster: &Cluster, line: &str, words: &str) {
    until(words, async || match run(cluster, line) {
        Err(said) if said.contains(words) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn writers(cluster: &Cluster, dir: &str) -> Load {
    let load = Load::writers(cluster, dir, 2, 100_000).await;
    load.set_rest(Duration::from_millis(20));
    load
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_while_keys_are_introduced_renewed_and_moved_to_a_new_authority() {
    let tcp = || "unix_socket = false\n".to_owned();
    let mut cluster = Cluster::of(Shape { meta_keys: tcp(), data_keys: tcp(), ..Shape::keyless() }).await;
    run(&cluster, "keys --dir @/keys init --hosts meta-1,meta-2,meta-3,data-1,data-2,data-3").unwrap();
    run(&cluster, "keys --dir @/keys client load").unwrap();
    cluster.nodes.iter().for_each(|node| copy_key(&cluster, &node.name, &node.name));
    copy_key(&cluster, "load", "load");
    copy_key(&cluster, "load", "first");
    is_refused(&cluster, "fs ls / --key @/load.key", "the server has no key").await;

    let keyless = writers(&cluster, "/keyless").await;
    restart_each(&mut cluster, &keyless, true).await;
    cluster.finding_where(HealthCode::KeylessAllowed, |caller| caller.subject == "proof load").await;
    cluster.key = Some(Key::load(cluster.root().join("load.key")).unwrap());
    let load = writers(&cluster, "/keyed").await;
    let keyless = keyless.stop().await;
    restart_each(&mut cluster, &load, false).await;
    is_refused(&cluster, "fs ls /", "this cluster needs a key").await;

    for (round, flag) in (1..).zip(["--days=9", "--new-authority", "--drop-old-authority"]) {
        run(&cluster, "fs ls / --key @/first.key").unwrap();
        run(&cluster, &format!("keys --dir @/keys renew {flag}")).unwrap();
        copy_all(&cluster, &load, round).await;
    }
    is_refused(&cluster, "fs ls / --key @/first.key", "another authority").await;
    let status = run(&cluster, "status --key @/keys/admin.key").unwrap();
    assert!(status.contains("[key-expiring]"), "{status}");
    load.finish(&cluster).await.assert_clean("with keys");
    keyless.compare(&cluster).await.assert_clean("without keys");

    run(&cluster, "keys --dir @/keys revoke load").unwrap();
    is_refused(&cluster, "fs ls / --key @/load.key", "revoked").await;
    is_refused(&cluster, "keys --dir @/keys renew load", "was revoked").await;

    let shown = ["status --json --key @/keys/admin.key", "keys --dir @/keys list --json"];
    let shown = shown.map(|line| run(&cluster, line).unwrap()).concat();
    for node in &cluster.nodes {
        let key = std::fs::read_to_string(cluster.root().join(format!("{}.key", node.name))).unwrap();
        let secret = key.split_once("BEGIN PRIVATE KEY").unwrap().1.lines().nth(2).unwrap();
        assert!(!node.log_text().contains(secret) && !shown.contains(secret), "the key of {}", node.name);
    }
}
