//! The macros of `tracing`, with the public path of the calling module as their target.
//!
//! `tracing` would name the crate: `pohmelfs_transport::net`. Users know that module as `pohmelfs::net`, and
//! write that into `--log`, into the filters of their own programs, and into searches.

#[doc(hidden)]
pub use tracing;

/// The start of a module's path, and the start of its target. The first row that fits counts. A released
/// target stays as it is when its module moves.
const TARGETS: &[(&str, &str)] = &[
    ("pohmelfs_client::blocks::attempt", "pohmelfs::client::blocks::upload"),
    ("pohmelfs_client::blocks::chunked_upload", "pohmelfs::client::blocks::spread"),
    ("pohmelfs_client::blocks::wait_for_space", "pohmelfs::client::blocks::room"),
    ("pohmelfs_client::calls", "pohmelfs::client"),
    ("pohmelfs_client::coherence::delegations", "pohmelfs::client::owner"),
    ("pohmelfs_client::coherence::leases", "pohmelfs::client::records"),
    ("pohmelfs_client::coherence", "pohmelfs::client"),
    ("pohmelfs_client::connection::metadata", "pohmelfs::client::metadata"),
    ("pohmelfs_client::connection::tokens", "pohmelfs::client::tokens"),
    ("pohmelfs_client::core::prefetch", "pohmelfs::client::core::ahead"),
    ("pohmelfs_client::file::after_outage", "pohmelfs::client::file::next_session"),
    ("pohmelfs_client::file::memory_limit", "pohmelfs::client::file::kept"),
    ("pohmelfs_client::file::range_claims", "pohmelfs::client::file::sharing"),
    ("pohmelfs_data::fetch", "pohmelfs::data::catch_up"),
    ("pohmelfs_data::health_checks", "pohmelfs::data::troubles"),
    ("pohmelfs_data::history_check", "pohmelfs::data::history"),
    ("pohmelfs_data::replacement_id", "pohmelfs::data::succession"),
    ("pohmelfs_data::skipped_replicas", "pohmelfs::data::skipped"),
    ("pohmelfs_data::store::disk_balancer", "pohmelfs::data::store::shift"),
    ("pohmelfs_data::store::high_water_mark", "pohmelfs::data::store::witness"),
    ("pohmelfs_data::store::io_pool", "pohmelfs::data::store::crew"),
    ("pohmelfs_data::store::reattach", "pohmelfs::data::store::take_back"),
    ("pohmelfs_meta::coherence::delegations", "pohmelfs::meta::owners"),
    ("pohmelfs_meta::coherence::leases::collector", "pohmelfs::meta::recalls::lender"),
    ("pohmelfs_meta::coherence::leases::sublessee", "pohmelfs::meta::recalls::borrower"),
    ("pohmelfs_meta::coherence::leases", "pohmelfs::meta::recalls"),
    ("pohmelfs_meta::coherence", "pohmelfs::meta"),
    ("pohmelfs_meta::dumps", "pohmelfs::meta::backup"),
    ("pohmelfs_meta::jobs::recovery", "pohmelfs::meta::upkeep"),
    ("pohmelfs_meta::jobs::dump_retention", "pohmelfs::meta::backup::retention"),
    ("pohmelfs_meta::jobs", "pohmelfs::meta"),
    ("pohmelfs_meta::peer_health", "pohmelfs::meta::pulse"),
    ("pohmelfs_meta::raft::election::commit_stall", "pohmelfs::meta::raft::stall"),
    ("pohmelfs_meta::raft::election::disk_stall", "pohmelfs::meta::raft::relief"),
    ("pohmelfs_meta::raft::election::early_campaign", "pohmelfs::meta::raft::vacancy"),
    ("pohmelfs_meta::raft::election::restart_delay", "pohmelfs::meta::raft::quiet"),
    ("pohmelfs_meta::raft::election::transfer", "pohmelfs::meta::raft::membership"),
    ("pohmelfs_meta::raft::log_compaction", "pohmelfs::meta::raft::room"),
    ("pohmelfs_meta::raft::divergence", "pohmelfs::meta::raft::compare"),
    ("pohmelfs_meta::raft::log::probe", "pohmelfs::meta::raft::log::watch"),
    ("pohmelfs_meta::raft::snapshot_repair", "pohmelfs::meta::raft::renewal"),
    ("pohmelfs_meta::raft::snapshot_sends", "pohmelfs::meta::raft::transfers"),
    ("pohmelfs_meta::reads", "pohmelfs::meta"),
    ("pohmelfs_meta::rights::revocation", "pohmelfs::meta::trust"),
    ("pohmelfs_meta::rights", "pohmelfs::meta"),
    ("pohmelfs_meta::state::checkpointing", "pohmelfs::meta::state::upkeep"),
    ("pohmelfs_meta::state::quarantine", "pohmelfs::meta::state::aside"),
    ("pohmelfs_meta::updates", "pohmelfs::meta"),
    ("pohmelfs_mount::fs::closing", "pohmelfs::mount::fs::opening"),
    ("pohmelfs_mount::fs::inotify", "pohmelfs::mount::fs::echoes"),
    ("pohmelfs_mount::fs::kernel::mapped_writes", "pohmelfs::mount::fs::mapped_writes"),
    ("pohmelfs_mount::fs::locks::reporting", "pohmelfs::mount::fs::locks::fenced_calls"),
    ("pohmelfs_mount::fs::snapshots", "pohmelfs::mount::fs::past"),
    ("pohmelfs_mount::fs::syncfs", "pohmelfs::mount::fs::storing"),
    ("pohmelfs_mount::ipc", "pohmelfs::mount::link"),
    ("pohmelfs_mount::service::crash_recovery", "pohmelfs::mount::service::revival"),
    ("pohmelfs_mount::service::submounts", "pohmelfs::mount::service::inner"),
    ("pohmelfs_mount::shared_superblock", "pohmelfs::mount::sharing"),
    ("pohmelfs_mount::unmount", "pohmelfs::mount::ending"),
    ("pohmelfs_transport::runtime::disk::write_through", "pohmelfs::runtime::disk::through"),
    ("pohmelfs_transport", "pohmelfs"),
    ("pohmelfs_", "pohmelfs::"),
];

