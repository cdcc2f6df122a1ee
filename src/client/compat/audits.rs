//! The answers of metadata servers of release 0.6 to an audit.

use crate::types::feed::{AuditPage, FeedAnswer};

/// Their entries have no effects.
pub(crate) fn as_page(answer: FeedAnswer) -> FeedAnswer {
    let FeedAnswer::Audited { entries, next, has_more } = answer else { return answer };
    let entries = entries.into_iter().map(|entry| (entry, Vec::new())).collect();
    FeedAnswer::AuditPage(AuditPage { entries, has_more, ..AuditPage::empty(next) })
}
