//! The one table that describes each request: all that a server decides before it runs the request.
//!
//! The checks of format levels, keys and sessions, the forwarding to the leader, the refusals of the
//! tie-breaker and the audit log follow from this table.
//! Holds: no `match` here has a wildcard arm and no column has a default, so a new request does not compile
//! without its row. The texts of orders are an interface (`docs/reference/audit.md`).
//! Not here: the rows of updates (`types/update_properties`), and what a confined key may name (`needs`).

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use self::Answerer::{Any, Leader};
use self::Sessions::{Nobody, OfBlocks, OfClaims, One};
use self::TieBreaker::{Refuses, RefusesData, Serves};
use super::background::BackgroundRequest;
use super::claims::{ClaimsRequest, Peek};
use super::delegations::DelegationRequest;
use super::dump::{BackupRequest, DumpRequest};
use super::history::HistoryRequest;
use super::limits::LimitsRequest;
use super::members::MembersRequest;
use super::message::{ChangeRequest, DataRequest, MetaRequest, Reading, Topic, UpdateRequest};
use super::order_text::{self, OrderText};
use super::recovery::Order;
use super::rights::RightsRequest;
use super::sites::SitesRequest;
use super::{PageTopic, Role};
use crate::types::Need::{self, Admin, Read, Server, WholeRead, WholeWrite, Write};
use crate::types::limits::LimitedKey;
use crate::types::machines::MachineRequest;
use crate::types::object_versions::VersionsQuery;
use crate::types::order_text::{self as update_text, list, quoted};
use crate::types::past::PastQuery;
use crate::types::sites::SiteOrder;
use crate::types::{Access, Claim, FilesOrder, Level, Query, RestoreStep, SessionId, Unreferenced, Update};

/// One row of the table.
#[derive(Clone, Debug)]
pub struct RequestRow<'r> {
    /// The format level below which a server neither runs nor forwards the request. A request of a level
    /// above [`Level::SERVED`] says so in its row, because not every member's program may decode it.
    pub level: Level,
    /// The right that the caller's key must have.
    pub need: Need,
    pub answerer: Answerer,
    pub tie_breaker: TieBreaker,
    pub(super) sessions: Sessions<'r>,
    /// The line of an operator's order in the audit log. Questions and the later steps of an order have none.
    pub audit: Option<OrderText>,
}

/// The metadata server that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answerer {
    /// The server that was asked.
    Any,
    /// The leader, to which the other servers forward the request.
    Leader,
}

/// What the tie-breaker between two sites does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TieBreaker {
    Serves,
    /// It serves every caller except data servers.
    RefusesData,
    Refuses,
}

/// The sessions in whose name a request acts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sessions<'r> {
    Nobody,
    One(SessionId),
    OfBlocks(&'r [Unreferenced]),
    OfClaims(&'r [Claim]),
}

impl TieBreaker {
    /// True if a caller in this role has to ask a server of a site.
    #[must_use]
    pub fn refuses(self, caller: Role) -> bool {
        match self {
            Serves => false,
            RefusesData => caller == Role::Data,
            Refuses => true,
        }
    }
}

/// The row of a request that is no order, and so has no line in the audit log.
const fn plain(
    need: Need,
    answerer: Answerer,
    tie_breaker: TieBreaker,
    sessions: Sessions<'_>,
) -> RequestRow<'_> {
    RequestRow { level: Level::SERVED, need, answerer, tie_breaker, sessions, audit: None }
}

/// The row of an operator's order. It needs an admin's key and no session, and the tie-breaker takes it.
fn order(answerer: Answerer, text: impl Into<OrderText>) -> RequestRow<'static> {
    RequestRow { audit: Some(text.into()), ..plain(Admin, answerer, RefusesData, Nobody) }
}

