//! Role-based access control: which role the caller's key needs for each kind of request.
//!
//! `meta/rights/guard` and `data/guard` apply the rule before anything else. Holds: no wildcard match arm
//! allows a request, so a new kind of request needs a decision here, and a row in `docs/security.md`.
//! Not here: which files a confined key may use (`types/uses`, `namespace/confined_keys`), and the need of
//! each update (`types/update_properties`).

use super::background::BackgroundRequest;
use super::claims::{ClaimsRequest, Peek};
use super::message::{ChangeRequest, DataRequest, MetaRequest, Topic};
use super::owners::OwnerRequest;
use super::rights::{Denial, RightsRequest};
use super::sites::SitesRequest;
use super::{Role, RpcError};
pub use crate::types::Need;
use crate::types::object_versions::VersionsQuery;
use crate::types::{Access, InodeId, KeyInfo, KeyRole, Query, ROOT_INODE, SessionId, Update, Use};

impl Need {
    /// Checks that `key` meets the need.
    ///
    /// # Errors
    /// A [`Denial`] that names the cause.
    pub fn check(self, key: &KeyInfo) -> Result<(), RpcError> {
        let forbidden = |why| Err(Denial::Forbidden.of(key, why));
        match self {
            Self::Server if key.role != KeyRole::Server => {
                forbidden("may not do this: only a server's key may")
            }
            Self::Admin if key.role == KeyRole::Client => {
                forbidden("may not do this: use an admin's key (`pohmelfs keys client NAME --admin`)")
            }
            Self::Write | Self::WholeWrite if key.read_only => {
                Err(Denial::ReadOnly.of(key, "is read-only (EROFS)"))
            }
            Self::WholeRead | Self::WholeWrite if key.is_confined() => {
                forbidden("is bound to a directory or to users: this needs a key for all files")
            }
            Self::Read | Self::Write | Self::WholeRead | Self::WholeWrite | Self::Admin | Self::Server => {
                Ok(())
            }
        }
    }

    /// The same need, but with the added condition that the key is not confined.
    const fn whole(self) -> Self {
        match self {
            Self::Read => Self::WholeRead,
            Self::Write => Self::WholeWrite,
            Self::WholeRead | Self::WholeWrite | Self::Admin | Self::Server => self,
        }
    }

    /// What a caller needs in order to name this role in its hello.
    #[must_use]
    pub const fn of_role(role: Role) -> Self {
        match role {
            Role::Client | Role::Tool => Self::Read,
            Role::Meta | Role::Data => Self::Server,
        }
    }

