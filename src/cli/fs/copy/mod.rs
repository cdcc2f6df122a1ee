//! What `put` and `get` share: they compare two trees, and then change what differs (decision 0081).
//!
//! ```text
//! survey: lists both trees, changes nothing --> plan: sorted, on disk if long --> work --> report
//! ```
//!
//! Holds: the memory does not grow with the trees. Not here: writing one file (`put`, `get`).

pub mod cluster_tree;
pub mod flags;
pub mod job;
pub mod leftovers;
pub mod local_tree;
mod plan;
pub mod report;
pub mod reserved;
mod same_bytes;
pub mod side;
mod spool;
mod survey;
mod up_to_date;
mod work;

use self::job::{Copier, CopyJob};
use self::side::Stat;
use crate::client::ClientError;

/// Copies the roots of the source, which have the attributes `roots`. An error ends the whole copy; failures
/// of single names are in the report.
pub async fn run(job: &CopyJob<'_, impl Copier>, roots: Vec<Stat>) -> Result<(), ClientError> {
    let plan = Box::pin(survey::survey(job, roots)).await?;
    Box::pin(work::carry_out(job, &plan)).await
}
