//! What a path leads to, and where the bytes of a file are. Holds: the answer is linearizable.

use std::time::Duration;

use super::Observed;
use super::path_walk::resolve_path;
use crate::namespace::{self, ViewError};
use crate::runtime;
use crate::types::{Cred, ExtentSource, FileKind, NodeId, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::status::{
    AttrStatus, ExtentStatus, PathStatus, ServerAddress, StatusError, kind_word, percent_encode,
};

/// Longest wait of a lookup for its linearizable read.
const LOOKUP_PATIENCE: Duration = Duration::from_secs(5);

/// Follows `path` with the rights of root.
pub(super) async fn lookup(parts: &Observed, path: Vec<u8>) -> Result<PathStatus, StatusError> {
    let index = parts.linearizer.linearize(runtime::now() + LOOKUP_PATIENCE).await.map_err(unavailable)?;
    let map = parts.reader.map().map_err(unavailable)?;
    let server = |id: &NodeId| {
        map.data.get(id).map(|n| ServerAddress {
            node: n.node,
            name: n.name.clone(),
            address: n.address.0.clone(),
            state: n.state.word().into(),
        })
    };
    let looked = parts.state.read(|view| {
        let found = match resolve_path(view, &path)? {
            Ok(found) => found,
            Err(e) => return Ok(Err(e)),
        };
        let mut status = PathStatus {
            path: percent_encode(&path),
            kind: kind_word(found.attr.kind).to_owned(),
            size: found.attr.size,
            attr: AttrStatus::from(&found.attr),
            servers: found.servers.iter().filter_map(server).collect(),
            at: Some(index.0),
            ..PathStatus::default()
        };
        let inode = found.attr.inode;
        let root = Cred::root();
        if found.attr.kind == FileKind::Symlink
            && let Ok(QueryReply::Target(target)) = namespace::query(view, &root, &Query::ReadLink { inode })?
        {
            status.target = Some(percent_encode(&target));
        }
        if found.attr.kind == FileKind::File {
            let query = Query::Extents { inode, offset: 0, len: u64::MAX, limit: PathStatus::EXTENTS_MAX };
            if let Ok(QueryReply::Extents { extents, end, .. }) =
                namespace::query(&namespace::edits::Edited(view), &root, &query)?
            {
                status.more = !end;
                status.extents = extents
                    .iter()
                    .map(|extent| {
                        let members = match &extent.source {
                            ExtentSource::Block { block, .. } => {
                                map.groups.get(&block.group).map(|g| &g.members)
                            }
                            _ => None,
                        };
                        let servers = members.into_iter().flatten().filter_map(server).collect();
                        ExtentStatus::new(extent, servers)
                    })
                    .collect();
            }
        }
        Ok(Ok(status))
    });
    looked.map_err(unreadable)?.map_err(StatusError::from)
}

pub(super) fn unavailable(error: RpcError) -> StatusError {
    StatusError::unavailable(error.code(), error.to_string(), "see /cluster")
}

pub(super) fn unreadable(error: ViewError) -> StatusError {
    unavailable(RpcError::StoreFailed { reason: error.to_string() })
}
