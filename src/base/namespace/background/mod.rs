//! What the background jobs of the servers ask about blocks: their `summaries` for anti-entropy, the fate of
//! recent `uploads`, and how much space the trash would free (`trash_usage`).

pub mod summaries;
pub(super) mod trash_usage;
pub(super) mod uploads;
