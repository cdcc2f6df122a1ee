//! What clients ask of one server: counts, durations and rates, as JSON.
//!
//! `net` counts; `meta` adds up the figures of all servers. Holds: tallies can be added and subtracted. So a
//! percentile for the whole cluster, or for a span of time, is computed from the combined tallies, and never
//! by averaging percentiles.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::message::kind;

/// Upper bounds of the buckets of durations, in microseconds; a last bucket counts the requests that exceed
/// all bounds. The bounds never change, because buckets of different programs are added up.
pub const BUCKET_MICROS: [u64; 17] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// The kinds of requests that are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Reads the namespace.
    Query,
    /// Changes the namespace.
    Update,
    /// Reads from a block.
    Read,
    /// Stores one replica of a block.
    Write,
}

impl RequestKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 4] = [Self::Query, Self::Update, Self::Read, Self::Write];

    /// The kind of an encoded request in a frame of kind `frame`; `None` for requests that are not counted.
    /// Only the first byte is read, which is the position of the variant in its enum
    /// (`docs/internals/protocol.md`).
    #[must_use]
    pub const fn of(frame: u16, request: &[u8]) -> Option<Self> {
        match (frame, request) {
            // Query, Records.
            (kind::META, [1 | 20, ..]) => Some(Self::Query),
            // Update, Change, Attributed.
            (kind::META, [0 | 22 | 53, ..]) => Some(Self::Update),
            (kind::LEASED, _) => Some(Self::Query),
            // Put, Assemble, Relay.
            (kind::DATA, [0 | 10 | 14, ..]) => Some(Self::Write),
            (kind::DATA, [1, ..]) => Some(Self::Read),
            _ => None,
        }
    }

    /// The word for this kind in JSON and in metrics.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Query => "query",
            Self::Update => "update",
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// What clients ask of one server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Traffic {
    /// Requests since the start.
    pub total: Tallies,
    /// Requests of the last few seconds.
    pub recent: Tallies,
    /// Rates over the same seconds.
    pub rates: Rates,
    /// The busiest clients.
    pub clients: Vec<ClientStatus>,
    /// Connected clients, listed or not.
    pub client_count: u64,
}

/// Requests of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct RequestTally {
    /// Requests by their duration, in the buckets of `pohmelfs_request_seconds`; not cumulative.
    pub buckets: Vec<u64>,
    /// Sum of the durations, in microseconds.
    pub micros: u64,
    /// Bytes of blocks.
    pub bytes: u64,
    /// Requests that the server refused or could not answer. An answer such as "no such file" does not count
    /// as an error.
    pub errors: u64,
}

impl RequestTally {
    /// Number of requests.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().copied().fold(0, u64::saturating_add)
    }

    /// Microseconds within which 99 of 100 requests were answered, interpolated within their bucket.
    fn p99(&self) -> Option<u64> {
        // `rank` is in hundredths of a request.
        let mut rank = u128::from(self.count()) * 99;
        let mut lower = 0;
        for (count, upper) in self.buckets.iter().zip(BUCKET_MICROS) {
            let count = u128::from(*count) * 100;
            if count > 0 && rank <= count {
                return Some(lower + u64::try_from(u128::from(upper - lower) * rank / count).ok()?);
            }
            rank -= count;
            lower = upper;
        }
        (rank > 0).then_some(lower)
    }
}

/// Requests by their kind: `query`, `update`, `read`, `write`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
pub struct Tallies(pub BTreeMap<String, RequestTally>);

impl Tallies {
    /// Adds the requests of `other`.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// The requests that were counted since these tallies had the values `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut rest = self.clone();
        rest.combine(earlier, u64::saturating_sub);
        rest
    }

    fn combine(&mut self, other: &Self, with: fn(u64, u64) -> u64) {
        for (kind, other) in &other.0 {
            let own = self.0.entry(kind.clone()).or_default();
            own.buckets.resize(BUCKET_MICROS.len() + 1, 0);
            own.buckets.iter_mut().zip(&other.buckets).for_each(|(own, other)| *own = with(*own, *other));
            own.micros = with(own.micros, other.micros);
            own.bytes = with(own.bytes, other.bytes);
            own.errors = with(own.errors, other.errors);
        }
    }

    /// The rates, if these requests came within `span`.
    #[must_use]
    pub fn rates(&self, span: Duration) -> Rates {
        let count = |kind: RequestKind| self.0.get(kind.word()).map_or(0, RequestTally::count);
        let bytes = |kind: RequestKind| self.0.get(kind.word()).map_or(0, |tally| tally.bytes);
        let amounts = Amounts {
            queries: count(RequestKind::Query),
            updates: count(RequestKind::Update),
            read_bytes: bytes(RequestKind::Read),
            write_bytes: bytes(RequestKind::Write),
        };
        amounts.rates_since(Amounts::default(), span)
    }

    /// The 99th percentiles of the durations.
    #[must_use]
    pub fn latency(&self) -> Latency {
        let [query, update, read, write] = RequestKind::ALL.map(|kind| self.0.get(kind.word())?.p99());
        Latency { query, update, read, write }
    }
}

