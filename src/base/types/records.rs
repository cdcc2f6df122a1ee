//! Stored records of the namespace, as a server hands them to a client that answers questions by itself.
//!
//! `namespace::Recorder` notes the records while a question is answered, and `namespace::Partial` keeps them.
//! Keys and values are opaque here: their layout belongs to `namespace`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// All records from which the answer to a question was computed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    /// Records looked up by key. No value: there is no such record.
    pub single: Vec<(Bytes, Option<Bytes>)>,
    /// Ranges of keys that were read whole.
    pub ranges: Vec<RecordRange>,
}

/// All records of a half-open range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordRange {
    /// The first key of the range.
    pub from: Bytes,
    /// The first key after the range.
    pub to: Bytes,
    /// Key and value of each record, in the order of the keys.
    pub records: Vec<(Bytes, Bytes)>,
}
