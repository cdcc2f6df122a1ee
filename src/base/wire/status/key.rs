//! A key in the status of a server.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A key that a server or one of its callers uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct KeyStatus {
    /// Its name.
    pub name: String,
    /// `server`, `admin` or `client`.
    pub role: String,
    /// When it expires: seconds since 1970.
    pub expires: i64,
}
