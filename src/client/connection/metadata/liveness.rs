//! A failure detector: it probes a metadata server whose answer is late, and so notices a silent server long
//! before the call would time out.
//!
//! An answer may take long because the server waits for an election, a disk or another server. Such a server
//! is alive: when asked for the end of its log, it answers at once from memory. A server that does not answer
//! this probe is stopped, cut off or dead.
//! Holds: a call abandons its server only if that server is silent while another one answers. If all are
//! silent, the link is slow or cut, and another copy of the request would not help.
//! Not here: where the call goes next (`retry`, `majority_read`).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::runtime;
use crate::wire::{Applied, RpcError};

use super::servers::{MetaServer, MetaServers};

/// How long a call waits before the servers are probed. With the wait for the probe, this is less than a
/// leader's lease, so the call has reached a follower when the followers elect another leader.
const LATE: Duration = Duration::from_millis(150);
/// A call that ends within this time does not join the waiters for a silence, whose lock all cores share.
const QUICK: Duration = Duration::from_millis(50);
/// The pause between two probes for one call.
const PROBE_PAUSE: Duration = Duration::from_millis(300);

/// Awaits `call`, a request to the server `asked`. Fails early if that server gives no sign of life, to this
/// call or to another. The probes begin `delay` later than usual. `suspected` is called when a server is
/// newly found to be silent.
///
/// # Errors
/// Those of `call`; [`RpcError::TimedOut`] if the server is silent. The request may then still have taken
/// effect.
pub(crate) fn unless_silent<T>(
    servers: &MetaServers,
    asked: &Arc<MetaServer>,
    delay: Duration,
    suspected: impl Fn(),
    call: impl Future<Output = Result<T, RpcError>>,
) -> impl Future<Output = Result<T, RpcError>> {
    let silence = async move {
        // It hears of a silence from now on, even before it is polled.
        let found_silent = asked.found_silent.notified();
        runtime::sleep(QUICK).await;
        // In a box, or the probes would be part of every call, and be copied with it.
        let probes = Box::pin(async {
            runtime::sleep(LATE - QUICK + delay + asked.lag()).await;
            while !is_silent(servers, asked, &suspected).await {
                runtime::sleep(PROBE_PAUSE + asked.lag()).await;
            }
        });
        // Dropping a probe loses nothing.
        tokio::select! {
            biased;
            () = probes => {}
            () = found_silent => {}
        }
    };
    until_silence(asked, call, silence)
}

/// As [`unless_silent`], for a request whose answer waits for an event. A late answer is usual then, so the
/// request causes no probes, and relies on those of other calls.
pub(crate) fn unless_found_silent<T>(
    asked: &MetaServer,
    call: impl Future<Output = Result<T, RpcError>>,
) -> impl Future<Output = Result<T, RpcError>> {
    until_silence(asked, call, asked.found_silent.notified())
}

async fn until_silence<T>(
    asked: &MetaServer,
    call: impl Future<Output = Result<T, RpcError>>,
    silence: impl Future<Output = ()>,
) -> Result<T, RpcError> {
    let began = runtime::now();
    tokio::select! {
        // Prefer the answer: if this task was stalled, the answer and the timeout may both be ready.
        biased;
        answer = call => answer,
        () = silence => {
            let peer = asked.address().clone();
            Err(RpcError::TimedOut { peer, after: began.elapsed(), applied: Applied::Maybe })
        }
    }
}

/// Probes the server `asked` and the others, but not the suspect ones unless all are. If one answers, marks
/// the silent ones as suspect. True if `asked` is one of these.
async fn is_silent(servers: &MetaServers, asked: &Arc<MetaServer>, suspected: &impl Fn()) -> bool {
    let list = servers.list();
    let others = || list.iter().filter(|server| !Arc::ptr_eq(server, asked));
    let are_all_suspect = others().all(|server| server.is_suspect());
    let others = others().filter(|server| are_all_suspect || !server.is_suspect());
    let signs = others.chain([asked]).map(|server| async move {
        let sign = server.sign_of_life().await;
        (server, sign)
    });
    let signs = join_all(signs).await;
    let mut found = false;
    if signs
        .iter()
        .all(|(_, sign)| matches!(sign, Err(RpcError::TimedOut { .. } | RpcError::Unreachable { .. })))
    {
        return false;
    }
    for (server, sign) in signs {
        let Err(error @ (RpcError::TimedOut { .. } | RpcError::Unreachable { .. })) = sign else { continue };
        if server.failed(&error) {
            suspected();
        }
        server.found_silent.notify_waiters();
        found |= Arc::ptr_eq(server, asked);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::ClientOptions;
    use crate::testing::{Fake, Fault};
    use crate::types::codec;
    use crate::wire::message::MetaRequest;

    #[tokio::test]
    async fn silence_lengthens_the_waits_for_a_server_only_until_it_answers_calls_quickly() {
        let fake = Fake::start(1, 0).await;
        let server = MetaServers::new(&fake.addresses(), &ClientOptions::default(), None).pick(0, 0);
        let request = codec::encode(&MetaRequest::Accepted).unwrap();
        let long = Duration::from_mins(1);
        let calls = async || {
            for _ in 0..50 {
                server.call(request.clone(), long, runtime::now() + 2 * long).await.unwrap();
            }
        };
        calls().await;
        let usual = server.lag();
        fake.meta[0].set(Fault::Silent);
        // A probe does not count while earlier bytes are on their way.
        for _ in 0..3 {
            server.sign_of_life().await.unwrap_err();
        }
        let raised = server.lag();
        assert!(raised > usual, "the link may have become slow");
        fake.meta[0].set(Fault::None);
        calls().await;
        assert!(server.lag() < raised);
    }
}
