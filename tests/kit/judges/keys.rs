//! The keys of a simulated cluster. All its hosts run in one thread, so the authority belongs to that thread.
//!
//! Holds: until [`begin`] is called, nobody gets a key.

use std::cell::OnceCell;

use pohmelfs_base::types::{KeyInfo, KeyRole, KeySerial, KeyUsers};
use pohmelfs_transport::net::{Authority, Key};
use pohmelfs_transport::runtime::random_u64;

thread_local! {
    static AUTHORITY: OnceCell<Authority> = const { OnceCell::new() };
}

/// From now on, all servers and clients that start in this thread have keys.
pub fn begin() {
    AUTHORITY.with(|authority| {
        authority.get_or_init(|| Authority::for_simulation().unwrap());
    });
}

/// A new key of this role, if the cluster has keys.
pub fn of(role: KeyRole) -> Option<Key> {
    bound_to(role, None)
}

/// A new key of this role that is bound to the directory `path`, if the cluster has keys.
pub fn bound_to(role: KeyRole, path: Option<&str>) -> Option<Key> {
    for_users(role, path, KeyUsers::Any)
}

/// The same, also bound to `users`.
pub fn for_users(role: KeyRole, path: Option<&str>, users: KeyUsers) -> Option<Key> {
    restricted(role, |info| KeyInfo { path: path.map(str::to_owned), users, ..info })
}

/// A new key of this role with the bounds that `restrict` sets, if the cluster has keys.
pub fn restricted(role: KeyRole, restrict: impl FnOnce(KeyInfo) -> KeyInfo) -> Option<Key> {
    AUTHORITY.with(|authority| {
        let authority = authority.get()?;
        let info = KeyInfo::new(KeySerial(random_u64()), role.to_string(), role);
        Some(authority.key(&restrict(info)).unwrap())
    })
}
