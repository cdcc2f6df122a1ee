//! Lets a filter that was written for an older release select the modules that have moved since.
//!
//! A directive of a filter is `TARGET[FIELDS]=LEVEL`. It applies to every target that begins with `TARGET`,
//! and the directive with the longest `TARGET` wins.

use std::collections::BTreeMap;

/// The start of a released target, and the start of the target that some of its lines have now.
const MOVES: &[(&str, &str)] = &[
    ("pohmelfs::data::catch_up", "pohmelfs::data::fetch"),
    ("pohmelfs::data::history", "pohmelfs::data::history_check"),
    ("pohmelfs::data::skipped", "pohmelfs::data::skipped_replicas"),
    ("pohmelfs::data::store::crew", "pohmelfs::data::store::io_pool"),
    ("pohmelfs::data::store::shift", "pohmelfs::data::store::disk_balancer"),
    ("pohmelfs::data::store::take_back", "pohmelfs::data::store::reattach"),
    ("pohmelfs::data::store::witness", "pohmelfs::data::store::high_water_mark"),
    ("pohmelfs::data::succession", "pohmelfs::data::replacement_id"),
    ("pohmelfs::data::troubles", "pohmelfs::data::health_checks"),
    ("pohmelfs::meta", "pohmelfs::meta::coherence"),
    ("pohmelfs::meta", "pohmelfs::meta::jobs"),
    ("pohmelfs::meta", "pohmelfs::meta::reads"),
    ("pohmelfs::meta", "pohmelfs::meta::rights"),
    ("pohmelfs::meta", "pohmelfs::meta::updates"),
    ("pohmelfs::meta::backup", "pohmelfs::meta::dumps"),
    ("pohmelfs::meta::backup::retention", "pohmelfs::meta::jobs::dump_retention"),
    ("pohmelfs::meta::owners", "pohmelfs::meta::coherence::delegations"),
    ("pohmelfs::meta::pulse", "pohmelfs::meta::peer_health"),
    ("pohmelfs::meta::raft::compare", "pohmelfs::meta::raft::divergence"),
    ("pohmelfs::meta::raft::log::watch", "pohmelfs::meta::raft::log::probe"),
    ("pohmelfs::meta::raft::membership", "pohmelfs::meta::raft::election::transfer"),
    ("pohmelfs::meta::raft::quiet", "pohmelfs::meta::raft::election::restart_delay"),
    ("pohmelfs::meta::raft::relief", "pohmelfs::meta::raft::election::disk_stall"),
    ("pohmelfs::meta::raft::renewal", "pohmelfs::meta::raft::snapshot_repair"),
    ("pohmelfs::meta::raft::room", "pohmelfs::meta::raft::log_compaction"),
    ("pohmelfs::meta::raft::stall", "pohmelfs::meta::raft::election::commit_stall"),
    ("pohmelfs::meta::raft::transfers", "pohmelfs::meta::raft::snapshot_sends"),
    ("pohmelfs::meta::raft::vacancy", "pohmelfs::meta::raft::election::early_campaign"),
    ("pohmelfs::meta::recalls", "pohmelfs::meta::coherence::leases"),
    ("pohmelfs::meta::recalls::borrower", "pohmelfs::meta::coherence::leases::sublessee"),
    ("pohmelfs::meta::recalls::lender", "pohmelfs::meta::coherence::leases::collector"),
    ("pohmelfs::meta::state::aside", "pohmelfs::meta::state::quarantine"),
    ("pohmelfs::meta::state::upkeep", "pohmelfs::meta::state::checkpointing"),
    ("pohmelfs::meta::trust", "pohmelfs::meta::rights::revocation"),
    ("pohmelfs::meta::upkeep", "pohmelfs::meta::jobs::recovery"),
    ("pohmelfs::mount::ending", "pohmelfs::mount::unmount"),
    ("pohmelfs::mount::fs::echoes", "pohmelfs::mount::fs::inotify"),
    ("pohmelfs::mount::fs::locks::fenced_calls", "pohmelfs::mount::fs::locks::reporting"),
    ("pohmelfs::mount::fs::mapped_writes", "pohmelfs::mount::fs::kernel_inode::mapped_writes"),
    ("pohmelfs::mount::fs::opening", "pohmelfs::mount::fs::closing"),
    ("pohmelfs::mount::fs::past", "pohmelfs::mount::fs::snapshots"),
    ("pohmelfs::mount::fs::storing", "pohmelfs::mount::fs::syncfs"),
    ("pohmelfs::mount::link", "pohmelfs::mount::ipc"),
    ("pohmelfs::mount::service::inner", "pohmelfs::mount::service::submounts"),
    ("pohmelfs::mount::service::revival", "pohmelfs::mount::service::crash_recovery"),
    ("pohmelfs::mount::sharing", "pohmelfs::mount::shared_superblock"),
    ("pohmelfs::runtime::disk::through", "pohmelfs::runtime::disk::write_through"),
];

/// Returns `filter` with more directives, for the present names of the released targets that it selects.
pub fn with_moved_targets(filter: &str) -> String {
    let mut directives = Vec::from_iter(filter.split(',').map(split_target));
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = BTreeMap::new();
    for (target, rest) in directives {
        let fields = rest.rfind(']').map_or("", |end| &rest[..=end]);
        for name in present_names(target) {
            let directive = format!("{name}{rest},");
            added.insert((name, fields), directive);
        }
    }
    // Of two directives for one target, the later one wins. So those that the user has written come last.
    String::from_iter(added.into_values()) + filter
}

fn split_target(directive: &str) -> (&str, &str) {
    let directive = directive.trim();
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

/// The targets that `target` selected in a release, and that it would miss under their present names.
fn present_names(target: &str) -> impl Iterator<Item = String> {
    let names = MOVES.iter().filter_map(move |(released, present)| match target.strip_prefix(released) {
        Some(below) => Some(format!("{present}{below}")),
        None => released.starts_with(target).then(|| (*present).to_owned()),
    });
    names.filter(move |name| !name.starts_with(target))
}
