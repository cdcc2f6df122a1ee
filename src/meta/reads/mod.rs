//! The path of a query: `linearizer` waits until this server may answer, `quorum` finds that out without the
//! leader, and `reader` reads the state.

pub(crate) mod linearizer;
pub(crate) mod quorum;
pub(crate) mod reader;
