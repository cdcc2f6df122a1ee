//! Commands that are refused: each message says what to do, and nothing is changed.

use std::path::Path;

use bytes::BytesMut;
use pohmelfs_base::types::{
    Capacity, ClusterId, DomainLabel, KeyInfo, KeyRole, NodeAddress, NodeId, NodeSpec, pack_record,
};
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_kit::keyed::{Keyed, key};
use pohmelfs_kit::node::{program, program_at};
use pohmelfs_kit::raw::Raw;
use pohmelfs_kit::{Cluster, Load, Shape, until};

use super::{dump, lose_all_metadata, run};

fn refused(cluster: &Cluster, arguments: &[&str], words: &[&str]) {
    let told = run(cluster, arguments).expect_err(&format!("{arguments:?} was done"));
    println!("{arguments:?}: {told}");
    for word in words {
        assert!(told.contains(word), "{arguments:?}: {word} is missing in: {told}");
    }
}

/// Builds the first block of a dump, as a cluster at this format level would write it. The block holds one
/// record, the level; `namespace/store/level_record.rs` describes its layout.
fn block_of_level(level: u16) -> Vec<u8> {
    let mut packed = BytesMut::new();
    pack_record(&mut packed, &[0x12], &[&[1][..], &level.to_le_bytes(), &[0; 8]].concat());
    let compressed = lz4_flex::block::compress(&packed);
    let mut block = Vec::new();
    for number in [compressed.len(), 0, packed.len()] {
        block.extend_from_slice(&u32::try_from(number).unwrap().to_le_bytes());
    }
    let crc = crc32c::crc32c_append(crc32c::crc32c(&block), &compressed);
    block.extend_from_slice(&crc.to_le_bytes());
    block.extend_from_slice(&compressed);
    block
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_not_empty_stays_as_it_is() {
    let cluster = Cluster::of(Shape::keyless()).await;
    let load = Load::creators(&cluster, "/load", 2).await;
    let files = Load::writers(&cluster, "/files", 1, 100_000).await;
    load.progress(20).await;
    files.progress(2).await;
    let good = cluster.root().join("good.dump");
    let value = dump(&cluster, &good);
    let file = |path: &Path| path.to_str().unwrap().to_owned();
    let told = run(&cluster, &["dump", "--verify", "--json", &file(&good)]).unwrap();
    let verified: serde_json::Value = serde_json::from_str(&told).unwrap();
    assert_eq!((&verified["state_hash"], &verified["index"]), (&value["state_hash"], &value["index"]));
    assert!(run(&cluster, &["dump", "--verify", &file(&good)]).unwrap().contains("3 data servers (data-1"));

    // A restore into the cluster that the dump was taken from is refused: that cluster still works.
    let words = ["not empty", "files and directories", "3 data servers", "nothing was changed", "empty ones"];
    refused(&cluster, &["restore", &file(&good)], &words);

    // A file is refused if it is truncated, has a flipped bit, or is no dump at all.
    let bytes = std::fs::read(&good).unwrap();
    let bad = cluster.root().join("bad.dump");
    for (what, changed) in [
        ("ends too early", bytes[..bytes.len() - 5].to_vec()),
        ("ends too early", bytes[..bytes.len() / 2].to_vec()),
        ("does not begin like a dump", b"a letter".to_vec()),
        ("wrong checksum", {
            let mut flipped = bytes.clone();
            let middle = flipped.len() / 2;
            flipped[middle] ^= 1;
            flipped
        }),
    ] {
        std::fs::write(&bad, changed).unwrap();
        for arguments in [vec!["restore"], vec!["dump", "--verify"]] {
            let arguments = [arguments, vec![bad.to_str().unwrap()]].concat();
            refused(&cluster, &arguments, &["bad.dump", "damaged", what, "use an older dump"]);
        }
    }
    let mut later = bytes.clone();
    later[8] = 2;
    let header = 16 + u32::from_le_bytes(later[12..16].try_into().unwrap()) as usize;
    let crc = crc32c::crc32c(&later[..header]);
    later[header..header + 4].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(&bad, later).unwrap();
    refused(&cluster, &["restore", &file(&bad)], &["bad.dump", "version 2", "a later one"]);
    // This dump has a file version that the program knows, but a format level that is too new for it.
    std::fs::write(&bad, [&bytes[..header + 4], &block_of_level(99)].concat()).unwrap();
    refused(&cluster, &["restore", &file(&bad)], &["bad.dump", "has format level 99", "use a later version"]);
    refused(&cluster, &["restore", "/nowhere/at.all"], &["/nowhere/at.all", "No such file"]);

    // A data server of an unrelated cluster cannot register, even if its hello names no cluster. "Unrelated"
    // means that no dump of that cluster was restored here.
    let spec = NodeSpec {
        node: NodeId(109),
        name: "data-9".into(),
        address: NodeAddress("127.0.0.1:1".into()),
        http: NodeAddress::default(),
        domain: DomainLabel::default(),
        capacity: Capacity::default(),
    };
    let mut raw = Raw::connect(&cluster.nodes[0].address).await.unwrap();
    let register = MetaRequest::Register { spec, cluster: Some(ClusterId(0xbad)) };
    let told = raw.ask(&register).await.unwrap_err();
    assert!(told.contains(&ClusterId(0xbad).to_string()) && told.contains("check the addresses"), "{told}");

    // A dump fails if its file cannot be written, or if the server does not answer.
    refused(&cluster, &["dump", cluster.root().to_str().unwrap()], &["is not a file name"]);
    refused(&cluster, &["dump", "/nowhere/at.all"], &["/nowhere/at.all"]);
    refused(
        &cluster,
        &["dump", "--from", "127.0.0.1:1", &file(&bad)],
        &["127.0.0.1:1", "nothing was written"],
    );
    refused(&cluster, &["dump", "--from", "nonsense", &file(&bad)], &["--from"]);
    let left: Vec<_> = std::fs::read_dir(cluster.root())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .filter(|name| name.ends_with(".tmp"))
        .collect();
    assert!(left.is_empty(), "{left:?}");

    load.progress(20).await;
    files.progress(1).await;
    load.finish(&cluster).await.assert_clean("load beside all that");
    files.finish(&cluster).await.assert_clean("files beside all that");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());

    // A dump to standard output is as valid as a dump to a file.
    let output = cluster.command(&["dump", "-"]);
    assert!(output.status.success());
    std::fs::write(&bad, &output.stdout).unwrap();
    assert!(run(&cluster, &["dump", "--verify", &file(&bad)]).is_ok());
    // If the reader of the pipe has gone, `dump` fails, because half a dump is useless. (Other commands end
    // quietly on a broken pipe.)
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let address = &cluster.nodes[0].address;
    let output = program().args(["dump", "-", "--cluster", address]).stdout(writer).output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{told}");
    assert!(
        told.contains("cannot be written: Broken pipe") && told.contains("run the command again"),
        "{told}"
    );
}

