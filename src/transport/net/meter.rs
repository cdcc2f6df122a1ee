//! Counts the requests of clients, in total and for each client. The totals also record how long requests
//! take.
//!
//! `serve` opens an [`Account`] for each connection of a client, and times each request with a [`Stopwatch`].
//! Holds: counting a request needs no lock and no allocation, only one reading of the clock and a few atomic
//! additions; the table of clients is bounded, whatever names the clients give.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Instant, now, wall_clock};
use crate::wire::traffic::{
    Amounts, BUCKET_MICROS, ClientStatus, RequestKind, RequestTally, Tallies, Traffic,
};

/// The maximum number of clients with their own line in the table. A line takes less than 1 KiB. Further
/// clients share the line [`OTHERS`].
const CLIENTS_MAX: usize = 1024;
const OTHERS: &str = "(other clients)";
/// The maximum number of clients in a status. The limit keeps a status small, because servers send each other
/// their status every second while somebody watches the page or `pohmelfs top`.
const LISTED_MAX: usize = 100;
/// A client stays in the table this long after it has left, so that the status also shows short-lived
/// commands.
const LINGER: Duration = Duration::from_secs(30);
/// Shortest time over which rates are computed.
const RATE_SPAN: Duration = Duration::from_secs(1);

/// The counters of one server.
#[derive(Debug)]
pub(super) struct Meter {
    kinds: [KindCounters; RequestKind::ALL.len()],
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct KindCounters {
    buckets: [AtomicU64; BUCKET_MICROS.len() + 1],
    micros: AtomicU64,
    bytes: AtomicU64,
    errors: AtomicU64,
}

/// One client's counters, one for each [`RequestKind`]. They are in the same order as the fields of
/// [`Amounts`].
type ClientCounters = [AtomicU64; RequestKind::ALL.len()];

#[derive(Debug)]
struct Table {
    lines: BTreeMap<String, Line>,
    /// When the rates were last computed, and the figures of that moment.
    rated_at: Instant,
    rated: Traffic,
}

#[derive(Debug, Default)]
struct Line {
    counters: Arc<ClientCounters>,
    /// The rates and totals in this status were computed at `rated_at`.
    status: ClientStatus,
    /// When the last connection ended.
    left: Option<Instant>,
}

impl Meter {
    pub(super) fn new() -> Self {
        let table = Table { lines: BTreeMap::new(), rated_at: now(), rated: Traffic::default() };
        Self { kinds: Default::default(), table: Mutex::new(table) }
    }

    /// Notes a new connection of the client `name`.
    pub(super) fn open(self: &Arc<Self>, name: &str, address: IpAddr, version: &str) -> Account {
        let mut table = self.table.lock();
        let name = if table.lines.contains_key(name) || table.evict_if_full() { name } else { OTHERS };
        let line = table.lines.entry(name.to_owned()).or_insert_with(|| {
            let status = ClientStatus { name: name.into(), since: wall_clock().secs(), ..Default::default() };
            Line { status, ..Line::default() }
        });
        line.left = None;
        line.status.connection_count += 1;
        line.status.address = address.to_canonical().to_string();
        version.clone_into(&mut line.status.version);
        Account { meter: self.clone(), name: name.to_owned(), counters: line.counters.clone() }
    }

    /// The figures now. Rates are measured between two calls that are at least [`RATE_SPAN`] apart.
    pub(super) fn traffic(&self) -> Traffic {
        let mut table = self.table.lock();
        let tallies = RequestKind::ALL.map(|kind| (kind.word().into(), self.kinds[kind as usize].tally()));
        let total = Tallies(tallies.into());
        if table.rated_at.elapsed() >= RATE_SPAN {
            table.compute_rates(&total);
        }
        Traffic { total, ..table.rated.clone() }
    }
}

impl KindCounters {
    fn tally(&self) -> RequestTally {
        RequestTally {
            buckets: self.buckets.iter().map(|bucket| bucket.load(Relaxed)).collect(),
            micros: self.micros.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            errors: self.errors.load(Relaxed),
        }
    }
}

impl Table {
    /// If the table is full, removes the clients that have left. Returns true if there is then room for
    /// another line.
    fn evict_if_full(&mut self) -> bool {
        if self.lines.len() >= CLIENTS_MAX {
            self.lines.retain(|_, line| line.left.is_none());
        }
        self.lines.len() < CLIENTS_MAX
    }

