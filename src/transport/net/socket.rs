//! Sockets: resolving names, connecting, listening, and the options that all our sockets have.
//!
//! Holds: a name is resolved at every connect, because a restarted container may have another address. If one
//! address of a name is silent, the next address is tried after a moment. Over TCP, the kernel notices a peer
//! that falls silent (keepalive for an idle connection, user timeout for one with unacknowledged bytes). Over
//! a Unix socket, only the deadlines of calls reveal a silent peer.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::runtime::{cannot_listen, connect_any, look_up, timeout};
use crate::types::NodeAddress;

use super::stream::{Listener, Stream};
use super::{BACKLOG, local};

/// Longest wait for the resolver when a name ends in `.localhost`. It is short because only a local resolver
/// can know such a name.
const LOCAL_LOOKUP_MAX: Duration = Duration::from_millis(400);

/// Resolves `address`. A name that ends in `.localhost` means this machine (RFC 6761), so it becomes
/// 127.0.0.1 if the resolver does not know it. The resolver is still asked first, because in a network of
/// containers such a name may belong to a container. See [`look_up`] for `or_last`.
#[macros::boxed]
pub(super) async fn resolve(address: &NodeAddress, or_last: bool) -> io::Result<Vec<SocketAddr>> {
    // A simulation knows its hosts by their names.
    #[cfg(feature = "simulation")]
    if super::simulated::is_installed() {
        return Ok(Vec::new());
    }
    let local_port = address.0.rsplit_once(".localhost:").and_then(|(_, port)| port.parse::<u16>().ok());
    let Some(port) = local_port else { return look_up(&address.0, or_last).await };
    match timeout(LOCAL_LOOKUP_MAX, look_up(&address.0, false)).await {
        Ok(Ok(found)) => Ok(found),
        _ => Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]),
    }
}

/// True if the host of `address` is this machine.
///
/// # Errors
/// If the name of the host cannot be resolved.
pub async fn is_this_machine(address: &NodeAddress) -> io::Result<bool> {
    Ok(resolve(address, true).await?.iter().any(|found| local::is_of_this_machine(found.ip())))
}

/// True if a server could listen on IP:PORT now.
#[must_use]
pub fn is_free(address: &str) -> bool {
    std::net::TcpListener::bind(address).is_ok()
}

/// Listens on `address` for a moment.
///
/// # Errors
/// Those of [`super::Server::bind`].
pub async fn try_listen(address: &NodeAddress) -> io::Result<()> {
    listen(address, false).await.map(drop)
}

/// Connects to the first of `addresses` that answers; they are those of `address`. `turn` is the number of
/// the attempt. Each attempt begins with another IP address, because a server may accept the connection and
/// then say nothing. The caller limits the time.
pub(super) async fn connect(
    address: &NodeAddress,
    mut addresses: Vec<SocketAddr>,
    turn: usize,
) -> io::Result<Stream> {
    #[cfg(feature = "simulation")]
    if let Some(connecting) = super::simulated::connect(address) {
        return connecting.await.map(Stream::Simulated);
    }
    let Some(first) = turn.checked_rem(addresses.len()) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{address} has no address")));
    };
    addresses.rotate_left(first);
    let connected = connect_any(addresses, async |address| match local::connect(address).await {
        Some(stream) => Ok(Stream::Unix(stream)),
        None => TcpStream::connect(address).await.map(Stream::Tcp),
    });
    connected.await
}

/// Sets the options of a connection. `silence`: how long the peer may acknowledge nothing.
pub(super) fn configure(stream: &Stream, silence: Duration) -> io::Result<()> {
    match stream {
        Stream::Tcp(stream) => set_options(stream, silence),
        // Within a machine no bytes are lost, and the kernel closes the connections of a dead process. If the
        // process is only suspended, the calls that wait for it time out.
        Stream::Unix(_) => Ok(()),
        #[cfg(feature = "simulation")]
        Stream::Simulated(stream) => {
            stream.set_silence(silence);
            Ok(())
        }
    }
}

pub(super) fn set_options(stream: &TcpStream, silence: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    // The kernel counts keepalive in whole seconds.
    let second = Duration::from_secs(1);
    let idle = silence.max(second);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(idle).with_interval(second).with_retries(3))?;
    socket.set_tcp_user_timeout(Some(silence))
}

/// Resolves `address`, and listens on the first of its IP addresses that can be bound. If `unix_socket` is
/// true, also listens on a Unix socket.
#[macros::boxed]
pub(super) async fn listen(address: &NodeAddress, unix_socket: bool) -> io::Result<Listener> {
    #[cfg(feature = "simulation")]
    if let Some(listening) = super::simulated::listen(address) {
        return listening.map(Listener::Simulated);
    }
    let mut last = None;
    for candidate in resolve(address, true).await? {
        match bind(candidate, unix_socket) {
            Ok(listener) => return Ok(listener),
            Err(e) if candidate.to_string() == address.0 => last = Some(cannot_listen(address, &e)),
            Err(e) => last = Some(cannot_listen(format_args!("{address}, which is {candidate}"), &e)),
        }
    }
    Err(last.unwrap_or_else(|| io::Error::other(format!("{address} has no address to listen on"))))
}

fn bind(address: SocketAddr, unix_socket: bool) -> io::Result<Listener> {
    let socket =
        if address.is_ipv4() { tokio::net::TcpSocket::new_v4() } else { tokio::net::TcpSocket::new_v6() }?;
    // Lets a restarted server bind its port although old connections still linger.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    // Listen on the Unix socket first. Otherwise a local client that comes between the two `listen` calls
    // would fall back to TCP, and would keep that connection.
    let beside = if unix_socket { local::listen(socket.local_addr()?) } else { None };
    Ok(Listener::Real { beside, tcp: socket.listen(BACKLOG.into())? })
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    /// A socket that neither accepts nor refuses connections, as if behind a firewall.
    fn silent() -> (Socket, Vec<std::net::TcpStream>) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket.listen(0).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        // The kernel queues some connections although nothing accepts them.
        let connect = || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(200));
        let queue: Vec<_> = std::iter::from_fn(|| connect().ok()).take(100).collect();
        assert!(queue.len() < 100, "the queue has no end");
        (socket, queue)
    }

    #[tokio::test]
    async fn an_address_that_answers_is_found_beside_a_silent_one() {
        let (silent, _queue) = silent();
        let answering = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses =
            vec![silent.local_addr().unwrap().as_socket().unwrap(), answering.local_addr().unwrap()];
        let connected = connect(&NodeAddress("both:1".into()), addresses, 0).await.unwrap();
        let Stream::Tcp(stream) = connected else { panic!("{connected:?}") };
        assert_eq!(stream.peer_addr().unwrap(), answering.local_addr().unwrap());
    }
}