/// Microseconds within which servers answered 99 of 100 requests; absent without requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Latency {
    /// The latency of queries.
    pub query: Option<u64>,
    /// The latency of updates.
    pub update: Option<u64>,
    /// The latency of reads from blocks.
    pub read: Option<u64>,
    /// The latency of writes of blocks.
    pub write: Option<u64>,
}

/// The totals of a client's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Amounts {
    /// Queries.
    pub queries: u64,
    /// Updates.
    pub updates: u64,
    /// Bytes read from data servers.
    pub read_bytes: u64,
    /// Bytes written to data servers; each replica counts.
    pub write_bytes: u64,
}

impl Amounts {
    /// Adds `other`.
    pub const fn add(&mut self, other: Self) {
        self.queries = self.queries.saturating_add(other.queries);
        self.updates = self.updates.saturating_add(other.updates);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.write_bytes = self.write_bytes.saturating_add(other.write_bytes);
    }

    /// The rates over the last `span`, given the amounts `earlier` at its start.
    #[must_use]
    pub fn rates_since(self, earlier: Self, span: Duration) -> Rates {
        let rate = |now: u64, then: u64| now.saturating_sub(then) as f32 / span.as_secs_f32().max(0.001);
        Rates {
            queries: rate(self.queries, earlier.queries),
            updates: rate(self.updates, earlier.updates),
            read_bytes: rate(self.read_bytes, earlier.read_bytes),
            write_bytes: rate(self.write_bytes, earlier.write_bytes),
        }
    }
}

/// What clients ask for per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Rates {
    /// Queries.
    pub queries: f32,
    /// Updates.
    pub updates: f32,
    /// Bytes read from data servers.
    pub read_bytes: f32,
    /// Bytes written to data servers; each replica counts.
    pub write_bytes: f32,
}

impl Rates {
    /// Adds `other`.
    pub fn add(&mut self, other: Self) {
        self.queries += other.queries;
        self.updates += other.updates;
        self.read_bytes += other.read_bytes;
        self.write_bytes += other.write_bytes;
    }

    /// The figure by which clients are ranked: 64 KiB read or written count as much as one query or update.
    fn weight(self) -> f32 {
        self.queries + self.updates + (self.read_bytes + self.write_bytes) / 65_536.0
    }
}

/// A client, or all clients that give the same name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ClientStatus {
    /// What it calls itself.
    pub name: String,
    /// The IP address of its newest connection.
    pub address: String,
    /// Version of its program; empty if it does not say.
    pub version: String,
    /// When it connected, in seconds since 1970.
    pub since: i64,
    /// Open connections; 0: it has just left.
    pub connection_count: u64,
    /// What it asked for per second, over the last few seconds.
    pub rates: Rates,
    /// What it has asked for in all.
    pub total: Amounts,
}

impl ClientStatus {
    /// Sorts `clients`, the busiest first. Among idle clients, those that are still connected come first.
    pub fn rank(clients: &mut [Self]) {
        clients.sort_by(|a, b| {
            let rest = || (a.connection_count == 0, &a.name).cmp(&(b.connection_count == 0, &b.name));
            b.rates.weight().total_cmp(&a.rates.weight()).then_with(rest)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queries(bucket: usize, count: u64) -> Tallies {
        let mut buckets = vec![0; BUCKET_MICROS.len() + 1];
        buckets[bucket] = count;
        Tallies([("query".to_owned(), RequestTally { buckets, ..RequestTally::default() })].into())
    }

    #[test]
    fn a_percentile_is_that_of_all_requests_together() {
        let mut all = queries(0, 980);
        all.add(&queries(4, 20));
        assert_eq!(all.latency(), Latency { query: Some(750), ..Latency::default() });
        assert_eq!(all.since(&queries(4, 20)).latency().query, Some(49));
        assert_eq!(all.since(&all).latency().query, None);
        assert_eq!(all.rates(Duration::from_secs(10)).queries, 100.0);
        assert_eq!(queries(BUCKET_MICROS.len(), 1).latency().query, Some(10_000_000));
    }
}
