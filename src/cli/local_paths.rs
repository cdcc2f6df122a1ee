//! Refuses paths that people mean as local ones in a mount, and that a command would read as another place in
//! the cluster. For a user without a key, some commands take them as meant, and become control requests.
//!
//! `main` calls [`check`] before it runs a command. Holds: only a command that would fail becomes a control
//! request; it accesses no mount, because that may hang.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use clap::ArgMatches;

use super::connect::connect;
use super::snapshot_path::SnapshotPath;
use super::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::mount::fuse::mountinfo::MountEntry;
use crate::mount::{status, table};
use crate::types::{FileKind, FsError};

/// The commands that take paths in the cluster, with the ids of those arguments. `DIR@NAME` is a path too.
const IN_CLUSTER: &[(&str, &[&str])] = &[
    ("backup", &["dir"]),
    ("fs cat", &["paths"]),
    ("fs clone", &["source", "target"]),
    ("fs df", &["path"]),
    ("fs du", &["paths"]),
    ("fs get", &["source"]),
    ("fs ln", &["target", "path"]),
    ("fs ls", &["paths"]),
    ("fs mkdir", &["paths"]),
    ("fs mv", &["paths"]),
    ("fs put", &["paths"]),
    ("fs rm", &["paths"]),
    ("fs stat", &["paths"]),
    ("fs tree", &["path"]),
    ("keys client", &["path"]),
    ("keys s3 add", &["path"]),
    ("locate", &["path"]),
    ("locks", &["path"]),
    ("mirror demote", &["dir"]),
    ("mirror end", &["dir"]),
    ("mirror promote", &["dir"]),
    ("mirror run", &["dir"]),
    ("mirror setup", &["dir"]),
    ("mirror status", &["dir"]),
    ("mirror switch", &["dir"]),
    ("policy get", &["path"]),
    ("policy set", &["path"]),
    ("policy unset", &["path"]),
    ("quota get", &["path"]),
    ("quota set", &["path"]),
    ("receive", &["target"]),
    ("send", &["snapshot"]),
    ("snapshot create", &["dir"]),
    ("snapshot diff", &["first"]),
    ("snapshot hold", &["snapshots"]),
    ("snapshot ls", &["dir"]),
    ("snapshot rm", &["snapshots"]),
    ("snapshot rollback", &["to"]),
    ("snapshot schedule", &["dir"]),
    ("trash empty", &["path"]),
    ("trash ls", &["path"]),
    ("trash restore", &["path", "to"]),
    ("trash set", &["path"]),
    ("watch", &["path"]),
];

/// The commands that a mount does for users.
const CONTROL_COMMANDS: [&str; 4] = ["quota get", "snapshot ls", "trash ls", "trash restore"];

/// The command, and the paths in the cluster that it was given.
fn given(mut matches: &ArgMatches) -> (String, Vec<&OsStr>) {
    let mut words = Vec::new();
    while let Some((word, below)) = matches.subcommand() {
        words.push(word);
        matches = below;
    }
    let command = words.join(" ");
    let ids = IN_CLUSTER.iter().filter(|(name, _)| *name == command).flat_map(|(_, ids)| *ids);
    let mut paths = Vec::from_iter(ids.filter_map(|id| matches.get_raw(id)).flatten());
    let local_count = match command.as_str() {
        "fs put" => paths.len().saturating_sub(1),
        "fs ln" => usize::from(matches.get_flag("symbolic")),
        "receive" if matches.get_flag("unpack") => paths.len(),
        _ => 0,
    };
    paths.drain(..local_count);
    (command, paths)
}

/// What a path means to the programs of this machine.
#[derive(Debug, PartialEq, Eq)]
struct Local<'m> {
    mount: &'m MountEntry,
    /// The path in the mount's filesystem.
    inside: PathBuf,
    /// The start of the path that leads into the mount. `None` if the working directory is in it.
    entrance: Option<PathBuf>,
}

/// `path` without `.` and `..`, as a path of the cluster.
fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::ParentDir => drop(plain.pop()),
            other => plain.push(other),
        }
    }
    plain.components().collect()
}

