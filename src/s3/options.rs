//! What the operator of a gateway chooses.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::types::Name;

/// How a gateway runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The host `BUCKET.DOMAIN` names a bucket.
    pub domain: String,
    /// The PEM files of the certificate chain and of its key. With them, the gateway speaks only TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// An upload that gets no part for so long is removed.
    pub upload_expiry: Duration,
    /// The directory whose buckets may be opened to requests without a signature.
    pub public_buckets: Option<Vec<Name>>,
    /// True if the operator declares that the disks of all servers are encrypted.
    pub are_disks_encrypted: bool,
    /// The length of a day in the lifecycle rules that are put through this gateway. Tests shorten it.
    pub lifecycle_day: Duration,
}