impl MetaRequest {
    /// The row of this request.
    #[must_use]
    pub fn describe(&self) -> RequestRow<'_> {
        match self {
            // The requests of clients.
            Self::Update(sent) => of_update(sent),
            Self::Change(change) => of_change(change),
            Self::Attributed(..) => plain(Admin, Leader, RefusesData, Nobody),
            Self::Query { query, reading, .. } => of_query(query, reading),
            Self::KeepAlive(alive) => plain(Read, Leader, Refuses, One(alive.session)),
            Self::Renew(renewal) => plain(Read, Leader, Refuses, One(renewal.keep_alive.session)),
            Self::Records(_) | Self::Watch { .. } | Self::LeaseSnapshots(_) => {
                plain(WholeRead, Leader, Refuses, Nobody)
            }
            Self::LeaseFirmly(_) => {
                RequestRow { level: Level::FIRM_LEASES, ..plain(WholeRead, Leader, Refuses, Nobody) }
            }
            Self::Claims(request) => of_claims(request),
            Self::Peek(Peek::Ask(_) | Peek::Yielded(_)) => plain(Read, Leader, Refuses, Nobody),
            Self::Peek(Peek::Tell(claim, _)) => plain(Read, Leader, Refuses, One(claim.session)),
            Self::Delegation(request) => of_delegation(request),
            Self::Accepted | Self::FilesFree => plain(Read, Any, RefusesData, Nobody),
            Self::Policy(_) | Self::TieredPolicy(_) => plain(Read, Any, RefusesData, Nobody),
            Self::Space { query, .. } if query.uses().is_some() => plain(Read, Any, RefusesData, Nobody),
            Self::Space { .. } => plain(WholeRead, Any, RefusesData, Nobody),
            Self::Past { query: PastQuery::History { .. }, .. } => {
                RequestRow { level: Level::SHELVES, ..plain(Read, Any, Refuses, Nobody) }
            }
            Self::Past { .. } => plain(Read, Any, Refuses, Nobody),
            Self::Flush(_) | Self::FlushBelow(..) => plain(Write, Leader, RefusesData, Nobody),
            Self::Feed(_) | Self::FeedOfUsers(_) => plain(Read, Any, Refuses, Nobody),
            Self::Abandon(blocks) => plain(Write, Leader, RefusesData, OfBlocks(blocks)),
            Self::MakeRoom => plain(Write, Leader, RefusesData, Nobody),
            Self::Consumers(report) => plain(Read, Leader, Refuses, One(report.session)),

            // The requests of operators.
            Self::Status => plain(Read, Any, Serves, Nobody),
            Self::Show(topic) => of_topic(topic),
            Self::Page(topic) => of_page(topic),
            Self::Audit(_) => plain(Admin, Any, Refuses, Nobody),
            Self::Check | Self::Progress | Self::Probe(_) => plain(Admin, Any, RefusesData, Nobody),
            Self::Blocks { .. } | Self::Fates { .. } => plain(Admin, Any, RefusesData, Nobody),
            Self::Dump(request) => of_dump(request),
            Self::Backup(request) => of_backup(request),
            Self::Restore(step) => of_restore(step),
            Self::ExpectRestore => plain(Admin, Any, RefusesData, Nobody),
            Self::Members(request) => of_members(request),
            Self::Machines(request) => of_machines(request),
            Self::Order(given) => of_storage(*given),
            Self::SetTier(tier) => order(Leader, order_text::of_tier(tier)),

            // The requests of servers.
            Self::Register { .. }
            | Self::RegisterFast { .. }
            | Self::Configured { .. }
            | Self::NoteOrder(..)
            | Self::NoteOutcome(..)
            | Self::Heartbeat(_)
            | Self::Reclaimed { .. }
            | Self::Grace { .. }
            | Self::Findings { .. }
            | Self::Report(_)
            | Self::History(HistoryRequest::Sign { .. }) => plain(Server, Leader, RefusesData, Nobody),
            Self::History(HistoryRequest::Look(_) | HistoryRequest::Published { .. })
            | Self::ReclaimList { .. }
            | Self::Replaced { .. }
            | Self::Homes { .. } => plain(Server, Any, RefusesData, Nobody),
            Self::Level => plain(Server, Any, Serves, Nobody),

            // These subjects have requests of several kinds of callers.
            Self::Rights(request) => of_rights(request),
            Self::Limits(request) => of_limits(request),
            Self::Background(request) => of_background(request),
            Self::Sites(request) => of_sites(request),

            Self::Lease(unused) | Self::Troubles(unused) => match *unused {},
        }
    }
}

fn of_update(sent: &UpdateRequest) -> RequestRow<'_> {
    let update = &sent.update;
    let need = update.describe().need;
    let sessions = if matches!(update, Update::OpenSession(_)) { Nobody } else { One(sent.session) };
    // An audit renews its mark all the time, which is no order.
    let is_order = matches!(need, Admin | Server) && !matches!(update, Update::Feed(_));
    let audit = is_order.then(|| update_text::of_update(update).into());
    RequestRow { level: update.level(), audit, ..plain(need, Leader, Refuses, sessions) }
}

