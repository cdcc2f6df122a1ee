//! Caches and write-back with a confined key (decisions 0060 and 0079).

use pohmelfs::{Client, OpenOptions};
use pohmelfs_base::types::*;
use pohmelfs_base::wire::Role;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest, UpdateRequest};
use pohmelfs_base::wire::rights::{Denial, RightsRequest};
use pohmelfs_client::Reader;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::until;

use super::bounds::{give, name};
use super::caller::{Caller, assert_denied, query, update};

fn contents(number: u8) -> Vec<u8> {
    (number..=250).cycle().take(4100 + 311 * usize::from(number)).collect()
}

async fn read_all(client: &Client) {
    for number in 0..60 {
        let file = client.stat(format!("/ann/d/{number}")).await.unwrap().inode;
        let read = Reader::new(client.share(file).await.unwrap()).read(0, 1 << 20).await.unwrap();
        assert!(read.concat() == contents(number), "file {number}");
    }
}

/// Such files begin anywhere in a block, and the key may read no byte beside them.
#[tokio::test(flavor = "multi_thread")]
async fn packed_files_are_cached_and_their_records_outlive_their_tokens() {
    let (mut keyed, admin) = Keyed::start(1, 1).await;
    admin.mkdir("/ann", 0o755).await.unwrap();
    let writer = keyed.client(&key_for("/ann")).await;
    let reader = keyed.client(&key_for("/ann")).await;
    assert!(writer.start_write_back());
    writer.mkdir("/ann/d", 0o755).await.unwrap();
    for number in 0..60 {
        let file = writer.open(format!("/ann/d/{number}"), OpenOptions::writing()).await.unwrap();
        file.write_at(0, contents(number).into()).await.unwrap();
        file.close().await.unwrap();
    }
    assert!(writer.write_back_use().changes > 0);
    writer.close().await;
    reader.set_cache_max(0);
    read_all(&reader).await;
    for _ in 0..2 {
        admin.replace_signing_key().await.unwrap();
        reader.renew_tokens().await.unwrap();
    }
    reader.set_cache_max(64 << 20);
    read_all(&reader).await;
    keyed.cluster.nodes[1].kill();
    read_all(&reader).await;
}

/// With the unused ids of another client's delegation, a key could make the files into which that client
/// writes.
#[tokio::test(flavor = "multi_thread")]
async fn only_its_own_key_continues_an_ended_delegation() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    admin.mkdir("/ann", 0o755).await.unwrap();
    let keys = [key_for("/ann"), key_for("/ann")];
    let first = keyed.client(&keys[0]).await;
    let caller = Caller::new(&keyed, 0, &keys[0], Role::Client);
    let session = first.session_id().unwrap();
    let take = Update::Delegation(DelegationUpdate::Take {
        grant: DelegationUpdate::CHECKED_MIN,
        inodes: Vec::new(),
        id_count: 4,
    });
    caller.meta(&update(session, take), &[]).await.unwrap();
    let (_, tokens) = caller.meta(&MetaRequest::Rights(RightsRequest::Tokens(session)), &[]).await.unwrap();
    caller.meta(&update(session, Update::CloseSession), &[]).await.unwrap();
    for (key, may) in keys.iter().zip([true, false]) {
        let next = keyed.client(key).await;
        let resend = Update::Resend(Resend {
            session,
            delegation: DelegationUpdate::CHECKED_MIN,
            changes: Vec::new(),
        });
        let request = update(next.session_id().unwrap(), resend);
        let (reply, _) = Caller::new(&keyed, 0, key, Role::Client).meta(&request, &tokens).await.unwrap();
        assert_eq!(matches!(reply, MetaReply::Updated { result: Ok(_), .. }), may, "{reply:?}");
    }
}

/// The cluster's default would make changes less durable than the users of such a key expect.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_bound_to_users_writes_back_only_on_request() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    for users in [KeyUsers::Any, KeyUsers::SquashRoot, KeyUsers::Only { uid: 1000, gid: 1000 }] {
        let client = keyed.client(&KeyInfo { users, ..key_for("/ann") }).await;
        assert_eq!(client.cluster_writes_back().await.unwrap(), users == KeyUsers::Any);
        assert!(client.start_write_back());
    }
}

/// A token would open the files, although no path leads to them.
#[tokio::test(flavor = "multi_thread")]
async fn users_who_may_not_search_a_directory_get_its_names_without_tokens() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let inode = admin.mkdir_all("/ann/above/d", 0o755).await.unwrap().inode;
    admin.write("/ann/above/d/a", "text").await.unwrap();
    let caller =
        Caller::new(&keyed, 0, &KeyInfo { users: KeyUsers::SquashRoot, ..key_for("/ann") }, Role::Client);
    let list = async |with_attrs| {
        caller.meta(&query(Query::ReadDir { inode, after: Cookie(0), limit: 9, with_attrs }), &[]).await
    };
    for (mode, token_count) in [(0o755, 1), (0o744, 0)] {
        give(&admin, "/ann/above/d", 0, mode).await;
        let (reply, tokens) = list(false).await.unwrap();
        let MetaReply::Answered { result: Ok(QueryReply::Page { entries, .. }), .. } = reply else {
            panic!("{reply:?}")
        };
        assert_eq!((&entries[0].name, tokens.len()), (&name("a"), token_count));
    }
    assert_denied(list(true).await, Denial::Forbidden);
    for (above, mode) in [(0o755, 0o711), (0o744, 0o744)] {
        give(&admin, "/ann/above", 0, above).await;
        give(&admin, "/ann/above/d", 0, mode).await;
        assert_denied(list(false).await, Denial::Forbidden);
    }
}

/// Each new delegation would have the whole time for a recall again.
#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_cannot_take_again_what_an_update_has_waited_for() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let inode = admin.mkdir("/ann", 0o755).await.unwrap().inode;
    let callers =
        [key_for("/ann"), key(KeyRole::Admin)].map(|key| Caller::new(&keyed, 0, &key, Role::Client));
    let mut request = RequestId(0);
    let mut number = DelegationUpdate::CHECKED_MIN;
    let mut send = async |(caller, session): (usize, SessionId), update| {
        request.0 += 1;
        let sent = UpdateRequest { session, request, lowest_unanswered: request, cred: Cred::root(), update };
        match callers[caller].meta(&MetaRequest::Update(sent), &[]).await.unwrap().0 {
            MetaReply::Updated { result, .. } => result,
            other => panic!("{other:?}"),
        }
    };
    let [mut tenant, mut root] = [0, 1].map(|caller| (caller, SessionId(0)));
    for sender in [&mut tenant, &mut root] {
        let open = Update::OpenSession(OpenSession { ttl_ms: 60_000, label: String::new() });
        let Ok(UpdateReply::Session { session, .. }) = send(*sender, open).await else {
            panic!("no session")
        };
        sender.1 = session;
    }
    let mut wait_count = 0;
    until("a chmod between two delegations", async || {
        number += 1;
        // The first take ends the earlier delegation.
        for inodes in [Vec::new(), vec![inode]] {
            send(tenant, Update::Delegation(DelegationUpdate::Take { grant: number, inodes, id_count: 0 }))
                .await
                .unwrap();
        }
        let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
        let changed = send(root, Update::SetAttrs(SetAttrs { inode, set, by_handle: false })).await;
        wait_count += usize::from(changed == Err(FsError::TooManyInFlight));
        changed.map_err(|error| error.to_string())
    })
    .await;
    assert!(wait_count > 0);
}
