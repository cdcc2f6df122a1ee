//! Sets up and starts the service that the package has installed, for `pohmelfs init --start`.
//!
//! Holds: the user of the service becomes the owner of the servers' own directories, never of their parents.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::disks;
use super::files::{self, cannot};
use super::process::{LOOK_GAP, why_not_ready};
use crate::cli::keys::folder::write_secret;
use crate::cli::keys::own::of_server;
use crate::cli::{Failure, text};
use crate::config::draft::Draft;
use crate::config::{DataConfig, MACHINE_FILE, STATE_DIRECTORY, Server};
use crate::{net, runtime};

const UNIT: &str = "pohmelfs.service";
pub(super) const KEY_FILE: &str = "/etc/pohmelfs/server.key";
const USER: &str = "pohmelfs";
/// The directory of each server has one of these files.
const IDENTITY_FILES: [&str; 2] = ["pohmelfs-meta", "pohmelfs-data"];
/// If a server answers but is still not ready after this time, it probably waits for other machines.
const READY_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for a server's first answer. A server answers before it opens its disks, so this is enough
/// even on a very busy machine.
const ANSWER_WAIT: Duration = Duration::from_secs(20);

/// Fails unless this process can start the service.
pub(super) fn check() -> Result<(), Failure> {
    let why = if !Path::new("/run/systemd/system").exists() {
        "systemd does not run on this machine"
    } else if run(Command::new("systemctl").args(["cat", UNIT])).is_err() {
        "the service of the package pohmelfs is not installed"
    } else if rustix::process::geteuid().is_root() {
        return Ok(());
    } else {
        return Err(Failure::new(format!(
            "--start writes {MACHINE_FILE} and starts a service: run it as root"
        )));
    };
    Err(Failure::new(format!(
        "{why}: leave out --start, and run `pohmelfs serve --config FILE` with the file of this host"
    )))
}

/// The text of the server's key: from the `given` file, or else from the installed key.
pub(super) fn read_key(given: Option<&Path>) -> Result<Vec<u8>, Failure> {
    let file = given.or(Some(Path::new(KEY_FILE)).filter(|file| file.exists())).ok_or_else(|| {
        Failure::usage(
            "this host needs its key: run `pohmelfs keys init --hosts ...` on one machine, copy each key to its \
             host, and give it with --key FILE; or give --no-keys",
        )
    })?;
    of_server(file, false)?;
    Ok(net::read_secret(file)?)
}

/// Fails unless the directories of new servers can be made in `disks`.
pub(super) fn require_disks<'d>(disks: impl IntoIterator<Item = &'d Path>) -> Result<(), Failure> {
    match disks.into_iter().find(|disk| !disk.is_dir() && *disk != Path::new(STATE_DIRECTORY)) {
        Some(disk) => {
            Err(Failure::usage(format!("{} is not a directory: mount its disk, or make it", disk.display())))
        }
        None => Ok(()),
    }
}

