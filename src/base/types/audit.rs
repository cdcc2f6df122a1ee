//! Who has made a change, and what an audit tells beside the changes of files (decision 0093).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::objects::Note;
use super::{KeySerial, Level, Timestamp};

/// The longest description of an order or a setting, in bytes.
pub const DETAIL_LEN_MAX: usize = 1024;

/// For whom an S3 gateway acts, by its own word. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    /// A request from `address`, signed with the access key that has this name, id and user.
    Request { name: String, id: String, uid: u32, address: String },
    /// A lifecycle rule.
    Lifecycle,
}

/// Where a request has come from, as the server that received it has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditOrigin {
    /// The serial and the name in the caller's certificate.
    pub key: Option<(KeySerial, String)>,
    pub address: String,
    /// The caller's own word for its program and its host.
    pub label: String,
    pub via: Option<Via>,
}

impl AuditOrigin {
    /// Far more than a label, two addresses and the names of two keys take.
    pub const LEN_MAX: usize = 2048;

    /// The bytes of its texts.
    #[must_use]
    pub fn weight(&self) -> usize {
        let via = match &self.via {
            Some(Via::Request { name, id, address, .. }) => name.len() + id.len() + address.len(),
            Some(Via::Lifecycle) | None => 0,
        };
        via + self.key.as_ref().map_or(0, |(_, name)| name.len()) + self.address.len() + self.label.len()
    }
}

/// The author of a change. Either part may be unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    pub uid: Option<u32>,
    pub origin: Option<Arc<AuditOrigin>>,
}

/// An actor, with the time of the command.
pub type Stamp = (Timestamp, Actor);

/// New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeedKind {
    Order,
    /// The attributes of the watched directory itself have changed.
    TopChanged,
    TagsSet,
    BucketSet,
    VersionAdded,
    MarkerAdded,
    VersionDeleted,
    RetentionSet,
    HoldSet,
    OrderEnded,
    /// An object has got or lost the ACL `public-read`.
    AclSet,
}

impl DeedKind {
    /// The name of the event in the log.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Order => "order",
            Self::TopChanged => "changed",
            Self::TagsSet => "tags_set",
            Self::BucketSet => "bucket_set",
            Self::VersionAdded => "version_added",
            Self::MarkerAdded => "marker_added",
            Self::VersionDeleted => "version_deleted",
            Self::RetentionSet => "retention_set",
            Self::HoldSet => "hold_set",
            Self::OrderEnded => "order_ended",
            Self::AclSet => "acl_set",
        }
    }
}

/// A change that only an audit reports, because no name below the watched directory shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deed {
    pub kind: DeedKind,
    /// The path from the watched directory. Only an order may have none.
    pub path: Option<Bytes>,
    /// The id of a version, as S3 shows it.
    pub version: Option<String>,
    pub detail: String,
}

impl Deed {
    #[must_use]
    pub const fn new(kind: DeedKind, detail: String) -> Self {
        Self { kind, path: None, version: None, detail }
    }

    /// The bytes of its texts.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.path.as_ref().map_or(0, Bytes::len)
            + self.version.as_ref().map_or(0, String::len)
            + self.detail.len()
    }
}

/// A command that changes no record. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditStep {
    /// The origin of the next command, which is in the same log entry.
    Origin(Arc<AuditOrigin>),
    /// A server has received an order that is no update.
    Order(Arc<AuditOrigin>, String),
    /// That server has got the answer to the order.
    OrderEnded(Arc<AuditOrigin>, String, OrderOutcome),
}

impl AuditStep {
    pub(crate) const fn level(&self) -> Level {
        match self {
            Self::Origin(_) | Self::Order(..) => Level::AUDIT,
            Self::OrderEnded(..) => Level::AUDIT_OUTCOMES,
        }
    }
}

/// Whether an order has taken effect. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderOutcome {
    /// A server has the order, and no answer yet.
    Received,
    Done,
    /// There was nothing to change.
    Unchanged,
    Refused(String),
    /// The order may have taken effect despite this error.
    Unknown(String),
}

impl OrderOutcome {
    /// Its name in the log.
    #[must_use]
    pub const fn word(&self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::Done => "done",
            Self::Unchanged => "unchanged",
            Self::Refused(_) => "refused",
            Self::Unknown(_) => "unknown",
        }
    }

    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Received | Self::Done | Self::Unchanged => None,
            Self::Refused(reason) | Self::Unknown(reason) => Some(reason),
        }
    }
}

/// One result of an audited change. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    Mode(u32),
    Owner(u32),
    Group(u32),
    Size(u64),
    AccessTime(Timestamp),
    ModificationTime(Timestamp),
    /// The name and the new value of an extended attribute.
    Attribute(Box<(Bytes, AttributeValue)>),
    /// The new tags or CORS rules, as gateways encode them.
    Note(Note, Bytes),
    /// Whether an object has the ACL `public-read`.
    Public(bool),
    /// The name has come back from the trash.
    Restored,
    Outcome(OrderOutcome),
}

/// New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttributeValue {
    Removed,
    Bytes(Bytes),
    /// The length of a value that stays out of the log.
    Withheld(u64),
}

impl Effect {
    /// About its bytes of memory.
    #[must_use]
    pub fn weight(&self) -> usize {
        let held_len = match self {
            Self::Attribute(attribute) => {
                let (name, value) = &**attribute;
                let value_len = if let AttributeValue::Bytes(bytes) = value { bytes.len() } else { 0 };
                size_of_val(&**attribute) + name.len() + value_len
            }
            Self::Note(_, bytes) => bytes.len(),
            Self::Outcome(outcome) => outcome.reason().map_or(0, str::len),
            _ => 0,
        };
        size_of::<Self>() + held_len
    }
}
