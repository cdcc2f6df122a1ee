//! What a key may do (`docs/reference/security.md`), on servers that demand keys.

mod bounds;
mod caller;
mod limits;
mod model;
mod published;
mod table;
mod tenants;
mod tokens;