/// The reply has records, which may show files that a confined key must not see.
fn of_change(change: &ChangeRequest) -> RequestRow<'_> {
    let row = of_update(&change.update);
    let need = match row.need {
        Read => WholeRead,
        Write => WholeWrite,
        WholeRead | WholeWrite | Admin | Server => row.need,
    };
    RequestRow { need, ..row }
}

fn of_query(query: &Query, reading: &Reading) -> RequestRow<'static> {
    // The map leads a caller from the tie-breaker to the other servers.
    let is_served = matches!(query, Query::Map { .. }) || *reading == Reading::Stale;
    plain(Need::of_query(query), Any, if is_served { Serves } else { Refuses }, Nobody)
}

fn of_claims(request: &ClaimsRequest) -> RequestRow<'_> {
    match request {
        ClaimsRequest::Watch(session) => plain(Read, Leader, Refuses, One(*session)),
        ClaimsRequest::Recall(_) => plain(Read, Leader, Refuses, Nobody),
        ClaimsRequest::End(claims) => plain(Write, Leader, Refuses, OfClaims(claims)),
    }
}

const fn of_delegation(request: &DelegationRequest) -> RequestRow<'_> {
    match request {
        DelegationRequest::WritesBack => plain(WholeRead, Leader, Refuses, Nobody),
        DelegationRequest::Records { session, .. } => plain(WholeWrite, Leader, Refuses, One(*session)),
    }
}

const fn of_topic(topic: &Topic) -> RequestRow<'_> {
    match topic {
        Topic::Activity | Topic::History | Topic::Files { .. } | Topic::Usage { .. } => {
            plain(WholeRead, Any, Serves, Nobody)
        }
    }
}

const fn of_page(topic: &PageTopic) -> RequestRow<'_> {
    match topic {
        PageTopic::Holdings
        | PageTopic::Trash { .. }
        | PageTopic::Snapshot { .. }
        | PageTopic::Clients
        | PageTopic::Locks { .. }
        | PageTopic::Stop { .. }
        | PageTopic::Lineage => plain(WholeRead, Any, Serves, Nobody),
        PageTopic::Consumers => plain(Admin, Any, Serves, Nobody),
    }
}

fn of_dump(request: &DumpRequest) -> RequestRow<'_> {
    match request {
        DumpRequest::Begin => order(Any, "dump as_it_is=false"),
        DumpRequest::BeginAsIs => order(Any, "dump as_it_is=true"),
        DumpRequest::Block { .. } | DumpRequest::End { .. } => plain(Admin, Any, RefusesData, Nobody),
    }
}

const fn of_backup(request: &BackupRequest) -> RequestRow<'_> {
    match request {
        // A caller's `Ended` is not forwarded, because only the server that made a dump may report its end.
        BackupRequest::Written { .. } | BackupRequest::Ended { .. } => plain(Admin, Any, RefusesData, Nobody),
    }
}

fn of_restore(step: &RestoreStep) -> RequestRow<'_> {
    match step {
        RestoreStep::Begin { dump, .. } => order(Leader, format!("restore_begin cluster={}", dump.cluster)),
        RestoreStep::Part { .. } => plain(Admin, Leader, RefusesData, Nobody),
        RestoreStep::End { .. } => order(Leader, "restore_end"),
    }
}

fn of_members(request: &MembersRequest) -> RequestRow<'_> {
    match request {
        MembersRequest::Add { node, address } => {
            order(Leader, format!("meta_add node={node} address={}", quoted(address)))
        }
        MembersRequest::Promote { node } => order(Leader, format!("meta_promote node={node}")),
        MembersRequest::Remove { node } => order(Leader, format!("meta_remove node={node}")),
        MembersRequest::Replace { old, new } => {
            order(Leader, format!("meta_replace node={old} successor={new}"))
        }
        MembersRequest::TransferLeader { from, to } => {
            order(Leader, format!("leader_transfer from={from} to={}", list(*to)))
        }
        MembersRequest::RaiseLevel => order(Leader, "upgrade"),
    }
}

fn of_machines(request: &MachineRequest) -> RequestRow<'_> {
    match request {
        MachineRequest::Reserve { address, .. } => {
            order(Leader, format!("node_reserve address={}", quoted(address)))
        }
        MachineRequest::Maintain { nodes, for_ms } => {
            order(Leader, format!("maintenance nodes={} for_ms={}", list(nodes), list(*for_ms)))
        }
        MachineRequest::Retire(drains) => order(Leader, order_text::of_drains(drains)),
    }
}

