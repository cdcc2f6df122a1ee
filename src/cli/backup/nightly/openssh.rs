//! The options that a backup adds for OpenSSH, where the user has chosen none.
//!
//! A target of release 0.4 needs a command for each request, so the commands share one connection. And ssh
//! looks for signs of life, or a dead line would block this run and all later ones.

use std::fs::{self, DirBuilder, File};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::runtime;

/// The remote shell and its destination.
pub(super) struct Shell {
    program: String,
    pub(super) login: String,
    options: Vec<String>,
    /// The private directory with the socket of the shared connection.
    control_dir: Option<String>,
}

impl Shell {
    /// `program` has words for `sh`.
    pub(super) fn new(program: &str, login: &str) -> Self {
        let mut shell =
            Self { program: program.into(), login: login.into(), options: Vec::new(), control_dir: None };
        let Some(settings) = shell.settings() else { return shell };
        if settings.contains("\nserveraliveinterval 0\n") {
            shell.options.push("-oServerAliveInterval=30".into());
        }
        // The path of a socket must be short, which that of TMPDIR may not be.
        let dir = format!("/tmp/pohmelfs-ssh-{:016x}", runtime::random_u64());
        if settings.contains("\ncontrolmaster false\n")
            && !settings.contains("\ncontrolpath ")
            && DirBuilder::new().mode(0o700).create(&dir).is_ok()
        {
            // The connection of a killed command ends by itself.
            let shared = ["Master=auto", "Persist=300", &format!("Path={dir}/socket")]
                .map(|rest| format!("-oControl{rest}"));
            shell.options.extend(shared);
            shell.control_dir = Some(dir);
        }
        shell
    }

    /// The configuration for this login, if the program is OpenSSH itself. A script that stands in for it
    /// may take no options.
    fn settings(&self) -> Option<String> {
        let name = self.program.split_whitespace().next().filter(|name| Path::new(name).ends_with("ssh"))?;
        let mut file = std::env::split_paths(&std::env::var_os("PATH")?)
            .find_map(|dir| File::open(dir.join(name)).ok())?;
        let mut magic = [0; 4];
        file.read_exact(&mut magic).ok()?;
        if magic != *b"\x7fELF" {
            return None;
        }
        let output = self.command(&["-G"]).stdin(Stdio::null()).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// All but the remote command.
    pub(super) fn command(&self, flags: &[&str]) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {} \"$@\"", self.program), "sh"]);
        command.args(&self.options).args(flags).arg(&self.login);
        command
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let Some(dir) = &self.control_dir else { return };
        let ended = self.command(&["-O", "exit"]).stdin(Stdio::null()).output();
        if let Err(error) = ended.and(fs::remove_dir_all(dir)) {
            logs::warn!(%error, "cannot end the shared connection of ssh");
        }
    }
}
