//! Why an update ends early whose reply can name a refusal.

use super::ViewError;
use super::txn::{Step, Stop};
use crate::types::FsError;
use crate::types::mirrors::MirrorRefusal;
use crate::types::object_versions::Refusal;

#[derive(Debug)]
pub(super) enum Halt<R> {
    Stop(Stop),
    Refused(R),
}

/// Result of a part of an update. Unless another type is given, that is an update of versions.
pub(super) type Ruled<T, R = Refusal> = Result<T, Halt<R>>;

/// Tells the ruling for the reply, which may be a refusal, from an error of the update.
pub(super) fn ruling<T, R>(ruled: Ruled<T, R>) -> Step<Result<T, R>> {
    match ruled {
        Ok(outcome) => Ok(Ok(outcome)),
        Err(Halt::Refused(refusal)) => Ok(Err(refusal)),
        Err(Halt::Stop(stop)) => Err(stop),
    }
}

impl From<Refusal> for Halt<Refusal> {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<MirrorRefusal> for Halt<MirrorRefusal> {
    fn from(refusal: MirrorRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl<R> From<Stop> for Halt<R> {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

impl<R> From<FsError> for Halt<R> {
    fn from(error: FsError) -> Self {
        Self::Stop(error.into())
    }
}

impl<R> From<ViewError> for Halt<R> {
    fn from(error: ViewError) -> Self {
        Self::Stop(error.into())
    }
}
