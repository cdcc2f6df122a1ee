//! Notices when the whole machine stalls: a virtual machine that is paused, or one without enough processor
//! time.
//!
//! During a stall, deadlines pass although no server could answer, so failed calls prove nothing. Lost or
//! doubled files are never excused.

use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time between two looks at the clock.
const TICK: Duration = Duration::from_millis(100);
/// A stall of this length excuses failed calls: sessions may end and deadlines may pass during it. It is
/// about half the ttl of a session.
const EXCUSE: Duration = Duration::from_secs(7);

static LONGEST_MS: AtomicU64 = AtomicU64::new(0);
static WATCH: Once = Once::new();

/// Starts the thread that measures stalls. Only the first call in a process has an effect.
pub fn watch() {
    WATCH.call_once(|| {
        std::thread::spawn(|| {
            let mut last = Instant::now();
            loop {
                std::thread::sleep(TICK);
                let gap = last.elapsed().saturating_sub(TICK);
                LONGEST_MS.fetch_max(u64::try_from(gap.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
                last = Instant::now();
            }
        });
    });
}

/// The longest stall of this process, if it is long enough to excuse failed calls.
pub fn excuse() -> Option<Duration> {
    let longest = Duration::from_millis(LONGEST_MS.load(Ordering::Relaxed));
    (longest >= EXCUSE).then_some(longest)
}
