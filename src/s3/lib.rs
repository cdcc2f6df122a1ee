//! The S3 gateway: buckets are directories, and objects are files (decision 0051).
//!
//! Holds: a gateway has no state of its own. An object appears in one command of the cluster, after all its
//! checksums have matched, and that command decides the request's conditions.
//!
//! Reading order: `protocol` (S3 on the wire), `head` (what is stored with an object), `amendments`,
//! `settings` (what is stored with a bucket), `object_age`, `credentials`, `bucket` (keys as paths),
//! `deletions`, `empty_prefixes` (directories without keys), `calls` (the operations), `preflights`,
//! `limits`, `service` (one request), `server` (connections).

use pohmelfs_base::types;
use pohmelfs_client as client;
use pohmelfs_transport::{net, runtime};

mod amendments;
mod bucket;
mod calls;
mod consumers;
mod credentials;
mod deletions;
mod empty_prefixes;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod head;
mod limits;
mod metrics;
mod object_age;
mod options;
mod preflights;
mod protocol;
mod server;
mod service;
mod settings;
mod stored_rules;

pub use calls::audit_text::{audited_note, audited_setting};
pub use credentials::new_access_key;
pub use options::Options;
pub use server::Gateway;