/// `None` if the path leads into no mount of POHMELFS.
fn local<'m>(path: &Path, cwd: &Path, mounts: &'m [MountEntry]) -> Option<Local<'m>> {
    // If two mounts are on the same directory, the later one hides the other.
    let mount_of = |at: &Path| {
        mounts
            .iter()
            .filter(|mount| at.starts_with(&mount.dir))
            .max_by_key(|mount| mount.dir.as_os_str().len())
    };
    let mut at = cwd.to_owned();
    let mut typed = PathBuf::new();
    let mut entrance = None;
    for part in path.components() {
        let was = if part == Component::RootDir { None } else { mount_of(&at) };
        typed.push(part);
        at = plain(&at.join(part));
        if was.is_none()
            && let Ok(target) = std::fs::read_link(&at)
        {
            at = plain(&at.with_file_name(target));
        }
        if mount_of(&at) != was {
            entrance = Some(typed.clone());
        }
    }
    let mount = mount_of(&at)?;
    let entrance = if path.is_absolute() || mount_of(cwd).is_none() { entrance } else { None };
    Some(Local { mount, inside: mount.root.join(at.strip_prefix(&mount.dir).ok()?), entrance })
}

/// The path in the cluster of `client` that a mount shows at an existing local path. Accesses that path.
pub(super) async fn in_cluster(client: &Client, path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let mounts = table::all();
    let Local { mount, inside, .. } = local(&path, Path::new("/"), &mounts)?;
    // Another filesystem may be mounted inside.
    if path.metadata().ok()?.dev() != mount.dir.metadata().ok()?.dev() {
        return None;
    }
    let status = status::ask(mount).await.ok()?;
    let shown = plain(&Path::new(&status.root).join(inside.strip_prefix("/").ok()?));
    (status.cluster_id == client.map().cluster.to_string()).then_some(shown)
}

/// The working directory, also after its removal: that is when people turn to the trash.
pub(super) fn working_dir() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| {
        let link = std::fs::read_link("/proc/self/cwd").unwrap_or_default();
        let text = link.as_os_str().as_bytes();
        OsStr::from_bytes(text.strip_suffix(b" (deleted)").unwrap_or(text)).into()
    })
}

/// Fails if the command line has a path that would silently mean another place.
pub(super) fn check(
    global: &mut Global,
    matches: impl FnOnce() -> Option<ArgMatches>,
) -> Result<(), Failure> {
    let mounts = table::all();
    let Some(matches) = (!mounts.is_empty()).then(matches).flatten() else { return Ok(()) };
    let (command, paths) = given(&matches);
    let cwd = working_dir();
    let may_go_via_mount = CONTROL_COMMANDS.contains(&&*command)
        && local(paths.first().map_or(&*cwd, Path::new), &cwd, &mounts).is_some()
        && global.named_key().is_none()
        && !matches!(global.key(), Ok(Some(_)));
    let mut doubts = Vec::new();
    for text in paths {
        let snapshot = SnapshotPath::parse(text).ok();
        let (path, name) =
            snapshot.map_or_else(|| (text.into(), String::new()), |at| (at.dir, format!("@{}", at.name)));
        doubts.extend(local(&path, &cwd, &mounts).map(|local| (path, name, local)));
    }
    if doubts.is_empty() && !may_go_via_mount {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::new)?;
    global.via_mount = may_go_via_mount && runtime.block_on(Box::pin(is_shut_out(global)))?;
    if !global.via_mount {
        match runtime.block_on(Box::pin(judge(global, &command, doubts))) {
            Err(_) if may_go_via_mount => global.via_mount = true,
            verdict => verdict?,
        }
    }
    Ok(())
}

/// True if this process knows no servers, or if they want a key.
async fn is_shut_out(global: &Global) -> Result<bool, Failure> {
    let servers = match global.servers() {
        Err(_) if global.cluster.as_deref().is_none_or(str::is_empty) => return Ok(true),
        servers => servers?,
    };
    if global.key().is_err() {
        return Ok(true);
    }
    match Client::connect_with_key(&servers, ClientOptions::of_process(), None).await {
        Err(error) if error.is_about_key() => return Ok(true),
        connected => connected?.close().await,
    }
    Ok(false)
}

