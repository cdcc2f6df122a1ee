//! Substitutes and advice for the requests that an older server does not know.

use crate::data::REMOVED;
use crate::net::{Capabilities, Channel};
use crate::types::{Level, NodeAddress};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, MetaReply};

fn predates(channel: &Channel, level: Level) -> bool {
    channel.peer_program().is_some_and(|program| program.levels.last < level)
}

/// What to do if the metadata server at `address`, or its leader, does not know a command.
pub(in crate::cli) fn advise_upgrade(address: &NodeAddress, error: &RpcError) -> Option<String> {
    Capabilities::is_older_program(error).then(|| {
        format!(
            "{address} does not know this command: install this program on all metadata servers, then run \
             `pohmelfs cluster upgrade` ({error})"
        )
    })
}

/// Turns the refusal of a data server that does not know a command into advice.
pub(in crate::cli) fn advise_restart(server: &str, error: RpcError) -> RpcError {
    if Capabilities::is_older_program(&error) {
        return RpcError::Refused {
            reason: format!("{server} runs an older release: restart it with this one"),
        };
    }
    error
}

/// Servers up to release 0.4 report no progress of checks and dumps.
pub(in crate::cli) fn or_no_progress(error: RpcError) -> Result<MetaReply, RpcError> {
    if Capabilities::is_older_program(&error) { Ok(MetaReply::Progress(0)) } else { Err(error) }
}

/// A data server that does not know `AcceptState` accepts every state.
pub(in crate::cli) fn or_state_accepted(error: RpcError) -> Result<DataReply, RpcError> {
    if Capabilities::is_older_program(&error) { Ok(DataReply::StateAccepted(false)) } else { Err(error) }
}

/// The reason, if the server is too old to confirm a dump.
pub(in crate::cli) fn why_unconfirmed(channel: &Channel) -> Option<String> {
    predates(channel, Level::SAFEGUARDS)
        .then(|| "the server runs an older release, which does not confirm dumps".into())
}

/// The reason, if the server is too old to measure its hardware.
pub(in crate::cli) fn why_no_probes(channel: &Channel) -> Option<String> {
    predates(channel, Level::PROBES).then(|| "its release is older than 0.6: upgrade it".into())
}

/// True for the `/readyz` of a removed data server. That released route gives its reason only as a text.
pub(in crate::cli) fn says_removed(reason: &str) -> bool {
    reason == REMOVED
}