    /// What a request to a metadata server needs.
    #[must_use]
    pub fn of_meta(request: &MetaRequest) -> Self {
        match request {
            MetaRequest::Update(request) => Self::of_update(&request.update),
            MetaRequest::Query { query, .. } => Self::of_query(query),
            MetaRequest::Space { query, .. } if query.uses().is_some() => Self::Read,
            MetaRequest::Space { .. } | MetaRequest::Page(_) => Self::WholeRead,
            MetaRequest::KeepAlive(_)
            | MetaRequest::Renew(_)
            | MetaRequest::Status
            | MetaRequest::Accepted
            | MetaRequest::FilesFree
            | MetaRequest::Policy(_)
            | MetaRequest::TieredPolicy(_)
            | MetaRequest::Background(BackgroundRequest::Packing)
            | MetaRequest::Peek(_)
            | MetaRequest::Claims(ClaimsRequest::Watch(_) | ClaimsRequest::Recall(_))
            | MetaRequest::Rights(RightsRequest::Tokens(_) | RightsRequest::Revoked) => Self::Read,
            MetaRequest::Claims(ClaimsRequest::End(_)) | MetaRequest::Abandon(_) => Self::Write,
            MetaRequest::Past { .. } | MetaRequest::Feed(_) | MetaRequest::FeedOfUsers(_) => Self::Read,
            MetaRequest::Flush(_) | MetaRequest::FlushBelow(..) | MetaRequest::MakeRoom => Self::Write,
            MetaRequest::Sites(request) => request.need(),
            MetaRequest::Owner(OwnerRequest::WritesBack) => Self::WholeRead,
            MetaRequest::Owner(OwnerRequest::Records { .. }) => Self::WholeWrite,
            // The reply contains records, which may show files that a confined key must not see. So the key
            // must not be confined.
            MetaRequest::Change(change) => Self::of_update(&change.update.update).whole(),
            MetaRequest::Records(_)
            | MetaRequest::Watch { .. }
            | MetaRequest::Lease(_)
            | MetaRequest::Show(
                Topic::Activity | Topic::History | Topic::Files { .. } | Topic::Usage { .. },
            ) => Self::WholeRead,
            MetaRequest::Background(BackgroundRequest::Summaries { .. } | BackgroundRequest::IsRateAuto) => {
                Self::Server
            }
            MetaRequest::Background(BackgroundRequest::SetRateAuto | BackgroundRequest::SetPacking(_)) => {
                Self::Admin
            }
            MetaRequest::Attributed(..) | MetaRequest::Audit(_) => Self::Admin,
            MetaRequest::Check
            | MetaRequest::Progress
            | MetaRequest::Probe(_)
            | MetaRequest::Blocks { .. }
            | MetaRequest::Fates { .. }
            | MetaRequest::Members(_)
            | MetaRequest::Machines(_)
            | MetaRequest::Dump(_)
            | MetaRequest::Backup(_)
            | MetaRequest::Restore(_)
            | MetaRequest::Order(_)
            | MetaRequest::SetTier(_)
            | MetaRequest::Rights(RightsRequest::Revoke(_) | RightsRequest::Replace(_)) => Self::Admin,
            MetaRequest::Register { .. }
            | MetaRequest::RegisterFast { .. }
            | MetaRequest::Heartbeat(_)
            | MetaRequest::ReclaimList { .. }
            | MetaRequest::Reclaimed { .. }
            | MetaRequest::Grace { .. }
            | MetaRequest::Replaced { .. }
            | MetaRequest::Configured { .. }
            | MetaRequest::Troubles { .. }
            | MetaRequest::Report(_)
            | MetaRequest::Homes { .. }
            | MetaRequest::History(_)
            | MetaRequest::Level
            | MetaRequest::NoteOrder(..)
            | MetaRequest::Rights(RightsRequest::Signing) => Self::Server,
        }
    }

