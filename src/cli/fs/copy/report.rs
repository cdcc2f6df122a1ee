//! What a copy tells: its failures, its changes, and the summary.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;

use parking_lot::Mutex;
use serde_json::json;

use super::super::Failures;
use super::super::attributes::AttributeKeeper;
use super::flags::Flags;
use crate::cli::{Failure, progress, text};
use crate::client::ClientError;

#[derive(Clone, Copy)]
pub enum CopyChange {
    Copy { len: u64 },
    Link,
    MakeDir,
    Attributes,
    Delete,
    Leftover,
}

/// Numbers of names, except for `bytes`.
#[derive(Default)]
struct Counts {
    copied: u64,
    bytes: u64,
    linked: u64,
    directories: u64,
    attributes: u64,
    deleted: u64,
    leftovers: u64,
    unchanged: u64,
}

pub struct Report<'a> {
    flags: &'a Flags,
    counts: Mutex<Counts>,
    failures: Mutex<Failures>,
    /// The copy goes on if its output cannot be written.
    printed: Mutex<Result<(), Failure>>,
}

impl<'a> Report<'a> {
    pub fn new(flags: &'a Flags) -> Self {
        Self { flags, counts: Mutex::default(), failures: Mutex::default(), printed: Mutex::new(Ok(())) }
    }

    pub fn fail(&self, error: ClientError) {
        self.failures.lock().note::<()>(Err(error));
    }

    pub fn note(&self, result: Result<(), ClientError>) {
        self.failures.lock().note(result);
    }

    pub fn has_failures(&self) -> bool {
        self.failures.lock().0 > 0
    }

    pub fn unchanged(&self) {
        self.counts.lock().unchanged += 1;
    }

    pub fn changed(&self, change: CopyChange, path: &Path) {
        let counts = &mut *self.counts.lock();
        let (action, count) = match change {
            CopyChange::Copy { len } => {
                counts.bytes = counts.bytes.saturating_add(len);
                ("copy", &mut counts.copied)
            }
            CopyChange::Link => ("link", &mut counts.linked),
            CopyChange::MakeDir => ("mkdir", &mut counts.directories),
            CopyChange::Attributes => ("attributes", &mut counts.attributes),
            CopyChange::Delete => ("delete", &mut counts.deleted),
            CopyChange::Leftover => ("leftover", &mut counts.leftovers),
        };
        *count += 1;
        if self.flags.dry_run || self.flags.list {
            let mut object = json!({ "action": action });
            let path = path.as_os_str().as_bytes();
            text::put_path(&mut object, path);
            self.print(&object, &format!("{action:10} {}", text::shown(path)));
        }
    }

    fn print(&self, object: &serde_json::Value, words: &str) {
        let mut printed = self.printed.lock();
        if printed.is_ok() {
            let line = if self.flags.json { format!("{object}\n") } else { format!("{words}\n") };
            *printed = progress::aside(|| text::print(&line));
        }
    }

    /// Prints the summary, and returns the exit code.
    pub fn end(self, keeper: &AttributeKeeper) -> Result<ExitCode, Failure> {
        keeper.tell();
        let Counts { copied, bytes, linked, directories, attributes, deleted, leftovers, unchanged } =
            *self.counts.lock();
        let failed = self.failures.lock().0;
        let foreign_acls = keeper.foreign_list_count();
        if self.flags.has_summary() {
            let object = json!({
                "copied": copied, "bytes": bytes, "linked": linked, "directories": directories,
                "attributes": attributes, "deleted": deleted, "leftovers": leftovers, "unchanged": unchanged,
                "failed": failed, "foreign_acls": foreign_acls, "dry_run": self.flags.dry_run,
            });
            let rare = [
                (linked, "linked"),
                (directories, if directories == 1 { "new directory" } else { "new directories" }),
                (attributes, "with new attributes"),
                (leftovers, if leftovers == 1 { "leftover removed" } else { "leftovers removed" }),
            ];
            let rare =
                rare.map(|(count, what)| if count > 0 { format!("{count} {what}, ") } else { String::new() });
            let words = format!(
                "{}{copied} copied ({}), {}{deleted} deleted, {unchanged} unchanged, {failed} failed",
                if self.flags.dry_run { "dry run: " } else { "" },
                text::size(bytes, false),
                rare.concat(),
            );
            self.print(&object, &words);
        }
        let is_whole = failed == 0 && (foreign_acls == 0 || !keeper.preserves);
        text::end(self.printed.into_inner(), if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
