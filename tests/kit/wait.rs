//! Waits for conditions.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The default limit for a wait. Even on a slow and busy machine, a step takes this long only if something is
/// broken.
pub const LONG: Duration = Duration::from_secs(90);

/// Repeats `probe` until it returns `Ok`.
///
/// # Panics
/// If `probe` has not succeeded within [`LONG`]. The message names `what` and the last error.
pub async fn until<T>(what: &str, probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    until_within(LONG, what, probe).await
}

/// As [`until`], with another limit.
pub async fn until_within<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let began = Instant::now();
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(why) if began.elapsed() > limit => panic!("waited {limit:?} for {what}: {why}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Stops a process. SIGSTOP goes to one thread, and the others go on until that thread has run. The wait is
/// bounded, because that thread may be blocked in the kernel.
pub(crate) fn pause(pid: Pid) {
    kill_process(pid, Signal::STOP).unwrap();
    let began = Instant::now();
    let path = format!("/proc/{}/status", pid.as_raw_nonzero());
    while began.elapsed() < Duration::from_secs(1)
        && std::fs::read_to_string(&path).is_ok_and(|status| !status.contains("State:\tT"))
    {
        std::thread::sleep(Duration::from_millis(1));
    }
}
