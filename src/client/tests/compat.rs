//! What a client concludes from refusals, and what it tells clusters of different levels.

use crate::namespace::clients::sessions_of_kind;
use crate::testing::{Fake, Fault};
use crate::types::sessions::SessionKind;
use crate::types::{Level, ROOT_INODE};
use crate::{Client, ClientOptions};

#[tokio::test]
async fn only_an_unknown_request_gets_a_substitute() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    fake.meta[0].set(Fault::Rejects("cannot decode the request: expected variant index"));
    assert!(client.other_quotas_at(ROOT_INODE).await.unwrap().is_empty());
    assert_eq!(client.files_free().await.unwrap(), None);
    for reason in ["more than 1024 groups", "cannot decode the request: unexpected end of file"] {
        fake.meta[0].set(Fault::Rejects(reason));
        let error = client.other_quotas_at(ROOT_INODE).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert!(error.is_unknown_to_servers(), "the released function keeps its answer");
        client.files_free().await.unwrap_err();
    }
}

#[tokio::test]
async fn each_session_has_the_kind_of_its_client_once_the_level_allows_it() {
    use SessionKind::{Mount, Program};
    for (level, kind, label, seen) in [
        (Level::SESSION_KINDS, Mount, "reworded", Mount),
        (Level::SESSION_KINDS, Program, "the amount at stake", Program),
        (Level::VERSIONS, Mount, "mount at /m", Mount),
        (Level::VERSIONS, Mount, "reworded", Program),
    ] {
        let fake = Fake::at_level(level, 1, 0).await;
        let options = ClientOptions { label: label.into(), ..ClientOptions::default() };
        let client = Client::connect_as(kind, &fake.addresses(), options, None).await.unwrap();
        for _ in 0..2 {
            let session = client.core.connection.live_session().unwrap();
            let of_kind = sessions_of_kind(&fake.world.view(), seen).unwrap();
            assert!(of_kind.contains_key(&session.id()), "{label} at level {level}");
            client.core.connection.give_up(&session).await;
        }
        assert_eq!(fake.violations(), Vec::<String>::new());
    }
}