/// The public path of a module, computed by the compiler. It has at most `N` bytes.
#[doc(hidden)]
pub struct Target<const N: usize> {
    bytes: [u8; N],
    len: usize,
}

impl<const N: usize> Target<N> {
    pub const fn of(module: &str) -> Self {
        let (mut head, mut tail, mut rows) = ("", module, TARGETS);
        while let [(start, target), others @ ..] = rows {
            if let Some(rest) = strip_prefix(module, start) {
                (head, tail) = (target, rest);
                break;
            }
            rows = others;
        }
        let mut bytes = [0; N];
        let (for_head, rest) = bytes.split_at_mut(head.len());
        for_head.copy_from_slice(head.as_bytes());
        rest.split_at_mut(tail.len()).0.copy_from_slice(tail.as_bytes());
        Self { bytes, len: head.len() + tail.len() }
    }

    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(path) => path,
            Err(_) => panic!("both parts are text"),
        }
    }
}

/// `str::strip_prefix` is not `const`.
const fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    match text.split_at_checked(prefix.len()) {
        Some((head, tail)) if head.eq_ignore_ascii_case(prefix) => Some(tail),
        _ => None,
    }
}

#[doc(hidden)]
#[macro_export]
macro_rules! event {
    ($level:ident, $($fields:tt)+) => {{
        const TARGET: &str = $crate::Target::<{ module_path!().len() + 4 }>::of(module_path!()).as_str();
        $crate::tracing::event!(target: TARGET, $crate::tracing::Level::$level, { $($fields)+ })
    }};
}

/// Like `tracing::error!`.
#[macro_export]
macro_rules! error {
    ($($fields:tt)+) => { $crate::event!(ERROR, $($fields)+) };
}

/// Like `tracing::warn!`.
#[macro_export]
macro_rules! warn {
    ($($fields:tt)+) => { $crate::event!(WARN, $($fields)+) };
}

/// Like `tracing::info!`.
#[macro_export]
macro_rules! info {
    ($($fields:tt)+) => { $crate::event!(INFO, $($fields)+) };
}

/// Like `tracing::debug!`.
#[macro_export]
macro_rules! debug {
    ($($fields:tt)+) => { $crate::event!(DEBUG, $($fields)+) };
}

/// Like `tracing::trace!`.
#[macro_export]
macro_rules! trace {
    ($($fields:tt)+) => { $crate::event!(TRACE, $($fields)+) };
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn targets_are_the_paths_that_users_know() {
        for (module, target) in [
            ("pohmelfs_transport::net::server", "pohmelfs::net::server"),
            ("pohmelfs_meta::raft", "pohmelfs::meta::raft"),
            ("pohmelfs_meta::coherence::leases::table", "pohmelfs::meta::recalls::table"),
            ("pohmelfs_meta::jobs::recovery", "pohmelfs::meta::upkeep"),
            ("pohmelfs_mount", "pohmelfs::mount"),
            ("pohmelfs::cli::serve", "pohmelfs::cli::serve"),
            ("pohmelfs", "pohmelfs"),
        ] {
            assert_eq!(Target::<64>::of(module).as_str(), target);
        }
    }
}
