//! *Long edits*: atomic changes of more extents than one command may touch. They use an intent log, which is
//! applied lazily (decision 0072).
//!
//! A hole or a collapse may touch millions of extents, and one command for all of them would stall every
//! other update. Operations hand each change of contents to `apply`, which makes a small change at once, and
//! a large one in three phases:
//!
//! 1. The update is deferred until the bytes that it replaces are counted, because quotas need that number.
//! 2. One command commits the change. It stores the remaining work as *tasks*.
//! 3. The leader carries out the tasks in short steps. Meanwhile, [`Edited`] shows readers the final extents.
//!
//! ```text
//!   update, deferred ──> update, deferred ──> update, answered ──> step ──> step ──> step
//!   └─ counts the bytes that it replaces ─┘   the commit           └─ rewrite the records ─┘
//!      readers see the old contents           readers see the new contents
//! ```
//!
//! Holds: from the commit on, the attributes, the sums and all that [`Edited`] shows are final. The reference
//! counts of blocks are exact after each command. From the first count to the last step the file is *locked*:
//! it is not delegated, and no other command changes or copies its extents, except through `overtake`.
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

pub(super) use change::ExtentChange;
pub(super) use commit::apply;
pub(super) use locks::{admit, admit_snapshot, is_locked};
#[cfg(any(test, feature = "testing"))]
pub use records::lower_bounds;
pub(super) use steps::step;
pub use steps::{Phase, in_progress};
pub(super) use verify::verify;
pub use view::Edited;
