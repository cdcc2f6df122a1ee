//! Tests of queries while a metadata server lags behind or is silent.

use super::*;

/// A client for which every query is a majority read.
async fn without_leases(fake: &Fake) -> Client {
    let client = fake.client().await;
    client.pause_caching(Duration::from_hours(1));
    client
}

/// An answer from a server that lags behind is not accepted: the witnesses know of newer updates.
#[tokio::test]
async fn an_outdated_answer_is_not_accepted() {
    let fake = Fake::start(3, 0).await;
    let client = without_leases(&fake).await;
    for round in 0..3 {
        let lags = &fake.meta[round];
        lags.set(Fault::Lags);
        for turn in 0..50 {
            let path = format!("/{round}-{turn}");
            // The query must not find the directory yet, whichever server answers.
            assert_eq!(client.stat(&path).await.unwrap_err().errno(), 2);
            client.mkdir(&path, 0o755).await.unwrap();
            // The lagging server denies the update, so the majority that has it must be the two others.
            fake.replicate().await;
            let seen = client.stat(&path).await.unwrap_or_else(|e| panic!("round {round}, turn {turn}: {e}"));
            assert_eq!(seen.kind, FileKind::Dir);
        }
        lags.set(Fault::None);
    }
}

/// A silent server delays only the first read that waits for it, whether the read asked that server for the
/// answer or used it as a witness.
#[tokio::test]
async fn reads_go_on_while_a_server_is_silent() {
    let fake = Fake::start(3, 0).await;
    read_while_a_server_is_silent(&fake, fake.client().await).await;
}

#[tokio::test]
async fn majority_reads_go_on_while_a_server_is_silent() {
    let fake = Fake::start(3, 0).await;
    read_while_a_server_is_silent(&fake, without_leases(&fake).await).await;
}

async fn read_while_a_server_is_silent(fake: &Fake, client: Client) {
    client.mkdir("/there", 0o755).await.unwrap();
    for fault in [Fault::Silent, Fault::Refuses] {
        for server in &fake.meta {
            server.set(fault);
            for _ in 0..50 {
                client.stat("/there").await.unwrap();
            }
            server.set(Fault::None);
        }
    }
}
