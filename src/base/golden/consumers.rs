//! Samples of the messages about the busiest consumers: one of each variant.

use crate::types::SessionId;
use crate::types::consumers::{ConsumerCounts, ConsumerName, ConsumerReport};
use crate::wire::PageTopic;
use crate::wire::message::MetaRequest;

pub(super) fn requests() -> Vec<MetaRequest> {
    let counts = ConsumerCounts { calls: 300, read_bytes: 1, write_bytes: 2 };
    let names = [
        ConsumerName::User { uid: 300, program: Some(b"p\xff".to_vec()) },
        ConsumerName::AccessKey(b"k".to_vec()),
        ConsumerName::Anonymous,
        ConsumerName::Others,
    ];
    let rows = names.map(|name| (name, counts)).into();
    let report = ConsumerReport { session: SessionId(300), host: b"h".to_vec(), span_ms: 1000, rows };
    vec![MetaRequest::Consumers(report), MetaRequest::Page(PageTopic::Consumers)]
}
