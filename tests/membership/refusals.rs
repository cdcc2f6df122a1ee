//! Changes that are refused, each with a message that says what to do.

use std::process::Stdio;

use pohmelfs_base::types::{Capacity, DomainLabel, FsError, NodeAddress, NodeId, NodeSpec};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_kit::node::program;
use pohmelfs_kit::raw::Raw;
use pohmelfs_kit::{Cluster, Shape, until};

use super::{already, cluster_command, done, stranger, with_role};

fn refused(cluster: &Cluster, arguments: &[&str], words: &[&str]) {
    let told = cluster_command(cluster, arguments).expect_err(&format!("{arguments:?} was done"));
    println!("{arguments:?}: {told}");
    for word in words {
        assert!(told.contains(word), "{arguments:?}: {word} is missing in: {told}");
    }
}

/// Whether a data server with this id and name may register.
async fn may_register(cluster: &Cluster, node: u64, name: &str) -> bool {
    let spec = NodeSpec {
        node: NodeId(node),
        name: name.into(),
        address: NodeAddress("127.0.0.1:1".into()),
        http: NodeAddress::default(),
        domain: DomainLabel::default(),
        capacity: Capacity::default(),
    };
    let mut raw = Raw::connect(&cluster.nodes[cluster.leader().await].address).await.unwrap();
    match raw.ask(&MetaRequest::Register { spec, cluster: None }).await.unwrap() {
        MetaReply::Registered { .. } => true,
        MetaReply::Refused(FsError::NodeConflict) => false,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_is_refused_with_advice() {
    let mut cluster = Cluster::of(Shape::keyless()).await;
    let third = cluster.nodes[2].address.clone();
    let data = cluster.data()[0].address.clone();
    let (index, fourth) = stranger(&mut cluster, 4).await;

    refused(&cluster, &["promote", "4"], &["is not a member", "cluster add 4"]);
    refused(&cluster, &["remove", "7"], &["is not a member", "cluster members"]);
    refused(&cluster, &["replace", "7", "4", &fourth], &["is not a member"]);
    refused(&cluster, &["replace", "3", "3", &third], &["own place"]);
    refused(&cluster, &["add", "3", &fourth], &["is a member already", &third]);
    refused(&cluster, &["add", "4", &third], &["is the address of metadata server 3"]);
    refused(&cluster, &["add", "5", &fourth], &["server 4 answers at", "not server 5"]);
    refused(&cluster, &["add", "4", "127.0.0.1:1"], &["does not answer", "start it"]);
    refused(&cluster, &["add", "5", &data], &["server 101 answers at", "not server 5"]);
    refused(&cluster, &["add", "101", &fourth], &["not an id"]);
    refused(&cluster, &["add", "0", &fourth], &["not an id"]);
    refused(&cluster, &["transfer-leader", "4"], &["is not a member"]);

    done(&cluster, &["add", "4", &fourth]);
    already(&cluster, &["add", "4", &fourth]);
    assert!(!may_register(&cluster, 4, "data-4").await, "a data server with the id of a learner");
    assert!(!may_register(&cluster, 104, "meta-4").await, "a data server with the name of a learner");
    refused(&cluster, &["transfer-leader", "4"], &["is a learner", "cluster promote 4"]);
    refused(&cluster, &["replace", "4", "5", "127.0.0.1:1"], &["is a learner"]);
    let value = done(&cluster, &["promote", "4", "--wait"]);
    assert!(value["warning"].as_str().unwrap().contains("4 voters"), "{value}");
    assert_eq!(with_role(&value, "voter"), [1, 2, 3, 4]);
    done(&cluster, &["remove", "4"]);
    refused(&cluster, &["add", "4", &fourth], &["never used again", "another node id"]);
    refused(&cluster, &["promote", "4"], &["never used again"]);
    assert!(!may_register(&cluster, 4, "data-4").await, "a data server with the id of one who was a member");
    assert!(may_register(&cluster, 104, "data-104").await);
    cluster.dismiss(index).kill();

    // A server that founded a cluster of its own is not added.
    let (other, sixth) = stranger(&mut cluster, 6).await;
    cluster.nodes[other].kill();
    cluster.nodes[other].wipe();
    let text = std::fs::read_to_string(&cluster.nodes[other].config).unwrap();
    let alone = text.split("\n[[peers]]").next().unwrap().replace("join = true\n", "");
    let alone = format!("{alone}\n[[peers]]\nnode = 6\nname = \"meta-6\"\naddress = {sixth:?}\n");
    std::fs::write(&cluster.nodes[other].config, alone).unwrap();
    cluster.nodes[other].start();
    until("another cluster", async || {
        let (status, _) = cluster.meta_status(other).await?;
        if status.ready { Ok(()) } else { Err(status.reason) }
    })
    .await;
    // Commands go to all metadata servers in `cluster.nodes`. Take the other cluster's server off that list,
    // so that it does not get the next command.
    let mut other = cluster.dismiss(other);
    refused(&cluster, &["add", "6", &sixth], &["belongs to cluster", "empty directory"]);
    other.kill();

    // With one server silent, the other two are needed: neither can be removed.
    let silent = cluster.follower().await;
    let silent_id = cluster.nodes[silent].id;
    let leader = cluster.nodes[cluster.leader().await].id;
    let rest = (1..=3).find(|id| *id != silent_id && *id != leader).unwrap().to_string();
    cluster.nodes[silent].kill();
    refused(&cluster, &["remove", &rest], &["only 1 of the", "start the others first"]);
    refused(&cluster, &["transfer-leader", &silent_id.to_string()], &["does not answer"]);
    let members = cluster_command(&cluster, &["members"]).unwrap();
    assert!(members["warning"].as_str().unwrap().contains("of 3 voters"), "{members}");
    // With two servers silent, no change is possible, and the command says why.
    let others = cluster.nodes.iter().position(|n| n.id.to_string() == rest).unwrap();
    cluster.nodes[others].kill();
    let output = cluster.command(&["cluster", "remove", &rest]);
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("{told}");
    // The message varies, because the remaining server may still believe that it leads a majority.
    let is_clear = told.contains("a majority of metadata servers must run; nothing was changed")
        || told.contains("start the others first")
        || told.contains("the outcome is unknown");
    assert!(!output.status.success() && is_clear, "{told}");
    cluster.nodes[silent].start();
    cluster.nodes[others].start();
    cluster.ready().await;
    let members = cluster_command(&cluster, &["members"]).unwrap();
    assert_eq!(with_role(&members, "voter"), [1, 2, 3], "nothing has changed");
}

/// While one change of members is under way, a second change is refused with a message that names the first.
/// Here the first change takes long, because the leader waits for a silent server.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of each_mistake_is_refused_with_advice"]
async fn a_second_change_is_refused_with_a_message_that_names_the_first() {
    let mut cluster = Cluster::of(Shape::keyless().meta_only()).await;
    let (fourth, address) = stranger(&mut cluster, 4).await;
    // The leader contacts a new server before adding it. A paused server accepts the connection, but does not
    // answer.
    cluster.nodes[fourth].pause();
    let addresses: Vec<&str> = cluster.meta().iter().take(3).map(|n| n.address.as_str()).collect();
    let add = || {
        let mut command = program();
        command.env("POHMELFS_CLUSTER", addresses.join(",")).args(["cluster", "add", "4", &address]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let mut first = add();
    until("the second change to be refused for the first", async || {
        match cluster_command(&cluster, &["remove", "9"]) {
            Err(told) if told.contains("add 4") => return Ok(()),
            other if first.try_wait().unwrap().is_none() => return Err(format!("{other:?}")),
            _ => {}
        }
        // `add` has ended, so start it again. Either it was refused because `remove` was running, or the
        // leader has stopped waiting for the silent server.
        first = add();
        Err("the first change is over".to_owned())
    })
    .await;
    cluster.nodes[fourth].resume();
    first.kill().unwrap();
    first.wait().unwrap();
}
