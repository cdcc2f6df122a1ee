//! Samples of tokens, and of the commands and messages about them: one of each variant.

use crate::types::{
    BlockId, GroupId, InodeId, KeySerial, RightsStep, Scope, SessionId, Signing, SigningKey, codec,
};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::rights::{RightsRequest, Trust};

const SERIAL: KeySerial = KeySerial(300);

pub(crate) fn signing() -> Signing {
    Signing { generation: 2, current: SigningKey([1; 32]), previous: Some(SigningKey([2; 32])) }
}

pub(super) fn steps() -> [RightsStep; 2] {
    [RightsStep::Revoke(SERIAL), RightsStep::Replace { after: 2, key: SigningKey([3; 32]) }]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    use RightsRequest::{Replace, Revoke, Revoked, Signing, Tokens};
    [Tokens(SessionId(300)), Revoked, Signing, Revoke(SERIAL), Replace(2)].map(MetaRequest::Rights).into()
}

pub(super) fn reply() -> MetaReply {
    MetaReply::Trust(Box::new(Trust { revoked: vec![SERIAL], generation: 2, signing: Some(signing()) }))
}

#[test]
fn golden_tokens() {
    let block = BlockId { session: SessionId(7), index: 300 };
    let scopes = [
        Scope::File(InodeId(7)),
        Scope::Session(SessionId(7)),
        Scope::Bytes { block, group: GroupId(5), from: 1, to: 300 },
    ];
    let tokens = signing().sign(SERIAL, scopes);
    let samples = tokens.iter().map(|token| (super::variant(&token.scope), codec::encode(token).unwrap()));
    super::check("token", samples.collect());
}
