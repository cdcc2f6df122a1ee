//! What servers read of the two sites (decision 0090). Not here: their changes (`site_steps`).

pub use crate::namespace::ops::nodes::site_for;
pub use crate::namespace::store::site_records::{is_returned_by, sites, waivers};
