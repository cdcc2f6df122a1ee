//! The flags that `put` and `get` have in common.

use std::path::Path;

use clap::Args;

use super::super::name_conflicts::refusal;
use crate::cli::connect::RateLimit;
use crate::cli::{Failure, text};
use crate::client::ClientError;
use crate::types::Name;

#[derive(Clone, Debug, Args)]
pub struct Flags {
    /// Copy directories recursively
    #[arg(short, visible_short_alias = 'R')]
    pub recursive: bool,
    /// Also preserve owners, groups, ACLs and extended attributes
    #[arg(short, long)]
    pub preserve: bool,
    /// Make TARGET itself the copy, even if it is a directory
    #[arg(short = 'T', long)]
    pub no_target_directory: bool,
    /// Copy only what differs. The source wins, even over a newer copy
    #[arg(long)]
    pub update: bool,
    /// Compare files by content, regardless of modification times
    #[arg(long, requires = "update", hide_short_help = true)]
    pub checksum: bool,
    /// Delete files from the target that are not in the source
    #[arg(long)]
    pub delete: bool,
    /// Delete even if the source is an empty directory
    #[arg(long, requires = "delete", hide_short_help = true)]
    pub allow_empty_source: bool,
    /// Neither copy nor delete what has exactly this name, in any directory. Can be repeated
    #[arg(long, value_name = "NAME", value_parser = exact_name, hide_short_help = true)]
    pub exclude: Vec<Name>,
    #[command(flatten)]
    pub rate: RateLimit,
    /// List the changes, and make none
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// List the changes while they are made
    #[arg(long, hide_short_help = true)]
    pub list: bool,
    /// Print one JSON object per line; the last is the summary
    #[arg(long)]
    pub json: bool,
}

/// A pattern would match nothing, and `--delete` would take what it was meant to protect.
fn exact_name(text: &str) -> Result<Name, String> {
    if text.contains(['*', '?', '[', '/']) {
        return Err("give one whole name, not a path or a pattern".into());
    }
    Name::new(text.as_bytes()).map_err(|error| error.to_string())
}

impl Flags {
    pub const fn has_summary(&self) -> bool {
        self.update || self.delete || self.dry_run || self.list || self.json
    }

    /// Refuses the flags that mean nothing for a pipe or a device.
    pub fn check_for_stream(&self) -> Result<(), Failure> {
        let reason = "a pipe or device takes none of --update, --delete, --dry-run, --list and --json";
        if self.has_summary() { Err(Failure::usage(reason)) } else { Ok(()) }
    }

    /// Handles a source on the command line that is a symlink in place of a tree. A plain copy takes the
    /// link, as cp(1) does. A repeated one fails: to follow the link would let its owner choose what is
    /// copied, and would write through the link that an earlier copy has made.
    pub fn check_link_to_tree(&self, link: &Path) -> Result<(), ClientError> {
        let advice = "to copy the directory behind it, end its path with a slash";
        if self.update || self.delete {
            let other = "to copy the link, leave out --update and --delete";
            return Err(refusal(format!("not copied: it is a symlink; {advice}; {other}")).at(link));
        }
        text::complain(&format!("{}: only the symlink is copied; {advice}", link.display()));
        Ok(())
    }

    /// What to tell a user whose directory is copied to a new name, and who seems to plan a second pass.
    pub fn advice_for_new_target(&self) -> Option<&'static str> {
        ((self.update || self.delete) && !self.no_target_directory)
            .then_some("repeat this copy with -T: once the target exists, the command would copy into it")
    }
}
