//! Parses mount options, as mount(8) and fstab pass them, and the values of flags.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use super::super::snapshot_path::SnapshotPath;
use crate::config::units;
use crate::mount::caches::Caches;
use crate::mount::fs::{Atime, FenceScope};
use crate::mount::fuse::{self, Transport};

/// The end of `pohmelfs mount --help`, with a line for each option of [`parse`].
pub(super) const HELP: &str = include_str!("help.txt");

/// Default for the time after which a call without progress fails.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// Default for the longest wait for a connection: enough for an election, and short enough for a person at a
/// prompt.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default limit for buffers of file data, in bytes.
const MEMORY: usize = 256 << 20;
/// A large machine has this much for each processor instead, so that each can keep a stream going.
const MEMORY_OF_PROCESSOR: usize = 32 << 20;

/// Default limit for the cache on a local disk, in bytes.
const CACHE_SIZE: u64 = 10 << 30;
/// The lowest memory limit. With less memory there would be no room for a block.
const MEMORY_MIN: usize = 32 << 20;

/// The default limit for buffers on this machine.
pub(super) fn memory() -> usize {
    let of_processors = crate::runtime::processor_count().saturating_mul(MEMORY_OF_PROCESSOR);
    let grown = crate::config::resources::share(of_processors, 32);
    crate::config::resources::share(MEMORY, 4).max(grown).max(MEMORY_MIN)
}

/// The options given with `-o`.
#[derive(Clone, Debug, Default)]
pub(super) struct Given {
    pub(super) fuse: fuse::Options,
    pub(super) subdir: Option<PathBuf>,
    pub(super) snapshot: Option<SnapshotPath>,
    pub(super) key: Option<PathBuf>,
    pub(super) transport: Option<Transport>,
    pub(super) memory: Option<usize>,
    cache: Option<PathBuf>,
    cache_size: Option<usize>,
    /// The directories of `notify`, relative to the root of the mount.
    pub(super) notify: Vec<PathBuf>,
    pub(super) timeout: Option<Duration>,
    pub(super) session_ttl: Option<Duration>,
    pub(super) fence: Option<FenceScope>,
    pub(super) long_cookies: bool,
    no_atime: bool,
    no_dir_atime: bool,
    dir_sync: bool,
    /// `writeback` or `nowriteback`, if one of them was given. `dirsync` overrides both.
    pub(super) write_back: Option<bool>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) log_file: Option<PathBuf>,
    /// The metadata server to ask for records.
    pub(super) read_from: Option<String>,
    pub(super) site: Option<String>,
    /// The name to show as the source in the table of mounts.
    pub(super) fsname: Option<String>,
    /// `sync` or `async`, if one of them was given.
    pub(super) sync: Option<bool>,
    /// Make a separate filesystem, even if another mount serves the same cluster.
    pub(super) separate: bool,
    /// Do not mount anew after a crash.
    pub(super) no_supervisor: bool,
    /// Only change the options of a mounted directory.
    pub(super) remount: bool,
}

impl Given {
    /// The caches of a mount on `dir`. `memory` is the value of `--memory`.
    ///
    /// # Errors
    /// If the options do not fit together.
    pub(super) fn caches(&self, dir: &Path, memory: Option<usize>) -> Result<Caches, &'static str> {
        match &self.cache {
            None if self.cache_size.is_some() => {
                return Err("-o cache_size needs a directory: add cache=DIR");
            }
            Some(cache)
                if cache.is_relative()
                    || std::path::absolute(dir).is_ok_and(|dir| cache.starts_with(dir)) =>
            {
                return Err("-o cache: give an absolute path on a local disk, outside the mount");
            }
            _ => {}
        }
        Ok(Caches {
            follows_memory: memory.or(self.memory).is_none(),
            disk: self.cache.clone().map(|dir| (dir, self.cache_size.map_or(CACHE_SIZE, |len| len as u64))),
            is_inherited: false,
        })
    }

    /// Which reads set access times.
    pub(super) const fn atime(&self) -> Atime {
        match (self.no_atime, self.no_dir_atime) {
            (true, _) => Atime::Off,
            (false, true) => Atime::NoDirs,
            (false, false) => Atime::All,
        }
    }
}

