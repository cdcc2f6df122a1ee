//! How the state is stored: ordered `keys`, the `records` under them, and the `view` that holds both.

pub(super) mod acl;
pub(super) mod key;
pub(super) mod keys;
pub(super) mod level_record;
pub(super) mod memory;
pub(super) mod read_ahead;
pub(super) mod records;
pub(super) mod view;
