//! Resolves host names. Concurrent callers share one lookup, and get the last known addresses if it is slow
//! (request coalescing and serve-stale).
//!
//! `net` asks at every connect, because a restarted container may have another address. Holds: a process
//! runs one lookup of a name at a time; a lookup goes on when its callers have gone, and its result serves
//! the next ones; the last addresses serve while DNS is slow.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Instant, now, timeout_at};

/// How long a lookup may take before the last addresses serve. A working resolver nearby needs a few
/// milliseconds.
const FRESH_WAIT: Duration = Duration::from_millis(100);
/// At most this many names are kept: far more than a cluster has servers.
const NAMES_MAX: usize = 4096;

static NAMES: Mutex<BTreeMap<String, Arc<Mutex<Name>>>> = Mutex::new(BTreeMap::new());

type Found = Result<Vec<SocketAddr>, String>;

#[derive(Default)]
struct Name {
    /// Empty if the name was never found, or if DNS has said since that it does not exist.
    last: Vec<SocketAddr>,
    running: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    began: Instant,
    /// The child of a fork inherits this record, but not the thread.
    process: u32,
    found: watch::Receiver<Option<Found>>,
}

/// The addresses of `address`, which is HOST:PORT; at least one. If `or_last` is true, the last addresses
/// also serve when DNS fails. The resolver's own configuration limits the time.
///
/// # Errors
/// If the name cannot be resolved.
#[macros::boxed]
pub async fn look_up(address: &str, or_last: bool) -> io::Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.parse() {
        return Ok(vec![numeric]);
    }
    let name = {
        let mut names = NAMES.lock();
        super::cache::evict_half(&mut names, NAMES_MAX, |name| !name.lock().last.is_empty());
        names.entry(address.to_owned()).or_default().clone()
    };
    let text = address.to_owned();
    let ask = move || text.to_socket_addrs().map(Vec::from_iter).map_err(|e| e.to_string());
    let found = find(&name, or_last, ask).await;
    found.map_err(|e| io::Error::new(io::ErrorKind::NotFound, format!("DNS cannot resolve {address}: {e}")))
}

async fn find(name: &Arc<Mutex<Name>>, or_last: bool, ask: impl FnOnce() -> Found + Send + 'static) -> Found {
    let Lookup { began, mut found, .. } = join(name, ask)?;
    let last = || Some(name.lock().last.clone()).filter(|last| !last.is_empty());
    if let Some(last) = last()
        && timeout_at(began + FRESH_WAIT, found.wait_for(Option::is_some)).await.is_err()
    {
        return Ok(last);
    }
    let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
    let found = found.unwrap_or_else(|| Err("the lookup has ended without a result".into()));
    found.or_else(|error| if or_last { last().ok_or(error) } else { Err(error) })
}

/// The lookup that runs, or else a new one. It has a thread of its own, because a runtime cannot end while
/// one of its threads waits for the resolver.
fn join(name: &Arc<Mutex<Name>>, ask: impl FnOnce() -> Found + Send + 'static) -> Result<Lookup, String> {
    let mut known = name.lock();
    let process = std::process::id();
    if let Some(running) = known.running.as_ref().filter(|running| running.process == process) {
        return Ok(running.clone());
    }
    let name = name.clone();
    let (tell, found) = watch::channel(None);
    let work = move || {
        let found =
            ask().and_then(|all| if all.is_empty() { Err("it has no address".into()) } else { Ok(all) });
        let mut name = name.lock();
        match &found {
            Ok(addresses) => name.last.clone_from(addresses),
            Err(error) if is_temporary(error) => {}
            Err(_) => name.last.clear(),
        }
        name.running = None;
        tell.send_replace(Some(found));
    };
    let started = std::thread::Builder::new().name("lookup".into()).spawn(work);
    started.map_err(|e| format!("cannot start a thread: {e}"))?;
    Ok(known.running.insert(Lookup { began: now(), process, found }).clone())
}

/// True for `EAI_AGAIN`, in the words of glibc and of musl: the standard library passes on only the text.
fn is_temporary(error: &str) -> bool {
    error.contains("Temporary failure") || error.contains("Try again")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::runtime::timeout;

    fn at(port: u16) -> Found {
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
    }

    /// Begins a lookup that ends when its result is sent, and goes away.
    async fn begin(name: &Arc<Mutex<Name>>) -> mpsc::Sender<Found> {
        let (tell, told) = mpsc::channel();
        drop(timeout(Duration::ZERO, find(name, false, move || told.recv().unwrap())).await);
        tell
    }

    async fn end(name: &Arc<Mutex<Name>>, lookup: mpsc::Sender<Found>, result: Found) {
        let mut found = name.lock().running.clone().unwrap().found;
        lookup.send(result).unwrap();
        found.wait_for(Option::is_some).await.unwrap();
    }

    #[tokio::test]
    async fn a_late_result_is_kept_and_serves_while_dns_is_slow() {
        let name = Arc::default();
        let first = begin(&name).await;
        end(&name, first, at(1)).await;
        let second = begin(&name).await;
        assert_eq!(find(&name, false, || unreachable!("one lookup at a time")).await, at(1));
        end(&name, second, at(2)).await;
        let third = begin(&name).await;
        assert_eq!(find(&name, false, || unreachable!("one lookup at a time")).await, at(2));
        end(&name, third, at(2)).await;
    }

    #[tokio::test]
    async fn the_last_addresses_outlive_a_failure_of_dns_but_not_their_name() {
        let name = Arc::default();
        assert_eq!(find(&name, true, || at(1)).await, at(1));
        let dead = || -> Found { Err("Temporary failure in name resolution".into()) };
        let lookup = begin(&name).await;
        end(&name, lookup, dead()).await;
        assert_eq!(name.lock().last, at(1).unwrap());
        let lookup = begin(&name).await;
        end(&name, lookup, Err("Name or service not known".into())).await;
        assert_eq!(find(&name, true, dead).await, dead());
    }
}
