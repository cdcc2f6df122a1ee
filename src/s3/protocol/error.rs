//! The errors of S3, and which of them stands for an error of the cluster.

use std::fmt;

use crate::client::ClientError;
use crate::types::FsError;
use crate::types::object_versions::Refusal;

pub(crate) type Result<T> = std::result::Result<T, Error>;

macro_rules! codes {
    ($($status:literal: $($code:ident)*;)*) => {
        /// An error code, spelled as in S3.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Code { $($($code,)*)* }

        impl Code {
            pub(crate) const fn status(self) -> u16 {
                match self { $($(Self::$code)|* => $status,)* }
            }
        }
    };
}

codes! {
    400: AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest EntityTooLarge
        EntityTooSmall IllegalVersioningConfigurationException IncompleteBody InvalidArgument
        InvalidBucketName InvalidDigest InvalidPart InvalidPartOrder InvalidPolicyDocument InvalidRequest
        InvalidRetentionPeriod InvalidTag InvalidURI KeyTooLongError MalformedPOSTRequest MalformedPolicy
        MalformedTrailerError MalformedXML MaxMessageLengthExceeded MaxPostPreDataLengthExceededError
        MetadataTooLarge RequestTimeout XAmzContentSHA256Mismatch;
    403: AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed
        SignatureDoesNotMatch;
    404: NoSuchBucket NoSuchBucketPolicy NoSuchCORSConfiguration NoSuchKey NoSuchLifecycleConfiguration
        NoSuchObjectLockConfiguration NoSuchTagSet NoSuchUpload NoSuchVersion
        ObjectLockConfigurationNotFoundError;
    405: MethodNotAllowed;
    409: BucketAlreadyExists BucketAlreadyOwnedByYou BucketNotEmpty ConditionalRequestConflict
        InvalidBucketState KeyConflict;
    411: MissingContentLength;
    412: PreconditionFailed;
    416: InvalidRange;
    500: InternalError;
    501: NotImplemented;
    503: ServiceUnavailable SlowDown;
    507: InsufficientStorage;
}

impl Code {
    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        Error { code: self, message: message.into(), missed: None, headers: Vec::new() }
    }

    /// This error, unless `holds`.
    pub(crate) fn unless(self, holds: bool, message: &str) -> Result<()> {
        if holds { Ok(()) } else { Err(self.because(message)) }
    }
}

#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// A range that misses its object, and the size of the object.
    pub(crate) missed: Option<Box<(String, u64)>>,
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Error {
    /// Adds a header to the answer.
    pub(crate) fn with(mut self, name: &'static str, value: impl fmt::Display) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(crate) fn not_offered(what: impl fmt::Display) -> Self {
        Code::NotImplemented.because(format!("this gateway does not offer {what}"))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)
    }
}

impl std::error::Error for Error {}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let code = match error {
            // The reader of a request's body has failed.
            ClientError::Io(inner) if inner.kind() == std::io::ErrorKind::Other => {
                return inner
                    .downcast()
                    .unwrap_or_else(|other| Code::InternalError.because(other.to_string()));
            }
            ClientError::Fs(refusal) => return refusal.into(),
            ClientError::BlockLost { .. } | ClientError::Protocol(_) => Code::InternalError,
            _ if error.is_sealed_by_mirror() => {
                return Code::AccessDenied
                    .because("this is the read-only side of a mirror: write to its source");
            }
            // The key lies in a bucket with versions, which the request has not named as its bucket.
            _ if error.is_sealed() => {
                return Code::AccessDenied.because(
                    "this object lies in another bucket, which keeps versions: change it through that \
                     bucket, with an access key whose --path is the directory right above it. \
                     `pohmelfs versioning list` shows the bucket's path",
                );
            }
            _ if matches!(error.fs(), Some(FsError::NotOwner)) => Code::AccessDenied,
            _ => Code::ServiceUnavailable,
        };
        code.because(error.to_string())
    }
}

impl From<FsError> for Error {
    fn from(error: FsError) -> Self {
        let code = match error {
            FsError::Denied | FsError::NotOwner => Code::AccessDenied,
            FsError::IsDir | FsError::NotDir | FsError::Exists => {
                return Code::KeyConflict.because(
                    "a file, directory or symlink is in the way: the keys `a` and `a/b` cannot both exist",
                );
            }
            FsError::Quota => Code::QuotaExceeded,
            FsError::NoSpace | FsError::NoGroup => Code::InsufficientStorage,
            FsError::XattrTooBig => Code::MetadataTooLarge,
            FsError::TooBig => Code::EntityTooLarge,
            FsError::Busy | FsError::NotFound | FsError::Stale => {
                return Code::SlowDown.because("others have changed the object meanwhile: try again");
            }
            _ => Code::InternalError,
        };
        code.because(error.to_string())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal {
            Refusal::NotVersioned | Refusal::LockNeedsVersioning => Code::InvalidBucketState,
            Refusal::NoSuchKey => Code::NoSuchKey,
            Refusal::NoSuchVersion => Code::NoSuchVersion,
            Refusal::IsMarker => Code::MethodNotAllowed,
            Refusal::NoObjectLock => Code::InvalidRequest,
            Refusal::Locked | Refusal::WeakerDefault => Code::AccessDenied,
            Refusal::PastDate => Code::InvalidArgument,
            Refusal::BadPeriod | Refusal::OverLimit(_) => Code::InvalidRetentionPeriod,
            Refusal::Collision => Code::KeyConflict,
        };
        code.because(refusal.to_string())
    }
}
