//! What all kinds of target tell: their nights, and their failures.

use std::io::{self, ErrorKind};
use std::path::Path;

use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::cli::Failure;
use crate::client::ClientError;
use crate::client::backup::Origin;
use crate::meta::calendar;
use crate::types::backup_targets::NIGHT_PREFIX;
use crate::types::{InodeId, Timestamp};

const NAME_TIME: &str = "%Y-%m-%d-%H%M%S-";

/// The name of a night. The tag stands for one pair of source and target.
pub(super) fn name(at: Timestamp, tag: u32) -> String {
    format!("{NIGHT_PREFIX}{}{tag:08x}", calendar::utc(at).strftime(NAME_TIME))
}

/// The time in a name, which is from the clock of the command.
pub(super) fn time_of(name: &str) -> Option<Timestamp> {
    let (fields, _) = BrokenDownTime::parse_prefix(NAME_TIME, name.strip_prefix(NIGHT_PREFIX)?).ok()?;
    let time = Offset::UTC.to_timestamp(fields.to_datetime().ok()?).ok()?;
    time.as_nanosecond().try_into().ok().map(Timestamp)
}

/// What a target has.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct TargetSurvey {
    /// The same by whichever way the target is reached.
    pub(super) identity: String,
    /// In a cluster: its id, and the directories from the target up.
    pub(super) above: Option<(u128, Vec<InodeId>)>,
    /// The oldest first.
    pub(super) nights: Vec<Night>,
    /// True for a target in a cluster. Unless it says so, a source of release 0.7 logs in for each request.
    #[serde(skip_deserializing)]
    pub(super) takes_more: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Night {
    pub(super) origin: Origin,
    /// False for what the target's cluster may have taken itself.
    pub(super) is_received: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cli::backup) struct BackupFault {
    pub(in crate::cli::backup) message: String,
    /// The same stream would fail again, but that of a newer snapshot may not.
    pub(in crate::cli::backup) is_refusal: bool,
    /// A disk or a quota is full.
    #[serde(default)]
    pub(in crate::cli::backup) lacks_room: bool,
}

impl BackupFault {
    pub(in crate::cli::backup) fn new(message: impl ToString) -> Self {
        Self { message: message.to_string(), is_refusal: false, lacks_room: false }
    }

    pub(super) fn at(path: &Path, error: io::Error) -> Self {
        ClientError::from(error).at(path).into()
    }

    /// For a sender, invalid data is a tree that no stream can carry. For a receiver it is a broken line.
    pub(super) fn of_sender(error: ClientError) -> Self {
        let is_invalid = error.kind() == ErrorKind::InvalidData;
        let fault = Self::from(error);
        Self { is_refusal: fault.is_refusal || is_invalid, ..fault }
    }
}

pub(super) fn is_full(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
}

impl From<ClientError> for BackupFault {
    fn from(error: ClientError) -> Self {
        let is_refused = matches!(
            error.kind(),
            ErrorKind::PermissionDenied
                | ErrorKind::InvalidInput
                | ErrorKind::NotFound
                | ErrorKind::TooManyLinks
        );
        let lacks_room = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        Self {
            lacks_room,
            is_refusal: is_full(&error) || (is_refused && !error.is_about_key()),
            ..Self::new(error)
        }
    }
}

impl From<BackupFault> for Failure {
    fn from(fault: BackupFault) -> Self {
        Self::new(fault.message)
    }
}
