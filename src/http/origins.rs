//! Decides which web pages may read the answers of this server: the rules for cross-origin resource sharing
//! (CORS), and the defence against DNS rebinding.
//!
//! When the server of a status page dies, the page asks another server. So the pages of the cluster's servers
//! may read answers across origins.
//!
//! Holds: no other page may read the answers. A foreign page could try to let its own host name resolve to
//! this server. That gives it no names of files: the server lists files only if the request's `Host` header
//! is an IP address, or a host name that the cluster knows.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::wire::status::{ClusterStatus, StatusSource};

/// How long the addresses are used before the cluster is asked again.
const FRESH: Duration = Duration::from_secs(5);

/// The addresses of the cluster's servers, and when they were asked for.
#[derive(Default)]
pub(super) struct WebOrigins(Mutex<(Option<Instant>, ClusterHosts)>);

#[derive(Clone, Default)]
struct ClusterHosts {
    /// Host and port of each server's status page.
    pages: Vec<(String, u16)>,
    /// Hosts in the addresses of all servers.
    hosts: Vec<String>,
}

impl WebOrigins {
    /// True if `origin`, the value of an `Origin` header, is the page of a server of this cluster.
    pub(super) async fn has_page(&self, source: &dyn StatusSource, origin: &str) -> bool {
        let page = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
        let Some(page) = page.map(host_and_port) else { return false };
        self.known(source).await.pages.contains(&page)
    }

    /// True if `host`, the value of a `Host` header, is an IP address or a host name that the cluster knows.
    /// Other names are not trusted, because an attacker can make a name of their own resolve to this server
    /// (DNS rebinding).
    pub(super) async fn has_host(&self, source: &dyn StatusSource, host: &str) -> bool {
        let (host, _) = host_and_port(host);
        host.parse::<IpAddr>().is_ok() || self.known(source).await.hosts.contains(&host)
    }

    async fn known(&self, source: &dyn StatusSource) -> ClusterHosts {
        let is_fresh = self.0.lock().0.is_some_and(|at| at.elapsed() < FRESH);
        // While no metadata server answers, keep using the last known addresses.
        if !is_fresh && let Ok(cluster) = source.cluster().await {
            *self.0.lock() = (Some(runtime::now()), ClusterHosts::of(&cluster));
        }
        self.0.lock().1.clone()
    }
}

impl ClusterHosts {
    fn of(cluster: &ClusterStatus) -> Self {
        let meta = cluster.meta.iter().map(|server| (&server.address, &server.http));
        let data = cluster.data.iter().filter(|server| !server.is_removed());
        let mut known = Self::default();
        for (address, http) in meta.chain(data.map(|server| (&server.address, &server.http))) {
            known.hosts.push(host_and_port(address).0);
            if !http.is_empty() {
                known.hosts.push(host_and_port(http).0);
                known.pages.push(host_and_port(http));
            }
        }
        known
    }
}

/// Splits HOST or HOST:PORT. The host is normalized, so that for example `LOCALHOST` and `127.0.0.1` give the
/// same text.
fn host_and_port(address: &str) -> (String, u16) {
    let split = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = split.unwrap_or((address, 80));
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(ip) => (ip.to_string(), port),
        Err(_) if host == "localhost" => ("127.0.0.1".to_owned(), port),
        Err(_) => (host, port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_an_address_mean_the_same() {
        for (a, b) in [("Host", "host:80"), ("[0:0::1]:80", "[::1]"), ("LOCALHOST:7", "127.0.0.1:7")] {
            assert_eq!(host_and_port(a), host_and_port(b));
        }
    }
}
