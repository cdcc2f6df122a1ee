//! The topics of the reports that the page and `pohmelfs top` ask a metadata server for.

use serde::{Deserialize, Serialize};

use crate::types::{Cookie, NodeId};

/// What a report is about. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topic {
    /// Answered by `status::Activity`.
    Activity,
    /// Answered by `status::History`.
    History,
    /// Answered by `status::Files`.
    Files {
        /// An absolute path.
        path: Vec<u8>,
        /// Only entries after this one; 0: from the start.
        after: Cookie,
    },
    /// Answered by `status::Usage`.
    Usage {
        /// The absolute path of a directory.
        path: Vec<u8>,
    },
}

/// What a report on quotas, the trash, snapshots or clients is about. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageTopic {
    /// Answered by `status::holdings::Holdings`.
    Holdings,
    /// Answered by `status::holdings::TrashStatus`.
    Trash { path: Vec<u8> },
    /// Answered by `status::holdings::PastFiles`. The path begins at the directory of the snapshot.
    Snapshot { number: u64, path: Vec<u8>, after: Cookie },
    /// Answered by `status::clients::Clients`.
    Clients,
    /// Answered by `status::clients::Locks`, for a file or for all files below a directory.
    Locks { path: Vec<u8> },
    /// What stopping these servers would break. Answered by a list of texts such as "would stop writes".
    Stop { nodes: Vec<NodeId> },
    /// Answered by a list of texts: the ids of the clusters from whose dumps this one descends.
    Lineage,
    /// Answered by `status::consumers::Consumers`. Only an admin may ask.
    Consumers,
}
