//! Words what is wrong with the directories of this server, or soon will be, for `health_checks`.
//!
//! Holds: a command in an advice works as it is printed, on the host that the advice names.

use super::core::DataCore;
use super::store::{DirectoryState, DirectoryUsage, Outcomes};
use crate::config::MACHINE_FILE;
use crate::types::Tier;
use crate::wire::health::{Finding, HealthCode};

/// A bound is announced once this many percent of it are used.
const WARNING_PERCENT: u64 = 80;

/// What an advice must say about this server.
pub(super) struct Adviser<'a> {
    name: &'a str,
    host: &'a str,
    config_file: Option<&'a str>,
    is_fast: bool,
    has_one_disk: bool,
}

/// The failed checks of the store, given the state of its directories.
pub(super) fn of_store(core: &DataCore, usage: &[DirectoryUsage]) -> Vec<Finding> {
    let adviser = Adviser::of(core);
    let store = &core.store;
    let of_directory = |usage: &DirectoryUsage| match usage.state {
        DirectoryState::Healthy => adviser.of_outcomes(usage, &store.outcomes(&usage.path)),
        _ => adviser.of_state(usage, store.directory_at(usage.path.as_ref()).is_ok()),
    };
    let of_memory = adviser.of_memory(store.block_count(), store.block_count_max());
    of_memory
        .into_iter()
        .chain(usage.iter().filter_map(of_directory))
        .map(|finding| finding.on([core.node]))
        .collect()
}