/// A wrong key is the whole complaint of an admin's command. A command that retried it would blame the
/// servers instead.
#[tokio::test(flavor = "multi_thread")]
async fn commands_of_admins_name_a_wrong_key_without_retrying() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let file = keyed.cluster.root().join("good.dump");
    dump(&keyed.cluster, &file);
    let file = file.to_str().unwrap();
    let run_with = |key: Option<&KeyInfo>, arguments: &[&str]| {
        let mut command = key.map_or_else(program, |key| program_at(&keyed.place(key)));
        command.args(arguments).args(["--cluster", &keyed.cluster.nodes[0].address]).output().unwrap()
    };
    let revoked = key(KeyRole::Admin);
    admin.revoke_key(revoked.serial).await.unwrap();
    admin.close().await;
    until("the revocation", async || {
        if run_with(Some(&revoked), &["status"]).status.success() {
            Err("the key works".to_owned())
        } else {
            Ok(())
        }
    })
    .await;

    let client = key(KeyRole::Client);
    let mistakes = [(Some(&client), "use an admin's key"), (Some(&revoked), "revoked"), (None, "--key")];
    for (key, mistake) in mistakes {
        for arguments in [&["restore", file][..], &["dump", file], &["check"], &["workers", "limit", "auto"]]
        {
            let output = run_with(key, arguments);
            let told = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{arguments:?}: {told}");
            assert!(told.contains(mistake) && !told.contains("Last error"), "{arguments:?}: {told}");
        }
    }
}

/// If a new cluster has nothing but sessions, the operator need only stop its clients.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_asks_to_stop_clients_only_if_nothing_else_is_in_its_way() {
    let cluster = Cluster::start(1, 0).await;
    cluster.at_newest_level().await;
    let file = cluster.root().join("good.dump");
    dump(&cluster, &file);
    let restore = ["restore", file.to_str().unwrap()];
    let client = cluster.client().await;
    client.mkdir("/d", 0o755).await.unwrap();
    refused(&cluster, &restore, &["not empty", "To replace its contents"]);
    client.rmdir("/d").await.unwrap();
    until("the advice", async || {
        let told = run(&cluster, &restore).unwrap_err();
        if told.contains("Stop the clients") { Ok(()) } else { Err(told) }
    })
    .await;
    client.close().await;
}

/// A restore is refused if a new metadata server has the same id or name as a data server in the dump.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_cluster_that_is_not_empty_stays_as_it_is"]
async fn a_restore_is_refused_if_a_metadata_server_has_the_id_or_name_of_a_data_server() {
    let mut cluster = Cluster::keyless(1, 1).await;
    let file = cluster.root().join("metadata.dump");
    dump(&cluster, &file);
    cluster.nodes[1].kill();
    for (id, name) in [(101, "meta-1"), (1, "data-1")] {
        cluster.nodes[0].id = id;
        cluster.nodes[0].name = name.into();
        cluster.write_configs();
        lose_all_metadata(&mut cluster).await;
        let words = ["data-1 (node 101)", "nothing was changed", "other ids and names", "empty directories"];
        refused(&cluster, &["restore", file.to_str().unwrap()], &words);
        assert!(run(&cluster, &["fs", "ls", "/"]).unwrap().is_empty(), "no restore has begun");
    }
}
