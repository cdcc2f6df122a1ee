//! A token is valid only for the bytes that it names, only with the key that it was given to, and only until
//! it expires. A revoked key is refused everywhere.

use std::process::Stdio;

use pohmelfs::{Client, OpenOptions};
use pohmelfs_base::types::*;
use pohmelfs_base::wire::Role;
use pohmelfs_base::wire::message::{DataRequest, MetaReply, MetaRequest};
use pohmelfs_base::wire::rights::{Denial, RightsRequest};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::node::program_at;
use pohmelfs_kit::until;

use super::caller::{Caller, STORED, assert_denied, query};

const CONTENT: &[u8] = &[7; 20_000];
/// The indexes of the two servers.
const META: usize = 0;
const DATA: usize = 1;

async fn write(admin: &Client, path: &str) -> (InodeId, BlockRef) {
    admin.write(path, CONTENT).await.unwrap();
    let inode = admin.stat(path).await.unwrap().inode;
    match admin.extents_page(inode, 0, 1).await.unwrap().extents[0].source {
        ExtentSource::Block { block, .. } => (inode, block),
        ref other => panic!("{other:?}"),
    }
}

fn callers(keyed: &Keyed, key: &KeyInfo) -> [Caller; 2] {
    [META, DATA].map(|server| Caller::new(keyed, server, key, Role::Client))
}

fn get(block: BlockRef, len: u32) -> DataRequest {
    DataRequest::Get { block, offset: 0, len }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_of_a_packed_file_opens_no_byte_of_its_neighbours() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    for dir in ["/before", "/photos", "/after"] {
        admin.mkdir(dir, 0o755).await.unwrap();
        admin.write(format!("{dir}/a"), &CONTENT[..500]).await.unwrap();
    }
    assert!(keyed.cluster.command(&["policy", "set", "--pack-after", "0"]).status.success());
    let parent = admin.stat("/photos").await.unwrap().inode;
    let inode = admin.stat("/photos/a").await.unwrap().inode;
    let block =
        until("a pack", async || match admin.extents_page(inode, 0, 1).await.unwrap().extents[0].source {
            ExtentSource::Block { block, .. } if block.len == 1500 => Ok(block),
            _ => Err("not yet".to_owned()),
        })
        .await;
    let [meta, data] = callers(&keyed, &key_for("/photos"));
    let of_file =
        meta.meta(&query(Query::Lookup { parent, name: Name::new("a").unwrap() }), &[]).await.unwrap().1;
    let tokens = meta
        .meta(&query(Query::Extents { inode, offset: 0, len: 9999, limit: 9 }), &of_file)
        .await
        .unwrap()
        .1;
    let read = async |offset| data.data(&DataRequest::Get { block, offset, len: 500 }, &tokens).await;
    assert_eq!(read(500).await.unwrap(), CONTENT[..500]);
    assert_denied(read(499).await, Denial::NoToken);
    assert_denied(read(501).await, Denial::NoToken);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_valid_only_for_its_bytes_its_key_and_its_time() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let parent = admin.mkdir("/photos", 0o755).await.unwrap().inode;
    let (inode, block) = write(&admin, "/photos/a").await;
    let (_, secret) = write(&admin, "/secret").await;
    admin.setattr_at(inode, SetAttr { size: Some(9000), ..SetAttr::default() }, false).await.unwrap();
    let [meta, data] = callers(&keyed, &key_for("/photos"));
    let lookup = query(Query::Lookup { parent, name: Name::new("a").unwrap() });
    let extents = query(Query::Extents { inode, offset: 0, len: 1, limit: 1 });
    let of_file = meta.meta(&lookup, &[]).await.unwrap().1;
    let of_block = meta.meta(&extents, &of_file).await.unwrap().1;
    assert_eq!(data.data(&get(block, 9000), &of_block).await.unwrap(), CONTENT[..9000]);

    let altered = Token {
        scope: Scope::Bytes { block: secret.id, group: secret.group, from: 0, to: 9000 },
        ..of_block[0]
    };
    let put = DataRequest::Put { id: block.id, checksum: Checksum::of(STORED) };
    assert_denied(data.data(&get(block, 9), &[]).await, Denial::NoToken);
    assert_denied(data.data(&get(secret, 9), &[altered]).await, Denial::NoToken);
    let regrouped = BlockRef { group: GroupId(block.group.0 + 1), ..block };
    for request in [get(block, 9001), get(secret, 9), get(regrouped, 9), put] {
        assert_denied(data.data(&request, &of_block).await, Denial::NoToken);
    }
    let [other_meta, other_data] = callers(&keyed, &key_for("/photos"));
    assert_denied(other_meta.meta(&extents, &of_file).await, Denial::Forbidden);
    assert_denied(other_data.data(&get(block, 9), &of_block).await, Denial::NoToken);

    let clients = [keyed.client(&key_for("/photos")).await, keyed.client(&key(KeyRole::Client)).await];
    for client in &clients {
        client.write("/photos/b", CONTENT).await.unwrap();
    }
    let open = clients[0].open("/photos/b", OpenOptions::writing()).await.unwrap();
    admin.replace_signing_key().await.unwrap();
    let renewed = meta.meta(&extents, &of_file).await.unwrap().1;
    for tokens in [&renewed, &of_block] {
        data.data(&get(block, 9), tokens).await.unwrap();
    }
    clients[0].renew_tokens().await.unwrap();
    admin.replace_signing_key().await.unwrap();
    assert_denied(meta.meta(&extents, &of_file).await, Denial::Forbidden);
    let ended = async || data.data(&get(block, 9), &of_block).await.err().ok_or("it counts".to_owned());
    assert_eq!(until("the end of the token", ended).await.denial(), Some(Denial::NoToken));
    assert_eq!(open.read_at(0, CONTENT.len()).await.unwrap(), CONTENT);
    for client in &clients {
        client.write("/photos/b", CONTENT).await.unwrap();
    }

    puts_need_the_own_session(&keyed, secret.id.session).await;
    only_servers_learn_the_signing_key(&keyed).await;
}