    fn compute_rates(&mut self, total: &Tallies) {
        let span = std::mem::replace(&mut self.rated_at, now()).elapsed();
        self.lines.retain(|_, line| line.left.is_none_or(|left| left.elapsed() < LINGER));
        let mut clients = Vec::with_capacity(self.lines.len());
        for Line { counters, status, .. } in self.lines.values_mut() {
            let [queries, updates, read_bytes, write_bytes] = counters.each_ref().map(|c| c.load(Relaxed));
            let total = Amounts { queries, updates, read_bytes, write_bytes };
            status.rates = total.rates_since(status.total, span);
            status.total = total;
            clients.push(status.clone());
        }
        let client_count = clients.iter().filter(|client| client.connection_count > 0).count() as u64;
        ClientStatus::rank(&mut clients);
        clients.truncate(LISTED_MAX);
        let recent = total.since(&self.rated.total);
        self.rated =
            Traffic { total: total.clone(), rates: recent.rates(span), recent, clients, client_count };
    }
}

/// One connection of a client.
#[derive(Debug)]
pub(super) struct Account {
    meter: Arc<Meter>,
    name: String,
    counters: Arc<ClientCounters>,
}

impl Account {
    /// Times a request that was read at `began`.
    pub(super) fn time(self: &Arc<Self>, kind: RequestKind, began: Instant) -> Stopwatch {
        Stopwatch { account: self.clone(), kind, began }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if let Some(line) = self.meter.table.lock().lines.get_mut(&self.name) {
            line.status.connection_count -= 1;
            line.left = (line.status.connection_count == 0).then(now);
        }
    }
}

/// Times one request. The time is recorded on drop, so that a request is timed even if its caller cancels it:
/// cancelled requests are the slowest ones.
pub(super) struct Stopwatch {
    account: Arc<Account>,
    kind: RequestKind,
    began: Instant,
}

impl Stopwatch {
    /// Ends the request. `moved` is the number of block bytes that it transferred, or `None` if it failed.
    pub(super) fn stop(self, moved: Option<usize>) {
        let Account { meter, counters, .. } = &*self.account;
        let index = self.kind as usize;
        match (moved, self.kind) {
            (None, _) => meter.kinds[index].errors.fetch_add(1, Relaxed),
            (Some(_), RequestKind::Query | RequestKind::Update) => counters[index].fetch_add(1, Relaxed),
            (Some(bytes), RequestKind::Read | RequestKind::Write) => {
                meter.kinds[index].bytes.fetch_add(bytes as u64, Relaxed);
                counters[index].fetch_add(bytes as u64, Relaxed)
            }
        };
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let micros = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let counters = &self.account.meter.kinds[self.kind as usize];
        counters.buckets[BUCKET_MICROS.partition_point(|bound| *bound < micros)].fetch_add(1, Relaxed);
        counters.micros.fetch_add(micros, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sleep;

    fn open(meter: &Arc<Meter>, name: &str) -> Arc<Account> {
        Arc::new(meter.open(name, IpAddr::from([127, 0, 0, 1]), "1"))
    }

    #[tokio::test(start_paused = true)]
    async fn the_connections_of_a_client_add_up_and_its_rates_end_with_its_requests() {
        let meter = Arc::new(Meter::new());
        let one = open(&meter, "a");
        let two = open(&meter, "a");
        one.time(RequestKind::Write, now()).stop(Some(600));
        two.time(RequestKind::Write, now()).stop(Some(400));
        two.time(RequestKind::Write, now()).stop(None);
        let given_up = one.time(RequestKind::Update, now());
        sleep(Duration::from_secs(2)).await;
        drop((given_up, one, two));
        let Traffic { total, clients, rates, .. } = meter.traffic();
        assert_eq!((clients.len(), clients[0].rates.write_bytes, rates.write_bytes), (1, 500.0, 500.0));
        assert_eq!((total.0["write"].count(), total.0["write"].errors), (3, 1));
        assert_eq!(total.0["update"].micros, 2_000_000);
        sleep(RATE_SPAN).await;
        let left = &meter.traffic().clients[0];
        assert_eq!((left.rates.write_bytes, left.total.write_bytes, left.connection_count), (0.0, 1000, 0));
        sleep(LINGER).await;
        assert_eq!(meter.traffic().clients, []);
    }

    #[tokio::test(start_paused = true)]
    async fn any_number_of_clients_fits_into_a_bounded_table() {
        let meter = Arc::new(Meter::new());
        (0..3 * CLIENTS_MAX).for_each(|i| drop(open(&meter, &format!("short {i}"))));
        let accounts: Vec<_> = (0..CLIENTS_MAX + 50).map(|i| open(&meter, &i.to_string())).collect();
        accounts.iter().for_each(|account| account.time(RequestKind::Query, now()).stop(Some(0)));
        assert_eq!(meter.table.lock().lines.len(), CLIENTS_MAX + 1);
        sleep(RATE_SPAN).await;
        let clients = meter.traffic().clients;
        assert_eq!((clients.len(), &*clients[0].name, clients[0].total.queries), (LISTED_MAX, OTHERS, 50));
    }
}
