//! Substitutes for the requests that older servers, or clusters at a lower format level, do not have.
//!
//! A call first sends its ordinary request. It comes here only if `Capabilities` finds that the servers lack
//! that request. A call whose substitute is an empty answer gives that answer itself.
//!
//! | file | substitutes |
//! |---|---|
//! | `audits` | pages of an audit without effects |
//! | `queries` | older queries that tell a part of the answer |
//! | `replace` | new contents for a file in several steps |

pub(crate) mod audits;
mod queries;
mod replace;