/// Ignored options: those that only mount(8) and systemd read, and those that ask for behaviour that every
/// mount has anyway.
const PASSED_OVER: &[&str] = &[
    "defaults",
    "_netdev",
    "auto",
    "noauto",
    "nofail",
    "user",
    "users",
    "nouser",
    "owner",
    "group",
    "norelatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "nomand",
    "silent",
    "loud",
    "pagecache",
    "nopagecache",
    // The table of mounts shows the following options, so mount(8) passes them on at a remount.
    "user_id",
    "group_id",
    "default_permissions",
    "max_read",
    "blksize",
    // The subtype of the mount is always `pohmelfs`. The option is accepted because tools pass it together
    // with `fsname`.
    "subtype",
];

/// The options that a remount applies, and `relatime`, which mount(8) passes on from the table of mounts.
const OF_REMOUNT: &[&str] = &[
    "remount",
    "ro",
    "rw",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "exec",
    "noexec",
    "symfollow",
    "nosymfollow",
    "sync",
    "async",
    "relatime",
];

fn is_passed_over(name: &str) -> bool {
    PASSED_OVER.contains(&name) || name.starts_with("x-") || name.starts_with("comment")
}

/// The names of the options in `list` that a remount cannot apply, and that differ from the `present` ones.
pub(super) fn unapplied<'l>(list: &'l str, present: &str) -> Vec<&'l str> {
    // `Given` has room for descriptors, which have no equality. Its debug form shows each parsed value.
    let meaning = |list: &str| parse(list, true).map(|given| format!("{given:?}"));
    let before = meaning(present);
    let mut names = Vec::new();
    for option in list.split(',').map(str::trim) {
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        if OF_REMOUNT.contains(&name) || name == "connect_timeout" {
            continue;
        }
        let is_repeated = present.split(',').any(|old| old.trim() == option);
        let is_same = before.is_ok() && meaning(&format!("{present},{option}")) == before;
        if !is_repeated && !is_same {
            names.push(name);
        }
    }
    names
}

/// Parses a list of options. Of two contradicting options the last one counts, as in mount(8). With `sloppy`,
/// unknown options are ignored.
///
/// # Errors
/// If an option is unknown or has an invalid value. The error names the option.
pub(super) fn parse(list: &str, sloppy: bool) -> Result<Given, String> {
    let mut given = Given::default();
    for option in list.split(',').map(str::trim).filter(|o| !o.is_empty()) {
        let (name, value) = option.split_once('=').map_or((option, None), |(n, v)| (n, Some(v)));
        let value =
            |what: &str| value.filter(|v| !v.is_empty()).ok_or(format!("-o {name} needs {what}: {name}=..."));
        let named = |e: String| format!("-o {name}: {e}");
        match name {
            "ro" | "rw" => given.fuse.read_only = name == "ro",
            "suid" | "nosuid" => given.fuse.suid = name == "suid",
            "dev" | "nodev" => given.fuse.dev = name == "dev",
            "exec" | "noexec" => given.fuse.exec = name == "exec",
            "symfollow" | "nosymfollow" => given.fuse.follow_symlinks = name == "symfollow",
            "sync" | "async" => {
                given.fuse.sync = name == "sync";
                given.sync = Some(given.fuse.sync);
            }
            "allow_other" => given.fuse.allow_other = true,
            "nosupervisor" => given.no_supervisor = true,
            "remount" => given.remount = true,
            "separate" => given.separate = true,
            "fsname" => given.fsname = Some(value("a name")?.to_owned()),
            "site" => given.site = Some(value("the name of a site")?.to_owned()),
            "read_from" => given.read_from = Some(value("a metadata server")?.to_owned()),
            "subdir" => given.subdir = Some(PathBuf::from(value("a path within the cluster")?)),
            "snapshot" => given.snapshot = Some(SnapshotPath::parse(value("DIR@NAME")?.as_ref())?),
            "transport" => given.transport = Some(value("auto, uring or dev")?.parse().map_err(named)?),
            "memory" => given.memory = Some(size(value("a size")?).map_err(named)?),
            "timeout" => given.timeout = Some(seconds(value("seconds")?).map_err(named)?),
            "connect_timeout" => given.connect_timeout = Some(seconds(value("seconds")?).map_err(named)?),
            "session_ttl" => given.session_ttl = Some(session_ttl(value("seconds")?).map_err(named)?),
            "fence" => given.fence = Some(value("file, process or mount")?.parse().map_err(named)?),
            // Lines in /etc/fstab may have these. They have no effect.
            "list_ttl" | "call_window" => {}
            "atime" | "relatime" | "strictatime" | "noatime" => given.no_atime = name == "noatime",
            "diratime" | "nodiratime" => given.no_dir_atime = name == "nodiratime",
            "direct_io" | "nodirect_io" | "writeback" | "nowriteback" if option != name => {
                let on = name.trim_start_matches("no");
                return Err(format!("-o {name} takes no value: use {on} or no{on}"));
            }
            "direct_io" | "nodirect_io" => given.fuse.direct_io = Some(name == "direct_io"),
            "notify" if option == name => given.notify.push(PathBuf::new()),
            "notify" => given.notify.push(inner_dir(value("a directory of the mount")?).map_err(named)?),
            "nonotify" => given.notify.clear(),
            "long_cookies" => given.long_cookies = true,
            "cache" => given.cache = Some(PathBuf::from(value("a directory")?)),
            "cache_size" => given.cache_size = Some(size(value("a size")?).map_err(named)?),
            "writeback" | "nowriteback" => given.write_back = Some(name == "writeback" && !given.dir_sync),
            "dirsync" => (given.dir_sync, given.write_back) = (true, Some(false)),
            "key" => given.key = Some(PathBuf::from(value("a file")?)),
            "log" => given.log_file = Some(PathBuf::from(value("a file")?)),
            _ if is_passed_over(name) || sloppy => {}
            _ => return Err(format!("unknown option -o {name}: `pohmelfs mount --help` lists the options")),
        }
    }
    Ok(given)
}

