//! The one verdict on what survives a loss (decision 0100).
//!
//! The status, `cluster sites wait`, `cluster maintenance` and the choice of the site that wins a cut all ask
//! the [`Judge`]. It applies the loss to the current facts, and calls the functions that the cluster would
//! run then. Holds: there is no clock or socket in here. Not here: where the facts come from, and the words
//! for an operator (`status/risks`).

mod fitness;
mod judge;
mod write_path;

pub(crate) use fitness::SiteFitness;
pub(crate) use judge::{Facts, Harm, Judge, Obstacle, RiskCause, Sightings};
pub(crate) use write_path::{Nodes, WritePath};
