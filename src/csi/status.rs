//! Why a call failed. Kubernetes decides by the code whether it repeats a call, and shows the message.

use crate::client::ClientError;
use crate::types::FsError;

/// The status codes of gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    InvalidArgument = 3,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
}

#[derive(Debug)]
pub struct Status {
    pub code: Code,
    pub message: String,
}

impl Code {
    pub fn because(self, message: impl ToString) -> Status {
        Status { code: self, message: message.to_string() }
    }
}

impl From<ClientError> for Status {
    fn from(error: ClientError) -> Self {
        let code = match error.fs() {
            _ if error.is_about_key() => Code::PermissionDenied,
            _ if error.is_refusal() => Code::FailedPrecondition,
            Some(FsError::NotFound) => Code::NotFound,
            Some(FsError::Denied | FsError::NotOwner) => Code::PermissionDenied,
            Some(FsError::NoSpace | FsError::Quota | FsError::TooManyLinks) => Code::ResourceExhausted,
            Some(FsError::Busy | FsError::NotDir) => Code::FailedPrecondition,
            // The call may have taken effect. With this code, Kubernetes asks until it knows.
            _ => Code::Unavailable,
        };
        code.because(error)
    }
}