async fn puts_need_the_own_session(keyed: &Keyed, foreign: SessionId) {
    let key = key(KeyRole::Client);
    let client = keyed.client(&key).await;
    let [meta, data] = callers(keyed, &key);
    let own = client.session_id().unwrap();
    let tokens = meta.meta(&MetaRequest::Rights(RightsRequest::Tokens(own)), &[]).await.unwrap().1;
    let puts = |session| {
        let id = BlockId { session, index: 99 };
        let checksum = Checksum::of(STORED);
        let block = BlockRef { id, group: GroupId(1), len: STORED.len().try_into().unwrap(), checksum };
        [
            DataRequest::PutChunk { block, index: 0, from: None },
            DataRequest::Assemble { block },
            DataRequest::Put { id, checksum },
        ]
    };
    for (own, foreign) in puts(own).iter().zip(&puts(foreign)) {
        assert_denied(data.data(foreign, &tokens).await, Denial::NoToken);
        assert_denied(data.data(own, &[]).await, Denial::NoToken);
        data.data(own, &tokens).await.unwrap();
    }
}

async fn only_servers_learn_the_signing_key(keyed: &Keyed) {
    let signing = async |role, request| match callers(keyed, &key(role))[META]
        .meta(&MetaRequest::Rights(request), &[])
        .await
    {
        Ok((MetaReply::Trust(trust), _)) => trust.signing,
        other => panic!("{other:?}"),
    };
    assert_eq!(signing(KeyRole::Admin, RightsRequest::Revoked).await, None);
    let signing = signing(KeyRole::Server, RightsRequest::Signing).await.unwrap();
    assert_eq!(format!("{:?}", signing.current), "(secret)");
}

/// `fs get -r` must work even if the tokens from its listing are gone. The command lists the whole tree
/// before it copies, but a client keeps a limited number of tokens, for a limited time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_token_is_valid_only_for_its_bytes_its_key_and_its_time"]
async fn a_tree_is_copied_although_the_tokens_of_its_listing_are_gone() {
    let (mut keyed, admin) = Keyed::start(1, 1).await;
    admin.mkdir("/photos", 0o755).await.unwrap();
    // More files than the command copies at a time.
    for number in 0..40 {
        admin.write(format!("/photos/{number}"), CONTENT).await.unwrap();
    }
    let copy = keyed.cluster.root().join("copy");
    keyed.cluster.nodes[DATA].pause();
    let mut command = program_at(&keyed.place(&key_for("/photos")));
    let get = command.args(["fs", "get", "-r", "/photos"]).arg(&copy).stderr(Stdio::piped()).spawn().unwrap();
    until("the listing", async || copy.metadata().map_err(|e| e.to_string())).await;
    for _ in 0..2 {
        admin.replace_signing_key().await.unwrap();
    }
    keyed.cluster.nodes[DATA].resume();
    let output = get.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!((0..40).all(|number| std::fs::read(copy.join(number.to_string())).unwrap() == CONTENT));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_key_is_refused_on_open_connections() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let (_, block) = write(&admin, "/a").await;
    let lost = key(KeyRole::Client);
    let client = keyed.client(&lost).await;
    let [meta, data] = callers(&keyed, &lost);
    let errors = async || {
        [meta.meta(&query(Query::StatFs), &[]).await.err(), data.data(&get(block, 9), &[]).await.err()]
    };
    let is_refused = async || {
        let errors = errors().await;
        let names_cause =
            errors.iter().all(|e| e.as_ref().is_some_and(|e| e.to_string().contains("revoked")));
        if names_cause { Ok(()) } else { Err(format!("{errors:?}")) }
    };
    assert_eq!(errors().await, [None, None]);
    admin.revoke_key(lost.serial).await.unwrap();
    until("the revocation", is_refused).await;
    let error =
        until("the end of the client", async || client.write("/b", CONTENT).await.err().ok_or(String::new()))
            .await;
    assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied, "{error}");
}
