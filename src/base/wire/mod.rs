//! Everything that crosses a socket: frames, the hello, messages, and errors of an exchange.
//!
//! Holds: input is not trusted; every length is checked against its limit before memory is allocated for it.
//! Not here: sockets (`net`), and how requests are carried out (`meta`, `data`).

pub mod background;
pub mod claims;
pub mod compose;
mod data;
pub mod delegations;
pub mod disks;
pub mod dump;
mod error;
pub mod frame;
pub mod health;
mod hello;
pub mod history;
pub mod limits;
pub mod measures;
pub mod members;
pub mod message;
pub mod metric;
pub mod needs;
pub mod order_text;
mod peers;
pub mod probe;
mod program;
pub mod recovery;
pub mod relay;
pub mod renewal;
pub mod request_properties;
pub mod rights;
pub mod sites;
#[cfg(feature = "server")]
pub mod status;
mod topic;
pub mod traffic;
mod versions;

#[cfg(test)]
pub(crate) use error::tests::one_of_each as error_samples;
pub use error::{Applied, RpcError};
pub use hello::{Class, Greeting, HELLO_NAME_LEN_MAX, Hello, Role};
pub use program::{PROGRAM_VERSION_LEN_MAX, Program};
pub use recovery as upkeep;
pub use topic::PageTopic;
pub use versions::{PROTOCOL_VERSION, PROTOCOL_VERSION_FIRST, VersionRange};
