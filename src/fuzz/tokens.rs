//! Decoders of requests with tokens, and of the tokens in replies. Holds: a token from the input passes
//! verification only if it equals one that was really signed.

use super::wire::{again, encoded};
use crate::types::{BlockId, GroupId, InodeId, KeySerial, Scope, SessionId, Signing, SigningKey, Token};
use crate::wire::message::{DataRequest, MetaRequest};
use crate::wire::rights::{RightsRequest, detach};

const KEY: KeySerial = KeySerial(9);
const BLOCK: BlockId = BlockId { session: SessionId(4), index: 2 };
const SIGNING: Signing =
    Signing { generation: 2, current: SigningKey([1; 32]), previous: Some(SigningKey([2; 32])) };

fn signed() -> Vec<Token> {
    let bytes = Scope::Bytes { block: BLOCK, group: GroupId(5), from: 1, to: 300 };
    SIGNING.sign(KEY, [Scope::File(InodeId(4)), Scope::Session(BLOCK.session), bytes])
}

pub(super) fn tokens(input: &[u8]) {
    let of_meta = detach::<MetaRequest>(input).ok().map(|(_, tokens)| tokens);
    let of_data = detach::<DataRequest>(input).ok().map(|(_, tokens)| tokens);
    let signed = signed();
    for token in [of_meta, of_data, again::<Vec<Token>>(input)].iter().flatten().flatten() {
        assert_eq!(SIGNING.verifies(KEY, token), signed.contains(token), "{token:?}");
        assert!(!SIGNING.verifies(KeySerial(10), token), "{token:?} counts for another key");
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let meta = encoded([(MetaRequest::Rights(RightsRequest::Tokens(BLOCK.session)), signed())]);
    let data = encoded([(DataRequest::Stat { id: BLOCK }, signed())]);
    [meta, data, encoded([signed()])].concat()
}
