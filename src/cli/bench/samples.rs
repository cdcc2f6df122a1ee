//! Times of single operations, and the figures computed from them.

use std::time::Duration;

use serde::Serialize;

/// Times of one run, in microseconds.
#[derive(Debug, Default)]
pub(super) struct Samples {
    micros: Vec<u32>,
}

/// One line of a result.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ResultLine {
    /// The kind of operation.
    pub(super) what: &'static str,
    /// Number of callers, or of files, that were active at the same time.
    pub(super) callers: usize,
    /// Number of acknowledged operations.
    pub(super) count: usize,
    /// Length of the measurement in seconds.
    pub(super) seconds: f64,
    /// Operations per second.
    pub(super) rate: f64,
    /// Median time, in milliseconds.
    pub(super) p50_ms: f64,
    /// 99th percentile, in milliseconds.
    pub(super) p99_ms: f64,
}

impl Samples {
    /// Adds one operation.
    pub(super) fn push(&mut self, took: Duration) {
        self.micros.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
    }

    /// The samples of several callers as one.
    pub(super) fn merged(all: Vec<Self>) -> Self {
        Self { micros: all.into_iter().flat_map(|one| one.micros).collect() }
    }

    /// Computes the figures.
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    pub(super) fn line(mut self, what: &'static str, callers: usize, took: Duration) -> ResultLine {
        self.micros.sort_unstable();
        let at = |percent: usize| {
            let index = (self.micros.len() * percent / 100).min(self.micros.len().saturating_sub(1));
            self.micros.get(index).map_or(0.0, |m| f64::from(*m) / 1000.0)
        };
        let seconds = took.as_secs_f64();
        let count = self.micros.len();
        ResultLine {
            what,
            callers,
            count,
            seconds,
            rate: count as f64 / seconds,
            p50_ms: at(50),
            p99_ms: at(99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_taken_from_the_sorted_times() {
        let mut samples = Samples::default();
        for ms in (1..=100).rev() {
            samples.push(Duration::from_millis(ms));
        }
        let line = samples.line("create", 4, Duration::from_secs(2));
        assert_eq!((line.count, line.p50_ms, line.p99_ms), (100, 51.0, 100.0));
        assert!((line.rate - 50.0).abs() < 1e-9);
        let none = Samples::default().line("create", 1, Duration::from_secs(1));
        assert!(none.count == 0 && none.p99_ms == 0.0);
    }
}
