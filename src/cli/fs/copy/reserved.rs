//! The names under which the cluster's other commands keep their unfinished work.

use super::side::CopyRoute;
use crate::types::objects::UPLOADS;

/// True for a reserved name, and for everything below one.
pub fn covers(route: &CopyRoute) -> bool {
    route.names.iter().any(|name| is_reserved(name.as_bytes()))
}

/// Receives, rollbacks, clones and the Python package use `.pohmelfs-`, any words, and a hexadecimal number.
/// The receives of release 0.3 have no number.
fn is_reserved(name: &[u8]) -> bool {
    let Some(rest) = name.strip_prefix(b".pohmelfs-") else { return name == UPLOADS.as_bytes() };
    let last = rest.rsplit(|byte| *byte == b'-').next().unwrap_or_default();
    rest == b"receive" || (!last.is_empty() && last.iter().all(u8::is_ascii_hexdigit))
}
