//! Leader election: the rules that this server adds to those of openraft, such as a leader lease, CheckQuorum
//! and leadership transfer.
//!
//! openraft runs pre-votes and votes, and lets no follower vote for `election_max` after it has heard from
//! its leader. Clients' leases rest on that time, so no rule here shortens it. openraft's timeouts are fixed,
//! and it keeps a leader for as long as heartbeats arrive, whether or not the leader can commit.
//!
//! | rule | module |
//! |---|---|
//! | For how long is no other node elected? | `leader_lease` |
//! | A node that has just started neither votes nor campaigns. | `restart_delay` |
//! | No election overtakes one whose votes wait for a slow disk. | `raft::vote_sync` |
//! | Followers of a silent leader campaign when its lease ends. | `early_campaign` |
//! | They wait longer after needless elections. | `tolerance` |
//! | A leader without a majority stops its heartbeats. | `check_quorum` |
//! | So does a leader whose entries do not arrive. | `commit_stall` |
//! | A leader hands over on request, and when its own disk hangs. | `transfer`, `disk_stall` |
//! | So does a leader that reaches no majority with room, if another voter does. | `room_lead` |
//! | With two sites, the lead moves to the right one, and the tie-breaker campaigns last. | `site_lead` |
//!
//! Not here: a node with an empty disk (`join`) or another history (`divergence`) gives or gets no vote.

pub(super) mod check_quorum;
mod commit_stall;
mod disk_stall;
mod early_campaign;
pub(super) mod leader_lease;
pub(super) mod restart_delay;
mod room_lead;
pub(super) mod site_lead;
pub(super) mod tolerance;
mod transfer;
