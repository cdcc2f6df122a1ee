//! Reads the labels of sessions.
//!
//! Holds: these functions never change, because they read stored labels, also in the replay of an old log.

use super::KeySerial;
use super::sessions::SessionKind;

/// The kind of a session that has declared none.
#[must_use]
pub fn kind_by_label(label: &str) -> SessionKind {
    if label.contains("mount at ") {
        return SessionKind::Mount;
    }
    let stated = split_key(label).map_or(label, |(_, stated)| stated);
    if stated.starts_with("mount ") { SessionKind::MountWithoutFlush } else { SessionKind::Program }
}

/// The key that a server has written before a label, and the label that the client has stated.
pub(crate) fn split_key(label: &str) -> Option<(KeySerial, &str)> {
    let (serial, stated) = label.strip_prefix("key ")?.split_once(':')?;
    Some((serial.parse().ok()?, stated.strip_prefix(' ').unwrap_or(stated)))
}

/// The host with which a label ends. Audits, and clients that have not introduced themselves, tell no other.
#[must_use]
pub fn host_by_label(label: &str) -> Option<&str> {
    label.rsplit_once(" on ").map(|(_, host)| host)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::Opener;
    use crate::types::snapshots::Flush;

    #[test]
    fn the_labels_of_released_programs_keep_their_kinds() {
        for (label, kind) in [
            ("mount at /mnt on host", SessionKind::Mount),
            (Flush::MOUNT, SessionKind::Mount),
            ("the amount at stake", SessionKind::Mount),
            ("mount /mnt on host", SessionKind::MountWithoutFlush),
            ("mountain", SessionKind::Program),
            ("", SessionKind::Program),
        ] {
            assert_eq!(kind_by_label(label), kind, "{label}");
            assert_eq!(kind_by_label(&Opener::label(KeySerial(7), label)), kind, "{label} with a key");
        }
    }
}
