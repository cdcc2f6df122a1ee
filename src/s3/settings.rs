//! Settings that must have no effect in a copy: public access and lifecycle rules (decision 0051).
//!
//! Each is an extended attribute that only root reaches: a version byte, the number and birth time of its
//! inode, and a value in the encoding of `types::codec`.
//! Holds: on any other inode, the attribute counts as absent. Not here: who may change a setting.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::amendments;
use crate::client::{Client, ClientError};
use crate::protocol::error::{Code, Result};
pub(crate) use crate::types::copies::seal;
use crate::types::object_versions::Amendment;
use crate::types::{Attr, Cred, FsError, RemoveXattr, SetXattr, XATTR_SHORT_LEN_MAX, XattrMode, codec};

pub(crate) trait Setting: Serialize + DeserializeOwned + Sync {
    /// The name of the attribute.
    const NAME: &'static str;
}

pub(crate) async fn get<S: Setting>(client: &Client, attr: &Attr) -> Result<Option<S>> {
    let bytes = match Box::pin(client.with_cred(Cred::root()).getxattr_at(attr.inode, S::NAME)).await {
        Err(ClientError::Fs(FsError::NoXattr)) => return Ok(None),
        bytes => bytes?,
    };
    let value = bytes.strip_prefix(&seal(attr)[..]).map(codec::decode).transpose();
    value.map_err(|_| Code::InternalError.because(format!("the attribute {} is damaged", S::NAME)))
}

/// Fails if the setting is too long.
pub(crate) fn encode(attr: &Attr, setting: &impl Setting) -> Result<Vec<u8>> {
    let bytes = codec::encode(setting).ok().map(|value| [seal(attr), value].concat());
    bytes.filter(|bytes| bytes.len() <= XATTR_SHORT_LEN_MAX).ok_or_else(|| {
        Code::MaxMessageLengthExceeded
            .because("a bucket keeps about 3,800 bytes of this setting: use fewer or shorter prefixes")
    })
}

/// The change that stores a setting. Only root may send it.
pub(crate) fn amendment<S: Setting>(attr: &Attr, setting: &S) -> Result<Amendment> {
    let name = S::NAME.into();
    let value = encode(attr, setting)?.into();
    Ok(Amendment::SetXattr(SetXattr { inode: attr.inode, name, value, mode: XattrMode::Any }))
}

pub(crate) async fn set<S: Setting>(client: &Client, attr: &Attr, setting: &S) -> Result<()> {
    Ok(amendments::send(&client.with_cred(Cred::root()), amendment(attr, setting)?).await?)
}

pub(crate) async fn remove<S: Setting>(client: &Client, attr: &Attr) -> Result<()> {
    let removal = Amendment::RemoveXattr(RemoveXattr { inode: attr.inode, name: S::NAME.into() });
    match amendments::send(&client.with_cred(Cred::root()), removal).await {
        Err(ClientError::Fs(FsError::NoXattr)) => Ok(()),
        removed => Ok(removed?),
    }
}
