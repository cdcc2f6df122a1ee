//! Asks for the longest limit on the age of a request: a call may wait for a lock, or through an outage.

use super::abi;

/// The folder of the settings `fs.fuse.*`. The mount cannot exceed `max_request_timeout`.
pub(super) const SETTINGS: &str = "/proc/sys/fs/fuse";
/// The flag `FUSE_REQUEST_TIMEOUT`, in the upper half of the capabilities.
const ASKS: u32 = 1 << (42 - 32);

fn is_set(settings: &str, name: &str) -> bool {
    std::fs::read_to_string(format!("{settings}/{name}_request_timeout")).is_ok_and(|text| text.trim() != "0")
}

/// Adds the mount's limit to the answer to INIT. Without a default it asks for none, and has none.
pub(super) fn lengthen(settings: &str, mut answer: abi::InitOut) -> abi::InitOut {
    if is_set(settings, "default") {
        answer.flags2 |= ASKS;
        answer.request_timeout = u16::MAX;
    }
    answer
}

/// True if the kernel may end connections by itself.
pub(crate) fn may_abort() -> bool {
    is_set(SETTINGS, "default") || is_set(SETTINGS, "max")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_with_a_default_limit_is_asked_for_the_longest_one() {
        let settings = tempfile::tempdir().unwrap();
        let asked = || {
            let answer = abi::InitOut { flags2: 1, ..abi::InitOut::default() };
            let answer = lengthen(settings.path().to_str().unwrap(), answer);
            (answer.flags2, answer.request_timeout)
        };
        assert_eq!(asked(), (1, 0), "an older kernel");
        for (text, expected) in [("0\n", (1, 0)), ("30\n", (0x401, u16::MAX))] {
            std::fs::write(settings.path().join("default_request_timeout"), text).unwrap();
            assert_eq!(asked(), expected);
        }
    }
}
