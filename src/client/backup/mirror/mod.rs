//! Runs a mirror: the rounds, and the changes of roles (decision 0117).
//!
//! `rounds` and `roles` work at the source, and ask a [`MirrorPeer`]. `target` answers for that peer, and
//! promotes.
//! Holds: any call may be dropped or killed at any point, and be repeated. Several may run at once: the
//! records of the ends decide, and a displaced call fails.
//! Not here: the rules of the records (`namespace/snapshots/mirrors`), and who works when (`cli`).

#[cfg(test)]
mod model;
mod roles;
mod rounds;
mod target;
#[cfg(test)]
mod tests;

use std::io;

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};

pub use self::roles::Unsent;
pub use self::rounds::{Mirror, RoundReport};
use super::{Progress, Resumption, Sending};
use crate::types::InodeId;
use crate::types::mirrors::{MirrorEnd, MirrorRefusal};
use crate::types::snapshots::{Snapshot, Which};
use crate::{Client, ClientError};

/// What one end asks of the other. Other releases read it as JSON, so a new field needs a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// Makes the directory, if it is missing, and makes it a target.
    SetUp {
        /// The id of the mirror.
        id: u128,
        /// Where the source is, for people.
        source: String,
    },
    /// Shows the caller's end to the other end.
    Meet(MirrorEnd),
    /// Stops all earlier rounds, and asks how much of the round with this number has arrived.
    Prepare(MirrorEnd, u32),
    /// Asks for the files that the target's round with this number lacks.
    Gaps(u32),
    /// The stream of the round with this number follows.
    Receive(MirrorEnd, u32),
}

/// The asked end afterwards, and what the request has asked for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MirrorAnswer {
    end: MirrorEnd,
    resumption: Resumption,
    gaps: Vec<InodeId>,
}

/// A way to [`Client::answer_mirror`] at the other end.
pub trait MirrorPeer {
    /// The kind of an error tells whether the same stream would fail again: it is then `InvalidInput`, or
    /// `StorageFull` for a lack of room.
    fn ask<'a>(
        &'a self,
        request: MirrorRequest,
        stream: Option<(Sending, &'a Progress)>,
    ) -> LocalBoxFuture<'a, Result<MirrorAnswer, ClientError>>;
}

fn refusal(text: impl Into<String>) -> ClientError {
    io::Error::new(io::ErrorKind::InvalidInput, text.into()).into()
}

/// The snapshot of a round. Only another command can have removed it.
async fn snapshot_of(client: &Client, number: u32) -> Result<Snapshot, ClientError> {
    let found = client.list_snapshots(Which::Number(number), None).await?.pop();
    Ok(found.ok_or(MirrorRefusal::Overtaken)?)
}
