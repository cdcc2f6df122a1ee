//! Measures how long a client's writes pause when the leader goes away.
//!
//! `scripts/suites/faults --pauses` runs this measurement and compares it with what is promised. The test
//! itself only checks that writes go on. It prints lines `PAUSE|event|rounds|median ms|worst ms`.
//! `POHMELFS_ROUNDS` sets the number of rounds (default 3).

use std::time::Duration;

use pohmelfs_kit::{Cluster, Load, Shape, rounds, until};

/// Number of clients. Each client makes one call at a time.
const WRITERS: usize = 4;
/// Calls of each client between two events.
const CALLS_BETWEEN: u64 = 20;
/// Rounds, unless `POHMELFS_ROUNDS` is set.
const ROUNDS: usize = 3;

/// What happens to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Kill,
    Pause,
    Stop,
    Transfer,
}

impl Event {
    const ALL: [Self; 4] = [Self::Kill, Self::Pause, Self::Stop, Self::Transfer];

    fn name(self) -> &'static str {
        match self {
            Self::Kill => "leader killed (kill -9)",
            Self::Pause => "leader silent (SIGSTOP)",
            Self::Stop => "leader stopped (SIGTERM)",
            Self::Transfer => "leadership transferred",
        }
    }
}

fn report(event: Event, mut pauses: Vec<Duration>) {
    pauses.sort();
    let ms: Vec<u128> = pauses.iter().map(Duration::as_millis).collect();
    println!("PAUSE|{}|{}|{}|{}", event.name(), ms.len(), ms[ms.len() / 2], ms[ms.len() - 1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, for scripts/suites/faults --pauses"]
async fn a_pohmelfs_leader_goes_away() {
    let mut cluster = Cluster::of(Shape::default().meta_only()).await;
    let load = Load::creators(&cluster, "/load", WRITERS).await;
    load.progress(CALLS_BETWEEN).await;
    for event in Event::ALL {
        let mut pauses = Vec::new();
        for _ in 0..rounds(ROUNDS) {
            let leader = cluster.leader().await;
            load.begin_round();
            match event {
                Event::Kill => cluster.nodes[leader].kill(),
                Event::Pause => cluster.nodes[leader].pause(),
                Event::Stop => {
                    let node = &mut cluster.nodes[leader];
                    node.terminate();
                    until("its end", async || node.ended().ok_or("it runs".into())).await;
                }
                Event::Transfer => {
                    let output = cluster.command(&["cluster", "transfer-leader"]);
                    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                }
            }
            load.progress(CALLS_BETWEEN).await;
            let pause = load.longest();
            eprintln!("pohmelfs, {}: {} ms", event.name(), pause.as_millis());
            pauses.push(pause);
            match event {
                Event::Kill | Event::Stop => cluster.nodes[leader].start(),
                Event::Pause => cluster.nodes[leader].resume(),
                Event::Transfer => {}
            }
            cluster.ready().await;
            load.progress(CALLS_BETWEEN).await;
        }
        report(event, pauses);
    }
    load.finish(&cluster).await.assert_clean("load while leaders went away");
    cluster.same_state().await;
}
