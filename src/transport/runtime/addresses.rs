//! Chooses among the addresses of a host name: the first address that answers is used.
//!
//! An address may never answer (a firewall, a dead route) while the next one answers at once. So the
//! addresses are tried in parallel, each with a head start over the next one (RFC 8305).

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// The head start of each address over the next one, as recommended by RFC 8305. Within a cluster, a
/// reachable address answers in less than this time.
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to the first of `addresses` that answers. The addresses are in order of preference. The caller
/// sets the time limit.
///
/// # Errors
/// The last error, if all addresses fail.
pub async fn connect_any<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut next = in_turns(addresses).into_iter().peekable();
    let mut running = FuturesUnordered::new();
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "no address to connect to");
    loop {
        running.extend(next.next().map(&connect));
        // Dropping either branch loses nothing: the attempts stay in `running` until one of them connects.
        let ended = tokio::select! {
            ended = running.next() => ended,
            () = super::sleep(HEAD_START), if next.peek().is_some() => continue,
        };
        match ended {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(error)) => failed = error,
            None if next.peek().is_none() => return Err(failed),
            None => {}
        }
    }
}

/// Alternates between IPv6 and IPv4, beginning with the family of the first address: often one whole family
/// is unreachable.
fn in_turns(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (mut same, mut other): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|a| a.is_ipv6() == is_v6);
    let mut same = same.drain(..);
    let mut other = other.drain(..);
    std::iter::from_fn(|| match (same.next(), other.next()) {
        (None, None) => None,
        both => Some([both.0, both.1]),
    })
    .flatten()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::now;

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|address| address.parse().unwrap()).collect()
    }

    /// An address that never answers, such as an IPv6 address behind a firewall, delays the connection by its
    /// head start only.
    #[tokio::test(start_paused = true)]
    async fn a_silent_address_costs_only_its_head_start() {
        let connect = |address: SocketAddr| async move {
            match address.port() {
                1 => std::future::pending().await,
                2 => Err(io::ErrorKind::ConnectionRefused.into()),
                port => Ok(port),
            }
        };
        let began = now();
        let connected =
            connect_any(addresses(&["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:3"]), connect).await;
        assert_eq!((connected.unwrap(), began.elapsed()), (3, HEAD_START));
        let began = now();
        let connected = connect_any(addresses(&["127.0.0.1:2", "127.0.0.2:2", "127.0.0.3:4"]), connect).await;
        assert_eq!((connected.unwrap(), began.elapsed()), (4, Duration::ZERO));
        for list in [&["127.0.0.1:2", "127.0.0.2:2"][..], &[]] {
            assert!(connect_any(addresses(list), connect).await.is_err(), "{list:?}");
        }
    }

    #[test]
    fn ipv6_and_ipv4_addresses_alternate() {
        let list = addresses(&["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:1", "127.0.0.2:1"]);
        let wanted = addresses(&["[::1]:1", "127.0.0.1:1", "[::2]:1", "127.0.0.2:1", "[::3]:1"]);
        assert_eq!(in_turns(list), wanted);
    }
}
