//! The macros of `tracing`, with the public path of the calling module as their target.
//!
//! `tracing` would name the crate: `pohmelfs_transport::net`. Users know that module as `pohmelfs::net`, and
//! write that into `--log`, into the filters of their own programs, and into searches.

pub use tracing;

/// The start of a module's path, and the start of its target. The first row that fits counts.
const TARGETS: &[(&str, &str)] = &[("pohmelfs_transport", "pohmelfs"), ("pohmelfs_", "pohmelfs::")];

/// The public path of a module, computed by the compiler. It has at most `N` bytes.
pub struct Target<const N: usize> {
    bytes: [u8; N],
    len: usize,
}

impl<const N: usize> Target<N> {
    pub const fn of(module: &str) -> Self {
        let mut head = "";
        let mut tail = module;
        let mut rows = TARGETS;
        while let [(start, target), others @ ..] = rows {
            if let Some(rest) = strip_prefix(module, start) {
                head = target;
                tail = rest;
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

/// False if the program has no log, or one that drops the library's errors.
#[must_use]
pub fn are_errors_read() -> bool {
    tracing::event_enabled!(target: "pohmelfs::client", tracing::Level::ERROR)
}

/// `str::strip_prefix` is not `const`.
const fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    match text.split_at_checked(prefix.len()) {
        Some((head, tail)) if head.eq_ignore_ascii_case(prefix) => Some(tail),
        _ => None,
    }
}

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
            ("pohmelfs_meta::jobs::recovery", "pohmelfs::meta::jobs::recovery"),
            ("pohmelfs_client::coherence::leases::renewal", "pohmelfs::client::coherence::leases::renewal"),
            ("pohmelfs_s3::gateway", "pohmelfs::s3::gateway"),
            ("pohmelfs_mount", "pohmelfs::mount"),
            ("pohmelfs::cli::serve", "pohmelfs::cli::serve"),
            ("pohmelfs", "pohmelfs"),
        ] {
            assert_eq!(Target::<64>::of(module).as_str(), target);
        }
    }
}
