//! Progress of commands: one line on standard error, with rate and time left, within 80 columns.
//!
//! Holds: nothing is drawn unless standard error is a terminal and the command has run for a second; a line
//! disappears when its bar is dropped; messages never mix with that line.

use std::fmt::Write;
use std::io::{self, IsTerminal};
use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{HumanCount, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};

use crate::client::{BlockReader, BlockWriter};
use crate::runtime::{self, Buffer};

/// A command that takes less time than this shows no progress: the line would only flicker.
const QUIET: Duration = Duration::from_secs(1);
/// A line is drawn this often even if nothing moves, so that a stall shows as a falling rate.
const TICK: Duration = Duration::from_millis(200);

static LINES: LazyLock<MultiProgress> =
    LazyLock::new(|| MultiProgress::with_draw_target(ProgressDrawTarget::hidden()));

/// Runs a command and shows its bars.
pub(super) async fn showing<T>(command: impl Future<Output = T>) -> T {
    // The timer that reveals the bars needs a task of its own. Some commands read files without ever
    // yielding, so a timer in the command's task would never fire.
    let _reveal = runtime::spawn("show progress", async {
        runtime::sleep(QUIET).await;
        LINES.set_draw_target(ProgressDrawTarget::stderr());
    });
    command.await
}

/// True if standard error is a terminal, so that a person is probably watching the progress bars.
pub(super) fn is_watched() -> bool {
    io::stderr().is_terminal()
}

/// Takes the bars off the screen while `print` runs.
pub(super) fn aside<T>(print: impl FnOnce() -> T) -> T {
    LINES.suspend(print)
}

/// Standard error, for a log whose lines must not mix with the bars.
pub(super) struct Stderr;

impl io::Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if is_watched() {
            return aside(|| io::stderr().write(bytes));
        }
        // A pipe may stay full for long, so hold no lock that others need to print.
        Ok(rustix::io::write(io::stderr(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// A bar that counts bytes. Without a total it shows the time so far instead of the time left.
pub(super) fn bytes(total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => {
            "{wide_bar} {binary_bytes:>11} of {binary_total_bytes} {binary_bytes_per_sec:>13} {left:>13}"
        }
        None => "{spinner} {binary_bytes} {binary_bytes_per_sec:>13}  {elapsed} so far",
    };
    bar(total, template)
}

/// Like [`bytes`], but the bar counts other things. `what` names them, for example "blocks".
pub(super) fn things(total: Option<u64>, what: &'static str) -> ProgressBar {
    let template = match total {
        Some(_) => "{wide_bar} {human_pos} of {human_len} {prefix} {rate:>10} {left:>13}",
        None => "{spinner} {human_pos} {prefix} {rate:>10}  {elapsed} so far",
    };
    bar(total, template).with_prefix(what)
}

/// A bar for work whose length is known beforehand. Its message names the current step.
pub(super) fn timed(length: Duration) -> ProgressBar {
    let total = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
    bar(Some(total), "{spinner} {msg:32} {planned_left:>13}")
}

/// Shows `what` and the time so far while `work` runs. Use it when a server reports only the end of the work.
pub(super) async fn waiting<T>(what: &'static str, work: impl Future<Output = T>) -> T {
    let _line = bar(None, "{spinner} {prefix}  {elapsed} so far").with_prefix(what);
    work.await
}

/// Shows `what`, and the bytes that a server has gone through for it.
pub(super) fn working(what: &'static str) -> ProgressBar {
    bar(None, "{spinner} {prefix}  {binary_bytes} {binary_bytes_per_sec:>13}  {elapsed} so far")
        .with_prefix(what)
}

fn bar(total: Option<u64>, template: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
    if !is_watched() {
        return bar;
    }
    #[expect(clippy::cast_possible_truncation, reason = "a figure for people")]
    let rate = |state: &ProgressState| format!("{}/s", HumanCount(state.per_sec().round() as u64));
    let left = |state: &ProgressState| time_left(state.pos(), state.len().unwrap_or(0), state.eta());
    let planned_left = |state: &ProgressState| {
        let left = Duration::from_millis(state.len().unwrap_or(0)).saturating_sub(state.elapsed());
        time_left(left.is_zero().into(), 1, left)
    };
    let style = ProgressStyle::with_template(template).expect("the templates of this file are valid");
    let style = with_key(style, "planned_left", planned_left);
    let bar = LINES.add(bar.with_style(with_key(with_key(style, "rate", rate), "left", left)));
    bar.enable_steady_tick(TICK);
    bar
}

fn with_key(style: ProgressStyle, key: &'static str, text: fn(&ProgressState) -> String) -> ProgressStyle {
    style.with_key(key, move |state: &ProgressState, out: &mut dyn Write| {
        // Writing to a string cannot fail.
        let _ = out.write_str(&text(state));
    })
}

/// The time left, as text. Empty while no rate is known: before the first step, and in a long stall.
fn time_left(done: u64, total: u64, estimate: Duration) -> String {
    match estimate.as_secs().saturating_add(1) {
        _ if done >= total => "finishing".to_owned(),
        _ if estimate.is_zero() => String::new(),
        seconds @ ..120 => format!("{seconds} s left"),
        seconds @ 120..7200 => format!("{} min left", seconds / 60),
        seconds @ 7200..3_600_000 => format!("{} h left", seconds / 3600),
        _ => String::new(),
    }
}

/// A source or target of bytes that advances a bar.
pub(super) struct ProgressIo<T>(pub(super) T, pub(super) ProgressBar);

impl<T: BlockReader> BlockReader for ProgressIo<T> {
    async fn fill(&mut self, room: Buffer, from: usize) -> io::Result<(Buffer, usize)> {
        self.0.fill(room, from).await.inspect(|(_, filled)| self.1.inc((filled - from) as u64))
    }
}

impl<T: BlockWriter> BlockWriter for ProgressIo<T> {
    async fn take(&mut self, bytes: bytes::Bytes) -> io::Result<()> {
        let len = bytes.len() as u64;
        self.0.take(bytes).await.inspect(|()| self.1.inc(len))
    }

    async fn end(&mut self) -> io::Result<()> {
        self.0.end().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_is_shown_only_if_it_is_known() {
        let left = |done, seconds| time_left(done, 10, Duration::from_secs(seconds));
        assert_eq!([left(1, 8), left(1, 600), left(1, 40_000)], ["9 s left", "10 min left", "11 h left"]);
        assert_eq!([left(0, 0), left(1, u64::MAX), left(10, 0)], ["", "", "finishing"]);
    }
}
