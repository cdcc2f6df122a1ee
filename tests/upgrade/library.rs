//! A program that was written for the library of release 0.1 compiles and works with every later one.
//! Calls may be added, but none is changed.

use pohmelfs::client::{Client, ClientError, ClientOptions, File, OpenOptions, PutOptions, Spread};
use pohmelfs::types::{Attr, Cred, FileKind, FsError, NodeAddress, RenameMode, SetAttr, SetTime, Timestamp};
use pohmelfs_kit::Cluster;
use pohmelfs_kit::wait::until;

use pohmelfs::wire::RpcError;

use std::time::Duration;

async fn program(servers: Vec<NodeAddress>) -> Result<(), ClientError> {
    let options = ClientOptions {
        label: "released program".into(),
        call_timeout: Duration::from_secs(20),
        spread: Spread::Even,
        cache_max: 16 << 20,
        ..ClientOptions::default()
    };
    let client = Client::connect(&servers, options).await?;
    let dir = "/released-library";
    match client.remove_tree(dir).await {
        Err(e) if !e.is_not_found() => return Err(e),
        _ => {}
    }
    client.mkdir_all(format!("{dir}/a/b"), 0o755).await?;
    let put: Attr = client.put(&b"some bytes"[..], format!("{dir}/a/f"), PutOptions::default()).await?;
    assert_eq!((put.size, put.kind), (10, FileKind::File));
    let mut back = Vec::new();
    client.get(format!("{dir}/a/f"), &mut back).await?;
    assert_eq!(back, b"some bytes");

    let file: File = client.open(format!("{dir}/a/g"), OpenOptions::writing()).await?;
    file.write_at(0, vec![7u8; 3_000_000].into()).await?;
    assert_eq!(file.read_at(2_999_999, 10).await?.as_ref(), [7u8]);
    file.sync().await?;
    assert_eq!(file.append("end".into()).await?, 3_000_000);
    file.flush().await?;
    let clone = client.open(format!("{dir}/a/h"), OpenOptions::writing()).await?;
    assert_eq!(clone.clone_range(0, &file, 0, 0).await?.1, 3_000_003);
    clone.close().await?;
    file.close().await?;

    client.symlink("g", format!("{dir}/a/link")).await?;
    assert_eq!(client.readlink(format!("{dir}/a/link")).await?.as_ref(), b"g");
    assert_eq!(client.stat(format!("{dir}/a/link")).await?.size, 3_000_003);
    assert_eq!(client.lstat(format!("{dir}/a/link")).await?.kind, FileKind::Symlink);
    client.link(format!("{dir}/a/f"), format!("{dir}/a/hard")).await?;
    client.rename(format!("{dir}/a/hard"), format!("{dir}/a/b/moved"), RenameMode::NoReplace).await?;
    client.setxattr(format!("{dir}/a/f"), &b"user.k"[..], &b"v"[..]).await?;
    assert_eq!(client.getxattr(format!("{dir}/a/f"), &b"user.k"[..]).await?.as_ref(), b"v");
    assert_eq!(client.listxattr(format!("{dir}/a/f")).await?.len(), 1);
    client.removexattr(format!("{dir}/a/f"), &b"user.k"[..]).await?;
    let set = SetAttr {
        mode: Some(0o600),
        mtime: Some(SetTime::At(Timestamp(1_000_000_000_000_000_000))),
        ..SetAttr::default()
    };
    client.setattr(format!("{dir}/a/f"), set, true).await?;

    let nobody = client.with_cred(Cred { uid: 65534, gid: 65534, groups: vec![] }).with_umask(0o22);
    let refused = nobody.open(format!("{dir}/a/f"), OpenOptions::reading()).await.expect_err("mode 600");
    assert_eq!((refused.fs(), refused.errno()), (Some(FsError::Denied), 13));
    assert!(client.statfs().await?.inode_count > 0);
    assert!(!client.map().data.is_empty());
    let mut stream = client.readdir(format!("{dir}/a"), true).await?;
    let mut names = Vec::new();
    while let Some(entry) = stream.next().await? {
        names.push(String::from_utf8_lossy(entry.name.as_bytes()).into_owned());
    }
    names.sort();
    assert_eq!(names, ["b", "f", "g", "h", "link"]);
    client.unlink(format!("{dir}/a/f")).await?;
    client.rmdir(format!("{dir}/a/b")).await.expect_err("not empty");
    client.remove_tree(dir).await?;
    client.close().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_of_the_first_release_works() {
    let cluster = Cluster::keyless(3, 1).await;
    program(cluster.addresses()).await.unwrap();
}

/// A query sent with `Client::request` gets the reply `Answered`, even if another client has a claim on the
/// file. Programs written for release 0.1 expect this: that release had no reply about claims.
#[tokio::test(flavor = "multi_thread")]
async fn a_raw_query_about_a_claimed_file_is_answered() {
    use pohmelfs::types::{Epoch, Query};
    use pohmelfs::wire::message::{MetaReply, MetaRequest, Reading};

    let cluster = Cluster::keyless(1, 1).await;
    let addresses = cluster.addresses();
    let connect = async || Client::connect(&addresses, ClientOptions::default()).await.unwrap();
    let writer = connect().await;
    let reader = connect().await;
    let file = writer.open("/claimed", OpenOptions::writing()).await.unwrap();
    until("the writer has a claim", async || {
        file.write_coherently(&Cred::root(), 0, "unpublished".into()).await.unwrap();
        if file.overlay().is_empty() { Err("the write was published".to_owned()) } else { Ok(()) }
    })
    .await;
    let query = Query::GetAttr { inode: file.inode() };
    let request = MetaRequest::Query { cred: Cred::root(), query, epoch: Epoch(0), reading: Reading::Exact };
    match reader.request(&request, Duration::from_secs(30)).await.unwrap() {
        MetaReply::Answered { result, .. } => assert_eq!(result.unwrap().attrs()[0].size, 11),
        other => panic!("{other:?}"),
    }
}

/// Names every variant that [`RpcError`] had in release 0.1.
fn is_about_a_peer(error: &RpcError) -> bool {
    use RpcError::*;
    match error {
        Unreachable { .. }
        | TimedOut { .. }
        | Disconnected { .. }
        | BadFrame { .. }
        | Busy { .. }
        | TooMany { .. } => true,
        WrongCluster { .. }
        | WrongVersion { .. }
        | Refused { .. }
        | Stopping
        | WrongNode { .. }
        | Internal { .. }
        | NoLeader
        | NotReady { .. }
        | LeaderLost
        | StoreFailed { .. }
        | BlockNotFound { .. }
        | BlockCorrupt { .. }
        | NoSpace
        | LevelTooLow { .. }
        | Other { .. } => false,
    }
}

/// Says whether a call that failed with this error may have taken effect. No variant may be added, because a
/// program that names all of them would not compile any more.
fn may_have_taken_effect(error: &ClientError) -> bool {
    match error {
        ClientError::Fs(_)
        | ClientError::BadName(_)
        | ClientError::Closed
        | ClientError::NoServers
        | ClientError::BlockLost { .. } => false,
        ClientError::Rpc { applied, .. } | ClientError::SessionExpired { applied, .. } => {
            *applied == pohmelfs::wire::Applied::Maybe
        }
        ClientError::NotDurable { .. } => false,
        ClientError::Unsettled { .. } | ClientError::GivenUp { .. } => true,
        ClientError::Io(_) | ClientError::Protocol(_) => true,
        ClientError::At { source, .. } | ClientError::Partial { source, .. } => may_have_taken_effect(source),
    }
}

/// The variants of the library's enums, and the fields of its structs, are those of release 0.1.
#[test]
fn a_program_that_names_every_case_and_field_compiles() {
    let rename = |mode| match mode {
        RenameMode::Replace => 0,
        RenameMode::NoReplace => 1,
        RenameMode::Exchange => 2,
    };
    let kind = |kind| match kind {
        FileKind::File | FileKind::Dir | FileKind::Symlink => true,
        FileKind::Fifo | FileKind::Socket | FileKind::CharDev | FileKind::BlockDev => false,
    };
    let time = |time| match time {
        SetTime::Now => None,
        SetTime::At(at) => Some(at),
    };
    let spread = |spread| match spread {
        Spread::Pin => 1,
        Spread::Even => 3,
    };
    assert_eq!((rename(RenameMode::Exchange), kind(FileKind::Fifo), spread(Spread::Even)), (2, false, 3));
    assert_eq!(time(SetTime::At(Timestamp(7))), Some(Timestamp(7)));
    assert!(!may_have_taken_effect(&ClientError::Closed) && !is_about_a_peer(&RpcError::NoLeader));
    let open = OpenOptions {
        read: true,
        write: false,
        create: false,
        create_new: false,
        truncate: false,
        execute: false,
        mode: 0o644,
    };
    let put = PutOptions { mode: 0o644, exclusive: false, mtime: None };
    let set = SetAttr { mode: None, uid: None, gid: None, size: None, atime: None, mtime: None };
    let options = ClientOptions {
        label: String::new(),
        cred: Cred::root(),
        call_timeout: Duration::ZERO,
        connect_timeout: Duration::ZERO,
        session_ttl: Duration::ZERO,
        spread: Spread::Pin,
        channel_count: 1,
        memory_max: 0,
        dirty_max: 0,
        read_ahead_max: 0,
        cache_max: 0,
        blocks_in_flight: 1,
    };
    assert!(open.read && !put.exclusive && set == SetAttr::default() && options.channel_count == 1);
}