/// Parses a path below the root of the mount, with or without a slash at its beginning.
///
/// # Errors
/// If the path could lead out of the mount.
pub(super) fn inner_dir(text: &str) -> Result<PathBuf, String> {
    let dir = PathBuf::from(text.trim_start_matches('/'));
    if dir.components().any(|part| part == Component::ParentDir) {
        return Err(format!("{text:?}: give a path from the root of the mount, without `..`"));
    }
    Ok(dir)
}

/// Parses a size in bytes, such as `256M`.
///
/// # Errors
/// If the text is not a size, or the size is too small.
pub(super) fn size(text: &str) -> Result<usize, String> {
    let bad = || format!("{text:?} is not a size: give 256M or 1G, for instance");
    let bytes = units::bytes(text).and_then(|bytes| usize::try_from(bytes).ok()).ok_or_else(bad)?;
    if bytes < MEMORY_MIN {
        return Err(format!(
            "{text} is too small: give at least {}M, so that there is room for a block",
            MEMORY_MIN >> 20
        ));
    }
    Ok(bytes)
}

/// Parses a time in seconds, from 1 second to a day.
///
/// # Errors
/// If the text is not a time in this range.
pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_secs(1)..=Duration::from_hours(24);
    let time = units::time(text, Duration::from_secs(1)).filter(|time| allowed.contains(time));
    time.ok_or_else(|| format!("{text:?}: give seconds, 1 to 86400"))
}