fn of_storage(given: Order) -> RequestRow<'static> {
    match given {
        Order::Drain(node, drain) => order(Leader, order_text::of_drains(&[(node, drain)])),
        Order::Keep(node) => order(Leader, format!("drain_cancel node={node}")),
        Order::Policy { replica_count, durable_min } => {
            order(Leader, format!("replicas_set {}", order_text::copies(replica_count, durable_min)))
        }
        Order::Pause(job) => order(Leader, format!("workers_pause job={}", job.name())),
        Order::Resume(job) => order(Leader, format!("workers_resume job={}", job.name())),
        Order::Limit(rate) => order(Leader, format!("workers_limit rate={rate}")),
        Order::Class(class) => order(Leader, format!("class_add class={}", quoted(class))),
        Order::Files(files @ (FilesOrder::Policy { .. } | FilesOrder::Dumping)) => {
            order(Leader, order_text::of_files(files))
        }
    }
}

fn of_rights(request: &RightsRequest) -> RequestRow<'_> {
    match request {
        RightsRequest::Tokens(session) => plain(Read, Any, RefusesData, One(*session)),
        RightsRequest::Revoked => plain(Read, Any, RefusesData, Nobody),
        RightsRequest::Signing => plain(Server, Any, RefusesData, Nobody),
        RightsRequest::Revoke(serial) => order(Leader, format!("key_revoke serial={serial}")),
        RightsRequest::Replace(_) => order(Leader, "signing_key_replace"),
    }
}

fn of_limits(request: &LimitsRequest) -> RequestRow<'_> {
    match request {
        LimitsRequest::Set(limit) => {
            let name = match &limit.key {
                LimitedKey::Key(serial) => format!("key_limit serial={serial}"),
                LimitedKey::AccessKey(id) => format!("access_key_limit id={}", quoted(id)),
            };
            order(Leader, format!("{name} bytes={} requests={}", list(limit.bytes), list(limit.requests)))
        }
        LimitsRequest::List => plain(Admin, Any, RefusesData, Nobody),
        LimitsRequest::Draw(_) => plain(Read, Leader, Refuses, Nobody),
    }
}

fn of_background(request: &BackgroundRequest) -> RequestRow<'_> {
    match request {
        BackgroundRequest::Summaries { .. } | BackgroundRequest::IsRateAuto => {
            plain(Server, Any, RefusesData, Nobody)
        }
        BackgroundRequest::SetRateAuto => order(Leader, "workers_limit rate=auto"),
        BackgroundRequest::Packing => plain(Read, Any, RefusesData, Nobody),
        BackgroundRequest::SetPacking(ms) => order(Leader, format!("packing_set after_ms={}", list(*ms))),
    }
}

fn of_sites(request: &SitesRequest) -> RequestRow<'_> {
    match request {
        SitesRequest::Map { .. } => plain(Read, Any, Serves, Nobody),
        SitesRequest::View => plain(Read, Leader, RefusesData, Nobody),
        SitesRequest::Waive(waiver) => plain(Write, Leader, Refuses, One(waiver.session)),
        // A conversion gives a waiver to the sessions of read-only keys too.
        SitesRequest::Return(waiver) => plain(Read, Leader, RefusesData, One(waiver.session)),
        SitesRequest::Order(given) => of_site_order(given),
        SitesRequest::SetWithExceptions(plan) => order(Leader, order_text::of_plan(plan).in_one_site()),
        SitesRequest::Exception(files) => order(Leader, order_text::of_files(*files).in_one_site()),
    }
}

fn of_site_order(given: &SiteOrder) -> RequestRow<'_> {
    use order_text::{place_word, site_word};

    match given {
        SiteOrder::Set(plan) => order(Leader, order_text::of_plan(plan)),
        SiteOrder::Place { nodes, place } => {
            order(Leader, format!("sites_place site={} nodes={}", place_word(*place), list(nodes)))
        }
        SiteOrder::Prefer(site) => order(Leader, format!("sites_prefer site={}", list(site.map(site_word)))),
        SiteOrder::Off => order(Leader, "sites_off"),
        SiteOrder::TakeOver(site) => order(Leader, format!("sites_take_over site={}", site_word(*site))),
        SiteOrder::GiveUp(site) => order(Leader, format!("sites_give_up site={}", site_word(*site))),
    }
}

impl Need {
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

    /// What a request to a data server needs. Its row has no other column, because a data server
    /// forwards nothing to a leader, and writes no audit log.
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
