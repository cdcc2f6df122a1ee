//! Changes of more extents than one command may touch: *long edits* (decision 0072).
//!
//! ```text
//!   update, deferred ──> update, deferred ──> update, answered ──> step ──> step ──> step
//!   └─ counts the bytes that it replaces ─┘   the commit           └─ rewrite the records ─┘
//!      readers see the old contents           readers see the new contents
//! ```
//!
//! Operations hand each change of contents to `apply`. Nearly all are small, and are done at once.
//! Holds: from the commit on, attributes, sums and all that [`Edited`] shows are final, and the references of
//! blocks are exact after each command. From the first count to the last step the file is *locked*: no
//! delegation takes it, and no other command changes or copies its extents, except through `overtake`.
//!
//! Reading order: `records`, `change`, `count`, `commit`, `steps`, `view`, `overtake`, `locks`, `verify`.

mod change;
mod commit;
mod count;
mod locks;
mod overtake;
pub(super) mod records;
mod steps;
#[cfg(test)]
mod tests;
mod verify;
mod view;

pub(super) use change::Change;
pub(super) use commit::apply;
pub(super) use locks::{admit, admit_snapshot, is_locked};
#[cfg(any(test, feature = "testing"))]
pub use records::lower_bounds;
pub(super) use steps::step;
pub use steps::{Phase, in_progress};
pub(super) use verify::verify;
pub use view::Edited;
