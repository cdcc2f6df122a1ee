//! The kernel's limit for the age of a request (`fs.fuse.*_request_timeout`, Linux 6.15).
//!
//! The kernel aborts the whole connection when one request is older. But a call may rightly take longer: it
//! waits for a lock, or through an outage. So the mount asks for the longest limit there is, if the machine
//! has a default. `max_request_timeout` still holds.

use super::abi;

/// The flag `FUSE_REQUEST_TIMEOUT`, in the upper half of the capabilities.
const ASKS: u32 = 1 << (42 - 32);

fn is_set(name: &str) -> bool {
    std::fs::read_to_string(format!("/proc/sys/fs/fuse/{name}_request_timeout"))
        .is_ok_and(|text| text.trim() != "0")
}

/// Adds the mount's limit to the answer to INIT. Without a default it asks for none, and has none.
pub(super) fn lengthen(mut answer: abi::InitOut) -> abi::InitOut {
    if is_set("default") {
        answer.flags2 |= ASKS;
        answer.request_timeout = u16::MAX;
    }
    answer
}

/// True if the kernel may end connections by itself.
pub(crate) fn may_abort() -> bool {
    is_set("default") || is_set("max")
}
