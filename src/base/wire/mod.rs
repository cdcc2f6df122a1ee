//! Everything that crosses a socket: frames, the hello, messages, and errors of an exchange.
//!
//! Holds: input is not trusted; every length is checked against its limit before memory is allocated for it.
//! Not here: sockets (`net`), and how requests are carried out (`meta`, `data`).

#[doc(hidden)]
pub mod background;
pub mod claims;
mod compat;
#[doc(hidden)]
pub mod compose;
mod data;
#[doc(hidden)]
pub mod disks;
pub mod dump;
mod error;
pub mod frame;
#[doc(hidden)]
pub mod health;
mod hello;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod measures;
pub mod members;
pub mod message;
pub mod metric;
pub mod needs;
#[doc(hidden)]
pub mod order_text;
pub mod owners;
mod peers;
#[doc(hidden)]
pub mod probe;
mod program;
pub mod recovery;
#[doc(hidden)]
pub mod relay;
#[doc(hidden)]
pub mod renewal;
#[doc(hidden)]
pub mod request_properties;
pub mod rights;
#[doc(hidden)]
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
#[doc(hidden)]
#[doc(hidden)]
pub use recovery as upkeep;
pub use topic::PageTopic;
pub use versions::{PROTOCOL_VERSION, PROTOCOL_VERSION_FIRST, VersionRange};
