//! `mount.pohmelfs SOURCE DIR [-sfnvN] [-o OPTIONS]`: the helper that mount(8) runs for the type `pohmelfs`.
//!
//! The helper is this binary under another name. The helper is also installed as `mount.fuse.pohmelfs`.
//! mount(8) runs it under that name to change the options of a mount that is not in fstab, because such a
//! mount has the type `fuse.pohmelfs`. SOURCE is `HOST:PORT,HOST:PORT`. It may end in `:/PATH`, the directory
//! of the cluster that becomes the root of the mount. A host without a port gets the default port.
//!
//! umount(8) runs this binary as `umount.fuse.pohmelfs DIR [-nlfvr] [-N NAMESPACE]`.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::super::Failure;
use crate::mount::fuse::mountinfo::mounts;
use crate::mount::unmount;

/// The names under which mount(8) runs this program.
const NAMES: [&str; 2] = ["mount.pohmelfs", "mount.fuse.pohmelfs"];
/// The default port of a metadata server.
const PORT: &str = "7000";

/// If this process was started as a helper: its arguments, translated for `pohmelfs mount` or `umount`.
pub(in super::super) fn args_of_helper() -> Option<std::vec::IntoIter<OsString>> {
    let mut args = std::env::args_os();
    let program = args.next()?;
    let name = Path::new(&program).file_name()?;
    if name == unmount::HELPER {
        return Some(translate_umount(args).into_iter());
    }
    NAMES.iter().any(|known| name == *known).then(|| translate(args.collect()).into_iter())
}

/// Moves this process into the mount namespace that `-N` has named; mount(8) and umount(8) leave that to
/// their helpers. The process must not have threads yet.
pub(super) fn enter(namespace: Option<&Path>) -> Result<(), Failure> {
    let Some(namespace) = namespace else { return Ok(()) };
    std::fs::File::open(namespace)
        .and_then(|file| Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Mount))?))
        .map_err(|e| {
            Failure::new(format!("cannot enter the mount namespace {}: {e}", namespace.display()))
        })?;
    mounts().map(drop).ok_or_else(|| {
        Failure::new(
            "the /proc of that mount namespace does not show this process: instead of -N, run the command \
             under `nsenter --target PID --mount --pid`",
        )
    })
}

fn translate_umount(mut args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    // With `-i`, umount(8) does not run this helper again.
    let mut out: Vec<OsString> = vec!["umount".into(), "--pass=-i".into()];
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-t") => drop(args.next()),
            Some("-N") => out.extend(["--namespace".into(), args.next().unwrap_or_default()]),
            Some(flag @ ("-n" | "-l" | "-f" | "-v" | "-r" | "-c")) => {
                out.push(format!("--pass={flag}").into())
            }
            _ => out.push(arg),
        }
    }
    out
}

fn translate(args: Vec<OsString>) -> Vec<OsString> {
    let mut out: Vec<OsString> = vec!["mount".into()];
    let mut plain = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("-o") => out.extend([arg, args.next().unwrap_or_default()]),
            // mount(8) has already used the type to choose this helper.
            Some("-t") => drop(args.next()),
            Some("-N") => out.extend(["--namespace".into(), args.next().unwrap_or_default()]),
            // Do everything except the mount itself.
            Some("-f") => out.push("--fake".into()),
            // Automounters pass this flag so that unknown options are ignored.
            Some("-s") => out.push("--sloppy".into()),
            // `-n` (do not write mtab) and `-v` (be verbose) have no meaning here.
            Some("-n" | "-v") => {}
            _ => plain.push(arg),
        }
    }
    let mut plain = plain.into_iter();
    if let Some(source) = plain.next() {
        let source = source.to_string_lossy().into_owned();
        let (servers, subdir) = split(&source);
        out.extend(["--cluster".into(), servers.into(), "--source".into(), source.as_str().into()]);
        if let Some(subdir) = subdir {
            out.extend(["--subdir".into(), subdir.into()]);
        }
    }
    out.extend(plain);
    out
}

/// Splits a source into the servers, each with a port, and the path.
fn split(source: &str) -> (String, Option<&str>) {
    let (servers, path) = match source.find(":/") {
        Some(at) => (&source[..at], Some(&source[at + 1..])),
        None => (source, None),
    };
    let with_port = |server: &str| match server.rsplit_once(':') {
        Some((_, port)) if !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()) => server.to_owned(),
        _ => format!("{}:{PORT}", server.trim_end_matches(':')),
    };
    let servers: Vec<String> = servers.split(',').filter(|s| !s.is_empty()).map(with_port).collect();
    (servers.join(","), path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_servers_and_a_path() {
        assert_eq!(split("a,b:7001:/x/y"), ("a:7000,b:7001".into(), Some("/x/y")));
        assert_eq!(split("a:7001,b:7001"), ("a:7001,b:7001".into(), None));
        assert_eq!(split("a:/"), ("a:7000".into(), Some("/")));
    }

    #[test]
    fn arguments_of_mount_are_translated() {
        let args = ["h:7001:/sub", "/mnt", "-n", "-t", "pohmelfs", "-o", "rw,ro", "-f"].map(OsString::from);
        let wanted = [
            "mount",
            "-o",
            "rw,ro",
            "--fake",
            "--cluster",
            "h:7001",
            "--source",
            "h:7001:/sub",
            "--subdir",
            "/sub",
            "/mnt",
        ];
        assert_eq!(translate(args.to_vec()), wanted.map(OsString::from));
    }
}
