//! `mount -o remount`: changes the options that the kernel applies, and warns of other changes.
//!
//! mount(8) passes on all options of fstab, whether they have changed or not.
//! Holds: as on a disk, what was written is durable once the mount is read-only.

use std::path::Path;
use std::process::ExitCode;

use super::super::{Failure, Global, text, tool};
use super::{MountArgs, helper, options, umount};
use crate::mount::fuse::mountinfo::MountEntry;
use crate::mount::fuse::remount;
use crate::mount::{overlap, status, table};

pub(super) fn run(
    global: &Global,
    args: &MountArgs,
    dir: &Path,
    given: &options::Given,
) -> Result<ExitCode, Failure> {
    helper::enter(args.namespace.as_deref())?;
    tool(global, async {
        if !given.fuse.read_only
            && let Some(mounted) = table::at(dir)
        {
            overlap::allow_writes(&mounted).await.map_err(Failure::new)?;
        }
        remount(dir, &given.fuse, given.sync).map_err(Failure::new)?;
        let Some(mounted) = table::at(dir) else { return Ok(ExitCode::SUCCESS) };
        let names = unapplied(&args.options.join(","), &mounted).await.join(", ");
        if !names.is_empty() {
            text::complain(&format!("a remount does not change {names}: for that, unmount and mount again"));
        }
        if given.fuse.read_only {
            let (_, stored) = umount::store(&mounted).await;
            stored.map_err(|left| Failure::new(format!("{left}\nthe mount is read-only all the same")))?;
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// The names of the options in `list` that a remount cannot apply, and the mount is not seen to have.
async fn unapplied<'l>(list: &'l str, mounted: &MountEntry) -> Vec<&'l str> {
    let Ok(status) = status::ask(mounted).await else { return options::unapplied(list, &mounted.options) };
    // Each program of a mount gets the arguments of the first one. Without them, the warning names more.
    let arguments = std::fs::read(format!("/proc/{}/cmdline", status.pid)).unwrap_or_default();
    let mut present = options_among(&String::from_utf8_lossy(&arguments));
    for (name, value) in &status.settings {
        match (name.as_str(), value.as_str()) {
            ("timeout" | "memory" | "transport" | "fence" | "session_ttl", _) => {
                present.push(format!("{name}={value}"))
            }
            ("writeback", "yes") => present.push("writeback".to_owned()),
            ("writeback", "no") => present.push("nowriteback".to_owned()),
            _ => {}
        }
    }
    let below = mounted.root.strip_prefix("/").unwrap_or(&mounted.root);
    let subdir = Path::new("/").join(&status.root).join(below);
    present.push(format!("subdir={}", subdir.components().as_path().display()));
    present.push(format!("fsname={}", mounted.source));
    present.push(mounted.options.clone());
    let mut names = options::unapplied(list, &present.join(","));
    if mounted.dir != Path::new(&status.dir) {
        // This mount has joined the program of another one, so its own log has ended with its start.
        names.retain(|name| *name != "log");
    }
    names
}

/// The values of `-o` in a command line whose arguments end in a zero byte.
fn options_among(arguments: &str) -> Vec<String> {
    let mut arguments = arguments.split('\0');
    let mut lists = Vec::new();
    while let Some(argument) = arguments.next() {
        let list = match argument {
            "-o" | "-fo" | "--options" => arguments.next(),
            _ => ["--options=", "-o=", "-o"].iter().find_map(|flag| argument.strip_prefix(flag)),
        };
        lists.extend(list.map(str::to_owned));
    }
    lists
}
