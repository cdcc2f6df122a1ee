//! Recognises clusters at lower format levels that answer with an errno instead of a refusal.
//!
//! Not here: the state that an older mount hands over, which is converted where it is decoded.

use crate::client::ClientError;
use crate::net::Capabilities;
use crate::types::FsError;

/// True if a call that the kernel has allowed should be repeated as root. Below format level 3, the cluster
/// does not rely on the checks of the kernel.
pub(crate) fn may_ignore_vouching(error: &ClientError) -> bool {
    matches!(error.fs(), Some(FsError::Denied | FsError::NotOwner))
}

/// True if a name should be removed again without its remover, which the trash records from level 5 on.
pub(crate) fn takes_no_remover(error: &ClientError) -> bool {
    Capabilities::is_lacking(error) || error.fs() == Some(FsError::Unsupported)
}
