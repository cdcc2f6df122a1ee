//! What the commands do about older programs: they substitute missing answers, and read released texts.
//!
//! Holds: only a server's hello, or a refusal that `Capabilities` recognizes, shows that its program is
//! older. Every other refusal stays an error.

mod servers;

pub(super) use servers::{
    advise_restart, advise_upgrade, or_no_progress, or_state_accepted, says_removed, why_no_probes,
    why_unconfirmed,
};
