//! Role-based access control: holds the caller's key against what a request needs.
//!
//! `meta/rights/guard` and `data/guard` apply the rule before anything else. Holds: no wildcard match arm
//! allows a request, so a confined key may send a new kind of request only after a decision here.
//! Not here: which files a confined key may use (`types/uses`, `namespace/confined_keys`), and the need of
//! each request and update (`request_properties`, `types/update_properties`).

use super::background::BackgroundRequest;
use super::claims::{ClaimsRequest, Peek};
use super::delegations::DelegationRequest;
use super::limits::LimitsRequest;
use super::message::{ChangeRequest, MetaRequest};
use super::request_properties::Sessions;
use super::rights::Denial;
use super::{Role, RpcError};
pub use crate::types::Need;
use crate::types::{InodeId, KeyInfo, KeyRole, ROOT_INODE, SessionId, Update, Use};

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
        request.describe().need
    }

    /// What a request about leases or delegations needs of a tenant's key, in place of [`Need::of_meta`]. The
    /// server must keep such a request within the key's bounds. `None` for all other requests.
    #[must_use]
    pub fn of_tenant(request: &MetaRequest) -> Option<Self> {
        match request {
            MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. })
                if matches!(
                    request.update,
                    Update::Delegation(_) | Update::MakeDelegated { .. } | Update::Resend(_)
                ) =>
            {
                Some(Self::Write)
            }
            MetaRequest::Change(change) => Some(Self::of_update(&change.update.update)),
            MetaRequest::Delegation(DelegationRequest::Records { .. }) => Some(Self::Write),
            MetaRequest::Records(_)
            | MetaRequest::LeaseFirmly(_)
            | MetaRequest::Watch { .. }
            | MetaRequest::LeaseSnapshots(_)
            | MetaRequest::Delegation(DelegationRequest::WritesBack) => Some(Self::Read),
            _ => None,
        }
    }

    /// What an update needs.
    #[must_use]
    pub fn of_update(update: &Update) -> Self {
        update.describe().need
    }
}

/// The sessions in whose name a request acts. A client's key must have opened each of them.
#[must_use]
pub fn sessions_of(request: &MetaRequest) -> Vec<SessionId> {
    match request.describe().sessions {
        Sessions::Nobody => Vec::new(),
        Sessions::One(session) => vec![session],
        Sessions::OfBlocks(blocks) => {
            let runs = blocks.chunk_by(|a, b| a.block.session == b.block.session);
            runs.map(|run| run[0].block.session).collect()
        }
        Sessions::OfClaims(claims) => claims.iter().map(|claim| claim.session).collect(),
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
        MetaRequest::Records(asked) | MetaRequest::LeaseFirmly(asked) => Some(asked.query.all_uses()),
        MetaRequest::Delegation(DelegationRequest::Records { inodes, .. }) => {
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
            let of_files = claims.iter().filter(|claim| !claim.is_delegation());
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
        | MetaRequest::Limits(LimitsRequest::Draw(_))
        | MetaRequest::Consumers(_)
        | MetaRequest::Rights(_) => Some(Vec::new()),
        _ => None,
    }
}
