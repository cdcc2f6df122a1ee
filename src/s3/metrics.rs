//! Counts what a gateway does, for Prometheus.
//!
//! Holds: no label has a text from a request, so the counters are few and name no bucket or user.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

use crate::net::Exposition;
use crate::protocol::error::Error;
use crate::protocol::response::ResponseBody;

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"];
/// Upper bounds of the buckets of durations, in seconds: from a small GET to a large PUT.
const BOUNDS: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0];

#[derive(Default)]
pub(crate) struct Metrics {
    methods: Mutex<BTreeMap<&'static str, Answers>>,
    pub(crate) connections: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    broken: AtomicU64,
}

#[derive(Clone, Default)]
struct Answers {
    by_status: BTreeMap<u16, u64>,
    /// How many took at most each of [`BOUNDS`].
    within: [u64; BOUNDS.len()],
    seconds: f64,
}

impl Metrics {
    pub(crate) fn count(&self, method: &str, status: u16, took: Duration, received: u64) {
        self.received.fetch_add(received, Relaxed);
        let mut methods = self.methods.lock();
        let seconds = took.as_secs_f64();
        let answers =
            methods.entry(METHODS.into_iter().find(|known| *known == method).unwrap_or("other")).or_default();
        *answers.by_status.entry(status).or_default() += 1;
        answers.seconds += seconds;
        for (count, bound) in answers.within.iter_mut().zip(BOUNDS) {
            *count += u64::from(seconds <= bound);
        }
    }

    pub(crate) fn text(&self) -> String {
        let methods = self.methods.lock().clone();
        let mut out = Exposition::default();
        out.family("pohmelfs_s3_requests_total", "counter", "Requests answered.");
        for (&method, answers) in &methods {
            for (status, count) in &answers.by_status {
                out.sample("", &[("method", method), ("status", &status.to_string())], count);
            }
        }
        out.family("pohmelfs_s3_request_seconds", "histogram", "Time until the answer begins.");
        for (&method, Answers { by_status, within, seconds }) in &methods {
            let method = ("method", method);
            for (bound, count) in BOUNDS.iter().zip(within) {
                out.sample("_bucket", &[method, ("le", &bound.to_string())], count);
            }
            let count: u64 = by_status.values().sum();
            out.sample("_bucket", &[method, ("le", "+Inf")], count);
            out.sample("_sum", &[method], seconds);
            out.sample("_count", &[method], count);
        }
        for (name, kind, help, value) in [
            ("received_bytes_total", "counter", "Bytes in the bodies of requests.", &self.received),
            ("sent_bytes_total", "counter", "Bytes in the bodies of answers.", &self.sent),
            ("broken_reads_total", "counter", "Reads that failed after their first byte.", &self.broken),
            ("connections", "gauge", "Open connections.", &self.connections),
        ] {
            out.family(&format!("pohmelfs_s3_{name}"), kind, help);
            out.sample("", &[], value.load(Relaxed));
        }
        out.into_text()
    }
}

/// The body of an answer, which is counted while it leaves.
pub(crate) struct CountedBody(pub(crate) ResponseBody, pub(crate) Arc<Metrics>);

impl Body for CountedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        if let Some(frame) = &frame {
            match frame {
                Ok(frame) => self.1.sent.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Relaxed),
                Err(_) => self.1.broken.fetch_add(1, Relaxed),
            };
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
