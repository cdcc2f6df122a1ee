//! Keeps the list of a server's callers. Makes notes for an operator about the callers' keys and about the
//! server's own key.
//!
//! The status of each server shows these notes. Holds: the number of notes is bounded.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::runtime::wall_clock;
use crate::types::{ClusterId, KeyInfo, NodeId};
use crate::wire::health::{Finding, HealthCode};
#[cfg(feature = "server")]
use crate::wire::status::KeyStatus;
use crate::wire::{Class, Program, Role};

use super::keys::Key;

/// Maximum number of callers, or of their keys, that a status names.
const NAMED_MAX: usize = 10;

/// How a peer has shown that it belongs to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The peer has shown nothing: this server has no key, or still lets in peers without one.
    Keyless,
    /// The peer has no key, but came over the Unix socket, which only root of this machine can open.
    LocalRoot,
    /// The peer has shown this key.
    Key(Arc<KeyInfo>),
}

/// The peer of a connection, as described by its hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// Where the connection comes from.
    pub remote: SocketAddr,
    /// Its role.
    pub role: Role,
    /// What the connection carries.
    pub class: Class,
    /// The peer's cluster, if the peer knows one. It is the same as our cluster, unless we did not know ours
    /// yet when the connection began.
    pub cluster: Option<ClusterId>,
    /// Its node id, if it has one.
    pub node: Option<NodeId>,
    /// Its name, for logs.
    pub name: String,
    /// Its program and version.
    pub program: Program,
    /// What the peer has proved. The fields above, except `remote`, are only what the peer states.
    pub proof: Proof,
}

/// The callers of a server.
#[derive(Debug, Default)]
pub(super) struct Callers(Mutex<Vec<Weak<PeerInfo>>>);

impl Callers {
    /// Adds `peer` to the list. It stays there until the returned `Arc` and its clones are dropped.
    pub(super) fn enter(&self, peer: PeerInfo) -> Arc<PeerInfo> {
        let peer = Arc::new(peer);
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|peer| peer.strong_count() > 0);
        }
        all.push(Arc::downgrade(&peer));
        peer
    }

    /// The key `own`, and the callers' keys that expire first. Of several files of one key, the one that
    /// expires first counts.
    #[cfg(feature = "server")]
    pub(super) fn keys(&self, own: &Key) -> Vec<KeyStatus> {
        let own = own.info();
        let peers: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let shown = peers.iter().filter_map(|peer| match &peer.proof {
            Proof::Key(info) => Some(info),
            Proof::Keyless | Proof::LocalRoot => None,
        });
        let mut keys: Vec<_> = shown.chain([&own]).collect();
        keys.sort_by_key(|key| key.expires);
        let mut names = BTreeSet::new();
        keys.retain(|key| {
            names.insert(key.name.clone()) && (names.len() <= NAMED_MAX || key.name == own.name)
        });
        let status = |key: &Arc<KeyInfo>| KeyStatus {
            name: key.name.clone(),
            role: key.role.to_string(),
            expires: key.expires.secs(),
        };
        keys.into_iter().map(status).collect()
    }

    /// Notes for an operator about the keys of the server that listens at `local`, and of its callers.
    pub(super) fn notes(&self, key: Option<&Key>, local: SocketAddr) -> Vec<Finding> {
        let Some(key) = key else {
            let what = "no key: everybody who reaches the port may read and change all files";
            let is_open = !local.ip().to_canonical().is_loopback();
            return Vec::from_iter(
                is_open.then(|| Finding::new(HealthCode::NoKeys, what, "see `pohmelfs keys --help`")),
            );
        };
        let mut notes = Vec::from_iter(expiry(&key.info()));
        if key.allows_keyless() {
            notes.push(Finding::new(
                HealthCode::KeylessAllowed,
                "`allow_keyless` lets everybody in",
                "remove it once all servers and clients have keys",
            ));
        }
        if key.has_two_authorities() {
            notes.push(Finding::new(
                HealthCode::OldAuthority,
                "the old authority still counts",
                "once every machine has its new key, run `pohmelfs keys renew --drop-old-authority`",
            ));
        }
        let peers: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let of_peers = peers.iter().filter_map(|peer| match &peer.proof {
            Proof::Key(info) => expiry(info),
            // A peer with `Proof::LocalRoot` gets a note too. It needs no key for this server, but will need
            // one for the servers on other machines.
            _ => key.allows_keyless().then(|| {
                let what = format!("{:?} at {} is connected without a key", peer.name, peer.remote.ip());
                Finding::new(HealthCode::KeylessAllowed, what, "give it one").about(&peer.name)
            }),
        });
        let of_peers: BTreeSet<Finding> = of_peers.filter(|note| !notes.contains(note)).collect();
        notes.extend(of_peers.into_iter().take(NAMED_MAX));
        notes
    }
}

fn expiry(key: &KeyInfo) -> Option<Finding> {
    let name = &key.name;
    let at = wall_clock();
    key.expires_soon(at).then(|| {
        let when = match (key.expires.secs() - at.secs()).div_euclid(86_400) {
            ..0 => "has expired".to_owned(),
            0 => "expires within a day".to_owned(),
            days => format!("expires within {} days", days + 1),
        };
        let hint = format!("run `pohmelfs keys renew {name}`, and copy the file");
        Finding::new(HealthCode::KeyExpiring, format!("the key {name} {when}"), hint).about(name)
    })
}
