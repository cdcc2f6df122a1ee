//! Measures puts and linearizable gets of etcd, over its v3 API, for the comparison in `scripts/bench-meta`.
//!
//! Speaks gRPC by hand (`tests/kit/grpc.rs`), so that no client library adds to the times. The callers are
//! spread over all etcd members; each caller has one call in flight.
//! Not here: starting etcd, and measuring pohmelfs.
//!
//! ```text
//! etcd --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383 --callers 1,16,64,256 --seconds 5
//! prints: OP CALLERS PER_SECOND MEDIAN_US P99_US
//! ```
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a tool for developers: a panic says what is wrong"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use pohmelfs_kit::grpc::{self, SendRequest, field};

/// Maximum number of connections to each etcd member. If there are more callers than connections, several
/// callers share a connection, each with its own HTTP/2 stream.
const CONNECTIONS_MAX: usize = 16;
/// Size of the value of each put: about as much as pohmelfs stores in the records of a small file.
const VALUE_LEN: usize = 128;
/// Pause between creating the keys and measuring the gets.
const REST: Duration = Duration::from_secs(4);
/// Number of keys that are created for the gets; each get reads a random one.
const KEY_COUNT: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Op {
    Put,
    Get,
}

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args().skip(1);
    let (mut endpoints, mut callers, mut seconds) = (Vec::new(), vec![1, 16, 64, 256], 5);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().expect("a value");
        match argument.as_str() {
            "--endpoints" => endpoints = value().split(',').map(str::to_owned).collect(),
            "--callers" => callers = value().split(',').map(|c| c.parse().unwrap()).collect(),
            "--seconds" => seconds = value().parse().unwrap(),
            // `cargo bench` and `cargo test --benches` pass these flags to every target.
            "--bench" | "--test" => {}
            other => panic!("unknown argument {other}"),
        }
    }
    if endpoints.is_empty() {
        println!("nothing to measure: give --endpoints (see scripts/bench-meta)");
        return;
    }
    fill(&endpoints).await;
    // Pause, as `pohmelfs bench meta` does, so that etcd's background writes of the new keys do not slow the
    // gets.
    tokio::time::sleep(REST).await;
    for op in [Op::Get, Op::Put] {
        for &count in &callers {
            measure(&endpoints, op, count, Duration::from_secs(seconds)).await;
        }
    }
}

async fn connect(address: &str) -> SendRequest<Bytes> {
    grpc::connect(address).await.unwrap()
}

/// Makes one put or get, and reads the whole answer. Panics unless the gRPC status is 0 (OK).
async fn call(send: &SendRequest<Bytes>, op: Op, key: &str, value: &[u8]) {
    let mut message = BytesMut::new();
    field(&mut message, 1, key.as_bytes());
    let path = match op {
        Op::Put => {
            field(&mut message, 2, value);
            grpc::PUT
        }
        // In etcd, a get is a `Range` request for one key. The request is linearizable, because we do not set
        // its flag `serializable`.
        Op::Get => grpc::RANGE,
    };
    let answer = grpc::call(send, path, &message).await.unwrap();
    assert!(!answer.is_empty(), "etcd answered nothing");
}

/// Creates the keys that the gets will read.
async fn fill(endpoints: &[String]) {
    let send = connect(&endpoints[0]).await;
    let next = Arc::new(AtomicU64::new(0));
    let fillers = (0..64).map(|_| {
        let (send, next) = (send.clone(), next.clone());
        tokio::spawn(async move {
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= KEY_COUNT {
                    return;
                }
                call(&send, Op::Put, &format!("get-{key}"), &[b'v'; VALUE_LEN]).await;
            }
        })
    });
    for filler in fillers.collect::<Vec<_>>() {
        filler.await.unwrap();
    }
}

async fn measure(endpoints: &[String], op: Op, callers: usize, time: Duration) {
    let mut connections = Vec::new();
    for connection in 0..callers.min(CONNECTIONS_MAX * endpoints.len()) {
        connections.push(connect(&endpoints[connection % endpoints.len()]).await);
    }
    let began = Instant::now();
    let tasks: Vec<_> = (0..callers)
        .map(|caller| {
            let send = connections[caller % connections.len()].clone();
            tokio::spawn(async move {
                let mut took = Vec::new();
                let mut random = (caller as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
                while began.elapsed() < time {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    let key = match op {
                        Op::Put => format!("put-{caller}-{}", took.len()),
                        Op::Get => format!("get-{}", (random >> 33) % KEY_COUNT),
                    };
                    let call_began = Instant::now();
                    call(&send, op, &key, &[b'v'; VALUE_LEN]).await;
                    took.push(call_began.elapsed());
                }
                took
            })
        })
        .collect();
    let mut took = Vec::new();
    for task in tasks {
        took.extend(task.await.unwrap());
    }
    let elapsed = began.elapsed().as_secs_f64();
    took.sort();
    let name = if op == Op::Put { "put" } else { "get" };
    let (median, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
    #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
    let rate = took.len() as f64 / elapsed;
    println!("{name} {callers} {rate:.0} {} {}", median.as_micros(), p99.as_micros());
}
