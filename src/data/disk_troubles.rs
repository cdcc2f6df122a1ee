//! Words what is wrong with the directories of this server, or soon will be, for `health_checks`.
//!
//! Holds: a command in an advice works as it is printed, on the host that the advice names.

use super::core::Core;
use super::store::{DirectoryState, DirectoryUsage, Outcomes};
use crate::config::MACHINE_FILE;
use crate::types::Tier;
use crate::wire::message::Trouble;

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

/// The troubles of the store, given the state of its directories.
pub(super) fn of_store(core: &Core, usage: &[DirectoryUsage]) -> Vec<Trouble> {
    let (adviser, store) = (Adviser::of(core), &core.store);
    let of_directory = |usage: &DirectoryUsage| match usage.state {
        DirectoryState::Healthy => adviser.of_outcomes(usage, &store.outcomes(&usage.path)),
        _ => adviser.of_state(usage, store.directory_at(usage.path.as_ref()).is_ok()),
    };
    let of_memory = adviser.of_memory(store.block_count(), store.block_count_max());
    of_memory.into_iter().chain(usage.iter().filter_map(of_directory)).collect()
}

/// `text` as one word of a shell.
fn quoted(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

impl<'a> Adviser<'a> {
    pub(super) fn of(core: &'a Core) -> Self {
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

    fn of_memory(&self, count: u64, bound: u64) -> Option<Trouble> {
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
            "give the server on {host} more memory and restart it, or add data servers: more disks do not help"
        );
        (count * 100 >= bound.saturating_mul(WARNING_PERCENT)).then_some(Trouble { what, hint })
    }

    fn of_outcomes(&self, usage: &DirectoryUsage, outcomes: &Outcomes) -> Option<Trouble> {
        let (DirectoryUsage { path, .. }, Self { name, host, .. }) = (usage, self);
        let free_percent = |free: u64, total: u64| (u128::from(free) * 100).checked_div(total.into());
        let (how, hint) = if let Some(reason) = &outcomes.refusal {
            let hint = format!(
                "on {host}, check its inodes with `df -i {}`, its quota, and the server's limit of open files: \
                 the server keeps trying",
                quoted(path)
            );
            (format!("has free space, but takes no blocks ({reason})"), hint)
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
            (format!("runs out of inodes: {left} % are left"), hint)
        };
        Some(Trouble { what: format!("directory {path} of data server {name} {how}"), hint })
    }

    fn of_state(&self, usage: &DirectoryUsage, is_configured: bool) -> Option<Trouble> {
        let path = &usage.path;
        let repair = "repair the disk or mount it again: the server then uses the directory again";
        // A server cannot go on without its only disk.
        let without = |of_disk, of_server| match self.has_one_disk && is_configured {
            true => format!("`pohmelfs cluster {of_server} {}`", self.name),
            false => self.command(of_disk, path),
        };
        let (how, first) = match usage.state {
            DirectoryState::Healthy => return None,
            DirectoryState::Silent => (
                "does not answer",
                "check its disk, or the program that serves its mount: its blocks are read from other servers, and it \
                 is used again as soon as it answers".to_owned(),
            ),
            DirectoryState::ReadOnly => (
                "is read-only",
                format!(
                    "its blocks are still read. Repair the disk and mount it writable, or move the blocks away with {}",
                    without("remove", "drain")
                ),
            ),
            DirectoryState::Failed => ("has failed", repair.to_owned()),
            DirectoryState::Missing if is_configured => ("is missing", repair.to_owned()),
            DirectoryState::Missing => ("is missing", format!("mount it, and {}", self.run("add", path))),
        };
        let what = format!("directory {path} of data server {} {how}", self.name);
        let reason = usage.error.as_ref().filter(|_| usage.state != DirectoryState::Silent);
        Some(Trouble {
            what: reason.map_or_else(|| what.clone(), |reason| format!("{what} ({reason})")),
            hint: format!(
                "{first}. If the disk is lost for good, mount a new one in its place and {}; or go on without it: {}",
                self.run("replace", path),
                without("remove --lost", "remove")
            ),
        })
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
        let (path, error) = ("/disk2".into(), Some("write: no luck".into()));
        DirectoryUsage { path, state, error, total: 100, free, block_count: 0, block_bytes: 0 }
    }

    #[test]
    fn a_trouble_names_the_directory_its_state_a_command_and_the_host() {
        let of = |state| ADVISER.of_state(&usage(state, 0), true);
        assert_eq!(of(DirectoryState::Healthy), None);
        let Trouble { what, hint } = of(DirectoryState::Failed).unwrap();
        assert_eq!(what, "directory /disk2 of data server data-1 has failed (write: no luck)");
        assert!(
            hint.contains("`pohmelfs disk replace /disk2 --config '/my file'` as root on host1"),
            "{hint}"
        );
        let alone =
            Adviser { has_one_disk: true, ..ADVISER }.of_state(&usage(DirectoryState::Failed, 0), true);
        assert!(alone.unwrap().hint.ends_with("`pohmelfs cluster remove data-1`"));
        assert!(of(DirectoryState::Silent).unwrap().what.ends_with("data-1 does not answer"));
    }

    #[test]
    fn memory_and_inodes_are_announced_early_under_their_own_names() {
        assert_eq!(ADVISER.of_memory(799, 1000), None);
        assert!(
            ADVISER
                .of_memory(800, 1000)
                .unwrap()
                .what
                .ends_with("80 % of the 1000 blocks that its memory allows")
        );
        assert!(ADVISER.of_memory(1000, 1000).unwrap().what.contains("takes no more blocks"));
        let of = |inodes, bytes| {
            let mut outcomes = Outcomes::default();
            outcomes.inodes = Some((inodes, 100));
            ADVISER.of_outcomes(&usage(DirectoryState::Healthy, bytes), &outcomes)
        };
        assert_eq!([of(20, 90), of(5, 6)], [None, None]);
        assert!(of(19, 90).unwrap().what.contains("runs out of inodes"));
    }
}
