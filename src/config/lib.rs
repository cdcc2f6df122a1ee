//! Configuration of both servers: a TOML file, then environment variables (`POHMELFS_*`), then flags. Later
//! ones win.
//!
//! `cli` loads it and passes the result to `meta` or `data`; tests fill in the structs directly. Holds: after
//! a configuration is loaded, no two values contradict each other, and an error
//! names the key, the value and what is allowed. Not here: what only a running server finds out (whether a
//! name resolves, whether a directory is writable).
//! The keys and their defaults are in `meta` and `data`; `plan` writes the files of a new cluster.

use pohmelfs_base::{types, wire};

mod data;
pub mod draft;
mod edit;
pub mod fast;
mod founding;
mod keys;
mod load;
mod machine;
mod meta;
mod mistakes;
mod parts;
mod plan;
mod read;
pub mod resources;
mod s3;
mod shared;
mod site_table;
pub mod sites;
pub mod units;
mod values;
mod write;

pub use data::{DataConfig, DataLimits, DataTimers, DirectoryMode};
pub use edit::with_directory;
pub use founding::Founding;
pub use keys::{Key, Kind};
pub use load::is_reserved;
pub use load::{ENV_PREFIX, Source, load_meta};
pub use machine::{MACHINE_FILE, Machine, Server};
pub use meta::{MetaConfig, MetaLimits, MetaTimers, Peer};
pub use mistakes::ConfigError;
pub use parts::{Part, data_keys, meta_keys};
pub use plan::{Host, Plan, STATE_DIRECTORY};
pub use read::text_of;
pub use s3::load_s3;
pub use write::Detail;

use std::fmt::Display;

use crate::types::{AddressError, NodeAddress};

/// Checks that `value` is HOST:PORT. The host may be any name; it is resolved only when something connects to
/// it. Port 0 is allowed if `port_0` is true.
pub fn check_address(key: &str, value: &str, port_0: bool) -> Result<(), ConfigError> {
    let wanted = "HOST:PORT, for instance 127.0.0.1:7001 or meta-1:7001";
    match value.parse::<NodeAddress>() {
        Err(AddressError::PortZero(_)) if !port_0 => Err(ConfigError::value(
            key,
            value,
            "a port from 1 to 65535: others must be able to connect to it (port 0 means any free port, and is \
             only for addresses that no other machine has to know in advance)",
        )),
        Ok(_) | Err(AddressError::PortZero(_)) => Ok(()),
        Err(_) => Err(ConfigError::value(key, value, wanted)),
    }
}

/// Default of switches that are on unless they are turned off.
const fn yes() -> bool {
    true
}

/// Checks that `value` is an address to listen on: an IP address and a port.
fn check_listen(key: &str, value: &str, port_0: bool) -> Result<(), ConfigError> {
    check_address(key, value, port_0)?;
    match value.parse::<std::net::SocketAddr>() {
        Ok(_) => Ok(()),
        Err(_) => Err(ConfigError::value(
            key,
            value,
            "IP:PORT of this machine, for instance 0.0.0.0:7001 (a name belongs in `advertise`)",
        )),
    }
}

/// True if only this machine can connect to a server that listens at `listen`.
#[must_use]
pub fn is_loopback(listen: &str) -> bool {
    listen.parse().is_ok_and(|address: std::net::SocketAddr| address.ip().to_canonical().is_loopback())
}

/// Why a server that has demanded keys does not start without one.
pub const KEY_IS_MISSING: &str = "this server has demanded keys so far, and would now let in everybody who reaches it: set \
    `key_file` again, or set `allow_keyless = true`";

/// True for a wildcard address (0.0.0.0 or `[::]`). If other machines were given this address, each of them
/// would connect to itself.
fn is_everywhere(listen: &str) -> bool {
    let is_any = |address: std::net::SocketAddr| address.ip().to_canonical().is_unspecified();
    listen.parse().is_ok_and(is_any)
}

/// Checks an address that is given to other machines, so that they can reach this server.
fn check_given_out(key: &str, address: &str) -> Result<(), ConfigError> {
    check_address(key, address, false)?;
    if is_everywhere(address) {
        let allowed = "HOST:PORT where other machines reach this server: 0.0.0.0 and [::] are for `listen` only, a \
                       machine that connects to them reaches itself";
        return Err(ConfigError::value(key, address, allowed));
    }
    Ok(())
}

/// Checks that `advertise` is set if the server listens on all addresses: others must know where to reach it.
fn check_advertised(listen: &str, advertise: &str) -> Result<(), ConfigError> {
    if advertise.is_empty() && is_everywhere(listen) {
        let allowed =
            format!("HOST:PORT where other machines reach this server, because `listen` is {listen}");
        return Err(ConfigError::value("advertise", "\"\"", allowed));
    }
    Ok(())
}

/// The advertised HTTP address of a server whose main advertised address is `address`.
fn http_address(listen: &str, advertise: &str, address: &NodeAddress) -> NodeAddress {
    if !advertise.is_empty() || !is_everywhere(listen) {
        return NodeAddress(if advertise.is_empty() { listen } else { advertise }.to_owned());
    }
    let port = listen.rsplit_once(':').map_or("", |(_, port)| port);
    let host = address.0.rsplit_once(':').map_or(address.0.as_str(), |(host, _)| host);
    NodeAddress(format!("{host}:{port}"))
}

/// Checks a node id, which an operator has chosen. 0 is refused because it means "no server" in several
/// places.
fn check_node(key: &str, node: u64) -> Result<(), ConfigError> {
    if node == 0 {
        Err(ConfigError::value(key, node, "1 or more, unique in the cluster, never reused"))
    } else {
        Ok(())
    }
}

/// Checks the length and the characters of a name, because names appear in file names, in metrics and on the
/// screen.
fn check_name(key: &str, value: &str) -> Result<(), ConfigError> {
    let fine = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if value.is_empty() || value.len() > 64 || !value.chars().all(fine) {
        return Err(ConfigError::value(key, value, "1 to 64 letters, digits, '-', '_' or '.'"));
    }
    Ok(())
}

/// Checks `limits.requests_per_second`. With fewer than 10 requests per second a client could not even list a
/// directory and keep its session.
fn check_rate(value: u32) -> Result<(), ConfigError> {
    if value != 0 && !(10..=10_000_000).contains(&value) {
        return Err(ConfigError::value(
            "limits.requests_per_second",
            value,
            "10 to 10000000, or 0 for no limit",
        ));
    }
    Ok(())
}

fn check_range<T: PartialOrd + Display>(key: &str, value: T, min: T, max: T) -> Result<(), ConfigError> {
    if value < min || value > max {
        return Err(ConfigError::value(key, value, format!("{min} to {max}")));
    }
    Ok(())
}