async fn judge(
    global: &Global,
    command: &str,
    doubts: Vec<(PathBuf, String, Local<'_>)>,
) -> Result<(), Failure> {
    let mut roots = BTreeMap::new();
    let mut passed = Vec::new();
    for (path, name, Local { mount, inside, entrance }) in doubts {
        if !roots.contains_key(&mount.device) {
            // Most mounts show the root, so that is the best guess for one that does not answer.
            roots.insert(
                &mount.device,
                status::ask(mount).await.map(|status| status.root).unwrap_or_default(),
            );
        }
        let meant =
            plain(&Path::new(&roots[&mount.device]).join(inside.strip_prefix("/").unwrap_or(&inside)));
        let read = plain(&path);
        let [typed, meant_text, read_text] = [&path, &meant, &read].map(|path| {
            let mut whole = OsString::from(path);
            whole.push(&name);
            text::shown(whole.as_encoded_bytes())
        });
        let words = format!(
            "{typed} is read as {read_text} in the cluster; for that place in the mount {}, type {meant_text}",
            mount.dir.display()
        );
        let is_dotted = matches!(path.components().next(), Some(Component::CurDir | Component::ParentDir));
        match entrance.map(|entrance| plain(&entrance)) {
            _ if meant == read => {}
            None if is_dotted => return Err(Failure::usage(words)),
            None => text::complain(&words),
            // This is how the mount point's own path becomes a directory in the cluster.
            Some(entrance) if passed.contains(&entrance) || (command == "fs mkdir" && entrance == read) => {}
            Some(entrance) if lacks_dir(global, command, &entrance).await => {
                return Err(Failure::usage(words));
            }
            Some(entrance) => passed.push(entrance),
        }
    }
    Ok(())
}

/// False if the cluster cannot tell. The command then reports why, or needs no cluster.
async fn lacks_dir(global: &Global, command: &str, path: &Path) -> bool {
    let Ok(client) = connect(global, ClientOptions::default()).await else { return false };
    let lacks = match client.stat(path).await {
        Ok(attr) => attr.kind != FileKind::Dir,
        // A directory that was removed is still a path for the trash.
        Err(error) if error.is_not_found() && command.starts_with("trash") => {
            client.trash(path).await.is_ok_and(|items| items.is_empty())
        }
        Err(error) => matches!(error.fs(), Some(FsError::NotFound | FsError::NotDir)),
    };
    client.close().await;
    lacks
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::Cli;
    use super::*;
    use crate::mount::fuse::mountinfo::parse;

    #[test]
    fn each_listed_argument_exists_and_local_paths_are_left_alone() {
        let cli = Cli::command();
        for (name, ids) in IN_CLUSTER {
            let command = name.split(' ').fold(&cli, |command, word| command.find_subcommand(word).unwrap());
            assert!(ids.iter().all(|id| command.get_arguments().any(|arg| arg.get_id() == id)), "{name}");
        }
        for (line, expected) in [
            ("fs put ./a ./b c", "c"),
            ("fs ln -s ./a b", "b"),
            ("trash restore a --to b", "a b"),
            ("trash list a", "a"),
            ("receive --unpack . file", ""),
            ("snapshot rm a@one b@two", "a@one b@two"),
        ] {
            let matches = Cli::command().get_matches_from(["pohmelfs"].into_iter().chain(line.split(' ')));
            assert_eq!(given(&matches).1.join(OsStr::new(" ")), expected, "{line}");
        }
    }

    #[test]
    fn a_path_is_followed_into_the_innermost_mount() {
        let mounts = parse(
            b"1 1 0:2 / /no/mnt rw - fuse.pohmelfs a rw\n2 1 0:2 /home/bob /no/mnt/b rw - fuse.pohmelfs a rw",
        );
        for (cwd, path, expected) in [
            ("/no/mnt/ann", ".", Some(("/ann", None))),
            ("/no/mnt/ann", "../x", Some(("/x", None))),
            ("/no/mnt/ann", "/x", None),
            ("/no/mnt/ann", "/no/mnt/x", Some(("/x", Some("/no/mnt")))),
            ("/no", "./mnt/b/x", Some(("/home/bob/x", Some("./mnt/b")))),
            ("/no", ".", None),
        ] {
            let found =
                local(Path::new(path), Path::new(cwd), &mounts).map(|found| (found.inside, found.entrance));
            assert_eq!(
                found,
                expected.map(|(inside, entrance)| (inside.into(), entrance.map(Into::into))),
                "{path}"
            );
        }
    }
}
