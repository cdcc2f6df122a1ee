//! Samples of the limits of keys, and of the messages about them: one of each variant.

use std::num::NonZeroU64;

use bytes::Bytes;

use crate::types::KeySerial;
use crate::types::limits::{KeyLimit, LimitedKey, RateUnit};
use crate::wire::limits::{Draw, Drawn, LimitsRequest};
use crate::wire::message::{MetaReply, MetaRequest};

pub(crate) fn limits() -> [KeyLimit; 2] {
    [
        KeyLimit { key: LimitedKey::Key(KeySerial(300)), bytes: NonZeroU64::new(1 << 20), requests: None },
        KeyLimit { key: LimitedKey::AccessKey("i".into()), bytes: None, requests: NonZeroU64::new(300) },
    ]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let [limit, _] = limits();
    let draw = |unit| Draw { key: LimitedKey::Key(KeySerial(300)), unit, wish: 300, is_for_older: true };
    let draws = RateUnit::ALL.map(draw).map(LimitsRequest::Draw);
    [LimitsRequest::Set(limit), LimitsRequest::List]
        .into_iter()
        .chain(draws)
        .map(MetaRequest::Limits)
        .collect()
}

pub(super) fn replies() -> Vec<MetaReply> {
    vec![
        MetaReply::Limits(limits().into()),
        MetaReply::Drawn(Drawn::After { amount: 300, wait_ms: 7 }),
        MetaReply::Drawn(Drawn::Waived),
        MetaReply::Drawn(Drawn::Unlimited),
        MetaReply::Limited { limits: limits().into(), reply: Bytes::from_static(b"reply") },
    ]
}