    /// What a request about leases or delegations needs of a tenant's key, in place of [`Need::of_meta`]. The
    /// server must keep such a request within the key's bounds. `None` for all other requests.
    #[doc(hidden)]
    #[must_use]
    pub fn of_tenant(request: &MetaRequest) -> Option<Self> {
        match request {
            MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. })
                if matches!(
                    request.update,
                    Update::Owner(_) | Update::MakeOwned { .. } | Update::Resend(_)
                ) =>
            {
                Some(Self::Write)
            }
            MetaRequest::Change(change) => Some(Self::of_update(&change.update.update)),
            MetaRequest::Owner(OwnerRequest::Records { .. }) => Some(Self::Write),
            MetaRequest::Records(_)
            | MetaRequest::Watch { .. }
            | MetaRequest::Owner(OwnerRequest::WritesBack) => Some(Self::Read),
            _ => None,
        }
    }

    /// What an update needs.
    #[must_use]
    pub fn of_update(update: &Update) -> Self {
        update.describe().need
    }

    /// What a query needs.
    #[must_use]
    pub const fn of_query(query: &Query) -> Self {
        match query {
            Query::Access { access, .. } if access.0 & Access::WRITE.0 != 0 => Self::Write,
            Query::Ahead { .. } => Self::WholeRead,
            Query::Versions(_, query) if matches!(**query, VersionsQuery::Buckets(_)) => Self::Read,
            Query::Object(..) | Query::Versions(..) => Self::WholeRead,
            // The secrets would still open the files after the caller's key is revoked.
            Query::AccessKeys => Self::Admin,
            Query::Lookup { .. }
            | Query::Walk { .. }
            | Query::GetAttr { .. }
            | Query::Access { .. }
            | Query::ReadLink { .. }
            | Query::ReadDir { .. }
            | Query::GetXattr { .. }
            | Query::ListXattr { .. }
            | Query::Extents { .. }
            | Query::StatFs
            | Query::Map { .. }
            | Query::Parent { .. }
            | Query::TestLock { .. }
            | Query::LockWaits { .. }
            | Query::Steps { .. }
            | Query::List { .. }
            | Query::Cuts { .. }
            | Query::Seal { .. }
            | Query::Permissions { .. }
            | Query::Here { .. } => Self::Read,
        }
    }

    /// What a request to a data server needs.
    #[must_use]
    pub const fn of_data(request: &DataRequest) -> Self {
        match request {
            DataRequest::Get { .. } | DataRequest::Status | DataRequest::Ping => Self::Read,
            DataRequest::Put { .. }
            | DataRequest::PutChunk { .. }
            | DataRequest::Assemble { .. }
            | DataRequest::Relay(_) => Self::Write,
            DataRequest::GetChunk { .. }
            | DataRequest::Compose(_)
            | DataRequest::PutComposed { .. }
            | DataRequest::Import { .. }
            | DataRequest::RebuildShard { .. } => Self::Server,
            DataRequest::Stat { .. }
            | DataRequest::Verify { .. }
            | DataRequest::List { .. }
            | DataRequest::AcceptState
            | DataRequest::Probe(_)
            | DataRequest::Disk { .. }
            | DataRequest::Directory { .. } => Self::Admin,
        }
    }
}

/// The sessions in whose name a request acts. A client's key must have opened each of them.
#[must_use]
pub fn sessions_of(request: &MetaRequest) -> Vec<SessionId> {
    match request {
        MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. }) => {
            if matches!(request.update, Update::OpenSession(_)) { Vec::new() } else { vec![request.session] }
        }
        MetaRequest::Abandon(blocks) => {
            let runs = blocks.chunk_by(|a, b| a.block.session == b.block.session);
            runs.map(|run| run[0].block.session).collect()
        }
        MetaRequest::Sites(SitesRequest::Waive(own) | SitesRequest::Return(own)) => vec![own.session],
        MetaRequest::KeepAlive(keep_alive) => vec![keep_alive.session],
        MetaRequest::Renew(renewal) => vec![renewal.keep_alive.session],
        MetaRequest::Lease(lease) => Vec::from_iter((lease.session != SessionId(0)).then_some(lease.session)),
        MetaRequest::Claims(ClaimsRequest::Watch(session))
        | MetaRequest::Owner(OwnerRequest::Records { session, .. })
        | MetaRequest::Rights(RightsRequest::Tokens(session)) => vec![*session],
        MetaRequest::Claims(ClaimsRequest::End(claims)) => claims.iter().map(|claim| claim.session).collect(),
        MetaRequest::Peek(Peek::Tell(question, _)) => vec![question.session],
        MetaRequest::Query { .. }
        | MetaRequest::Claims(ClaimsRequest::Recall(_))
        | MetaRequest::Peek(Peek::Ask(_) | Peek::Yielded(_))
        | MetaRequest::Owner(OwnerRequest::WritesBack)
        | MetaRequest::Rights(_)
        | MetaRequest::Records(_)
        | MetaRequest::Watch { .. }
        | MetaRequest::Status
        | MetaRequest::Accepted
        | MetaRequest::FilesFree
        | MetaRequest::MakeRoom
        | MetaRequest::Policy(_)
        | MetaRequest::TieredPolicy(_)
        | MetaRequest::Show(_)
        | MetaRequest::Past { .. }
        | MetaRequest::Feed(_)
        | MetaRequest::FeedOfUsers(_)
        | MetaRequest::Attributed(..)
        | MetaRequest::Audit(_)
        | MetaRequest::NoteOrder(..)
        | MetaRequest::Flush(_)
        | MetaRequest::FlushBelow(..)
        | MetaRequest::Space { .. }
        | MetaRequest::Page(_)
        | MetaRequest::Check
        | MetaRequest::Progress
        | MetaRequest::Probe(_)
        | MetaRequest::Blocks { .. }
        | MetaRequest::Fates { .. }
        | MetaRequest::Members(_)
        | MetaRequest::Machines(_)
        | MetaRequest::Dump(_)
        | MetaRequest::Backup(_)
        | MetaRequest::Restore(_)
        | MetaRequest::Order(_)
        | MetaRequest::SetTier(_)
        | MetaRequest::Register { .. }
        | MetaRequest::RegisterFast { .. }
        | MetaRequest::Heartbeat(_)
        | MetaRequest::ReclaimList { .. }
        | MetaRequest::Reclaimed { .. }
        | MetaRequest::Grace { .. }
        | MetaRequest::Replaced { .. }
        | MetaRequest::Configured { .. }
        | MetaRequest::Troubles { .. }
        | MetaRequest::Report(_)
        | MetaRequest::History(_)
        | MetaRequest::Level
        | MetaRequest::Background(_)
        | MetaRequest::Sites(_)
        | MetaRequest::Homes { .. } => Vec::new(),
    }
}

