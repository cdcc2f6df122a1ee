//! The types, the state machine and the messages of POHMELFS. Nothing here waits, or does any I/O.

pub mod types;

pub mod namespace;
pub mod placement;

pub mod wire;

#[cfg(any(test, feature = "testing"))]
pub mod golden;

/// Compiles the codecs of the large messages in this crate, so that all other crates reuse them.
#[used]
static SHARED_CODECS: [fn(&[u8]) -> bool; 6] = {
    use wire::message::{DataReply, DataRequest, MetaReply, MetaRequest};
    fn both<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> bool {
        types::codec::decode::<T>(bytes).is_ok_and(|value| types::codec::encode(&value).is_ok())
    }
    [
        both::<MetaRequest>,
        both::<MetaReply>,
        both::<DataRequest>,
        both::<DataReply>,
        both::<types::Update>,
        both::<wire::RpcError>,
    ]
};
