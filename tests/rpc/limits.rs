//! One caller cannot take the server's capacity away from the others.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pohmelfs_base::wire::frame::{Decoder, Flags, widest};
use pohmelfs_base::wire::{Hello, Role, RpcError};
use pohmelfs_transport::net::{ChannelOptions, Limits};
use pohmelfs_transport::runtime::timeout;

use super::{
    ECHO, ECHO_LATER, GATED, LARGE, LARGE_LATER, LONG, Raw, any, echo, frame, serve, serve_at, until,
};

/// The server does not make large replies faster than the caller reads them, however many small requests have
/// arrived.
#[tokio::test]
async fn large_replies_are_made_only_as_fast_as_they_are_read() {
    const COUNT: usize = 200;
    for kind in [LARGE, LARGE_LATER] {
        let setup = serve().await;
        let mut raw = Raw::connect(&setup).await;
        raw.greet(1000).await;
        let flood: Vec<u8> =
            (1..=COUNT as u64).flat_map(|id| frame(Flags::REQUEST, kind, id, b"", b"")).collect();
        raw.send_bytes(&flood).await;
        until(|| setup.rig.0.made.load(Ordering::SeqCst) > 0).await;
        // All requests have arrived. Make some calls on another connection, only to let time pass. Meanwhile
        // the server makes as many large replies as its limit allows.
        let other = setup.channel();
        for _ in 0..50 {
            echo(&other, ECHO_LATER, "beside").await.unwrap();
        }
        let made = setup.rig.0.made.load(Ordering::SeqCst);
        assert!(made < COUNT / 2, "{made} replies of a MiB wait for a caller that takes none");
        for _ in 0..COUNT {
            assert_eq!(raw.read().await.expect("a reply").meta.len(), 1 << 20);
        }
    }
}

/// Calls that wait for a lock do not count against the limits for other calls, even if there are thousands.
#[tokio::test]
async fn calls_that_wait_take_no_place_from_others() {
    const COUNT: usize = 2000;
    let setup = serve_at(any(), Limits { in_flight_max: 8, ..Limits::default() }).await;
    let options = ChannelOptions { in_flight_max: 4, ..ChannelOptions::default() };
    let channel = setup.channel_with(Hello::new(Role::Client, "t"), options);
    let wait = || {
        let channel = channel.clone();
        tokio::spawn(async move { channel.call_waiting(GATED, Vec::new(), LONG).await })
    };
    let waiting: Vec<_> = (0..COUNT).map(|_| wait()).collect();
    setup.waiting(COUNT).await;
    assert_eq!(setup.server.in_flight(), 0);
    for _ in 0..20 {
        echo(&channel, ECHO_LATER, "beside").await.unwrap();
    }
    setup.rig.0.gate.add_permits(COUNT);
    for waits in waiting {
        waits.await.unwrap().unwrap();
    }
}

/// A connection that sends as many requests as it can leaves room for others.
#[tokio::test]
async fn a_flood_of_requests_leaves_places_for_others() {
    let setup = serve_at(any(), Limits { in_flight_max: 16, ..Limits::default() }).await;
    let greedy = setup.channel();
    let polite = setup.channel();
    echo(&polite, ECHO, "hello").await.unwrap();
    let flood: Vec<_> = (0..40)
        .map(|_| {
            let greedy = greedy.clone();
            tokio::spawn(async move { greedy.call(GATED, Vec::new(), Bytes::new(), LONG).await })
        })
        .collect();
    setup.waiting(12).await;
    until(|| flood.iter().filter(|call| call.is_finished()).count() == 28).await;
    for _ in 0..20 {
        echo(&polite, ECHO_LATER, "please").await.unwrap();
    }
    setup.rig.0.gate.add_permits(12);
    let mut busy = 0;
    for call in flood {
        match call.await.unwrap() {
            Ok(_) => {}
            Err(RpcError::Busy { .. }) => busy += 1,
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(busy, 28, "told so, and to ask again");
    assert_eq!(setup.server.in_flight(), 0);
}

/// One address gets at most three quarters of `connections_max`. A flood of new connections does not disturb
/// the older ones.
#[tokio::test]
async fn a_flood_of_connections_leaves_places_for_others() {
    let setup = serve_at(any(), Limits { connections_max: 8, ..Limits::default() }).await;
    let first = setup.channel();
    echo(&first, ECHO, "hello").await.unwrap();
    let mut flood = Vec::new();
    for _ in 0..200 {
        flood.push(Raw::connect(&setup).await);
    }
    until(|| setup.server.connection_count() == 6).await;
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let stream = timeout(LONG, socket.connect(setup.server.local_addr())).await.expect("no hang").unwrap();
    let mut other = Raw { stream, buffer: BytesMut::new(), decoder: Decoder::new(widest) };
    other.greet(8).await;
    other.send(Flags::REQUEST, ECHO, 9, b"other", b"").await;
    assert_eq!(&other.read().await.expect("a reply").meta[..], b"other");
    echo(&first, ECHO_LATER, "still here").await.unwrap();
    drop(flood);
    until(|| setup.server.connection_count() == 2).await;
}

/// A client above the allowed rate waits, or is refused if it would have to wait too long. Servers are not
/// limited.
#[tokio::test]
async fn a_bounded_rate_holds_clients_back() {
    let setup = serve_at(any(), Limits { rate_max: 10, ..Limits::default() }).await;
    let ask = |role| {
        let channel = setup.channel_with(Hello::new(role, "t"), ChannelOptions::default());
        let calls = (0..300).map(move |_| {
            let channel = channel.clone();
            async move { channel.call(ECHO, Vec::new(), Bytes::new(), Duration::from_millis(900)).await }
        });
        futures::future::join_all(calls)
    };
    let answers = ask(Role::Client).await;
    let (fine, held): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert!(fine.len() >= 10, "a second's worth comes at once: {}", fine.len());
    let told =
        held.iter().filter_map(|held| held.as_ref().err()).find(|e| matches!(e, RpcError::TooMany { .. }));
    let told = told.expect("300 are too many").to_string();
    assert!(told.contains("more than 10 requests a second") && told.contains("127.0.0.1"), "{told}");
    assert!(ask(Role::Meta).await.iter().all(Result::is_ok), "the cluster itself is not held back");
}
