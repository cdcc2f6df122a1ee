//! The schema of the namespace in an ordered key-value store.
//!
//! `keys` lays out the tables, `records` encodes their values, and `view` is the trait through which all code
//! reads them. Servers and the caches of clients implement that trait, so both run the same queries.

pub(super) mod acl;
pub(super) mod key;
pub(super) mod keys;
pub(super) mod level_record;
pub(super) mod memory;
pub(super) mod object_locks;
pub(super) mod read_ahead;
pub(super) mod records;
pub(super) mod seal_records;
pub(super) mod session_kinds;
pub(super) mod site_records;
pub(super) mod version_records;
pub(super) mod view;
