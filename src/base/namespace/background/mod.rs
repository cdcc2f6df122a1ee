//! What the background jobs of the servers ask about blocks: their `summaries` for anti-entropy, the fate of
//! recent `uploads`, and how much space the trash would free (`trash_usage`).

#[doc(hidden)]
pub mod summaries;
pub(super) mod trash_usage;
pub(super) mod uploads;
