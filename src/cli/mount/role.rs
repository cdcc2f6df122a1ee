//! The processes that the program of a mount starts. Each gets the arguments and the environment of the
//! mount, and learns its role from a variable. So whatever configured the mount also configures them.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::{env, io};

use serde::{Deserialize, Serialize};

use super::super::Failure;
use crate::mount::ipc::IpcStream;
use crate::mount::service::crash_recovery::Served;
use crate::types::NodeAddress;

const ROLE: &str = "POHMELFS_MOUNT_ROLE";
/// The directory in which the user has run `pohmelfs mount`. Relative paths in the arguments begin there.
const HOME: &str = "POHMELFS_MOUNT_HOME";
/// The addresses of the metadata servers that the mount has learnt, separated by commas.
const SERVERS: &str = "POHMELFS_MOUNT_SERVERS";

/// Programs of other versions read this.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum MountRole {
    /// Takes the mount over from the program at its standard input.
    Successor,
    /// Waits for the successors in this process group, in the place of a program in the foreground.
    StandIn(i32),
    /// Waits for the end of the program at its standard input.
    Supervisor(Served),
    /// Mounts anew after a crash.
    Reviver(Served),
}

/// How this process was started.
#[derive(Debug)]
pub(super) struct Launch {
    /// `None`: by a user.
    pub(super) role: Option<MountRole>,
    home: std::ffi::OsString,
}

impl Launch {
    /// Call this before the working directory changes.
    pub(super) fn of_this_process() -> Result<Self, String> {
        let role = env::var(ROLE).ok().map(|text| serde_json::from_str(&text)).transpose();
        let role = role.map_err(|e| format!("{ROLE} is for pohmelfs itself: unset it ({e})"))?;
        let home = env::var_os(HOME).or_else(|| Some(env::current_dir().ok()?.into())).unwrap_or_default();
        Ok(Self { role, home })
    }

    /// Goes to where relative paths begin, if this process was started by another program of the mount.
    pub(super) fn enter_home(&self) {
        if self.role.is_some() {
            // The directory may be gone. A file that is needed from there gets its own error.
            let _ = env::set_current_dir(&self.home);
        }
    }

    /// The servers that the last program of the mount knew, and then the other `given` ones. Those of the
    /// command line may be long gone.
    pub(super) fn servers(
        &self,
        given: Result<Vec<NodeAddress>, Failure>,
    ) -> Result<Vec<NodeAddress>, Failure> {
        let Some(learnt) = env::var(SERVERS).ok() else { return given };
        if self.role.is_none() {
            return given;
        }
        let mut all: Vec<_> = learnt.split(',').map(|address| NodeAddress(address.to_owned())).collect();
        for address in given.unwrap_or_default() {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        Ok(all)
    }

    /// Without `servers`, the command gets those that this process got.
    pub(super) fn command(
        &self,
        program: &Path,
        role: &MountRole,
        servers: &[String],
    ) -> io::Result<Command> {
        let mut command = Command::new(program);
        if !servers.is_empty() {
            command.env(SERVERS, servers.join(","));
        }
        command.args(
            super::helper::args_of_helper()
                .map_or_else(|| Vec::from_iter(env::args_os().skip(1)), Vec::from_iter),
        );
        command.env(ROLE, serde_json::to_string(role)?).env(HOME, &self.home).current_dir("/");
        Ok(command)
    }
}

/// The link to the program that has started this one.
pub(super) fn parent() -> io::Result<IpcStream> {
    IpcStream::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_roles_that_another_release_gives() {
        let served = r#"{"connection":{"minor":50,"sys_inode":51},"root":{"Unix":[47]},"live":LIVE}"#;
        let served = served.replace("LIVE", r#"{"cluster":"c","root":1,"write_back":true}"#);
        let text =
            format!(r#"["Successor",{{"StandIn":7}},{{"Supervisor":{served}}},{{"Reviver":{served}}}]"#);
        let roles: Vec<MountRole> = serde_json::from_str(&text).unwrap();
        assert_eq!(serde_json::to_string(&roles).unwrap(), text);
    }
}
