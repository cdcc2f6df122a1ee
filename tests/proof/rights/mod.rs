//! What a key may do (`docs/security.md`), on servers that demand keys.

mod bounds;
mod caller;
mod table;
mod tokens;
