//! The commands that set, list and lift the limits of keys, and what they refuse.

use pohmelfs::Key;
use pohmelfs_kit::{Cluster, Shape};
use serde_json::{Value, json};

/// Runs a command; `@` stands for the directory of the cluster. Returns its output, or its error.
fn run(cluster: &Cluster, line: &str) -> Result<String, String> {
    let line = line.replace('@', cluster.root().to_str().unwrap());
    let out = cluster.command(&Vec::from_iter(line.split(' ')));
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if out.status.success() { Ok(text(out.stdout)) } else { Err(text(out.stderr)) }
}

/// The two rates of the last key in a list.
fn last_rates(cluster: &Cluster, list: &str) -> Value {
    let keys: Vec<Value> = serde_json::from_str(&run(cluster, &format!("{list} --json")).unwrap()).unwrap();
    let key = keys.last().unwrap();
    json!([key.get("bytes_per_second").unwrap(), key.get("requests_per_second").unwrap()])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_sets_lists_and_lifts_limits() {
    let [meta_keys, data_keys] = ["key_file = 'keys/host.key'\n"; 2].map(str::to_owned);
    let mut cluster =
        Cluster::prepare(Shape { meta: 1, data: 1, meta_keys, data_keys, ..Shape::keyless() }).await;
    run(&cluster, "keys --dir @/keys init --hosts host").unwrap();
    run(&cluster, "keys --dir @/keys client gone").unwrap();
    run(&cluster, "keys --dir @/keys client laptop").unwrap();
    cluster.key = Some(Key::load(cluster.root().join("keys/admin.key")).unwrap());
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    run(&cluster, "keys --dir @/keys revoke gone").unwrap();
    run(&cluster, "keys --dir @/keys s3 add backup").unwrap();

    for (keys, name) in [("keys --dir @/keys", "laptop"), ("keys --dir @/keys s3", "backup")] {
        let list = format!("{keys} list");
        for (flags, rates, shown) in [
            ("--bytes 20M --requests 500", json!([20 << 20, 500]), "20.00 MiB/s, 500 requests/s"),
            ("--requests 2k", json!([20 << 20, 2000]), "20.00 MiB/s, 2000 requests/s"),
            ("--bytes none", json!([null, 2000]), " 2000 requests/s"),
        ] {
            assert!(run(&cluster, &format!("{keys} limit {name} {flags}")).unwrap().contains(shown));
            assert_eq!(last_rates(&cluster, &list), rates);
            assert!(run(&cluster, &list).unwrap().contains(shown));
        }
        run(&cluster, &format!("{keys} limit {name} --lift")).unwrap();
        assert_eq!(last_rates(&cluster, &list), json!([null, null]));
        assert!(!run(&cluster, &list).unwrap().contains("LIMIT"));
    }

    for (line, why) in [
        ("--dir @/keys limit laptop", "--lift"),
        ("--dir @/keys limit laptop --bytes 0", "above zero"),
        ("--dir @/keys limit laptop --requests 0", "`none` lifts"),
        ("--dir @/keys limit laptop --bytes 10Mb/s", "bits or bytes"),
        ("--dir @/keys limit nobody --bytes 1M", "there is no key nobody"),
        ("--dir @/keys limit nobody --bytes 1M", "use `pohmelfs keys s3 limit`"),
        ("--dir @/keys limit gone --bytes 1M", "revoked"),
        ("--dir @/keys limit host --bytes 1M", "a server's key"),
        ("--dir @/keys s3 limit nobody --bytes 1M", "there is no access key nobody"),
        ("--dir @/elsewhere limit laptop --bytes 1M", "with --dir"),
    ] {
        let said = run(&cluster, &format!("keys {line}")).unwrap_err();
        assert!(said.contains(why), "{line}: {said}");
    }
}
