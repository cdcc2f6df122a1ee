//! Connections within one machine: Unix sockets in addition to TCP. A message over a Unix socket takes a
//! fraction of the processor time that it takes over TCP.
//!
//! The module `socket` listens on both kinds of socket, and tries the Unix socket first when it connects. The
//! socket file is named after the TCP address and the network namespace, and lies in a directory that only
//! root can write to.
//! Holds: if the Unix socket cannot be reached, TCP is used; only root can listen and connect. So no other
//! user can pose as a server, or send a server what TCP cannot carry, such as file descriptors. (Decision
//! 0014.)

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use tokio::net::UnixStream;

use super::unix::{ROOT_SOCKETS, UnixSocket, is_own};

/// The path of the Unix socket that belongs to the TCP `address`. The file name includes the network
/// namespace, because containers with different networks may share the directory.
fn path_of(address: SocketAddr) -> io::Result<PathBuf> {
    let network = rustix::fs::stat("/proc/self/ns/net")?.st_ino;
    Ok(Path::new(ROOT_SOCKETS).join(format!("{network}-{address}.sock")))
}

/// Listens on the Unix socket that belongs to the TCP `address`. `None` if that is impossible.
pub(super) fn listen(address: SocketAddr) -> Option<UnixSocket> {
    let listening = path_of(address).and_then(|path| UnixSocket::listen(path, 0o600));
    listening
        .inspect_err(
            |error| logs::info!(%address, %error, "no Unix socket for this address: clients on this machine use TCP"),
        )
        .ok()
}

/// Connects to the listener at `address` on this machine. `None`: use TCP.
pub(super) async fn connect(address: SocketAddr) -> Option<UnixStream> {
    if !is_of_this_machine(address.ip()) || is_own(Path::new(ROOT_SOCKETS)).is_err() {
        return None;
    }
    for place in [address, SocketAddr::new(everywhere(address.ip()), address.port())] {
        if let Ok(stream) = UnixStream::connect(path_of(place).ok()?).await {
            return Some(stream);
        }
    }
    None
}

/// The wildcard address of the family of `ip`. A server that listens on it is also reached at `ip`.
const fn everywhere(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    }
}

/// True if `ip` is an address of this machine. The test asks the kernel which source address it would use for
/// packets to `ip`, and checks that the answer is `ip` itself. Nothing is sent. A secondary address of a
/// network device fails this test, so TCP is used for it.
pub(super) fn is_of_this_machine(ip: IpAddr) -> bool {
    let source = || -> io::Result<IpAddr> {
        let socket = UdpSocket::bind((everywhere(ip), 0))?;
        socket.connect((ip, 9))?;
        Ok(socket.local_addr()?.ip())
    };
    ip.is_loopback() || source().is_ok_and(|source| source == ip)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Documentation addresses (RFC 5737, RFC 3849) belong to no machine.
    #[test]
    fn unix_sockets_are_tried_only_for_addresses_of_this_machine() {
        let own = [
            ("127.0.0.1", true),
            ("127.9.9.9", true),
            ("::1", true),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
        ];
        for (ip, is_own) in own {
            assert_eq!(is_of_this_machine(ip.parse().unwrap()), is_own, "{ip}");
        }
    }

    #[tokio::test]
    async fn a_listener_on_all_addresses_is_found_under_each_of_them() {
        let tcp = TcpListener::bind("0.0.0.0:0").unwrap();
        let bound = tcp.local_addr().unwrap();
        let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), bound.port());
        assert!(connect(at("127.0.0.1")).await.is_none(), "there is no listener yet");
        let Some(listener) = listen(bound) else {
            assert!(!rustix::process::geteuid().is_root(), "root can make the directory");
            return;
        };
        let mode = std::fs::metadata(path_of(bound).unwrap()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "only root may connect");
        assert!(connect(at("127.0.0.1")).await.is_some());
        assert!(connect(at("::1")).await.is_none(), "another server may be there");
        assert!(connect(at("192.0.2.1")).await.is_none(), "that is another machine");
        drop(listener);
        assert!(connect(at("127.0.0.1")).await.is_none());
        assert!(!path_of(bound).unwrap().exists(), "the name goes with its listener");
    }
}
