//! What a key may do (`docs/security.md`), on servers that demand keys.

mod bounds;
mod caller;
mod model;
mod table;
mod tenants;
mod tokens;
