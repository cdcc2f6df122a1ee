//! Chooses the promise that this run breaks on purpose. Each patch in this folder breaks one promise.
//! `scripts/simulate --broken` builds all the patches into one program.

use std::sync::OnceLock;

/// True if `POHMELFS_BROKEN` chooses the patch `name`.
pub(crate) fn broken(name: &str) -> bool {
    static CHOSEN: OnceLock<Option<String>> = OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("POHMELFS_BROKEN").ok()).as_deref() == Some(name)
}
