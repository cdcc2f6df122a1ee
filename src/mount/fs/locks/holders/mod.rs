//! Which processes hold a lock.
//!
//! A record lock is held by its process, and a `flock` or an OFD lock by whoever has its open file. A child
//! that a holder has started under the lock is an *heir*: it holds the lock too, and so do its descendants.
//!
//! FUSE reports neither forks nor passed descriptors, but it reports each close, also at an exit or exec. So
//! a process that has ever had an open file either has sent a FLUSH for it, or still shows it in `/proc`.
//! That lets the mount put the search off: a change gets an open verdict, which a FLUSH of its process
//! decides, or else a look into `/proc` once the session is in doubt. (Decision 0065.)
//!
//! Reading order: `proc`, `family`, `evidence`, `matching`, `tracer`.

pub(super) mod evidence;
mod family;
mod matching;
mod proc;
pub(super) mod tracer;
