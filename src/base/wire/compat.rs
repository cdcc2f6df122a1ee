//! Reads the errors whose meaning released programs tell only by a text.
//!
//! Holds: the texts here are part of the protocol, and no other code looks into the text of an `RpcError`.
//! A new meaning gets a code of its own instead.
//! Not here: what a caller concludes from a refusal (`net/capabilities`).

/// The beginning of the reason of `NotReady` during a restore.
const RESTORING: &str = "the cluster is being restored from a dump";

/// The reason with which a server below the level of checkpoints refuses to send its state to a peer.
pub(super) const NO_CHECKPOINTS: &str = "its format level has no checkpoints";

/// How a decoder fails on a well-formed request of a later release.
const LATER_ENCODINGS: [&str; 3] = [
    // A new variant, at any depth.
    "expected variant index",
    // Tokens, or the bounds of a key, follow the request.
    "bytes remaining",
    // A class of the fast tier.
    "unknown storage class",
];

/// How servers refuse a frame of a kind that they do not know.
const LATER_KINDS: [&str; 4] = [
    "is not known to a metadata server",
    "no consensus message has kind",
    "a data server takes no kind",
    "a data server does not take requests of kind",
];

/// True if the `reason` of a refusal says that the request is of a later release than the server.
pub(super) fn is_unknown_request(reason: &str) -> bool {
    let signs: &[&str] = if reason.starts_with("cannot decode") { &LATER_ENCODINGS } else { &LATER_KINDS };
    signs.iter().any(|sign| reason.contains(sign))
}

/// True if the `reason` of a refusal says that the server's state has no checkpoints.
pub(super) fn is_without_checkpoints(reason: &str) -> bool {
    reason == NO_CHECKPOINTS
}

/// True if the `reason` why a server is not ready is a restore.
pub(super) fn is_restoring(reason: &str) -> bool {
    reason.starts_with(RESTORING)
}

#[cfg(test)]
mod tests {
    use crate::types::{Name, StorageClass, codec};
    use crate::wire::RpcError;
    use crate::wire::message::MetaRequest;
    use crate::wire::rights::detach;

    fn is_unknown<T: serde::de::DeserializeOwned + std::fmt::Debug>(bytes: &[u8]) -> bool {
        detach::<T>(bytes).unwrap_err().is_unknown_request()
    }

    /// Later releases will read the refusals of this program in the same way.
    #[test]
    fn a_later_request_is_unknown_and_a_malformed_one_is_not() {
        let known = codec::encode(&MetaRequest::Accepted).unwrap();
        assert!(is_unknown::<MetaRequest>(&[250]));
        assert!(is_unknown::<MetaRequest>(&[&known[..], &[7]].concat()));
        assert!(is_unknown::<StorageClass>(&[0xff]));
        assert!(!is_unknown::<MetaRequest>(&[]));
        assert!(!is_unknown::<MetaRequest>(&[0]));
        assert!(!is_unknown::<Name>(b"\x03a/b"));
    }

    #[test]
    fn the_refusals_of_released_programs_keep_their_meaning() {
        let is_unknown = |reason: &str| RpcError::Refused { reason: reason.into() }.is_unknown_request();
        assert!(is_unknown(
            "cannot decode pohmelfs::wire::message::MetaRequest: invalid value: integer `50`, expected \
             variant index 0 <= i < 22"
        ));
        assert!(is_unknown("kind 0x103 is not known to a metadata server"));
        assert!(is_unknown("a data server takes no kind 0x201"));
        assert!(is_unknown("a data server does not take requests of kind 0x201"));
        assert!(!is_unknown("too many handles in one keep-alive"));
        assert!(!is_unknown("a directory is moving out of bounds"));
        assert!(!is_unknown("the records are of format level 9, which the client does not know"));
    }
}