/// Installs `draft` as the configuration of this machine, and starts the service. Returns a line about the
/// state of each server. With `may_share`, new directories for blocks may be on the root filesystem.
pub(super) async fn start(draft: &Draft, key: Option<Vec<u8>>, may_share: bool) -> Result<String, Failure> {
    let machine = draft.load().map_err(Failure::usage)?;
    let file = &draft.path;
    let is_new = draft.stored.is_none();
    let servers = Vec::from_iter(machine.servers());
    let user =
        uzers::get_user_by_name(USER).ok_or_else(|| Failure::new(format!("there is no user {USER}")))?;
    let had = stored_data_servers(draft)?;
    let all = Vec::from_iter(machine.data.iter().chain(&machine.fast));
    let mut directories = Vec::new();
    let mut all_run = had.len() == all.len();
    for server in &servers {
        let data = all.iter().find(|data| data.name == server.name);
        let is_added = is_new || data.is_some_and(|data| had.iter().all(|old| old.node != data.node));
        // A running server has its directories.
        if !is_added && why_not_ready(server).await.is_ok() {
            continue;
        }
        all_run = false;
        for directory in &server.directories {
            match data.and_then(|data| disks::objection(directory, data, may_share)) {
                None => directories.push(directory),
                Some(why) if is_added => return Err(Failure::usage(why)),
                // The server can go on with its other disks.
                Some(why) => text::note(&format!("{why}\n")),
            }
        }
    }
    require_disks(directories.iter().filter_map(|directory| directory.parent()))?;
    require_owner(&directories, &user)?;
    if !directories.is_empty() {
        run(Command::new("install").args(["-d", "-m", "750", "-o", USER, "-g", USER]).args(&directories))?;
    }
    files::save(draft)?;
    if is_new {
        // The service and the commands of all users must be able to read the file, whatever root's umask is.
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o644))
            .map_err(cannot("set the mode of", file))?;
    }
    if let Some(key) = key {
        write_secret(Path::new(KEY_FILE), &key, Some(user.uid()))?;
    }
    // `systemctl enable` also makes systemd reload the unit files. So systemd learns which disks the service
    // must wait for.
    run(Command::new("systemctl").args(["enable", UNIT]))?;
    run(Command::new("systemctl").args([if all_run { "start" } else { "restart" }, UNIT]))?;
    states(&servers).await
}

/// The data servers of the file before its change.
fn stored_data_servers(draft: &Draft) -> Result<Vec<DataConfig>, Failure> {
    let Some(text) = draft.stored.clone() else { return Ok(Vec::new()) };
    let machine = Draft { text, ..draft.clone() }.load().map_err(Failure::usage)?;
    Ok(machine.data.into_iter().chain(machine.fast).collect())
}

/// Fails if a server has left files in `directories` that `user` cannot write. A reinstalled system may have
/// given the user another id.
fn require_owner(directories: &[&PathBuf], user: &uzers::User) -> Result<(), Failure> {
    let denies = |path: &Path, right: u32| {
        path.metadata().is_ok_and(|found| {
            let bit = if found.gid() == user.primary_group_id() { right << 3 } else { right };
            found.uid() != user.uid() && found.mode() & bit == 0
        })
    };
    let write = 0o2;
    let search = 0o1;
    let state = Path::new(STATE_DIRECTORY);
    let all = || directories.iter().map(|directory| directory.as_path());
    let closed = all().filter(|dir| IDENTITY_FILES.iter().any(|name| denies(&dir.join(name), write)));
    let above = (all().any(|dir| dir.starts_with(state)) && denies(state, search)).then_some(state);
    // With a slash at its end, a symlink stands for its directory.
    let paths = Vec::from_iter(closed.chain(above).map(|dir| files::quoted(&dir.join(""))));
    if paths.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "the stored files belong to another user id than that of {USER} ({}): run `chown -R {USER}: {}`, and \
         repeat this command",
        user.uid(),
        paths.join(" ")
    )))
}

async fn states(servers: &[Server]) -> Result<String, Failure> {
    let began = runtime::now();
    let mut lines = String::new();
    for server in servers.iter().filter(|server| !server.http_listen.is_empty()) {
        let name = &server.name;
        lines += &loop {
            match why_not_ready(server).await {
                Ok(None) => break format!("  {name} is ready\n"),
                // Do not print why the server is not ready. That text is worded as a failure, and would alarm
                // a person who starts the cluster for the first time.
                Ok(Some(_)) if began.elapsed() > READY_WAIT => {
                    break format!(
                        "  {name} runs, and waits for the others (`pohmelfs health {}`)\n",
                        server.http
                    );
                }
                Err(why) if began.elapsed() > ANSWER_WAIT => {
                    return Err(Failure::new(format!(
                        "{name} does not run ({why}): `journalctl -u pohmelfs` says why"
                    )));
                }
                _ => runtime::sleep(LOOK_GAP).await,
            }
        };
    }
    Ok(lines)
}

fn run(command: &mut Command) -> Result<(), Failure> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(cannot("run", Path::new(&program)))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Failure::new(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr))))
}
