//! [`HandshakeLimit`]: the connections that have not shown a key yet.
//!
//! Holds: their number is limited, and they do not count towards the limit for connections that have shown a
//! key. A new connection always gets in. At the limit, the address with the most connections loses
//! its oldest one. So a peer cannot lock others out by leaving handshakes unfinished.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Connections that wait to be let in.
#[derive(Debug)]
pub struct HandshakeLimit {
    max: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The waiting connections, by address and order of arrival. Dropping one of the senders tells its
    /// [`HandshakeSlot`] that it has lost its place.
    slots: BTreeMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
    count: usize,
    arrivals: u64,
}

impl State {
    fn remove(&mut self, address: IpAddr, number: u64) {
        let Some(slots) = self.slots.get_mut(&address) else { return };
        self.count -= usize::from(slots.remove(&number).is_some());
        if slots.is_empty() {
            self.slots.remove(&address);
        }
    }
}

/// One place in a [`HandshakeLimit`], given back when dropped.
#[derive(Debug)]
pub struct HandshakeSlot {
    state: Arc<Mutex<State>>,
    address: IpAddr,
    number: u64,
    displaced: oneshot::Receiver<()>,
}

impl HandshakeLimit {
    /// A limit of `max` handshakes.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self { max, state: Arc::default() }
    }

    /// A place for a connection from `address`.
    #[must_use]
    pub fn enter(&self, address: IpAddr) -> HandshakeSlot {
        let mut state = self.state.lock();
        if state.count >= self.max {
            let each = state.slots.iter();
            let oldest =
                each.filter_map(|(from, all)| Some((all.len(), Reverse(*all.keys().next()?), *from)));
            if let Some((_, Reverse(number), from)) = oldest.max() {
                state.remove(from, number);
            }
        }
        state.count += 1;
        state.arrivals += 1;
        let number = state.arrivals;
        let (sender, displaced) = oneshot::channel();
        state.slots.entry(address).or_default().insert(number, sender);
        HandshakeSlot { state: self.state.clone(), address, number, displaced }
    }
}

impl HandshakeSlot {
    /// Returns when a newcomer has taken this place.
    pub async fn displaced(mut self) {
        // No message is ever sent: the receiver wakes when its sender is dropped.
        let _ = (&mut self.displaced).await;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.state.lock().remove(self.address, self.number);
    }
}