/// The inodes that a request names, for the check of a confined key. `None`: such a key may not send the
/// request, because it cannot be checked inode by inode.
#[must_use]
pub fn uses_of(request: &MetaRequest) -> Option<Vec<(InodeId, Use<'_>)>> {
    match request {
        MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. }) => {
            Some(request.update.uses())
        }
        MetaRequest::Records(asked) => Some(asked.query.all_uses()),
        MetaRequest::Owner(OwnerRequest::Records { inodes, .. }) => {
            Some(inodes.iter().map(|inode| (*inode, Use::Checked)).collect())
        }
        MetaRequest::Query { query, .. } => Some(Vec::from_iter(query.uses())),
        MetaRequest::Space { query, .. } => query.uses(),
        // A key that is bound to a directory may read the attributes of the directories above that directory.
        // So it may read their policies too.
        MetaRequest::Policy(inode) | MetaRequest::TieredPolicy(inode) => Some(vec![(*inode, Use::Walk(&[]))]),
        MetaRequest::FlushBelow(inode, _) | MetaRequest::Peek(Peek::Yielded(inode)) => {
            Some(vec![(*inode, Use::Checked)])
        }
        MetaRequest::Peek(Peek::Ask(claim)) => Some(vec![(claim.inode, Use::Checked)]),
        // Every key may look at the root. The answer itself keeps to the key's bounds.
        MetaRequest::Past { .. }
        | MetaRequest::Flush(_)
        | MetaRequest::Feed(_)
        | MetaRequest::FeedOfUsers(_) => Some(vec![(ROOT_INODE, Use::Walk(&[]))]),
        MetaRequest::Claims(ClaimsRequest::Recall(claims)) => {
            // An answer may name delegations on inodes that the key cannot use, such as the directories above
            // the key's own directory. So delegations are not checked: the recall of a delegation only makes
            // its holder send the changes that it has made.
            let of_files = claims.iter().filter(|claim| !claim.is_grant());
            Some(of_files.map(|claim| (claim.inode, Use::Checked)).collect())
        }
        MetaRequest::KeepAlive(_)
        | MetaRequest::Renew(_)
        | MetaRequest::Status
        | MetaRequest::Background(BackgroundRequest::Packing)
        | MetaRequest::Accepted
        | MetaRequest::FilesFree
        | MetaRequest::MakeRoom
        | MetaRequest::Claims(ClaimsRequest::Watch(_) | ClaimsRequest::End(_))
        | MetaRequest::Abandon(_)
        | MetaRequest::Peek(Peek::Tell(..))
        | MetaRequest::Sites(_)
        | MetaRequest::Rights(_) => Some(Vec::new()),
        _ => None,
    }
}