/// Parses the ttl of a session, which the cluster bounds in the same way.
fn session_ttl(text: &str) -> Result<Duration, String> {
    let time = seconds(text)
        .ok()
        .filter(|time| time.as_secs() <= 600)
        .map(|time| Duration::from_secs(time.as_secs()));
    time.ok_or_else(|| format!("{text:?}: give seconds, 1 to 600"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_fstab_are_read() {
        let given = parse("rw,_netdev,ro,connect_timeout=90,timeout=5,memory=64M,subdir=/a b,x-systemd.automount,transport=dev", false)
            .unwrap();
        assert!(given.fuse.read_only);
        assert_eq!(given.timeout, Some(Duration::from_secs(5)));
        assert_eq!(given.connect_timeout, Some(Duration::from_secs(90)));
        assert_eq!(given.memory, Some(64 << 20));
        assert_eq!(given.subdir, Some(PathBuf::from("/a b")));
        assert_eq!(given.transport, Some(Transport::Dev));
        assert!(parse("list_ttl=0,call_window=2ms", false).is_ok());
    }

    #[test]
    fn the_help_fits_a_terminal_and_its_options_exist() {
        assert_eq!(HELP.lines().find(|line| line.len() > 80), None);
        let lines = HELP.lines().take_while(|line| *line != "Examples:");
        let options = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("  ")?.split_once("  ")));
        assert!(options.len() > 30, "{options:?}");
        for (option, _) in options {
            let name = option.split(['=', '[']).next().unwrap();
            match parse(name, false) {
                Ok(_) => assert!(!option.starts_with(&format!("{name}=")), "{option} takes no value"),
                Err(error) => assert!(option != name && error.contains(" needs "), "{error}"),
            }
        }
    }

    #[test]
    fn fsname_sets_the_source_of_a_mount() {
        let given = parse("fsname=backup:photos,separate,subtype=pohmelfs", false).unwrap();
        assert_eq!((given.fsname.as_deref(), given.separate), (Some("backup:photos"), true));
        assert!(parse("fsname=", false).is_err());
    }

    #[test]
    fn the_last_of_contradicting_options_counts() {
        let given = parse("ro,noexec,suid,dev,nosymfollow,sync", false).unwrap();
        assert!(given.fuse.read_only && !given.fuse.exec && given.fuse.suid && given.fuse.dev);
        assert!(!given.fuse.follow_symlinks && given.fuse.sync && !given.remount);
        let given =
            parse("ro,noexec,suid,dev,nosymfollow,sync,rw,exec,nosuid,nodev,symfollow,async,remount", false)
                .unwrap();
        assert!(!given.fuse.read_only && given.fuse.exec && !given.fuse.suid && !given.fuse.dev);
        assert!(given.fuse.follow_symlinks && !given.fuse.sync && given.remount);
        // mount(8) may pass these on, so all are accepted. Only `dirsync` has an effect.
        assert!(parse("atime,user_id=0,max_read=1048576,norelatime,diratime,nolazytime,dirsync,iversion,nofail,x-systemd.requires=x", false).is_ok());
    }

    #[test]
    fn pagecache_is_valid_and_changes_nothing() {
        let meaning = |list: &str| format!("{:?}", parse(list, false).unwrap());
        for option in ["pagecache", "pagecache=sw", "pagecache=/sets/now", "nopagecache"] {
            assert_eq!(meaning(&format!("direct_io,{option}")), meaning("direct_io"), "{option}");
            assert_eq!(unapplied(option, "pagecache=data"), [""; 0]);
        }
    }

    #[test]
    fn dirsync_writes_through_in_any_order() {
        for list in ["dirsync", "dirsync,writeback", "writeback,dirsync"] {
            assert_eq!(parse(list, false).unwrap().write_back, Some(false), "{list}");
        }
    }

    #[test]
    fn a_remount_names_only_the_options_that_it_cannot_change() {
        let list = "suid,remount,ro,relatime,user_id=0,_netdev,x-a=b,,timeout=5, noatime";
        assert_eq!(unapplied(list, ""), ["timeout", "noatime"]);
        let present = "separate,key=/k,log=/l,notify=a,memory=1G";
        assert_eq!(unapplied(present, present), [""; 0]);
        assert_eq!(unapplied("memory=1024M,nopagecache,connect_timeout=9", present), [""; 0]);
        assert_eq!(unapplied("key=/new,log=/l,notify=b", present), ["key", "notify"]);
    }

    #[test]
    fn errors_name_unknown_and_invalid_options() {
        assert!(parse("ro,frobnicate", false).unwrap_err().contains("frobnicate"));
        assert!(parse("ro,frobnicate", true).unwrap().fuse.read_only);
        assert!(parse("timeout", false).unwrap_err().contains("timeout=..."));
        for bad in ["timeout=0", "timeout=x", "memory=1M", "memory=lots", "transport=pigeon", "subdir="] {
            assert!(parse(bad, false).is_err(), "{bad}");
        }
        assert_eq!(size("1GiB"), Ok(1 << 30));
    }
}
