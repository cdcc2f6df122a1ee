//! Version ids in requests and answers.

use super::error::{Code, Result};
use crate::types::object_versions::VersionId;

pub(crate) const HEADER: &str = "x-amz-version-id";
pub(crate) const MARKER_HEADER: &str = "x-amz-delete-marker";

pub(crate) fn parse(text: &str) -> Result<VersionId> {
    text.parse::<VersionId>().map_err(|why| Code::InvalidArgument.because(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_id_names_no_version() {
        for id in [VersionId::Null, VersionId::Number(1), VersionId::Number(u64::MAX)] {
            assert_eq!(parse(&id.to_string()).unwrap(), id);
        }
        let one = VersionId::Number(1).to_string();
        for wrong in ["", "1", "nul", &one[1..], &one.replacen('0', "+", 1), &"f".repeat(32)] {
            assert_eq!(parse(wrong).unwrap_err().code, Code::InvalidArgument, "{wrong}");
        }
    }
}
