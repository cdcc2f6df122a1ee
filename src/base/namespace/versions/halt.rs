//! Why an update of versions ends early.

use crate::namespace::ViewError;
use crate::namespace::txn::Stop;
use crate::types::FsError;
use crate::types::object_versions::Refusal;

#[derive(Debug)]
pub(super) enum Halt {
    Stop(Stop),
    Refused(Refusal),
}

/// Result of a part of an update. After an error, all that the update has written is taken back.
pub(super) type Ruled<T> = Result<T, Halt>;

impl From<Refusal> for Halt {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

impl From<FsError> for Halt {
    fn from(error: FsError) -> Self {
        Self::Stop(error.into())
    }
}

impl From<ViewError> for Halt {
    fn from(error: ViewError) -> Self {
        Self::Stop(error.into())
    }
}