/// `text` as one word of a shell.
fn quoted(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

impl<'a> Adviser<'a> {
    pub(super) fn of(core: &'a DataCore) -> Self {
        let address = core.address.0.as_str();
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let config_file =
            core.config_file.get().and_then(|file| file.to_str()).filter(|file| *file != MACHINE_FILE);
        Self {
            name: &core.config.name,
            host,
            config_file,
            is_fast: core.config.tier == Tier::Fast,
            has_one_disk: core.store.configured().len() == 1,
        }
    }

    fn command(&self, verb: &str, path: &str) -> String {
        let config = self.config_file.map(|file| format!(" --config {}", quoted(file))).unwrap_or_default();
        let fast = if self.is_fast { " --fast" } else { "" };
        format!("`pohmelfs disk {verb} {}{fast}{config}`", quoted(path))
    }

    /// Tells an operator to run `pohmelfs disk`.
    pub(super) fn run(&self, verb: &str, path: &str) -> String {
        format!("run {} as root on {}", self.command(verb, path), self.host)
    }

    fn of_memory(&self, count: u64, bound: u64) -> Option<Finding> {
        let Self { name, host, .. } = self;
        let what = if count >= bound {
            format!("data server {name} takes no more blocks: its memory allows {bound}")
        } else {
            format!(
                "data server {name} holds {} % of the {bound} blocks that its memory allows",
                count * 100 / bound
            )
        };
        let hint = format!(
            "give the server on {host} more memory and restart it, or add data servers: more disks \
                     do not help"
        );
        (count * 100 >= bound.saturating_mul(WARNING_PERCENT))
            .then(|| Finding::new(HealthCode::DataServerMemory, what, hint))
    }

    fn of_outcomes(&self, usage: &DirectoryUsage, outcomes: &Outcomes) -> Option<Finding> {
        let DirectoryUsage { path, .. } = usage;
        let Self { name, host, .. } = self;
        let free_percent = |free: u64, total: u64| (u128::from(free) * 100).checked_div(total.into());
        let (code, how, hint) = if let Some(reason) = &outcomes.refusal {
            let hint = format!(
                "on {host}, check its inodes with `df -i {}`, its quota, and the server's limit of open \
                 files: the server keeps trying",
                quoted(path)
            );
            (HealthCode::DiskRefusesBlocks, format!("has free space, but takes no blocks ({reason})"), hint)
        } else {
            let left = outcomes.inodes.and_then(|(free, total)| free_percent(free, total))?;
            // Inodes that last about as long as the space are no bound of their own.
            if left >= (100 - WARNING_PERCENT).into() || 2 * left >= free_percent(usage.free, usage.total)? {
                return None;
            }
            let hint = format!(
                "each block takes one: add a disk, or {} and make its filesystem anew with more inodes",
                self.run("remove", path)
            );
            (HealthCode::DiskInodesLow, format!("runs out of inodes: {left} % are left"), hint)
        };
        Some(Finding::new(code, format!("directory {path} of data server {name} {how}"), hint).about(path))
    }

    fn of_state(&self, usage: &DirectoryUsage, is_configured: bool) -> Option<Finding> {
        let path = &usage.path;
        let repair = "repair the disk or mount it again";
        // A server cannot go on without its only disk.
        let without = |of_disk, of_server| match self.has_one_disk && is_configured {
            true => format!("`pohmelfs cluster {of_server} {}`", self.name),
            false => self.command(of_disk, path),
        };
        let (code, how, first) = match usage.state {
            DirectoryState::Healthy => return None,
            DirectoryState::Silent => (
                HealthCode::DiskSilent,
                "does not answer",
                "check its disk, or the program that serves its mount".to_owned(),
            ),
            DirectoryState::ReadOnly => (
                HealthCode::DiskReadOnly,
                "is read-only",
                format!(
                    "repair the disk and mount it writable, or move the blocks away with {}",
                    without("remove", "drain")
                ),
            ),
            DirectoryState::Failed => (HealthCode::DiskFailed, "has failed", repair.to_owned()),
            DirectoryState::Missing if is_configured => {
                (HealthCode::DiskMissing, "is missing", repair.to_owned())
            }
            DirectoryState::Missing => {
                (HealthCode::DiskMissing, "is missing", format!("mount it, and {}", self.run("add", path)))
            }
        };
        let mut what = format!("directory {path} of data server {} {how}", self.name);
        if let Some(reason) = &usage.error
            && usage.state != DirectoryState::Silent
        {
            what += &format!(" ({reason})");
        }
        let hint = format!(
            "{first}; if the disk is lost for good, mount a new one in its place and {}, or go on without \
             it: {}",
            self.run("replace", path),
            without("remove --lost", "remove")
        );
        let consequence = match usage.state {
            DirectoryState::ReadOnly => "its blocks are still read, but it takes no new ones",
            DirectoryState::Failed if !self.has_one_disk => {
                "its blocks are rebuilt on the server's other disks, as far as these have room"
            }
            _ => "its blocks are read from other replicas until it works again",
        };
        Some(Finding::new(code, what, hint).about(path).causing(consequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADVISER: Adviser<'_> = Adviser {
        name: "data-1",
        host: "host1",
        config_file: Some("/my file"),
        is_fast: false,
        has_one_disk: false,
    };

    fn usage(state: DirectoryState, free: u64) -> DirectoryUsage {
        let path = "/disk2".into();
        let error = Some("write: no luck".into());
        DirectoryUsage { path, state, error, total: 100, free, block_count: 0, block_bytes: 0 }
    }

    #[test]
    fn the_wording_names_the_directory_its_state_a_command_and_the_host() {
        let of = |state| ADVISER.of_state(&usage(state, 0), true);
        assert_eq!(of(DirectoryState::Healthy), None);
        let Finding { what, hint, .. } = of(DirectoryState::Failed).unwrap();
        assert_eq!(what, "directory /disk2 of data server data-1 has failed (write: no luck)");
        assert!(
            hint.contains("`pohmelfs disk replace /disk2 --config '/my file'` as root on host1"),
            "{hint}"
        );
        let alone =
            Adviser { has_one_disk: true, ..ADVISER }.of_state(&usage(DirectoryState::Failed, 0), true);
        assert!(alone.unwrap().hint.ends_with("`pohmelfs cluster remove data-1`"));
        assert!(of(DirectoryState::Silent).unwrap().what.ends_with("data-1 does not answer"));
        let of_memory = |count| ADVISER.of_memory(count, 1000).unwrap().what;
        assert!(of_memory(800).ends_with("80 % of the 1000 blocks that its memory allows"));
        assert!(of_memory(1000).contains("takes no more blocks"));
    }

    #[test]
    fn memory_and_inodes_are_announced_early_under_their_own_names() {
        assert_eq!(ADVISER.of_memory(799, 1000), None);
        assert_eq!(ADVISER.of_memory(800, 1000).unwrap().code(), HealthCode::DataServerMemory);
        let of = |inodes, bytes| {
            let mut outcomes = Outcomes::default();
            outcomes.inodes = Some((inodes, 100));
            ADVISER.of_outcomes(&usage(DirectoryState::Healthy, bytes), &outcomes)
        };
        assert_eq!([of(20, 90), of(5, 6)], [None, None]);
        assert_eq!(of(19, 90).unwrap().code(), HealthCode::DiskInodesLow);
    }
}
