//! S3 on the wire. Nothing here asks the cluster.

pub(crate) mod acl;
pub(crate) mod body;
pub(crate) mod bucket_policy;
pub(crate) mod checksum;
pub(crate) mod chunks;
pub(crate) mod conditions;
pub(crate) mod dates;
pub(crate) mod error;
pub(crate) mod form;
pub(crate) mod form_policy;
pub(crate) mod hashing;
pub(crate) mod header_case;
pub(crate) mod lifecycle;
pub(crate) mod lock;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod signature;
pub(crate) mod signature_v2;
pub(crate) mod version_id;
pub(crate) mod xml;
